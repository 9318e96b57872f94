//! The agent's state: inputs from leads, nodes and the driver, and the decisions derived from them.
//!
//! ```text
//!  lead stream --.                     .--> driver (run, stop, forget)
//!  node streams --+--> Cluster --step--+--> report to the leads
//!  statuses -----'                     '--> tables to the nodes
//! ```
//!
//! No tasks, I/O or clock: the engine feeds it events and acts on the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::stream::{Assignments, SealedRecord, Welcome};
use control_model::{
    assignment::{Assignment, Want},
    goal::Requests,
    name::{AppName, InstanceId},
    report::{EndpointFact, NodeAddresses, Phase, Report},
};
use netmanager_api::{conditions::Conditions, table::Table};
use serde::{Deserialize, Serialize};
use weft_agent_driver::{
    AttachedPods, Capacity, Driver, ExternalIps, NodePods, Orders, State, Statuses, Subscription,
    lease::Lease,
};

pub use self::hosts::OwnHost;
use self::{
    admission::{Admissions, Needs},
    load::Loads,
    tables::{NodeTables, known_state},
    terminating::Terminations,
    usage::CpuMeter,
};
use crate::{
    node_allocator::NodeStrategy,
    nodes::{EXPECTATION, LastNodeState, Node, NodeAvailability, Nodes},
    policy::Policy,
    reconcile::{Action, Contact, Ledger, RESTORE_DELAY, Verdict, View, may_start, reconcile},
    relays::Relays,
    remote_hosts::{Roster, Workers},
    report::report,
    secrets,
};

mod admission;
mod conditions;
mod hosts;
pub mod load;
mod pod_starts;
pub mod tables;
mod terminating;
mod usage;

/// Time that an agent without stored state waits for its nodes before its first report. Its lead stream is up
/// meanwhile. A node backs off for up to 10 s, and its first attempt may still reach the agent's previous pod.
const NODE_STARTUP_WAIT: Duration = Duration::from_secs(25);

/// Session, lease and orders from the leads; persisted across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadSession {
    pub session: Option<u64>,
    pub lease: Option<Duration>,
    /// The newest orders; `None` before the first.
    pub orders: Option<Assignments>,
    /// The leads declared the cluster lost, and the resulting stops are still pending.
    pub cut_off: bool,
    /// Gates the start of instances. Restored after a restart only if `cut_off` is set.
    pub contact: Contact,
    /// A copy of the ledger's. These orders have lost their secrets, so they must not start even if the ledger was not written.
    #[serde(
        default,
        with = "crate::pairs",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub verdicts: BTreeMap<InstanceId, Verdict>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub records: Arc<BTreeMap<AppName, SealedRecord>>,
}

/// The state loaded from disk at startup.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    pub lead_session: LeadSession,
    pub tables: BTreeMap<String, Table>,
    pub known: BTreeMap<String, LastNodeState>,
    pub ledger: Ledger,
    /// Lease expiry; `None` if the lease expired while the agent was down.
    pub lease_ends: Option<Instant>,
    /// The time at which each unavailable node went away.
    pub away: BTreeMap<String, Instant>,
    pub roster: Roster,
}

#[derive(Debug)]
pub struct Cluster {
    pub nodes: Nodes,
    pub tables: NodeTables,
    pub policy: Policy,
    pub strategy: NodeStrategy,
    pub own_host: OwnHost,
    pub workers: Workers,
    /// A scheduler chooses the nodes, not the agent.
    pub has_scheduler: bool,
    /// The node on which the previous agent fell silent. The first report does not wait for it.
    pub silent_node: Option<String>,
    /// True if this agent has taken over from another host's, and has no nodes of its own.
    pub is_successor: bool,
    /// Set from the agent's start until a lead welcomes it. The stored orders may be outdated, as on a disk from an image, so
    /// nothing starts by them before this time.
    restore_at: Option<Instant>,
    /// True until that time has come, or a lead has sent or confirmed the orders.
    pub awaits_first_orders: bool,
    /// See [`Conditions::lead_connections`].
    pub lead_connections: u32,
    pub external_ips: ExternalIps,
    pub relays: Relays,
    lead_session: LeadSession,
    /// True if the stored `lead_session` is out of date.
    is_session_unsaved: bool,
    orders: Option<Orders>,
    /// Instances whose `Run` changed since the driver last received it.
    renewed: BTreeSet<InstanceId>,
    loads: Loads,
    cpu: CpuMeter,
    admissions: Admissions,
    pod_starts: pod_starts::PodStarts,
    terminations: Terminations,
    /// The latest mesh-wide conditions from a lead, and their time of arrival.
    heard: Option<(Conditions, Instant)>,
    ledger: Ledger,
    seen: BTreeMap<InstanceId, u64>,
    lease_ends: Option<Instant>,
    hurried: BTreeSet<InstanceId>,
    started: Instant,
    /// The time of the last [`Cluster::look`].
    looked: Instant,
    /// True while an agent that started without orders learns the cluster's nodes from the leads.
    is_blank: bool,
    /// The time and the highest epoch of that agent's first orders.
    first_orders: Option<(Instant, u64)>,
}

impl Cluster {
    #[must_use]
    pub fn new(
        capacity: BTreeMap<String, Requests>,
        mut kept: RestoredState,
        now: Instant,
    ) -> Self {
        let mut nodes: Nodes = capacity
            .into_iter()
            .map(|(name, capacity)| {
                let known = kept.known.remove(&name).unwrap_or_default();
                let mut node = Node::new(capacity, known, now);
                node.unready = kept.away.remove(&name);
                (name, node)
            })
            .collect();
        // A host may have become the agent's own.
        let roster = &mut kept.roster;
        roster.workers.retain(|name, _| !nodes.contains_key(name));
        let placements = &mut roster.placements;
        placements.retain(|_, it| !nodes.contains_key(&it.status.node));
        for (name, worker) in &roster.workers {
            let known = kept.known.remove(name).unwrap_or_default();
            let mut node = Node::of_worker(worker, known, now);
            node.unready = kept.away.remove(name);
            nodes.insert(name.clone(), node);
        }
        let orders = kept.lead_session.orders.as_ref().map(by_id);
        kept.ledger
            .verdicts
            .extend(kept.lead_session.verdicts.clone());
        // Stops that were pending before the restart still come first.
        if !kept.lead_session.cut_off {
            kept.lead_session.contact = Contact::Settled;
        }
        let mut tables = NodeTables::default();
        tables.accept(kept.tables);
        Self {
            // The driver may not have received every order before the restart.
            renewed: orders.iter().flat_map(Orders::keys).cloned().collect(),
            loads: Loads::default(),
            cpu: CpuMeter::default(),
            admissions: Admissions::default(),
            pod_starts: Default::default(),
            terminations: Terminations::default(),
            heard: None,
            nodes,
            policy: Policy::default(),
            strategy: NodeStrategy::default(),
            own_host: OwnHost::default(),
            workers: Workers::new(kept.roster, now),
            looked: now,
            is_blank: orders.is_none(),
            first_orders: None,
            has_scheduler: false,
            silent_node: None,
            is_successor: false,
            restore_at: None,
            awaits_first_orders: false,
            lead_connections: 0,
            external_ips: ExternalIps::new(),
            relays: Relays::default(),
            orders,
            lead_session: kept.lead_session,
            is_session_unsaved: false,
            tables,
            ledger: kept.ledger,
            seen: BTreeMap::new(),
            lease_ends: kept.lease_ends,
            hurried: BTreeSet::new(),
            started: now,
        }
    }

    /// Replaces the set of nodes and their capacities.
    pub fn set_capacity(&mut self, capacity: Capacity, now: Instant) {
        self.nodes.retain(|name, _| capacity.contains_key(name));
        for (name, capacity) in capacity {
            let node = self.nodes.entry(name);
            let node = node.or_insert_with(|| Node::new(capacity, LastNodeState::default(), now));
            node.capacity = capacity;
        }
    }

    /// True if the state is complete enough for a report. With a scheduler and no stored state, and as a successor, the agent
    /// waits for its nodes: only they know the endpoints, and an instance without an endpoint gets no traffic.
    #[must_use]
    pub fn knows_enough(&self, now: Instant) -> bool {
        let mut nodes = self.nodes.iter();
        let has_all =
            nodes.all(|(name, node)| node.has_listed || self.silent_node.as_ref() == Some(name));
        if self.is_successor {
            return self.orders.is_some() && (has_all || now >= self.started + EXPECTATION);
        }
        !self.has_scheduler || now >= self.started + NODE_STARTUP_WAIT || has_all
    }

    /// The endpoints of Kubernetes pods; the newest one if a pod's sandbox was recreated.
    #[must_use]
    pub fn attached(&self, now: Instant) -> AttachedPods {
        let pods = |node: &Node| {
            let endpoints = node.known.endpoints.iter();
            let endpoints = endpoints.map(|it| {
                (
                    it.pod.clone(),
                    EndpointFact {
                        addr6: it.addr6,
                        addr4: it.addr4,
                    },
                )
            });
            NodePods {
                is_current: node.standing(now) == NodeAvailability::Ready,
                endpoints: endpoints.collect(),
                misbound_ports: node.measured.misbound_ports.clone(),
            }
        };
        let listed = self.nodes.iter().filter(|(_, node)| node.has_listed);
        listed
            .map(|(name, node)| (name.clone(), pods(node)))
            .collect()
    }

    /// A lead's welcome to the hello that was sent at `sent`.
    pub fn welcomed(&mut self, welcome: Welcome, sent: Instant) {
        let before = self.lead_session.session.replace(welcome.session);
        self.lead_session.cut_off |= before.is_some_and(|before| before != welcome.session);
        self.is_session_unsaved = true;
        self.restore_at = None;
        self.hurried.clear();
        self.relays.welcomed(welcome.relays);
        self.lead_session.lease = Some(welcome.lease());
        self.lease_ends = self.lease_ends.max(Some(sent + welcome.lease()));
        self.lead_session.contact = match welcome.orders_stand {
            true => Contact::StopsFirst,
            false => Contact::AwaitsOrders,
        };
    }

    /// The leader acknowledged the renewal sent at `sent`.
    pub fn renewed(&mut self, lease: Duration, sent: Instant) {
        self.lease_ends = self.lease_ends.max(Some(sent + lease));
        if let Some((_, at)) = &mut self.heard {
            // Under a long lease the renewals are further apart than conditions last.
            *at = sent + lease / 3;
        }
    }

    /// Refreshes node availability; call before any decision. `slept` is the time spent suspended since the last call.
    pub fn look(&mut self, slept: Duration, now: Instant) {
        self.discount_stall(now);
        self.expect_unheard(now);
        for node in self.nodes.values_mut() {
            node.slept(slept, now);
            node.note(now);
        }
    }

    /// The deadlines for single-writer instances.
    #[must_use]
    pub fn lease(&self, now: Instant) -> Lease {
        let away = self.nodes.iter().filter_map(|(name, node)| {
            let since = node.away_since(now)?;
            Some((name.clone(), since + self.lead_session.lease?))
        });
        Lease {
            ends: self.lease_ends,
            cut_off: away.collect(),
        }
    }

    /// Lets the leads answer before anything starts by the stored orders.
    pub fn await_leads(&mut self) {
        self.restore_at = Some(self.started + RESTORE_DELAY);
        self.awaits_first_orders = true;
    }

    /// The leads have a session or a term that this agent's state lacks, so its orders are outdated. Within a lease they admit
    /// it, or it steps down.
    pub fn outdated(&mut self, now: Instant) {
        let until = now + RESTORE_DELAY + self.lead_session.lease.unwrap_or_default();
        self.restore_at = self.restore_at.and(Some(until));
    }

    /// The lead stream broke. The agent continues with its last orders and tables.
    pub fn parted(&mut self) {
        // Only a cluster that was lost has replaced instances. In another, a slow stop must not delay a failover.
        if !self.lead_session.cut_off {
            self.lead_session.contact = Contact::Settled;
        }
    }

    /// Accepts orders; returns `false` if they are stale.
    pub fn ordered(&mut self, assignments: Assignments, now: Instant) -> bool {
        if self.lead_session.contact == Contact::AwaitsOrders {
            self.lead_session.contact = Contact::StopsFirst;
        }
        let have = self
            .lead_session
            .orders
            .as_ref()
            .map(|orders| orders.revision);
        if have.is_some_and(|have| assignments.revision < have) {
            return false;
        }
        let orders = by_id(&assignments);
        self.ledger.verdicts.retain(|id, _| orders.contains_key(id));
        self.ledger.refusals.retain(|id, _| orders.contains_key(id));
        if self.orders.is_none() {
            // A previous agent started the instances that already run.
            self.renewed.extend(orders.keys().cloned());
        }
        for (id, before) in self.orders.iter().flatten() {
            if orders
                .get(id)
                .is_some_and(|order| order.want != before.want)
            {
                self.renewed.insert(id.clone());
            }
        }
        self.orders = Some(orders);
        self.lead_session.orders = Some(assignments);
        self.lead_session.verdicts.clone_from(&self.ledger.verdicts);
        self.is_session_unsaved = true;
        self.tables.invalidate();
        self.expect_unheard(now);
        true
    }

    /// Keeps or drops the record of an application.
    pub fn keep_record(&mut self, app: AppName, record: Option<SealedRecord>) {
        let records = Arc::make_mut(&mut self.lead_session.records);
        match record {
            Some(record) => records.insert(app, record),
            None => records.remove(&app),
        };
        self.is_session_unsaved = true;
    }

    /// Clears the state of nodes whose certificate the orders revoke, and returns their names.
    pub fn shut_out(&mut self, now: Instant) -> Vec<String> {
        let Some(orders) = &self.lead_session.orders else {
            return Vec::new();
        };
        let mut gone = Vec::new();
        for (name, node) in &mut self.nodes {
            if orders.revoked.holds_any(&node.known.marks) {
                node.shut_out(now);
                gone.push(name.clone());
            }
        }
        gone
    }

    #[must_use]
    pub fn lead_session(&self) -> &LeadSession {
        &self.lead_session
    }

    /// The session, if it has changed since the last call. Call after [`Cluster::step`], so that a refused order is never
    /// stored with its secrets.
    pub fn take_unsaved_session(&mut self) -> Option<&LeadSession> {
        std::mem::take(&mut self.is_session_unsaved).then_some(&self.lead_session)
    }

    /// Strips the orders of instances that were given up or have completed.
    fn strip_secrets(&mut self) {
        let (verdicts, has_scheduler) = (&self.ledger.verdicts, self.has_scheduler);
        let strip = |order: &mut Assignment| match &mut order.want {
            // Kubernetes keeps a completed job, and its driver builds that from the order.
            Want::Run(run)
                if verdicts.contains_key(&order.id) || run.has_completed && !has_scheduler =>
            {
                secrets::strip(run)
            }
            _ => false,
        };
        let stored = self
            .lead_session
            .orders
            .iter_mut()
            .flat_map(|it| &mut it.list);
        let indexed = self.orders.iter_mut().flat_map(Orders::values_mut);
        if stored.chain(indexed).map(strip).filter(|it| *it).count() > 0 {
            self.lead_session.verdicts.clone_from(verdicts);
            self.is_session_unsaved = true;
        }
    }

    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The newest state of the Knowledge Base that the agent saw, (incarnation, log index).
    #[must_use]
    pub fn revision(&self) -> Option<(u64, u64)> {
        let orders = self
            .lead_session
            .orders
            .as_ref()
            .map(|orders| orders.revision);
        let tables = self.tables.unamended().values().map(|table| table.revision);
        let newest = tables
            .map(|revision| (revision.incarnation, revision.index))
            .max();
        orders.max(newest)
    }

    #[must_use]
    pub fn view<'a>(&'a self, statuses: &'a Statuses, now: Instant) -> View<'a> {
        View {
            orders: self.orders.as_ref(),
            statuses,
            nodes: &self.nodes,
            policy: &self.policy,
            strategy: self.strategy,
            roster: self.workers.roster(),
            unverified_worker: self.workers.unverified(),
            node_orders: self
                .lead_session
                .orders
                .as_ref()
                .map(|orders| &orders.nodes),
            has_scheduler: self.has_scheduler,
            silent_node: self.silent_node.as_deref(),
            ledger: &self.ledger,
            seen: &self.seen,
            started: self.started,
            restore_at: self.restore_at,
            lease_ends: self.lease_ends,
            lease: self.lead_session.lease,
            contact: match self.restore_at.is_some_and(|it| now < it) {
                true => Contact::AwaitsOrders,
                false => self.lead_session.contact,
            },
            cut_off: self.lead_session.cut_off,
            hurried: &self.hurried,
            now,
        }
    }

    /// The statuses of the instances on all hosts.
    pub fn statuses(&mut self, driver: &dyn Driver, now: Instant) -> Statuses {
        self.workers
            .expire(&mut self.nodes, self.lead_session.lease, now);
        self.workers.merge(driver.statuses().borrow().clone())
    }

    /// Reconciles through `driver` and the workers, amends the tables and returns the report to send.
    pub fn step(&mut self, driver: &dyn Driver, observed: &Subscription, now: Instant) -> Report {
        let mut statuses = self.statuses(driver, now);
        self.awaits_first_orders &= self.view(&statuses, now).contact == Contact::AwaitsOrders;
        self.renew(driver, &statuses);
        loop {
            if !self.has_scheduler {
                let volumes = observed.volumes.borrow().clone();
                let orders = self.orders.as_ref();
                self.workers.observe(orders, &statuses, volumes.as_deref());
            }
            self.observe(&statuses, now);
            let actions = reconcile(&self.view(&statuses, now));
            let verdict = actions
                .iter()
                .any(|action| matches!(action, Action::GiveUp { .. }));
            for action in &actions {
                self.act(driver, action, &statuses);
            }
            let before = std::mem::replace(&mut statuses, self.statuses(driver, now));
            // Every action shows in the statuses or the ledger; when none did, the next change wakes the engine.
            if !verdict && before == statuses {
                self.strip_secrets();
                let mut report = report(&self.view(&statuses, now));
                if let Some(scheduler) = &observed.scheduler {
                    let pods = scheduler.terminating_pods.borrow().clone();
                    let cluster = (&statuses, &self.nodes);
                    self.terminations.add_to(&mut report, &pods, cluster, now);
                }
                self.await_links(&mut report, now);
                self.confirm_standbys(&mut report);
                let state = known_state(&report, &statuses, &self.nodes);
                self.tables.update(self.lead_session.orders.as_ref(), state);
                for (node, (name, shown)) in self.nodes.values().zip(&mut report.nodes) {
                    let table = self.tables.get(name).map(|it| &**it);
                    let endpoint = node.known.endpoints.last().map(|it| it.addr6);
                    shown.addresses = NodeAddresses::of(table, endpoint).map(Box::new);
                }
                return report;
            }
        }
    }

    /// Reports new instances as starting while their nodes would refuse their calls.
    fn await_links(&mut self, report: &mut Report, now: Instant) {
        for instance in report
            .instances
            .iter_mut()
            .filter(|it| it.phase == Phase::Ready)
        {
            let order = self
                .orders
                .as_ref()
                .and_then(|orders| orders.get(&instance.id));
            if let Some(Want::Run(run)) = order.map(|order| &order.want)
                && let Some(table) = self.tables.unamended().get(&instance.node)
                && let Some(node) = self.nodes.get(&instance.node)
                && self.admissions.holds(
                    &instance.id,
                    Needs {
                        callees: &run.hosts,
                        has_ports: !run.ports.is_empty(),
                    },
                    (table, node.known.applied),
                    now,
                )
            {
                instance.phase = Phase::Starting;
                instance.reason = "its node does not have its links yet".to_owned();
            }
        }
    }

    /// Passes changed callee addresses of running instances to the driver.
    fn renew(&mut self, driver: &dyn Driver, statuses: &Statuses) {
        for id in std::mem::take(&mut self.renewed) {
            let order = self.orders.as_ref().and_then(|orders| orders.get(&id));
            let order = order.filter(|it| !self.ledger.has_other_template(it));
            let (Some(status), Some(Want::Run(run))) =
                (statuses.get(&id), order.map(|order| &order.want))
            else {
                continue;
            };
            // Other requests would pass `accepts.total` by.
            let is_resized = !self.policy.total.is_unlimited()
                && (self.ledger.booked.get(&id)).is_some_and(|it| *it != run.requests);
            // A worker's orders carry the change.
            if !is_resized
                && !status.is_over()
                && status.state != State::Stopping
                && !self.workers.has(&id)
            {
                driver.run(&id, &status.node, &self.policy.adapt(run));
            }
        }
    }

    /// Records the process generation in which each instance was last healthy, and whether the pending stops are done.
    fn observe(&mut self, statuses: &Statuses, now: Instant) {
        for (id, status) in statuses {
            let node = self.nodes.get(&status.node);
            let ready = node.is_some_and(|node| node.standing(now) == NodeAvailability::Ready);
            // A new agent has no record of the process that served when the NetManager left.
            if status.state == State::Serving && (ready || !self.seen.contains_key(id)) {
                self.seen.insert(id.clone(), status.life);
            }
            let order = self.orders.as_ref().and_then(|orders| orders.get(id));
            let Some(Want::Run(run)) = order.map(|order| &order.want) else {
                continue;
            };
            if !status.is_over() && !self.ledger.booked.contains_key(id) {
                // An agent without this ledger started it.
                self.ledger.booked.insert(id.clone(), run.requests);
            }
            let placement = self.workers.roster().placements.get(id);
            let adopted = placement.and_then(|it| it.adopted_hash);
            if let Some(hash) = adopted.or(order.and_then(|it| it.template_hash))
                && !self.ledger.templates.contains_key(id)
            {
                self.ledger.templates.insert(id.clone(), hash);
            }
            if status.state == State::Refused && !self.workers.roster().workers.is_empty() {
                let refusals = self.ledger.refusals.entry(id.clone()).or_default();
                refusals.insert(status.node.clone(), status.reason.clone());
            }
        }
        let orders = self.orders.as_ref();
        let wanted = |id: &InstanceId| orders.is_some_and(|orders| orders.contains_key(id));
        self.seen.retain(|id, _| statuses.contains_key(id));
        self.ledger
            .templates
            .retain(|id, _| statuses.contains_key(id));
        self.admissions.retain(wanted);
        self.ledger
            .booked
            .retain(|id, _| statuses.contains_key(id) || wanted(id));
        let settled = match orders {
            Some(orders) => may_start(&self.view(statuses, now), orders),
            None => false,
        };
        if settled {
            self.lead_session.contact = Contact::Settled;
            self.is_session_unsaved |= std::mem::take(&mut self.lead_session.cut_off);
            self.hurried.clear();
        }
    }

    fn act(&mut self, driver: &dyn Driver, action: &Action, statuses: &Statuses) {
        match action {
            Action::Stop { id, grace } => {
                tracing::info!(instance = %show(id), ?grace, "stopping an instance");
                match self.workers.has(id) {
                    true => self.workers.stop(id, *grace),
                    false => driver.stop(id, *grace),
                }
                if self.lead_session.cut_off {
                    self.hurried.insert(id.clone());
                }
            }
            Action::Forget { id } => {
                tracing::info!(instance = %show(id), "removing the record of an instance");
                self.workers.forget(id);
                driver.forget(id);
            }
            Action::GiveUp { id, verdict } => {
                match verdict {
                    Verdict::Refused(reason) => {
                        tracing::warn!(
                            instance = %show(id),
                            reason,
                            help = "remove the reason given, in the goal, on the host or in the agent's file",
                            "the agent refuses to run an assigned instance"
                        );
                    }
                    Verdict::Fenced => {
                        tracing::warn!(
                            instance = %show(id),
                            help = "a single writer stops without a lease: restore the agent's connection to the leads; see operations/single-writer.md",
                            "fencing an instance: the cluster's lease from the leads ended"
                        );
                    }
                }
                self.ledger.verdicts.insert(id.clone(), verdict.clone());
            }
            Action::Run { id, node } => {
                let order = self.orders.as_ref().and_then(|orders| orders.get(id));
                let Some(Want::Run(run)) = order.map(|order| &order.want) else {
                    return; // Only what the orders ask for is ever run.
                };
                tracing::info!(instance = %show(id), node, "starting an instance");
                let previous = statuses.get(id);
                if self.workers.roster().worker_of(node).is_some() {
                    if previous.is_some() && !self.workers.has(id) {
                        driver.forget(id);
                    }
                    self.workers.run(id, node, run);
                } else {
                    self.workers.forget(id);
                    driver.run(id, node, &self.policy.adapt(run));
                }
                // The amended tables carry the links of an instance that changes nodes, with or without the leads.
                if previous.is_none_or(|it| it.life == 0 || it.node == *node) {
                    self.admissions.started(id);
                }
                self.ledger.templates.remove(id);
                let hash = order.and_then(|it| it.template_hash);
                self.ledger
                    .templates
                    .extend(hash.map(|it| (id.clone(), it)));
                self.ledger.booked.insert(id.clone(), run.requests);
            }
        }
    }
}

fn by_id(assignments: &Assignments) -> Orders {
    let list = assignments.list.iter();
    list.map(|order| (order.id.clone(), order.clone()))
        .collect()
}

/// Formats an instance ID for messages.
pub(crate) fn show(id: &InstanceId) -> String {
    format!("{}#{}@{}", id.service, id.instance, id.epoch)
}

#[cfg(test)]
mod tests;
