//! A lead without its sockets: Raft, the control loop and the routes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    thread::available_parallelism,
    time::Duration,
};

use axum::{Extension, Router};
use control_core::base::{KnowledgeBase, Mesh};
use control_raft::{
    Cause, Clock, Compaction, FailureSignal, Member, Network, Pace, Proposer, QUEUE, Replica,
    Started, Timers, World,
};
use futures::FutureExt;
use netmanager_api::{
    identity::{Credentials, Identity, RevokedList},
    metrics,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    sync::{Semaphore, mpsc, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::Layer;

use crate::{
    LeadError, StartError,
    agents::AgentDoor,
    agreement,
    authority::issuer::Issuer,
    board::Board,
    calls::{CallDoors, Calls},
    clocks::Clocks,
    contact, control,
    courier::Courier,
    door, drain,
    grounds::{self, Keeper},
    lead::{Lead, Planned},
    leases::Leases,
    members,
    metrics::{Counted, Counters, Exporter, Timed},
    moved,
    oidc::Provider,
    once::Keys,
    pulse, revoked, room,
    seat::Join,
    watches::Watches,
};

/// Timeout for the tasks to stop.
const END: Duration = Duration::from_secs(5);

/// Settings that do not depend on sockets or files.
#[derive(Clone, Debug)]
pub struct Settings {
    pub name: String,
    /// Every lead of the group, this one among them; only used on a first start.
    pub peers: BTreeMap<String, SocketAddr>,
    /// The existing group to join; only used on a first start.
    pub join: Join,
    pub timers: Timers,
    pub compaction: Compaction,
    /// Disk space in bytes below which changes are refused. Default: 256 MiB, or a twentieth of a smaller disk.
    pub reserve: Option<u64>,
    /// The mesh; only used by the first command of the log.
    pub mesh: Option<Mesh>,
}

#[derive(Debug)]
pub struct Running {
    lead: Arc<Lead>,
    trouble: FailureSignal,
    /// The leads that it was started with.
    introduced: Vec<Member>,
    shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl Running {
    /// Starts a lead; it ends with `shutdown`.
    ///
    /// # Errors
    /// If the disk fails, or the settings contradict its data.
    pub async fn start(
        settings: Settings,
        world: World,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let (storage, reserve) = (world.storage.clone(), settings.reserve);
        room::watch::await_room(&storage, reserve).await;
        let pace = Pace::new(settings.timers);
        let network = Network::new(world.wire, pace.clone());
        let watches = Arc::new(Watches::default());
        let observer = watches.clone();
        let replica = Arc::new(Replica::new(move |base| observer.tell(base)));
        let clocks = Arc::new(Clocks::new(world.clock.clone()));
        let (wall, log) = (clocks.clone(), replica.clone());
        let clock = Clock::new(move || wall.now_ms().max(log.time.least_ms()));
        let (wall, others, log) = (world.clock.clone(), clocks.clone(), replica.clone());
        let stamp =
            move |knows_all| log.stamp_ms(wall.now_ms(), knows_all && others.is_confirmed());
        let counters = Arc::new(Counters::default());
        let timed = Timed {
            storage: world.storage,
            counters: counters.clone(),
        };
        let start = control_raft::Start {
            name: &settings.name,
            storage: Arc::new(timed),
            shape: env!("WEFT_STATE"),
            compaction: settings.compaction,
            peers: &settings.peers,
            join: settings
                .join
                .is_wanted()
                .then(|| settings.join.seat(&settings.name, &network).boxed()),
        };
        let Started {
            group,
            id,
            election,
            server,
            trouble,
            checks,
            condemned,
        } = control_raft::start(start, network.clone(), replica.clone()).await?;
        let counted = Counted {
            log: group.clone(),
            counters: counters.clone(),
        };
        let (proposer, proposing) = Proposer::new(Arc::new(counted), stamp);
        let (courier, carrying) = Courier::new(network.clone(), group.clone());
        let (draining, drained) = mpsc::channel(QUEUE);
        let (keeper, unkept) = Keeper::new(storage.clone());
        let lead = Arc::new(Lead {
            name: settings.name,
            id,
            group,
            replica,
            proposer,
            network,
            courier,
            pace: pace.clone(),
            keys: Keys::new(world.clock.now_ms()),
            clock,
            clocks,
            time_of_day: world.clock,
            aside: world.aside,
            election: election.clone(),
            leases: Leases::default().into(),
            board: Board::default().into(),
            grounds: Arc::new(keeper),
            counters,
            planned: watch::Sender::new(Planned::default()),
            rooms: watch::Sender::default(),
            checks,
            server,
            watches,
            gives_way: AtomicBool::new(false),
            drain: draining,
            proposing: tokio::sync::RwLock::default(),
            in_touch: watch::Sender::new(false),
            // Half of the processors are for what cannot wait.
            turns: Semaphore::new(available_parallelism().map_or(1, |all| all.get().div_ceil(2))),
            changing: tokio::sync::Mutex::default(),
            revoked: OnceLock::new(),
            issuer: OnceLock::new(),
            calls: Calls::default(),
            caller: OnceLock::new(),
        });
        let introduced = settings.peers.iter().chain(&settings.join.leads);
        let introduced: Vec<_> = introduced
            .filter(|(name, _)| **name != lead.name)
            .map(|(name, address)| Member::new(name, *address))
            .collect();
        let tasks = TaskTracker::new();
        let measuring = pulse::run(lead.clone(), introduced.clone());
        tasks.spawn(until(shutdown.clone(), measuring));
        tasks.spawn(until(shutdown.clone(), proposing));
        tasks.spawn(until(shutdown.clone(), carrying));
        tasks.spawn(until(shutdown.clone(), pace.beat(lead.group.clone())));
        tasks.spawn(until(shutdown.clone(), election.run()));
        tasks.spawn(until(shutdown.clone(), members::steward(lead.clone())));
        tasks.spawn(until(shutdown.clone(), members::upgrade(lead.clone())));
        let agreeing = agreement::watch(lead.clone(), condemned);
        tasks.spawn(until(shutdown.clone(), agreeing));
        tasks.spawn(until(shutdown.clone(), contact::watch(lead.clone())));
        tasks.spawn(until(shutdown.clone(), drain::run(lead.clone(), drained)));
        let looking = room::watch::run(lead.clone(), storage, reserve);
        tasks.spawn(until(shutdown.clone(), looking));
        tasks.spawn(until(shutdown.clone(), grounds::run(lead.clone(), unkept)));
        let control = control::run(lead.clone(), settings.mesh);
        tasks.spawn(until(shutdown.clone(), control));
        Ok(Self {
            lead,
            trouble,
            introduced,
            shutdown,
            tasks,
        })
    }

    /// The routes of the main listener. Requests must carry an [`Identity`] extension.
    pub fn routes(&self) -> Router {
        let agents = AgentDoor {
            lead: self.lead.clone(),
            tasks: self.tasks.clone(),
            shutdown: self.shutdown.clone(),
        };
        let calls = CallDoors {
            lead: self.lead.clone(),
            tasks: self.tasks.clone(),
            shutdown: self.shutdown.clone(),
        };
        door::routes(&self.lead, agents, calls)
    }

    /// Serves a connection that is already authenticated as `identity`.
    pub fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        identity: Identity,
    ) -> impl Future<Output = ()> + Send + 'static {
        let peer = SocketAddr::from(([0; 4], 0));
        door::speak(stream, peer, Extension(identity).layer(self.routes()))
    }

    pub(crate) fn token_routes(&self, issuer: Option<Provider>) -> Router {
        let issuer = issuer.map(Arc::new);
        if let Some(issuer) = issuer.clone() {
            let following = async move { issuer.follow().await };
            self.tasks.spawn(until(self.shutdown.clone(), following));
        }
        door::tokens::routes(&self.lead, issuer)
    }

    pub(crate) fn join_routes(&self) -> Router {
        door::joins::routes(&self.lead)
    }

    /// Signs certificates with the intermediate CA in `dir`.
    pub(crate) fn sign_with(&self, dir: PathBuf, doors: RevokedList) {
        let issuer = Issuer {
            dir,
            name: self.lead.name.clone(),
            doors,
        };
        self.lead.issuer.get_or_init(|| issuer);
    }

    /// Lets it pass on calls to instances whose agents are at other leads.
    pub(crate) fn call_with(&self, credentials: Arc<Credentials>) {
        self.lead.caller.get_or_init(|| credentials);
    }

    /// Serves the metrics. `database` is the file whose size they report.
    pub(crate) fn export(
        &self,
        listener: TcpListener,
        credentials: Arc<Credentials>,
        database: PathBuf,
    ) {
        let exporter = Arc::new(Exporter {
            lead: self.lead.clone(),
            credentials,
            database,
        });
        let scrape = move || {
            let exporter = exporter.clone();
            async move { exporter.scrape().await }
        };
        let serving = metrics::serve(listener, scrape);
        self.tasks.spawn(until(self.shutdown.clone(), serving));
    }

    /// Keeps `list` in sync with the replica.
    pub(crate) fn follow_revocations(&self, list: RevokedList) {
        revoked::show(&self.lead.replica, &list);
        self.lead.revoked.get_or_init(|| list.clone());
        let following = revoked::follow(self.lead.clone(), list);
        self.tasks.spawn(until(self.shutdown.clone(), following));
    }

    /// Announces this lead's address `own`, and looks for silent peers at the hosts in `told`.
    pub(crate) fn follow_moves(&self, own: SocketAddr, told: BTreeMap<String, String>) {
        let finding = moved::run(self.lead.clone(), own, told);
        self.tasks.spawn(until(self.shutdown.clone(), finding));
    }

    /// Reads its Knowledge Base as far as it has applied the log.
    pub fn read<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        self.lead.replica.read(read)
    }

    /// Every lead of the group, as far as it knows.
    pub(crate) fn members(&self) -> BTreeMap<String, SocketAddr> {
        let members = self.lead.members().into_iter();
        members.map(|it| (it.name, it.address)).collect()
    }

    /// Waits until it is shut down, or cannot go on.
    ///
    /// # Errors
    /// When Raft stopped by itself, mostly because the disk failed, or the group removed this lead.
    pub async fn run(&self) -> Result<(), LeadError> {
        let fatal = tokio::select! {
            () = self.shutdown.cancelled() => None,
            cause = self.trouble.comes() => Some(cause.into()),
            fatal = stopped(&self.lead) => Some(match self.trouble.cause() {
                Some(cause) => cause.into(),
                None => LeadError::Stopped(fatal),
            }),
            () = contact::removed(&self.lead, &self.introduced) => Some(LeadError::Removed {
                name: self.lead.name.clone(),
                id: self.lead.id,
            }),
        };
        self.shutdown.cancel();
        end(&self.lead, &self.tasks).await;
        fatal.map_or(Ok(()), Err)
    }
}

impl From<Cause> for LeadError {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Full(full) => Self::Full(full),
            cause @ Cause::Damaged(_) => Self::Start(cause.into()),
        }
    }
}

/// Returns the reason when Raft has stopped, or must because its log cannot be written.
async fn stopped(lead: &Lead) -> String {
    tokio::select! {
        fatal = watch_raft(lead) => fatal,
        failure = lead.network.log_failure() => failure,
    }
}

/// Logs each new leader. Returns the reason when Raft stops.
async fn watch_raft(lead: &Lead) -> String {
    let mut standings = lead.group.watch();
    let mut known = None;
    loop {
        let (fatal, leader, term) = standings.see(|standing| {
            lead.counters.see(standing.snapshot());
            (standing.fatal(), standing.leader(), standing.term())
        });
        if let Some(fatal) = fatal {
            return fatal;
        }
        let leader = leader.map(|(_, member)| member.name);
        if leader.is_some() && known.as_ref() != Some(&(leader.clone(), term)) {
            known = Some((leader.clone(), term));
            lead.counters.elected();
            tracing::info!(leader, term, "a leader is elected");
        }
        if standings.changed().await.is_err() {
            return "its core ended".to_owned();
        }
    }
}

async fn until(shutdown: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = shutdown.cancelled() => {}
    }
}

async fn end(lead: &Lead, tasks: &TaskTracker) {
    tasks.close();
    if tokio::time::timeout(END, tasks.wait()).await.is_err() {
        tracing::warn!("some tasks did not end in time");
    }
    if let Err(error) = lead.group.end().await {
        tracing::warn!(%error, "raft did not end well");
    }
    tracing::info!(name = lead.name, "lead stopped");
}

#[cfg(test)]
mod tests;
