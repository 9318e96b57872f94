//! Forwards changes to the leader through one queue, batching those that arrive together.
//!
//! Only changes with idempotency keys are batched, because they are resent if the answer is lost. The agents' routine asks have a queue of
//! their own.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use control_raft::{BatchSize, Group, Member, Network, ProposeError, QUEUE, gather, share};
use control_state::command::Command;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::request::{ASK, Answer, Ask, AskError, limit_for};

/// Routine asks wait this long for others, up to this number.
const ROUTINE_GATHER: Duration = Duration::from_millis(20);
const ROUTINE_BATCH: usize = 512;

type Routine = (Member, Ask, oneshot::Sender<Reply>);
type Reply = Result<Answer, AskError>;
type SharedReply = Shared<BoxFuture<'static, Reply>>;

/// Keyed by leader name and log index.
type PlanRequests = Mutex<BTreeMap<(String, u64), SharedReply>>;

struct Job {
    leader: Member,
    /// Whether the answer waits for the control loop.
    settles: bool,
    commands: Vec<Command>,
    size: BatchSize,
    reply: oneshot::Sender<Reply>,
}

pub(crate) struct LeaderClient {
    network: Network,
    jobs: mpsc::Sender<Job>,
    routines: mpsc::Sender<Routine>,
    /// [`Ask::Planned`] requests in flight. The members of a batch share one, so that a slow plan does not exhaust the
    /// HTTP/2 streams to the leader.
    planned: PlanRequests,
}

impl LeaderClient {
    /// Returns the client and the task that drives it.
    pub(crate) fn new(network: Network, group: Group) -> (Self, impl Future<Output = ()> + Send) {
        let (jobs, queue) = mpsc::channel(QUEUE);
        let (routines, routine_queue) = mpsc::channel(QUEUE);
        let leader_client = Self {
            routines,
            network: network.clone(),
            jobs,
            planned: Mutex::default(),
        };
        let routines = run_routines(network.clone(), routine_queue);
        let both = futures::future::join(run((network, group), queue), routines);
        (leader_client, both.map(drop))
    }

    /// Queues a [routine](Ask::is_routine) ask.
    pub(crate) async fn routine(&self, leader: &Member, ask: Ask) -> Reply {
        let (reply, answer) = oneshot::channel();
        let sent = self.routines.send((leader.clone(), ask, reply)).await;
        sent.map_err(|_| ProposeError::Stopped)?;
        answer.await.map_err(|_| ProposeError::Stopped)?
    }

    /// Queues the commands of `ask`. Their batch waits for the control loop if any of its members does.
    pub(crate) async fn forward(&self, leader: &Member, ask: &Ask) -> Reply {
        let commands = ask.commands().unwrap_or_default().to_vec();
        let (reply, answer) = oneshot::channel();
        let job = Job {
            leader: leader.clone(),
            settles: matches!(ask, Ask::Settle(_)),
            size: BatchSize::of(&commands),
            commands,
            reply,
        };
        let stopped = || AskError::from(ProposeError::Stopped);
        self.jobs.send(job).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }

    /// Asks `leader` which entry shows what came of entry `index`.
    pub(crate) async fn planned(&self, leader: &Member, index: u64) -> Reply {
        let key = (leader.name.clone(), index);
        let asked = {
            let mut planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner);
            let ask = || {
                let (network, leader) = (self.network.clone(), leader.clone());
                let (own, size) = (Ask::Planned { index }, BatchSize::default());
                let asked = async move { ask(&network, &leader, own, size).await };
                asked.boxed().shared()
            };
            planned.entry(key.clone()).or_insert_with(ask).clone()
        };
        let _over = InFlightGuard(&self.planned, key);
        asked.await
    }
}

/// Removes a shared request once it is answered or one waiter gives up.
struct InFlightGuard<'a>(&'a PlanRequests, (String, u64));

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut questions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        questions.remove(&self.1);
    }
}

async fn run((network, group): (Network, Group), mut queue: mpsc::Receiver<Job>) {
    let mut under_way = JoinSet::new();
    loop {
        tokio::select! {
            first = queue.recv() => {
                let Some(first) = first else { return };
                let jobs = gather(first, &mut queue, |job| job.size).await;
                under_way.spawn(send(network.clone(), group.clone(), jobs));
            }
            Some(_) = under_way.join_next() => {}
        }
    }
}

async fn run_routines(network: Network, mut queue: mpsc::Receiver<Routine>) {
    let mut under_way = JoinSet::new();
    while let Some(first) = queue.recv().await {
        while under_way.try_join_next().is_some() {}
        if queue.len() < ROUTINE_BATCH {
            tokio::time::sleep(ROUTINE_GATHER).await;
        }
        let more = std::iter::from_fn(|| queue.try_recv().ok()).take(ROUTINE_BATCH);
        let (mut leader, mut asks, mut replies) = (first.0, vec![first.1], vec![first.2]);
        for routine in more {
            leader = routine.0;
            asks.push(routine.1);
            replies.push(routine.2);
        }
        let network = network.clone();
        under_way.spawn(async move {
            let answers = match ask(&network, &leader, Ask::Many(asks), BatchSize::default()).await
            {
                Ok(Answer::Many(answers)) => answers,
                Ok(_) => Vec::new(),
                Err(error) => vec![Err(error); replies.len()],
            };
            for (reply, answer) in replies.into_iter().zip(answers) {
                // An asker that went away needs no answer.
                let _ = reply.send(answer);
            }
        });
    }
}

async fn send(network: Network, group: Group, jobs: Vec<Job>) {
    // The newest job has the freshest view of the leader.
    let Some(leader) = jobs.last().map(|job| job.leader.clone()) else {
        return;
    };
    let settles = jobs.iter().any(|job| job.settles);
    let (mut commands, mut waiting) = (Vec::new(), Vec::new());
    let mut size = BatchSize::default();
    for job in jobs {
        size += job.size;
        waiting.push((job.commands.len(), job.reply));
        commands.extend(job.commands);
    }
    let own = match settles {
        true => Ask::Settle(commands),
        false => Ask::Propose(commands),
    };
    let (done, shown) = match ask(&network, &leader, own, size).await {
        Ok(Answer::Done(done)) => (Ok(done), None),
        Ok(Answer::Settled(done, shown)) => (Ok(done), shown),
        Ok(_) => (Err(ProposeError::Stopped.into()), None),
        Err(error) => (Err(error), None),
    };
    if let Some(word) = shown {
        word.deliver(&group).await;
    }
    for (reply, own) in share(waiting, done) {
        // An asker that went away needs no answer.
        let _ = reply.send(own.map(|done| Answer::Settled(done, shown)));
    }
}

/// Sends an ask whose commands have this `size`. A transport failure becomes a retryable error.
async fn ask(network: &Network, leader: &Member, ask: Ask, size: BatchSize) -> Reply {
    match network.post(leader, ASK, &ask, limit_for(size)).await {
        Ok(answer) => answer,
        Err(error) => {
            tracing::debug!(%error, leader = leader.name, "the leader did not answer");
            Err(ProposeError::NoMajority.into())
        }
    }
}
