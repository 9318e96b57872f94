//! Starts Raft and a lead's background tasks, and reports when Raft stops.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use control_raft::{
    Clock, Compaction, FailureSignal, Member, Network, Pace, Proposer, QUEUE, Replica, StartError,
    Started, Timers, World,
};
use control_state::meta::Mesh;
use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Lead,
    clocks::Clocks,
    conditions::MeshConditions,
    consistency, contact, control,
    counters::{CountedLog, Counters, TimedStorage},
    decision_inputs::GroundsStore,
    disk, drain, input_sync,
    join::Join,
    lead::PlanProgress,
    leader_client::LeaderClient,
    leases::Leases,
    members, probe, reachability, rendezvous_sync, timekeeper, usage,
    usage_state::UsageState,
};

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

/// Starts a lead on an empty `replica`. Its tasks run in `tasks` until `shutdown`.
pub async fn start(
    settings: Settings,
    world: World,
    replica: Replica,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> Result<(Arc<Lead>, FailureSignal), StartError> {
    let (storage, reserve) = (world.storage.clone(), settings.reserve);
    disk::watch::await_room(&storage, reserve).await;
    let pace = Pace::new(settings.timers);
    let network = Network::new(world.wire, pace.clone());
    let replica = Arc::new(replica);
    let clocks = Arc::new(Clocks::new(world.clock.clone()));
    let (wall, log) = (clocks.clone(), replica.clone());
    let clock = Clock::new(move || wall.now_ms().max(log.time.least_ms()));
    let (wall, others, log) = (world.clock.clone(), clocks.clone(), replica.clone());
    let stamp = move |knows_all| log.stamp_ms(wall.now_ms(), knows_all && others.is_confirmed());
    let counters = Arc::new(Counters::default());
    let timed = TimedStorage {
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
    let counted = CountedLog {
        log: group.clone(),
        counters: counters.clone(),
    };
    let (proposer, proposing) = Proposer::new(Arc::new(counted), stamp);
    let (leader_client, carrying) = LeaderClient::new(network.clone(), group.clone());
    let (draining, drained) = mpsc::channel(QUEUE);
    let (keeper, unkept) = GroundsStore::new(storage.clone());
    let introduced = settings.peers.iter().chain(&settings.join.leads);
    let introduced: Vec<_> = introduced
        .filter(|(name, _)| **name != settings.name)
        .map(|(name, address)| Member::new(name, *address))
        .collect();
    let lead = Arc::new(Lead {
        introduced,
        wakeups: Default::default(),
        confirmations: Default::default(),
        name: settings.name,
        id,
        group,
        replica,
        proposer,
        network,
        leader_client,
        pace: pace.clone(),
        clock,
        clocks,
        time_of_day: world.clock,
        workers: world.aside,
        election: election.clone(),
        leases: Leases::default().into(),
        board: MeshConditions::default().into(),
        rendezvous: watch::Sender::default(),
        rendezvous_wakeups: Default::default(),
        usage: UsageState::default(),
        grounds: Arc::new(keeper),
        counters,
        planned: watch::Sender::new(PlanProgress::default()),
        rooms: watch::Sender::default(),
        checks,
        server,
        gives_way: AtomicBool::new(false),
        is_probed: AtomicBool::new(false),
        drain: draining,
        proposing: tokio::sync::RwLock::default(),
        in_touch: watch::Sender::new(false),
        changing: tokio::sync::Mutex::default(),
        issuer: OnceLock::new(),
        pod: watch::Sender::default(),
    });

    let measuring = probe::run(lead.clone());
    tasks.spawn(until(shutdown.clone(), measuring));
    tasks.spawn(until(shutdown.clone(), reachability::run(lead.clone())));
    tasks.spawn(until(shutdown.clone(), proposing));
    tasks.spawn(until(shutdown.clone(), carrying));
    tasks.spawn(until(shutdown.clone(), crate::wakeups::run(lead.clone())));
    tasks.spawn(until(shutdown.clone(), pace.beat(lead.group.clone())));
    tasks.spawn(until(shutdown.clone(), election.run()));
    tasks.spawn(until(shutdown.clone(), members::steward(lead.clone())));
    tasks.spawn(until(shutdown.clone(), members::upgrade(lead.clone())));
    let agreeing = consistency::watch(lead.clone(), condemned);
    tasks.spawn(until(shutdown.clone(), agreeing));
    tasks.spawn(until(shutdown.clone(), contact::watch(lead.clone())));
    tasks.spawn(until(shutdown.clone(), drain::run(lead.clone(), drained)));
    let monitoring = usage::run(lead.clone(), storage.clone());
    tasks.spawn(until(shutdown.clone(), monitoring));
    let looking = disk::watch::run(lead.clone(), storage, reserve);
    tasks.spawn(until(shutdown.clone(), looking));
    tasks.spawn(until(
        shutdown.clone(),
        input_sync::run(lead.clone(), unkept),
    ));
    tasks.spawn(until(shutdown.clone(), rendezvous_sync::run(lead.clone())));
    tasks.spawn(until(shutdown.clone(), rendezvous_sync::wake(lead.clone())));
    tasks.spawn(until(shutdown.clone(), timekeeper::run(lead.clone())));
    let control = control::run(lead.clone(), settings.mesh);
    tasks.spawn(until(shutdown.clone(), control));
    Ok((lead, trouble))
}

/// Returns the reason when Raft has stopped, or must because its log cannot be written.
pub async fn stopped(lead: &Lead) -> String {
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
            tracing::info!(leader, term, "a leader is elected among the leads");
        }
        if standings.changed().await.is_err() {
            return "the Raft task exited".to_owned();
        }
    }
}

pub async fn until(shutdown: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = shutdown.cancelled() => {}
    }
}
