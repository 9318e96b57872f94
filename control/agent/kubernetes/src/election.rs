//! Chooses the active one of a cluster's agents by a Lease, and points the Service `weft-agent` at it.
//!
//! ```text
//!  standby --reads, watches--> Lease <--renews-- holder --writes--> EndpointSlice <-- NetManagers
//!     ^                                            |
//!     '--- "how long will you still wait?" --------'   only while renewals fail
//! ```
//!
//! A holder that cannot renew stops before a standby may take over. An outage of the API server must not stop it, so it
//! goes on for as long as every standby promises to wait, as in Patroni's failsafe mode. `timers.rs` has these rules.
//!
//! The holder cannot ask a pod that it has not heard of. So a holder that is cut off together with all its standbys, or
//! has none, learns of its successor from the leads, which keep the time of the latest election.

mod peers;
mod status;
mod timers;

use std::{
    convert::Infallible,
    fs, io,
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, future::join_all};
use k8s_openapi::{
    api::{coordination::v1::Lease, core::v1::Pod, discovery::v1::EndpointSlice},
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{
    Api, Client,
    api::PostParams,
    runtime::{
        WatchStreamExt,
        reflector::{self, Store},
        watcher,
    },
};
use netmanager_api::causes::chain;
use serde_json::json;
use tokio::{
    net::TcpListener,
    sync::{Notify, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_agent_driver::{declared::Answers, lease::now};

use self::{
    peers::Peers,
    status::Status,
    timers::{Candidate, LEASE_DURATION, Record, Step, Term},
};
use crate::api::request::put;

/// The Lease, in the agent's own namespace.
const LEASE: &str = "weft-agent";
/// The Lease that a standby writes to learn if the API server takes writes.
const PROBE_LEASE: &str = "weft-agent-standby";
/// Pause between two reads or renewals of the Lease.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Timeout for one read and write. A standby must notice an outage before the holder's term ends.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the holder checks its term, and a standby its cache of the pods.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the EndpointSlice is written again: the garbage collector may take it with the previous holder.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum ElectionError {
    #[error("failed to read the host name, which is the pod's name")]
    Hostname(#[source] nix::Error),
    #[error("the Kubernetes API request failed")]
    Request(#[from] kube::Error),
    #[error("the Kubernetes API server gave no answer within {} s", ROUND_TIMEOUT.as_secs())]
    Timeout,
    #[error("failed to clear the agent's state directory {path}")]
    State {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("Lease {LEASE} has passed to {0:?}: this pod restarts as a standby")]
    Lost(String),
    #[error(
        "Lease {LEASE} was not renewed in time, and a standby may take over: check this pod's connection to the API server, the pod's CPU, and TCP 7102 between the agents"
    )]
    Expired,
    #[error(
        "Lease {LEASE} cannot be renewed, and the leads know a later holder: this pod restarts as a standby"
    )]
    Superseded,
}

/// Files that are current only while the Lease names this pod.
#[derive(Debug)]
pub struct TermFiles {
    pub state: Option<PathBuf>,
    pub lease: PathBuf,
}

impl TermFiles {
    /// Leaves an empty state directory and no lease file.
    fn reset(&self) -> Result<(), ElectionError> {
        let check = |path: &PathBuf, result: io::Result<()>| match result {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(ElectionError::State {
                path: path.clone(),
                source,
            }),
            _ => Ok(()),
        };
        if let Some(state) = &self.state {
            check(state, fs::remove_dir_all(state))?;
            check(state, fs::create_dir_all(state))?;
        }
        check(&self.lease, fs::remove_file(&self.lease))
    }
}

/// A Lease that this pod has taken.
#[derive(Debug)]
pub struct Acquired {
    /// A time before the request that took it.
    sent: Instant,
    /// The Lease's `acquireTime`.
    pub(crate) at_ms: i64,
    /// The node of the previous holder, if it fell silent together with that one.
    pub silent_node: Option<String>,
}

/// One pod's part in the election.
pub struct Election {
    name: String,
    listen: IpAddr,
    leases: Api<Lease>,
    slices: Api<EndpointSlice>,
    pods: Store<Pod>,
    released: Arc<Notify>,
    status: watch::Sender<Status>,
    files: TermFiles,
    _tasks: JoinSet<()>,
}

impl Election {
    /// Starts the watches, and answers the kubelet and the other agents on `listener`, which is bound to `listen`.
    pub fn open(
        client: Client,
        listener: TcpListener,
        listen: IpAddr,
        files: TermFiles,
    ) -> Result<Self, ElectionError> {
        let name = nix::unistd::gethostname().map_err(ElectionError::Hostname)?;
        let leases: Api<Lease> = Api::default_namespaced(client.clone());
        let (pods, writer) = reflector::store::<Pod>();
        let released = Arc::new(Notify::new());
        let status = watch::Sender::new(Status::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(status::serve(listener, status.subscribe()));
        tasks.spawn(watch_pods(Api::default_namespaced(client.clone()), writer));
        tasks.spawn(watch_releases(leases.clone(), released.clone()));
        Ok(Self {
            name: name.to_string_lossy().into_owned(),
            listen,
            leases,
            slices: Api::default_namespaced(client),
            pods,
            released,
            status,
            files,
            _tasks: tasks,
        })
    }

    fn peers(&self) -> Peers<'_> {
        Peers {
            own: &self.name,
            pods: self.pods.state(),
        }
    }

    pub(crate) fn set_ready(&self) {
        self.status.send_modify(|it| it.is_ready = true);
    }

    /// Returns when another agent's pod is being deleted. The holder works on through its `preStop` sleep.
    pub async fn expect_hand_over(&self) {
        while !self.peers().has_terminating() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Stands by until this pod holds the Lease.
    pub async fn acquire(&self) -> Acquired {
        let mut candidate = Candidate::new(self.name.clone());
        let mut logged = String::new();
        loop {
            let reason = match limited(self.try_acquire(&mut candidate)).await {
                Ok(Ok(acquired)) => {
                    tracing::info!(
                        pod = self.name,
                        "acquired the Lease: this pod is now the active agent"
                    );
                    return acquired;
                }
                Ok(Err(reason)) => reason,
                Err(error) => {
                    candidate.fail();
                    self.status.send_modify(|it| it.takeover = None);
                    format!("failed to use Lease {LEASE}: {}", chain(&error))
                }
            };
            if reason != logged {
                tracing::info!(
                    reason,
                    help = "normal while another pod holds the Lease; else check the Kubernetes API, and restore missing rights with helm upgrade",
                    "this agent pod is standing by until it gets the leader-election Lease"
                );
                logged = reason;
            }
            _ = timeout(RETRY_PERIOD, self.released.notified()).await;
        }
    }

    /// The inner error is the reason to keep waiting.
    async fn try_acquire(
        &self,
        candidate: &mut Candidate,
    ) -> Result<Result<Acquired, String>, ElectionError> {
        let sent = now();
        let lease = self.leases.get_opt(LEASE).await?;
        let previous = holder(lease.as_ref()).map(str::to_owned);
        let step = candidate.observe(lease.as_ref().map(record), now());
        let takeover = candidate.takeover();
        self.status.send_modify(|it| it.takeover = takeover);
        let peers = self.peers();
        if peers.slice(self.listen).is_none() {
            return Ok(Err(format!("pod {} is starting or ending", self.name)));
        }
        if step == Step::Acquire {
            let is_resumed = previous.as_ref() == Some(&self.name);
            if !is_resumed {
                self.files.reset()?;
            }
            self.status.send_modify(|it| it.takeover = Some(sent));
            let at_ms = self.write(lease).await?;
            let silent_node = previous.and_then(|pod| peers.silent_node_of(&pod));
            return Ok(Ok(Acquired {
                sent,
                at_ms,
                silent_node,
            }));
        }
        if step == Step::Probe {
            let probe = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": PROBE_LEASE },
                "spec": { "holderIdentity": self.name, "renewTime": MicroTime(Timestamp::now()) } });
            put(&self.leases, PROBE_LEASE, &probe).await?;
        }
        self.set_ready();
        let holder = previous.unwrap_or_default();
        Ok(Err(format!("pod {holder:?} holds the Lease")))
    }

    /// Takes or renews the Lease, unless it has changed since it was read as `found`. Returns its `acquireTime`.
    async fn write(&self, found: Option<Lease>) -> Result<i64, ElectionError> {
        let exists = found.is_some();
        let lease = held_by(found, &self.name, Timestamp::now());
        let params = PostParams::default();
        match exists {
            true => self.leases.replace(LEASE, &params, &lease).await?,
            false => self.leases.create(&params, &lease).await?,
        };
        Ok(lease
            .spec
            .and_then(|it| it.acquire_time)
            .map_or(0, |it| it.0.as_millisecond()))
    }

    /// Keeps the Lease. The agent must stop as soon as this returns.
    pub async fn hold(
        &self,
        acquired: &Acquired,
        answers: &watch::Receiver<Answers>,
    ) -> ElectionError {
        let term = watch::Sender::new(Term::new(acquired.sent));
        tokio::select! {
            error = self.renew(&term, answers) => error,
            error = self.guard(&term) => error,
        }
    }

    async fn renew(
        &self,
        term: &watch::Sender<Term>,
        answers: &watch::Receiver<Answers>,
    ) -> ElectionError {
        let mut is_failing = false;
        loop {
            sleep(RETRY_PERIOD).await;
            let sent = now();
            let renewed = limited(self.try_renew()).await;
            let was_failing = std::mem::replace(&mut is_failing, renewed.is_err());
            match renewed {
                Ok(()) => term.send_modify(|it| it.renew(sent)),
                Err(error @ ElectionError::Lost(_)) => return error,
                Err(_) if answers.borrow().elected_ms.is_some() => {
                    return ElectionError::Superseded;
                }
                Err(_) if was_failing => {}
                Err(error) => tracing::warn!(
                    error = chain(&error),
                    help = "harmless once, as it is retried; if it recurs, check the Kubernetes API, its etcd, and this pod's connection to it",
                    "failed to renew the agent's leader-election Lease"
                ),
            }
        }
    }

    async fn try_renew(&self) -> Result<(), ElectionError> {
        let lease = self.leases.get_opt(LEASE).await?;
        let holder = holder(lease.as_ref()).unwrap_or_default();
        if lease.is_some() && holder != self.name {
            return Err(ElectionError::Lost(holder.to_owned()));
        }
        self.write(lease).await.map(drop)
    }

    async fn guard(&self, term: &watch::Sender<Term>) -> ElectionError {
        loop {
            sleep(CHECK_INTERVAL).await;
            let (current, asked) = (*term.borrow(), now());
            if current.is_over(asked) {
                return ElectionError::Expired;
            }
            if current.is_overdue(asked) {
                let standbys = self.peers().standbys();
                let promises = join_all(standbys.into_iter().map(status::ask)).await;
                term.send_modify(|it| it.extend(asked, &promises));
            }
        }
    }

    /// Points the Service at this pod, and keeps it so. The pod is ready once that is done and `is_serving` is set.
    pub async fn publish(&self, mut is_serving: watch::Receiver<bool>) -> Infallible {
        let mut is_failing = false;
        loop {
            let slice = self.peers().slice(self.listen);
            let mut pause = REPUBLISH_INTERVAL;
            if let Some(slice) = slice {
                let written = async { Ok(put(&self.slices, peers::SLICE, &slice).await?) };
                let written = limited(written).await;
                let was_failing = std::mem::replace(&mut is_failing, written.is_err());
                match written {
                    Ok(_) if *is_serving.borrow_and_update() => self.set_ready(),
                    Ok(_) => {}
                    Err(error) => {
                        pause = RETRY_PERIOD;
                        if !was_failing {
                            let error = chain(&error);
                            tracing::warn!(
                                error,
                                help = "NetManagers may not find the agent until a retry succeeds; check the Kubernetes API, and restore missing rights with helm upgrade",
                                "failed to point the agent's Kubernetes Service at this pod"
                            );
                        }
                    }
                }
            }
            tokio::select! {
                () = sleep(pause) => {}
                Ok(()) = is_serving.changed() => {}
            }
        }
    }

    /// Lets a standby take over at once. The agent must have stopped.
    pub async fn release(&self) {
        let released = limited(async {
            loop {
                let lease = self.leases.get_opt(LEASE).await?;
                let own = lease.filter(|it| holder(Some(it)) == Some(self.name.as_str()));
                let Some(mut lease) = own else {
                    return Ok(());
                };
                lease.spec.get_or_insert_default().holder_identity = None;
                let params = PostParams::default();
                match self.leases.replace(LEASE, &params, &lease).await {
                    // The last renewal was still under way.
                    Err(kube::Error::Api(status)) if status.is_conflict() => {}
                    other => return other.map(drop).map_err(ElectionError::from),
                }
            }
        });
        if let Err(error) = released.await {
            tracing::warn!(
                error = chain(&error),
                help = "no action is needed: a standby takes over when the Lease expires",
                "failed to release the agent's leader-election Lease"
            );
        }
    }
}

async fn limited<T>(
    round: impl Future<Output = Result<T, ElectionError>>,
) -> Result<T, ElectionError> {
    let result = timeout(ROUND_TIMEOUT, round).await;
    result.map_err(|_| ElectionError::Timeout)?
}

async fn watch_pods(api: Api<Pod>, writer: reflector::store::Writer<Pod>) {
    let config = watcher::Config::default().labels(peers::SELECTOR);
    let events = watcher(api, config).default_backoff();
    let mut events = events.reflect(writer).boxed();
    while let Some(event) = events.next().await {
        if let Err(error) = event {
            tracing::warn!(
                %error,
                help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                "failed to watch the agents' pods"
            );
        }
    }
}

/// Only shortens the wait for the next read, which also reports errors.
async fn watch_releases(api: Api<Lease>, released: Arc<Notify>) {
    let config = watcher::Config::default().fields(&format!("metadata.name={LEASE}"));
    let events = watcher(api, config).default_backoff();
    let mut leases = events.applied_objects().boxed();
    while let Some(lease) = leases.next().await {
        if lease.is_ok_and(|it| holder(Some(&it)).is_none()) {
            released.notify_one();
        }
    }
}

fn holder(lease: Option<&Lease>) -> Option<&str> {
    let holder = lease?.spec.as_ref()?.holder_identity.as_deref();
    holder.filter(|it| !it.is_empty())
}

fn record(lease: &Lease) -> Record {
    Record {
        holder: holder(Some(lease)).map(str::to_owned),
        version: lease.metadata.resource_version.clone(),
    }
}

/// The Lease as `name` takes or renews it. The resource version stays, so that only one of two writers succeeds.
fn held_by(found: Option<Lease>, name: &str, time: Timestamp) -> Lease {
    let is_renewal = holder(found.as_ref()) == Some(name);
    let mut lease = found.unwrap_or_default();
    lease.metadata.name = Some(LEASE.to_owned());
    let spec = lease.spec.get_or_insert_default();
    if !is_renewal {
        spec.holder_identity = Some(name.to_owned());
        // It orders the holders, whatever their clocks say.
        let earliest = spec
            .acquire_time
            .as_ref()
            .and_then(|it| it.0.checked_add(Duration::from_millis(1)).ok());
        spec.acquire_time = Some(MicroTime(earliest.map_or(time, |it| it.max(time))));
        let transitions = spec.lease_transitions;
        spec.lease_transitions = Some(transitions.map_or(0, |it| it.saturating_add(1)));
    }
    spec.renew_time = Some(MicroTime(time));
    spec.lease_duration_seconds = i32::try_from(LEASE_DURATION.as_secs()).ok();
    lease
}

#[cfg(test)]
mod tests;
