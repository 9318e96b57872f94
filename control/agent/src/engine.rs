//! The agent's event loop: feeds events to the [`Cluster`] and acts on the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use control_model::{report::Report, usage};
use netmanager_api::{
    beat,
    conditions::{Conditions, NodeCandidates, REPEAT},
    stream::{FromNode, Pods},
};
use tokio::{
    sync::{mpsc, watch},
    time::{self, MissedTickBehavior, interval_at},
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::{
    Capacity, Driver, DriverEvent, VolumeList, latest,
    lease::{Lease, clock, now},
    update,
};
use weft_identity::RevokedList;

use self::{old_copies::OldCopies, worker_streams::WorkerStreams};
use crate::{
    cluster::Cluster,
    event::{Event, TableSender},
    lead::Outbox,
    metrics::Gauges,
    node_server::CallRoutes,
    nodes::LastNodeState,
    reconcile::Ledger,
    report::jitter::JitterFilter,
    store::Store,
};

mod old_copies;
mod worker_streams;

/// Interval for sampling load and publishing changed conditions.
const CONDITIONS: Duration = Duration::from_secs(2);
/// Delay of conditions that a path may be waiting for. It gathers the changes of many nodes, and limits the rate.
const URGENT_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct ToNode {
    tables: TableSender,
    conditions: ConditionsPublisher,
    /// The peers in the last table that was sent; `None` before the first.
    peers: Option<BTreeSet<u32>>,
}

/// Publishes candidates and relays without waiting for the next [`CONDITIONS`].
#[derive(Debug, Default)]
struct UrgentConditions {
    candidates: Vec<NodeCandidates>,
    relays: Option<Vec<String>>,
    due: Option<time::Instant>,
}

impl UrgentConditions {
    fn schedule(&mut self) {
        self.due
            .get_or_insert_with(|| time::Instant::now() + URGENT_DELAY);
    }

    /// Schedules the conditions if the cluster's candidates or relays changed.
    fn compare(&mut self, cluster: &Cluster, now: Instant) {
        let (candidates, relays) = (cluster.own_candidates(now), cluster.relays.list());
        if candidates != self.candidates || relays != self.relays {
            (self.candidates, self.relays) = (candidates, relays);
            self.schedule();
        }
    }

    /// Waits until the conditions are due. Cancel-safe.
    async fn wait(&mut self) {
        match self.due {
            Some(due) => time::sleep_until(due).await,
            None => std::future::pending().await,
        }
        self.due = None;
    }
}

/// Publishes conditions on change, and again after [`REPEAT`].
#[derive(Debug)]
struct ConditionsPublisher {
    sender: watch::Sender<Conditions>,
    published_at: Option<Instant>,
    repeat: Duration,
}

impl ConditionsPublisher {
    fn new(sender: watch::Sender<Conditions>) -> Self {
        Self {
            sender,
            published_at: None,
            repeat: REPEAT,
        }
    }

    /// Shortens the wait for the next repeat to [`CONDITIONS`].
    fn repeat_soon(&mut self) {
        self.repeat = CONDITIONS;
    }

    fn send_conditions(&mut self, conditions: Conditions, now: Instant) {
        let again = self
            .published_at
            .is_none_or(|published_at| now.saturating_duration_since(published_at) >= self.repeat);
        if again || *self.sender.borrow() != conditions {
            self.sender.send_replace(conditions);
            (self.published_at, self.repeat) = (Some(now), REPEAT);
        }
    }
}

#[derive(Debug)]
pub struct Engine {
    pub cluster: Cluster,
    pub driver: Arc<dyn Driver>,
    pub store: Store,
    pub events: mpsc::Receiver<Event>,
    pub outbox: watch::Sender<Outbox>,
    /// Load, coordinates and candidates for the leads.
    pub conditions: watch::Sender<Conditions>,
    /// The revocation list from the leads.
    pub revoked: RevokedList,
    pub gauges: watch::Sender<Gauges>,
    /// The nodes whose NetManagers may connect, unless a scheduler lists them.
    pub members: watch::Sender<Capacity>,
    /// The pods of each node, if a scheduler lists them.
    pub pods: watch::Sender<Arc<BTreeMap<String, Pods>>>,
    pub routes: watch::Sender<CallRoutes>,
}

impl Engine {
    /// Runs until `shutdown` or until all event senders are gone. Instances keep running.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut observed = self.driver.subscribe();
        observed.external_ips.mark_changed();
        let mut urgent = UrgentConditions::default();
        self.cluster.has_scheduler = observed.scheduler.is_some();
        if let Some(scheduler) = &mut observed.scheduler {
            let tables = &mut self.cluster.tables;
            tables.await_policies();
            tables.set_labels(latest(&mut scheduler.labels));
        }
        let mut streams: BTreeMap<String, ToNode> = BTreeMap::new();
        let mut leads = ConditionsPublisher::new(self.conditions.clone());
        let mut looks = beat::interval(CONDITIONS);
        let mut usages = interval_at(time::Instant::now() + usage::INTERVAL, usage::INTERVAL);
        usages.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ledger = self.cluster.ledger().clone();
        let mut reported = Arc::new(Report::default());
        let mut jitter = JitterFilter::default();
        let mut lease = Lease::default();
        let (_, mut slept) = clock();
        let mut stored = self.store.stored_starts();
        let mut workers = WorkerStreams::new(&self.cluster);
        if let Some(orders) = &self.cluster.lead_session().orders {
            self.driver.publish(&orders.published);
        }
        self.shut_out(&mut streams, now());
        loop {
            let (now, suspended) = clock();
            self.cluster.set_hosts(&latest(&mut observed.hosts));
            self.cluster.look(suspended.saturating_sub(slept), now);
            slept = slept.max(suspended);
            self.update_members(&mut streams, now);
            self.keep_lease(&mut lease, now);
            observed.statuses.mark_unchanged();
            let report = self.cluster.step(&*self.driver, &observed, now);
            if self.send_tables(&mut streams) {
                urgent.schedule();
                // A lead answers with the candidates of the new peers.
                leads.repeat_soon();
            }
            // After the tables that they refer to.
            if let Some(pods) = observed
                .scheduler
                .as_ref()
                .and_then(|it| self.cluster.admit_pods(&it.pods.borrow(), now))
            {
                update(&self.pods, Arc::new(pods));
            }
            urgent.compare(&self.cluster, now);
            let suspects = self.cluster.suspects(&urgent.candidates, now);
            for id in workers.set_suspects(suspects) {
                self.driver.probe_early(&id);
            }
            if let Some(lead_session) = self.cluster.take_unsaved_session() {
                self.store.keep_session(lead_session);
                workers.invalidate();
            }
            self.keep_ledger(&mut ledger);
            workers.flush(&mut self.cluster, &self.store, &self.routes, now);
            // A hello needs these before there is a report: without its session an agent counts as a second one.
            self.outbox.send_if_modified(|outbox| {
                outbox.revision = self.cluster.revision();
                outbox.session = self.cluster.lead_session().session;
                outbox.records = self.cluster.lead_session().records.clone();
                false
            });
            let own = latest(&mut observed.volumes);
            let is_complete = !self.cluster.is_successor || self.cluster.knows_enough(now);
            self.publish_volumes(self.cluster.volumes(own).filter(|_| is_complete));
            if self.cluster.knows_enough(now) {
                if jitter.passes((&reported, &report), &self.node_numbers(), now) {
                    reported = Arc::new(report);
                }
                self.publish(&reported);
                if let Some(scheduler) = &observed.scheduler {
                    update(&scheduler.attached, Some(self.cluster.attached(now)));
                }
            }
            let wakes = {
                let current = self.cluster.statuses(&*self.driver, now);
                self.cluster.view(&current, now).wakes()
            };
            let wake = async {
                match wakes {
                    Some(at) => time::sleep(at.saturating_duration_since(now)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = wake => {}
                _ = looks.tick() => {
                    self.cluster.measure(&*self.driver, weft_agent_driver::lease::now());
                    self.send_conditions(&mut leads, &mut streams);
                }
                _ = usages.tick() => self.publish_usage(),
                () = urgent.wait() => self.send_conditions(&mut leads, &mut streams),
                Some(event) = observed.recv() => match event {
                    DriverEvent::Changed | DriverEvent::Exports(None) => {}
                    DriverEvent::ExternalIps(ips) => self.cluster.external_ips = ips,
                    DriverEvent::Nodes(capacity) => self.take_nodes(capacity, &mut streams),
                    DriverEvent::Labels(labels) => self.cluster.tables.set_labels(labels),
                    DriverEvent::Pods => self.cluster.tables.recheck_pods(),
                    DriverEvent::Exports(Some(exports)) => self.cluster.tables.set_pods(*exports),
                },
                Ok(()) = stored.changed() => {
                    self.cluster.workers.stored(*stored.borrow_and_update());
                    workers.invalidate();
                }
                event = self.events.recv() => {
                    let Some(event) = event else { return };
                    // A connecting node may have been registered a moment ago.
                    if let Some(scheduler) = &mut observed.scheduler
                        && scheduler.nodes.has_changed().unwrap_or(false)
                    {
                        self.take_nodes(latest(&mut scheduler.nodes), &mut streams);
                    }
                    self.take(event, (&mut streams, &mut workers), &mut urgent);
                    // Drain the queue, so that many messages yield one report.
                    while let Ok(event) = self.events.try_recv() {
                        self.take(event, (&mut streams, &mut workers), &mut urgent);
                    }
                }
            }
        }
    }

    /// Sends each connected node its table, if that is new to it. Returns `true` if one is the first on its stream, or
    /// has other peers.
    fn send_tables(&self, streams: &mut BTreeMap<String, ToNode>) -> bool {
        let mut has_other_peers = false;
        for (node, stream) in streams {
            let table = self.cluster.tables.get(node);
            if stream.tables.borrow().as_ref().map(Arc::as_ptr) != table.map(Arc::as_ptr) {
                stream.tables.send_replace(table.cloned());
                let peers = self.cluster.tables.filter(node).map(|it| &it.nodes);
                if stream.peers.as_ref() != peers {
                    stream.peers = peers.cloned();
                    has_other_peers = true;
                }
            }
        }
        has_other_peers
    }

    /// Forgets the removed workers, and tells the node server which NetManagers to admit.
    fn update_members(&mut self, streams: &mut BTreeMap<String, ToNode>, now: Instant) {
        for node in self.cluster.remove_workers(now) {
            tracing::info!(node, "removed a node from the cluster");
            self.store.keep_known(&node, &LastNodeState::default());
        }
        if !self.cluster.has_scheduler {
            let nodes = &self.cluster.nodes;
            streams.retain(|node, _| nodes.contains_key(node));
            update(&self.members, self.cluster.capacity());
        }
    }

    /// Adopts the scheduler's current nodes.
    fn take_nodes(&mut self, capacity: Capacity, streams: &mut BTreeMap<String, ToNode>) {
        // A node that is registered again must say hello again.
        streams.retain(|node, _| capacity.contains_key(node));
        self.cluster.set_capacity(capacity, now());
    }

    /// Publishes conditions to leads and nodes.
    fn send_conditions(
        &self,
        leads: &mut ConditionsPublisher,
        streams: &mut BTreeMap<String, ToNode>,
    ) {
        let now = now();
        let own = self.cluster.own_conditions(now);
        for (node, stream) in streams {
            let conditions = self.cluster.conditions(node, &own, now);
            stream.conditions.send_conditions(conditions, now);
        }
        leads.send_conditions(own, now);
    }

    fn take(
        &mut self,
        event: Event,
        (streams, workers): (&mut BTreeMap<String, ToNode>, &mut WorkerStreams),
        urgent: &mut UrgentConditions,
    ) {
        let now = now();
        match event {
            Event::Welcomed { welcome, sent } => {
                self.gauges.send_modify(|gauges| gauges.streams += 1);
                self.cluster.welcomed(welcome, sent);
                self.cluster.lead_connections = self.cluster.lead_connections.wrapping_add(1);
            }
            Event::Renewed { lease, sent } => {
                self.gauges.send_modify(|gauges| gauges.renewals += 1);
                self.cluster.renewed(lease, sent);
            }
            Event::Ordered(assignments) => {
                let revision = assignments.revision;
                let revoked = assignments.revoked.clone();
                let old_copies = OldCopies::of(&assignments);
                let published = assignments.published.clone();
                if self.cluster.ordered(assignments, now) {
                    let own = self
                        .cluster
                        .nodes
                        .iter()
                        .filter(|(_, it)| it.worker.is_none());
                    let own = Vec::from_iter(own.map(|it| it.0.as_str()).chain([""]));
                    self.driver
                        .delete_volumes(&old_copies.deletions(&own), &old_copies.retirements(&own));
                    workers.ordered(old_copies);
                    self.driver.publish(&published);

                    self.revoked.set(revoked);
                    self.shut_out(streams, now);
                } else {
                    tracing::info!(
                        ?revision,
                        "ignoring instance assignments from a lead: the agent has a newer revision"
                    );
                }
            }
            Event::Tabled(newer) => self.store.keep_tables(self.cluster.tables.accept(newer)),
            Event::Patched(patch) => self.store.keep_tables(self.cluster.tables.patch(&patch)),
            Event::Record(app, record) => self.cluster.keep_record(app, record),
            Event::Conditions(conditions) => {
                if self.cluster.heard(conditions, now) {
                    urgent.schedule();
                }
            }
            Event::LeadAddresses(leads) => {
                self.cluster.relays.set_leads(leads);
                workers.invalidate();
            }
            Event::Parted => self.cluster.parted(),
            Event::Outdated => self.cluster.outdated(now),
            Event::Connected {
                node,
                stream,
                hello,
                marks,
                tables,
                conditions,
            } => {
                tracing::info!(node, applied = ?hello.applied, version = hello.version, "a node's NetManager connected to the agent");
                let conditions = ConditionsPublisher::new(conditions);
                streams.insert(
                    node.clone(),
                    ToNode {
                        tables,
                        conditions,
                        peers: None,
                    },
                );
                if let Some(state) = self.cluster.nodes.get_mut(&node) {
                    state.connected(stream, hello, now);
                    state.known.marks = marks;
                    self.store.keep_known(&node, &state.known);
                } else if !self.cluster.has_scheduler {
                    // It must say hello again once its worker has.
                    streams.remove(&node);
                }
                // The node may have connected just before its revocation arrived.
                self.shut_out(streams, now);
            }
            Event::NodeMessage {
                node,
                message: FromNode::Table(table),
                ..
            } => {
                if self.cluster.has_scheduler {
                    self.cluster.tables.recover(node, *table);
                }
            }
            Event::NodeMessage {
                node,
                stream,
                message,
            } => {
                if let Some(state) = self.cluster.nodes.get_mut(&node) {
                    let before = state.known.clone();
                    state.handle_message(stream, message, now);
                    if state.known != before {
                        self.store.keep_known(&node, &state.known);
                    }
                }
            }
            Event::WorkerConnected {
                node,
                stream,
                hello,
                senders,
            } => workers.connected(&mut self.cluster, (node, stream, *hello), senders, now),
            Event::WorkerMessage {
                node,
                stream,
                message,
            } => self
                .cluster
                .handle_worker_message((&node, stream, message), now),
            Event::WorkerBroke { node, stream } => {
                if self.cluster.worker_broke(&node, stream, now) {
                    tracing::warn!(
                        node,
                        help = "normal while it restarts; else start that host or its weft-worker; see workers.md",
                        "a worker disconnected from the agent"
                    );
                }
            }
            Event::Silent { node, stream } => {
                if let Some(state) = self.cluster.nodes.get_mut(&node) {
                    state.fell_silent(stream, now);
                }
                let cluster = &mut self.cluster;
                cluster
                    .workers
                    .fell_silent(&node, stream, &mut cluster.nodes, now);
            }
            Event::Broke { node, stream } => {
                let state = self.cluster.nodes.get_mut(&node);
                if state.is_some_and(|state| state.broke(stream, now)) {
                    tracing::warn!(
                        node,
                        help = "normal while it restarts; else start that host or its NetManager",
                        "a node's NetManager disconnected from the agent"
                    );
                    streams.remove(&node);
                }
            }
        }
    }

    /// Disconnects nodes whose certificate is revoked.
    fn shut_out(&mut self, streams: &mut BTreeMap<String, ToNode>, now: Instant) {
        for node in self.cluster.shut_out(now) {
            tracing::warn!(
                node,
                help = "unless you meant that, join the host again with a new string from weft node join-string",
                "a node was disconnected: its certificate is revoked"
            );
            streams.remove(&node);
            let known = &self.cluster.nodes[&node].known;
            self.store.keep_known(&node, known);
        }
    }

    /// Stores the lease. Call before starting instances, because their fences read it.
    fn keep_lease(&self, kept: &mut Lease, now: Instant) {
        let lease = self.cluster.lease(now);
        if lease != *kept {
            self.store.keep_lease(&lease);
            *kept = lease;
        }
    }

    fn keep_ledger(&self, kept: &mut Ledger) {
        if self.cluster.ledger() != kept {
            kept.clone_from(self.cluster.ledger());
            self.store.keep_ledger(kept);
        }
    }

    fn publish_usage(&self) {
        let usage = Arc::new(self.cluster.usage(&*self.driver, now()));
        self.outbox.send_modify(|outbox| outbox.usage = Some(usage));
    }

    fn publish_volumes(&self, volumes: VolumeList) {
        self.outbox.send_if_modified(|outbox| {
            let changed = outbox.volumes != volumes;
            outbox.volumes = volumes;
            changed
        });
    }

    fn node_numbers(&self) -> BTreeSet<u32> {
        let names = self.cluster.nodes.keys();
        let tables = names.filter_map(|name| self.cluster.tables.get(name));
        tables.map(|table| table.node.number).collect()
    }

    fn publish(&self, reported: &Arc<Report>) {
        self.gauges.send_modify(|gauges| {
            gauges.lease_ends = self.cluster.lease(now()).ends;
            gauges.report = reported.clone();
        });
        self.outbox.send_if_modified(|outbox| {
            let changed = outbox.report.as_ref() != Some(reported);
            outbox.report = Some(reported.clone());
            changed
        });
    }
}
