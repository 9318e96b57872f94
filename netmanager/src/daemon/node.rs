//! The daemon's state, and the reconciliation of the kernel with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ebpf_common::layout::CONFIG_KERNEL_TUNNEL;
use ipnet::IpNet;
use netmanager_api::{
    causes::chain,
    conditions::Coordinate,
    stream::{InstanceRef, NodeTraffic, Pods},
    table::{Revision, Table},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    DaemonError, Settings, activity::Activity, admission::Admission, callees::NewCallees,
    conditions::ConditionsCache, departed::without_departed, feedback::Balancer, monotonic,
    path_mtu::Paths, prefixes::without_ipv4, standby::with_standbys, traversal::Traversal,
    tunnels::TunnelHandle, wall_ms,
};
use crate::{
    attachments::{AttachError, Attachments},
    datapath::{
        BpfDatapath, Counts, Datapath, DatapathError, FlowAccounts, FlowTable, Hook, Reasons,
        TrafficCounts,
    },
    follow::Outbox,
    guard,
    image_volumes::ImageVolumes,
    install::Chainer,
    janitor::{Census, Janitor, Limits},
    links::{Links, LinksError, NodeEndpointSpec},
    listeners::Listeners,
    metrics::Gauges,
    observe::Names,
    plan::{Inputs, KernelState, NodeEndpoint, Op, Planner, Shortage, TunnelDevice},
    policy::NetworkView,
    probe::{ProbeResults, Probes},
    quota::QuotaLedger,
    reaper::Reaper,
    routes::Collision,
    store::{Store, StoreError},
    tickle::DeadBackends,
    traffic::{DestinationMeter, TrafficMeter, TunnelMeter},
    tunnel::mtu_over,
    wireguard::Kind,
};

const TABLE_FILE: &str = "table.json";
const SIGHT_FILE: &str = "sight.json";
/// The revision of the table that the kernel was made to match last.
const APPLIED_FILE: &str = "applied.json";
/// The files that hold what one mesh has told the node.
pub(super) const MESH_FILES: [&str; 3] = [TABLE_FILE, SIGHT_FILE, APPLIED_FILE];
pub(super) const ATTACHMENTS_FILE: &str = "attachments.json";
/// Ticks between full resyncs.
const RESYNC_TICKS: u64 = 30;
/// Ticks between scans of the call tables on a node without traffic; a window of response times is as long.
const UNUSED_SCAN_TICKS: u64 = 5;
/// Ticks between saves of the round-trip times, which spares flash memory. They only seed the next start.
const SAVE_TICKS: u64 = 3_600;

pub(super) struct Parts {
    pub(super) datapath: BpfDatapath,
    pub(super) links: Links,
    pub(super) store: Arc<Store>,
    /// `None` where another component writes the CNI configuration.
    pub(super) chainer: Option<Chainer>,
    /// Sends tables to the task that persists them.
    pub(super) tables: watch::Sender<Option<Arc<Table>>>,
    pub(super) mtu: u32,
    pub(super) underlay: Vec<IpAddr>,
    pub(super) tunnel: TunnelHandle,
    pub(super) traversal: Traversal,
    pub(super) outbox: watch::Sender<Outbox>,
    pub(super) gauges: watch::Sender<Gauges>,
    pub(super) deaths: watch::Sender<Arc<DeadBackends>>,
    pub(super) ended: watch::Receiver<u64>,
    pub(super) shutdown: CancellationToken,
    pub(super) settings: Settings,
}

pub(super) struct Node {
    pub(super) parts: Parts,
    pub(super) attachments: Attachments,
    /// Instances by pod UID; `None` until the agent sends them.
    pub(super) pods: Option<Pods>,
    /// The table as it came.
    pub(super) received: Option<Arc<Table>>,
    /// The effective table: without IPv4 if that prefix collides on this node.
    pub(super) table: Option<Arc<Table>>,
    /// Whether IPv4 was removed from the table.
    is_only6: bool,
    /// Whether the endpoint numbers used so far are known. Otherwise a table gives a lower bound.
    has_numbers: bool,
    /// The last reconciliation error; `None` while the kernel is up to date.
    pub(super) trouble: Option<String>,
    pub(super) planner: Planner,
    pub(super) admission: Admission,
    pub(super) new_callees: NewCallees,
    /// Cached until an event may have changed it.
    endpoint: Option<NodeEndpoint>,
    /// The prefixes whose guards are noted on disk.
    guarded: Vec<IpNet>,
    pub(super) sight: NetworkView,
    pub(super) reached: BTreeSet<InstanceRef>,
    /// This node's network coordinate.
    pub(super) coordinate: Option<Coordinate>,
    /// Loads and coordinates from the agent.
    pub(super) conditions_cache: ConditionsCache,
    pub(super) probes: Option<(Probes, watch::Receiver<ProbeResults>)>,
    pub(super) paths: Paths,
    pub(super) activity: Activity,
    pub(super) listeners: Listeners,
    pub(super) image_volumes: ImageVolumes,
    pub(super) janitor: Janitor<FlowTable>,
    pub(super) reapers: [Reaper; 2],
    pub(super) accounts: FlowAccounts,
    pub(super) books: QuotaLedger,
    /// Endpoints that are near their quota.
    pub(super) pressed: BTreeSet<u32>,
    /// Notifies the task that ends the flows of dead backends.
    pub(super) deaths: watch::Sender<Arc<DeadBackends>>,
    pub(super) ended: watch::Receiver<u64>,
    /// Result of the last full sweep that began after the table arrived.
    pub(super) census: Option<Census>,
    pub(super) traffic_counts: TrafficCounts,
    pub(super) balancer: Balancer,
    pub(super) meter: TrafficMeter,
    pub(super) counts: Counts,
    pub(super) reasons: Reasons,
    pub(super) destinations: DestinationMeter,
    pub(super) tunnel_meter: TunnelMeter,
    pub(super) tunnel_reading: Option<super::traffic::TunnelReading>,
    /// The rates at the last tick.
    pub(super) traffic: Option<NodeTraffic>,
    pub(super) ticks: u64,
    /// Arrival of the last table, on the kernel's monotonic clock.
    pub(super) table_since: Option<Duration>,
    /// Built on demand and cached until the state changes.
    pub(super) names: Option<Arc<Names>>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ReconcileError {
    #[error(transparent)]
    Links(#[from] LinksError),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    #[error(transparent)]
    Shortage(#[from] Shortage),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Collision(#[from] Collision),
}

/// Whether a write ends the flows of a backend.
fn ends_flows(have: &KernelState, op: &Op) -> bool {
    let Op::Backend(index, now) = op else {
        return false;
    };
    have.backends.get(index).is_some_and(|before| {
        before.flags != 0
            && now.is_none_or(|now| now.flags == 0 || now.generation != before.generation)
    })
}

impl Node {
    /// Takes over what is in the kernel and on disk, and forwards with it.
    pub(super) async fn restore(parts: Parts) -> Result<Self, DaemonError> {
        let have = parts.datapath.state()?;
        let saved: Option<Attachments> = parts.store.load(ATTACHMENTS_FILE)?;
        let is_new = saved.is_none();
        let is_lost = is_new
            && (!have.endpoints.is_empty() || parts.store.has_any(&[TABLE_FILE, SIGHT_FILE]));
        let mut attachments = saved.unwrap_or_default();
        if is_lost {
            tracing::warn!(
                help = "keep the NetManager's state directory across restarts",
                "the saved pod attachments are lost: new pods get IPv6 mesh addresses above all earlier ones, to avoid reuse"
            );
            attachments.begin_anew(wall_ms());
        }
        if is_new {
            parts.store.save(ATTACHMENTS_FILE, &attachments)?;
        }
        for endpoint in have.endpoints.values() {
            attachments.raise_numbers(endpoint.number);
        }
        let has_numbers = !is_new;
        let planner = Planner::adopt(parts.datapath.capacity()?, have, monotonic());
        let received = saved_table(&parts.store, planner.have().config.is_some());
        let accounts = parts.datapath.flow_accounts()?;
        let mut node = Self {
            attachments,
            pods: None,
            received: received.map(Arc::new),
            table: None,
            is_only6: false,
            has_numbers,
            trouble: None,
            planner,
            admission: Admission::new(parts.datapath.admission()?),
            new_callees: NewCallees::default(),
            endpoint: None,
            guarded: guard::kept(&parts.store)?,
            sight: parts.store.load_cached(SIGHT_FILE).unwrap_or_default(),
            reached: BTreeSet::new(),
            coordinate: None,
            conditions_cache: ConditionsCache::default(),
            probes: None,
            activity: Activity::default(),
            paths: Paths::new(parts.datapath.peers()?)?,
            listeners: Listeners::start(parts.outbox.subscribe()),
            image_volumes: ImageVolumes::start(parts.outbox.subscribe()),
            books: QuotaLedger::new(accounts.settled()?),
            pressed: BTreeSet::new(),
            deaths: parts.deaths.clone(),
            ended: parts.ended.clone(),
            accounts,
            janitor: Janitor::new(parts.datapath.flow_tables()?.into(), Limits::default()),
            reapers: Default::default(),
            census: None,
            traffic_counts: parts.datapath.traffic_counts()?,
            balancer: Balancer::new(parts.datapath.calls()?),
            meter: TrafficMeter::default(),
            counts: parts.datapath.counts()?,
            reasons: parts.datapath.reasons()?,
            destinations: DestinationMeter::default(),
            tunnel_meter: TunnelMeter::default(),
            tunnel_reading: None,
            traffic: None,
            ticks: 0,
            table_since: None,
            names: None,
            parts,
        };
        node.table.clone_from(&node.received);
        let before = node.attachments.clone();
        node.collect_garbage().await;
        if node.attachments.hold_vanished(&before)
            && let Err(error) = node.parts.store.save(ATTACHMENTS_FILE, &node.attachments)
        {
            tracing::warn!(
                error = chain(&error),
                "failed to save the addresses of the instances that ran before the reboot"
            );
        }
        node.reconcile().await;
        Ok(node)
    }

    /// A table came: from the agent or from a file.
    pub(super) async fn take_table(&mut self, mut table: Table) {
        if table.egress.as_ref().is_some_and(|it| it.is_unknown) {
            table.egress = self.received.as_ref().and_then(|it| it.egress.clone());
        }
        match &self.received {
            Some(have) if table.revision < have.revision => {
                tracing::warn!(
                    revision = ?table.revision,
                    have = ?have.revision,
                    help = "harmless if rare; else the leads may have lost changes, see operations/recovery.md",
                    "ignored a table that is older than this node's"
                );
                return;
            }
            Some(have) if have.revision == table.revision && **have == table => return,
            _ => {}
        }
        tracing::info!(
            revision = ?table.revision,
            services = table.services.len(),
            peers = table.peers.len(),
            "accepted a new table of services and peers for this node"
        );
        self.know_numbers(&table);
        let table = Arc::new(table);
        let before = self.received.replace(table.clone());
        if let Some(before) = &before {
            (self.new_callees).add(before, &table, &self.sight.unreachable, monotonic());
        }
        let is_moved = before.as_ref().is_some_and(|have| {
            (have.mesh.prefix6, have.node.number) != (table.mesh.prefix6, table.node.number)
        });
        if is_moved {
            // The probes' source address no longer exists.
            self.probes = None;
            self.paths.probes = None;
        }
        if before.is_none_or(|have| (&have.mesh, &have.node) != (&table.mesh, &table.node)) {
            self.endpoint = None;
        }
        self.table = Some(if self.is_only6 {
            Arc::new(without_ipv4(&table))
        } else {
            table.clone()
        });
        self.keep_table(table);
        self.census = None;
        self.table_since = Some(monotonic());
        self.janitor.restart();
        self.reconcile().await;
    }

    /// Persists the table in the background, so that a large one does not delay forwarding. Only its revision is
    /// recorded at once.
    fn keep_table(&self, table: Arc<Table>) {
        if let Err(error) = self.parts.store.note(APPLIED_FILE, &table.revision) {
            tracing::error!(
                error = chain(&error),
                help = "forwarding goes on; free space in the NetManager's state directory, or make it writable",
                "failed to save the service table's revision to disk"
            );
        }
        self.parts.tables.send_replace(Some(table));
    }

    /// After a loss of state, marks the endpoint numbers in the table as used.
    fn know_numbers(&mut self, table: &Table) {
        if std::mem::replace(&mut self.has_numbers, true) {
            return;
        }
        let backends = table.services.iter().flat_map(|service| &service.backends);
        for backend in backends.filter(|backend| backend.node == table.node.number) {
            self.attachments
                .raise_numbers(backend.addr6.to_bits() as u32);
        }
    }

    /// Handles a change of links, addresses, rules or routes: a pod may be gone, the node endpoint damaged, or the
    /// underlay MTU different.
    pub(super) async fn links_changed(&mut self) {
        self.endpoint = None;
        self.follow_mtu().await;
        self.follow_addresses().await;
        self.collect_garbage().await;
        self.reconcile().await;
        // Without a usable table, reconciliation has not restored the guards.
        if self.endpoint.is_none()
            && !self.guarded.is_empty()
            && let Err(error) = self.parts.links.ensure_guards(&self.guarded).await
        {
            tracing::error!(
                error = chain(&error),
                "failed to restore the routes (type unreachable) that keep mesh traffic off the default route"
            );
        }
    }

    /// Adopts the underlay's current MTU. Attached pods keep theirs and get ICMP errors for oversized packets.
    async fn follow_mtu(&mut self) {
        let address = self.parts.settings.underlay.first().copied();
        let found = match self.parts.links.underlay_mtu(address).await {
            Ok(mtu) => u32::from(mtu_over(mtu)),
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to read the underlay's MTU");
                return;
            }
        };
        if found != self.parts.mtu {
            tracing::info!(
                from = self.parts.mtu,
                to = found,
                "the underlay's MTU changed"
            );
            self.parts.mtu = found;
            self.parts.tunnel.set_mtu(found as u16);
        }
    }

    /// Adopts the current addresses of the default route's link, unless `--underlay` names some. The last ones stay
    /// while there are none.
    async fn follow_addresses(&mut self) {
        if !self.parts.settings.underlay.is_empty() {
            return;
        }
        match self.parts.links.underlay_addresses().await {
            Ok(found) if found.is_empty() || found == self.parts.underlay => {}
            Ok(found) => {
                tracing::info!(underlay = ?found, "this node's underlay IP addresses changed");
                self.parts.underlay = found;
                self.activity.search_all(monotonic());
            }
            Err(error) => tracing::warn!(
                error = chain(&error),
                "failed to list this node's underlay IP addresses"
            ),
        }
    }

    /// Applies the latest probe results.
    pub(super) async fn take_sight(&mut self) {
        let Some((_, observed)) = &mut self.probes else {
            return;
        };
        let observed = observed.borrow_and_update().clone();
        for node in observed
            .unreachable
            .symmetric_difference(&self.sight.unreachable)
        {
            let answers = !observed.unreachable.contains(node);
            tracing::info!(
                node,
                answers,
                help = "if it does not answer, check that host, and its path in weft diagnose",
                "a peer node's reachability changed"
            );
        }
        for (node, percent) in &observed.loss {
            if !self.sight.loss.contains_key(node) {
                tracing::warn!(
                    node,
                    percent,
                    help = "check that link for congestion or faults; closest and greenest avoid it meanwhile",
                    "the path to a peer node loses packets"
                );
            }
        }
        self.activity.compare(&observed.rtt_us, monotonic());
        self.sight.loss = observed.loss;
        self.sight.queues_ms = observed.queues_ms;
        self.sight.rtt_us = observed.rtt_us;
        self.sight.unreachable = observed.unreachable;
        self.reached = observed.reached;
        self.new_callees.take_answers(&mut self.reached);
        self.coordinate = observed.coordinate;
        self.conditions_cache
            .show(self.coordinate.as_ref(), &mut self.sight, monotonic());
        self.reconcile().await;
    }

    /// Periodic work: flow sweep, response times, traffic rates, slot reclamation, retries, full resync.
    pub(super) async fn tick(&mut self) {
        self.ticks += 1;
        self.sweep();
        // Scanning the call tables is half of an idle tick. A node that counts no traffic has no calls.
        let was_unused = self.meter.is_empty()
            && self.sight.advice.is_empty()
            && !self.balancer.has_late_calls();
        let is_scanned = !was_unused || self.ticks.is_multiple_of(UNUSED_SCAN_TICKS);
        let mut has_advice = is_scanned && self.follow_responses();
        self.measure_traffic();
        if !is_scanned && !self.meter.is_empty() {
            has_advice = self.follow_responses();
        }
        self.age().await;
        let is_resync = self.ticks.is_multiple_of(RESYNC_TICKS);
        if is_resync {
            self.endpoint = None;
            self.collect_garbage().await;
        }
        if self.ticks % SAVE_TICKS == RESYNC_TICKS {
            self.save_sight();
        }
        if self.follow_activity()
            || is_resync
            || has_advice
            || self.trouble.is_some()
            || self.planner.is_resting()
            || self.new_callees.is_waiting()
        {
            self.reconcile().await;
        } else {
            self.configure_paths();
            self.publish();
        }
    }

    pub(super) fn save_sight(&self) {
        if let Err(error) = self.parts.store.save(SIGHT_FILE, &self.sight) {
            tracing::warn!(
                error = chain(&error),
                help = "forwarding goes on; free space in the NetManager's state directory, or make it writable",
                "failed to save the round-trip times to peer nodes on disk"
            );
        }
    }

    /// Makes the kernel match the desired state and publishes the result.
    pub(super) async fn reconcile(&mut self) {
        self.names = None;
        let result = match self.received.clone() {
            Some(received) => self.reconcile_with(&received).await,
            None => Ok(()),
        };
        let is_doubtful = matches!(&result, Err(ReconcileError::Datapath(_)));
        let trouble = result.err().map(|error| chain(&error));
        if let Some(error) = trouble.as_ref().filter(|_| trouble != self.trouble) {
            tracing::error!(
                %error,
                help = "the node forwards by its last table, and is not ready; if an eBPF map is full, raise its size (operations/nodes.md)",
                "failed to apply the service table to the kernel"
            );
        } else if trouble.is_none() && self.trouble.is_some() {
            tracing::info!("applied the service table to the kernel after earlier failures");
        }
        if is_doubtful {
            // Some writes may have succeeded: read the maps back.
            match self.parts.datapath.state() {
                Ok(state) => self.planner.read_back(state),
                Err(error) => {
                    tracing::error!(error = chain(&error), "failed to read the eBPF maps")
                }
            }
        }
        self.trouble = trouble;
        self.publish();
    }

    async fn reconcile_with(&mut self, received: &Arc<Table>) -> Result<(), ReconcileError> {
        let endpoint = match self.endpoint.clone() {
            Some(endpoint) => endpoint,
            None => self.make_endpoint(received).await?,
        };
        let table = self.table.clone().unwrap_or_else(|| received.clone());
        self.parts.tunnel.carry(&table).await;
        self.configure_paths();
        self.attach_programs(&endpoint)?;
        let pods = self.attachments.pods();
        // The rules precede the flag in `CONFIG` that puts them in force.
        let admitted = self.admission.apply(&table, &pods);
        let inputs = Inputs {
            table: &with_standbys(without_departed(&table, &self.attachments), &self.sight),
            node: &endpoint,
            pods: &pods,
            sight: &self.sight,
            tunnel: self.tunnel(),
            quota: self.parts.settings.quota,
        };
        let planned = self.planner.plan(&inputs, monotonic());
        let (vips, backends) = self.planner.take_given();
        self.parts.datapath.reset_counts(&vips, &backends)?;
        let writes = self.planner.writes();
        self.parts.datapath.apply(&writes)?;
        let died = writes.iter().any(|op| ends_flows(self.planner.have(), op));
        self.planner.wrote(&writes);
        self.mourn(died);
        planned?;
        admitted?;
        self.new_callees.expire(monotonic());
        let revision = table.revision;
        self.parts.outbox.send_if_modified(|outbox| {
            !self.new_callees.is_waiting() && outbox.applied.replace(revision) != Some(revision)
        });
        self.probe(&table).await;
        self.measure_paths(&table).await?;
        self.parts.tunnel.settle(&table);
        Ok(())
    }

    /// Makes the node endpoint, its routes and guards, where the mesh's prefixes are free.
    async fn make_endpoint(
        &mut self,
        received: &Arc<Table>,
    ) -> Result<NodeEndpoint, ReconcileError> {
        let table = self.check_prefixes(received).await?;
        let before = self.attachments.clone();
        let (addr6, addr4) = self.attachments.node_addresses(&table, wall_ms())?;
        if before != self.attachments {
            self.parts.store.save(ATTACHMENTS_FILE, &self.attachments)?;
        }
        let (name, peer) = self.parts.settings.endpoint_names.clone();
        let spec = NodeEndpointSpec {
            name,
            peer,
            is_on_kubernetes: self.parts.settings.install.is_some(),
            mtu: self.parts.mtu,
            mesh6: table.mesh.prefix6,
            mesh4: table.mesh.prefix4,
            addr6,
            addr4,
        };
        self.is_only6 = table.mesh.prefix4 != received.mesh.prefix4;
        self.table = Some(table);
        let prefixes = spec.prefixes();
        if self.guarded != prefixes {
            guard::keep(&self.parts.store, &prefixes)?;
            self.guarded = prefixes;
        }
        let endpoint = self.parts.links.ensure_node(&spec).await?;
        self.endpoint = Some(endpoint.clone());
        Ok(endpoint)
    }

    /// The tunnel device. Until the keeper reports one, the previous daemon's is used, so a restart causes no outage.
    pub(super) fn tunnel(&self) -> Option<TunnelDevice> {
        match self.parts.tunnel.device() {
            Some(device) => Some(TunnelDevice {
                ifindex: device.ifindex,
                mtu: device.mtu,
                is_kernel: device.kind == Kind::Kernel,
            }),
            None => self
                .planner
                .have()
                .config
                .filter(|config| config.tunnel_ifindex != 0)
                .map(|config| TunnelDevice {
                    ifindex: config.tunnel_ifindex,
                    mtu: config.tunnel_mtu,
                    is_kernel: config.flags & CONFIG_KERNEL_TUNNEL != 0,
                }),
        }
    }

    fn attach_programs(&mut self, endpoint: &NodeEndpoint) -> Result<(), DatapathError> {
        self.parts.datapath.attach(endpoint.ifindex, Hook::Pod)?;
        let mut others: BTreeMap<u32, Hook> = self
            .attachments
            .pods()
            .iter()
            .map(|pod| (pod.ifindex, Hook::Pod))
            .collect();
        let devices = self.parts.tunnel.devices().into_iter();
        others.extend(devices.map(|device| (device.ifindex, Hook::Tunnel)));
        for (ifindex, hook) in others {
            match self.parts.datapath.attach(ifindex, hook) {
                // The link was just removed; its event follows.
                Err(DatapathError::NoLink { .. }) => {}
                result => result?,
            }
        }
        Ok(())
    }
}

/// The saved table, or `None` if the kernel has a newer one that was never fully saved. Rolling back would revive dead
/// backends, and the agent has the newer table.
fn saved_table(store: &Store, is_forwarding: bool) -> Option<Table> {
    let table: Table = store.load_cached(TABLE_FILE)?;
    let applied: Option<Revision> = store.load_cached(APPLIED_FILE);
    if is_forwarding && applied.is_some_and(|applied| applied > table.revision) {
        tracing::warn!(
            ?applied,
            on_disk = ?table.revision,
            help = "no action is needed",
            "the service table on disk is older than the one in the kernel: keeping the kernel's until an update arrives"
        );
        return None;
    }
    tracing::info!(revision = ?table.revision, "resuming with the last saved service table");
    Some(table)
}

/// Persists incoming tables, skipping superseded ones, until the channel closes.
pub(super) async fn keep_tables(
    store: Arc<Store>,
    mut tables: watch::Receiver<Option<Arc<Table>>>,
) {
    while tables.changed().await.is_ok() {
        let Some(table) = tables.borrow_and_update().clone() else {
            continue;
        };
        let store = store.clone();
        let saved = tokio::task::spawn_blocking(move || store.save(TABLE_FILE, &*table)).await;
        if let Ok(Err(error)) = saved {
            // Forwarding by it matters more; a reboot would start with the one before.
            tracing::error!(
                error = chain(&error),
                help = "forwarding goes on; free space in the NetManager's state directory, or make it writable",
                "failed to save the service table to disk"
            );
        }
    }
}
