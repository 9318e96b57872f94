//! The daemon: one event loop that reconciles the kernel with the desired state.
//!
//! Startup order: check the machine, lock the state directory, chain the CNI plugin, restore the guard routes, load or
//! take over the programs, read the maps back, bind the CNI socket, apply the saved table, connect to the agent. Each
//! event then updates the state in [`node`] and triggers the same reconciliation.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use netmanager_api::{beat, conditions::Conditions, observe::beside};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    attachments::Attachments,
    clock::monotonic,
    datapath::{BpfDatapath, DatapathError, HookMode, Options, Sizes, preflight},
    enrol::Enrolment,
    follow::{self, Agent, FollowError, Inbox, Outbox},
    guard::{self, GuardError},
    install::{Chainer, Install, InstallError},
    links::{self, Links, LinksError},
    metrics::{self, Gauges},
    observe,
    socket::{NodeSocket, NodeSocketError},
    store::{Store, StoreError},
    table_file, tickle,
    tunnel::mtu_over,
};

mod activity;
mod admission;
mod attach;
mod callees;
mod conditions;
mod departed;
mod explain;
mod feedback;
mod node;
mod path_mtu;
mod prefixes;
mod report;
mod standby;
mod starts;
mod sweep;
mod traffic;
mod traversal;
mod tunnels;

use node::Node;
use traversal::Traversal;
pub use traversal::TraversalSettings;
pub use tunnels::TunnelSettings;

/// Interval of periodic work.
const TICK: Duration = Duration::from_secs(1);
/// Debounces link events, which come in bursts.
const CALM: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub struct Settings {
    /// The node's name within its cluster.
    pub node: String,
    /// `None` runs without an agent.
    pub agent: Option<Agent>,
    /// `None` if the certificate is provisioned externally.
    pub enrolment: Option<Enrolment>,
    /// A table in a file, instead of an agent's.
    pub table: Option<PathBuf>,
    pub state: PathBuf,
    /// The CNI socket; the observe socket is beside it.
    pub socket: PathBuf,
    pub bpffs: PathBuf,
    /// `None` detects it from the kernel.
    pub hook: Option<HookMode>,
    /// Sizes of new maps.
    pub sizes: Sizes,
    /// Limit of TCP connections per pod; the UDP limit is half of it. 0 is unlimited.
    pub quota: u32,
    /// Names of the two ends of the node endpoint: the one with the addresses, the one with the program.
    pub endpoint_names: (String, String),
    pub tunnel: TunnelSettings,
    pub traversal: TraversalSettings,
    /// Addresses by which other nodes reach this one; empty asks the kernel.
    pub underlay: Vec<IpAddr>,
    /// `None` if the plugin is installed externally.
    pub install: Option<Install>,
    pub metrics: Option<SocketAddr>,
}

#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Guard(#[from] GuardError),
    #[error(transparent)]
    Socket(#[from] NodeSocketError),
    #[error(transparent)]
    Links(#[from] LinksError),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error(transparent)]
    Follow(#[from] FollowError),
    #[error(transparent)]
    Tunnels(#[from] crate::wireguard::TunnelsError),
    #[error("failed to serve metrics on {address}")]
    Metrics {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("failed to start the thread that adds weft-cni to the node's CNI configuration")]
    Chainer(#[source] io::Error),
    #[error("failed to install the NetManager's signal handlers")]
    Signal(#[source] io::Error),
}

/// Names of the host-side links of all attached pods.
pub(crate) fn attached(store: &Store) -> Result<Vec<String>, StoreError> {
    let known: Option<Attachments> = store.load(node::ATTACHMENTS_FILE)?;
    let links = known.iter().flat_map(Attachments::iter);
    Ok(links.map(|it| it.host_ifname.clone()).collect())
}

/// Runs until SIGTERM or SIGINT. The kernel keeps forwarding afterwards.
///
/// # Errors
/// When it cannot start.
pub async fn run(settings: Settings) -> Result<(), DaemonError> {
    let found = preflight()?;
    if let Some(warning) = &found.warning {
        tracing::warn!("{warning}");
    }
    if let Some(install) = &settings.install {
        install.copy()?;
    }
    let store = Arc::new(Store::open(&settings.state)?);
    let chained = settings.install.clone().filter(|it| it.conf.is_some());
    let chainer = chained
        .map(|install| Chainer::start(install, settings.socket.clone(), store.clone()))
        .transpose()
        .map_err(DaemonError::Chainer)?;
    let links = Links::connect()?;
    guard::raise(&store, &links).await?;
    if let Some(agent) = &settings.agent {
        if let Some(enrolment) = &settings.enrolment {
            if enrolment.replaces_mesh(agent) {
                tracing::warn!(
                    "this node's certificate is of an earlier installation: discarding it, and that mesh's table"
                );
                node::MESH_FILES
                    .iter()
                    .try_for_each(|it| store.discard(it))?;
            }
            enrolment.enrol(agent).await;
        }
        follow::way_to(agent)?;
    }
    let default_mode = if found.has_tcx {
        HookMode::Tcx
    } else {
        HookMode::Clsact
    };
    let mode = settings.hook.unwrap_or(default_mode);
    let datapath = BpfDatapath::open(&Options {
        bpffs: settings.bpffs.clone(),
        mode,
        sizes: settings.sizes,
    })?;
    let mtu = u32::from(mtu_over(
        links
            .underlay_mtu(settings.underlay.first().copied())
            .await?,
    ));
    let underlay = match settings.underlay.as_slice() {
        [] => links.underlay_addresses().await?,
        given => given.to_vec(),
    };
    tracing::info!(
        node = settings.node,
        ?mode,
        mtu,
        ?underlay,
        "the NetManager starts"
    );

    let shutdown = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let (outbox, outgoing) = watch::channel(Outbox::default());
    let (asks, mut asked_names) = mpsc::channel(16);
    let (gauges, gauged) = watch::channel(Gauges::default());
    if let Some(address) = settings.metrics {
        let listener = metrics::bind(address)
            .await
            .map_err(|source| DaemonError::Metrics { address, source })?;
        let counters = metrics::Counters {
            reasons: datapath.reasons()?,
            counts: datapath.counts()?,
            log: datapath.log_counters()?,
        };
        tasks.spawn(metrics::serve(listener, counters, asks.clone(), gauged));
    }
    let socket = NodeSocket::bind(&settings.socket).await?;
    let observers = NodeSocket::bind(&beside(&settings.socket)).await?;
    let (log, log_counters) = (datapath.flow_log()?, datapath.log_counters()?);
    let (asked_sender, mut asked) = mpsc::channel(64);
    let (table_sender, mut tables) = mpsc::channel(4);
    let (conditions_sender, mut conditions) = watch::channel(Conditions::default());
    let (identified, mut pods) = watch::channel(None);
    let (revoked, revocations) = watch::channel(Default::default());
    let traversal = Traversal::start(&mut tasks, &settings, &store, revocations).await;
    let mut path_status = traversal.status.clone();
    let tunnel = tunnels::spawn(
        &mut tasks,
        &settings,
        (store.clone(), path_status.clone()),
        mtu as u16,
        shutdown.clone(),
    )?;
    let mut carried = tunnel.watch();
    let (mut links_changed, watching) = links::watch_links()?;

    let (kept, keeping) = watch::channel(None);
    let keeping = tokio::spawn(node::keep_tables(store.clone(), keeping));
    let (deaths, died) = watch::channel(Arc::default());
    let (ending, ended) = watch::channel(0);
    tasks.spawn(tickle::follow(datapath.flow_tables()?, died, ending));

    let mut node = Node::restore(node::Parts {
        datapath,
        links,
        store,
        chainer,
        tables: kept,
        mtu,
        underlay,
        tunnel,
        traversal,
        outbox,
        gauges,
        deaths,
        ended,
        shutdown: shutdown.clone(),
        settings: settings.clone(),
    })
    .await?;
    tasks.spawn(socket.serve(asked_sender));
    tasks.spawn(observe::serve(observers, log, log_counters, asks));
    if let Some(agent) = settings.agent {
        if let Some(enrolment) = settings.enrolment {
            tasks.spawn(enrolment.renew(agent.clone()));
        }
        let inbox = Inbox {
            tables: table_sender.clone(),
            conditions: conditions_sender,
            pods: identified,
            revoked,
        };
        tasks.spawn(follow::follow(agent, outgoing, inbox));
    }
    if let Some(path) = settings.table {
        tasks.spawn(table_file::follow(path, table_sender.clone()));
    }

    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::Signal)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(DaemonError::Signal)?;
    let mut ticks = beat::interval(TICK);
    let mut narrowed = node.watch_paths();
    let mut look_at = None;
    let mut starts = starts::PendingStarts::default();
    loop {
        starts.release(&node, tables.len());
        tokio::select! {
            Some(call) = asked.recv() => starts.answer(&mut node, call).await,
            Some(ask) = asked_names.recv() => node.explain(ask),
            Some(table) = tables.recv() => node.take_table(table).await,
            Ok(()) = conditions.changed() => {
                let conditions = conditions.borrow_and_update().clone();
                node.take_conditions(conditions).await;
            }
            Ok(()) = pods.changed() => {
                let pods = pods.borrow_and_update().clone();
                node.take_pods(pods).await;
            }
            Ok(()) = links_changed.changed() => {
                look_at.get_or_insert_with(|| Instant::now() + CALM);
            }
            () = sleep_until(look_at.unwrap_or_else(Instant::now)), if look_at.is_some() => {
                look_at = None;
                node.links_changed().await;
            }
            Ok(()) = carried.changed() => node.reconcile().await,
            Ok(()) = path_status.changed() => node.paths_changed(),
            () = node.observed() => node.take_sight().await,
            Ok(()) = narrowed.changed() => node.reconcile().await,
            _ = ticks.tick() => node.tick().await,
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }
    tracing::info!("the NetManager is stopping; the kernel keeps forwarding");
    shutdown.cancel();
    watching.abort();
    tasks.shutdown().await;
    node.save_sight();
    // The last table may still be on its way to the disk.
    drop(node);
    if let Err(error) = keeping.await {
        tracing::error!(
            %error,
            help = "free space in the NetManager's state directory, or make it writable",
            "failed to save the latest service table at shutdown"
        );
    }
    Ok(())
}

/// Milliseconds since the epoch.
fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.as_millis() as u64)
}
