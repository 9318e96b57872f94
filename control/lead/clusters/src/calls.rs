//! Routes calls to instances (logs, exec, port forwarding) through the lead that holds the agent's stream.
//!
//! ```text
//!        call --> own streams --ToAgent::Call--> agent --CallDoor--> Line
//!             '-> RelayDoor of each other lead in turn, until one has the stream
//! ```
//!
//! Calls bypass the Raft log, and leads do not interpret their payload.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use control_api::{
    call::{Frame, Opening},
    permits::{KeyedPermit, KeyedSemaphore},
    stream::{Call, ToAgent},
};
use control_model::name::Name;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tonic::{Status, Streaming};
use weft_lead_access::problem::Refusal;
use weft_lead_authority as authority;
use weft_scavenger::Scavenger;

/// Timeout for an agent to answer a call, or for a peer to relay it.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent calls per cluster.
const CALLS: u32 = 64;
/// Bytes of a call's number.
const NUMBER: usize = 16;

type Sender = mpsc::Sender<Result<ToAgent, Status>>;

/// A call that is under way: both its directions.
#[derive(Debug)]
pub struct CallChannel {
    pub from: Streaming<Frame>,
    pub to: mpsc::Sender<Frame>,
    /// Held on the lead that has the agent's stream.
    pub(crate) _place: Option<KeyedPermit<Name>>,
    pub(crate) _scavenger: Option<Scavenger>,
}

#[derive(Debug)]
pub(crate) struct Calls {
    agents: Mutex<BTreeMap<Name, Sender>>,
    /// Calls that no agent has answered yet, by their numbers.
    pub(crate) waiting: Mutex<BTreeMap<String, (Name, oneshot::Sender<CallStreams>)>>,
    places: Arc<KeyedSemaphore<Name>>,
}

type CallStreams = (Streaming<Frame>, mpsc::Sender<Frame>);

impl Default for Calls {
    fn default() -> Self {
        Self {
            agents: Mutex::default(),
            waiting: Mutex::default(),
            places: KeyedSemaphore::new(CALLS),
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Unregisters an agent's stream on drop.
#[derive(Debug)]
pub(crate) struct AgentRegistration<'a> {
    calls: &'a Calls,
    cluster: &'a Name,
    stream: Sender,
}

impl Drop for AgentRegistration<'_> {
    fn drop(&mut self) {
        let mut agents = lock(&self.calls.agents);
        // The agent may have reconnected.
        let is_it = |stream: &Sender| stream.same_channel(&self.stream);
        if agents.get(self.cluster).is_some_and(is_it) {
            agents.remove(self.cluster);
        }
    }
}

/// A call that waits for its agent.
struct PendingCall<'a>(&'a Calls, String);

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        lock(&self.0.waiting).remove(&self.1);
    }
}

impl Calls {
    /// Calls to `cluster` go down `stream` from now on.
    pub(crate) fn link<'a>(&'a self, cluster: &'a Name, stream: &Sender) -> AgentRegistration<'a> {
        lock(&self.agents).insert(cluster.clone(), stream.clone());
        AgentRegistration {
            calls: self,
            cluster,
            stream: stream.clone(),
        }
    }

    /// Calls an instance of a cluster whose agent's stream is here; `None`: it is not.
    pub(crate) async fn call_here(
        &self,
        opening: &Opening,
    ) -> Option<Result<CallChannel, Refusal>> {
        let cluster: Name = opening.cluster.parse().ok()?;
        let agent = lock(&self.agents).get(&cluster).cloned()?;
        Some(self.call_by(agent, cluster, opening).await)
    }

    async fn call_by(
        &self,
        agent: Sender,
        cluster: Name,
        opening: &Opening,
    ) -> Result<CallChannel, Refusal> {
        let place = self.places.take(cluster.clone());
        let place = place.ok_or_else(|| Refusal::too_many_calls(cluster.as_str(), CALLS))?;
        let silent = || Refusal::silent_agent(cluster.as_str());
        let number = authority::random::<NUMBER>().map_err(|_| silent())?;
        let number = hex::encode(number);
        let (answer, answered) = oneshot::channel();
        let waiting = (cluster.clone(), answer);
        lock(&self.waiting).insert(number.clone(), waiting);
        let _waiting = PendingCall(self, number.clone());
        let call = ToAgent::Call(Call {
            number,
            instance: opening.instance.clone(),
            operation: opening.operation.clone(),
        });
        let answered = async {
            agent.send(Ok(call)).await.ok()?;
            answered.await.ok()
        };
        let answered = timeout(RESPONSE_TIMEOUT, answered).await.ok().flatten();
        let (from, to) = answered.ok_or_else(silent)?;
        Ok(CallChannel {
            from,
            to,
            _place: Some(place),
            _scavenger: None,
        })
    }
}
