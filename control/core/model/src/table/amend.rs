//! Amends the leads' tables with a cluster's own state, so that the cluster serves itself without them.
//!
//! ```text
//!  the leads' last tables + assignments + instances, pods and nodes --amend--> the tables for the nodes
//! ```
//!
//! The agent amends always, so there is no switch when the leads go or return. Once they have heard the same state,
//! their tables come back unchanged.
//!
//! The cluster decides where its instances are and whether they are ready. The leads decide which copy of a slot takes
//! traffic, and who may call whom. An amended table keeps its revision, and never contradicts a decision in it: a node's
//! acknowledgement means the same as without the amendment.
//!
//! An agent that has no tables from the leads amends those that its nodes hand back ([`amend_recovered`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};

use netmanager_table::{
    Backend, BackendState, Callers, Peer, Service, Table,
    ingress::{Ingress, IngressPolicy, Labels},
};

use super::{
    Health,
    egress::EgressPolicies,
    groups, keeps_connections,
    ports::{self, unnamed_ports},
};
use crate::{
    assignment::{Assignment, Want},
    declared::{Export, last_resort},
    name::{Atom, InstanceId, Name, ServiceName},
    report::{InstanceReport, Report, TerminatingPod},
    table::BindingState,
};

mod served;

/// Tables by node.
pub type Tables = BTreeMap<String, Arc<Table>>;

/// The part of an agent's report that tables depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalState {
    pub nodes: BTreeMap<String, LocalNode>,
    /// The backend of an instance that is missing here stays as it is.
    pub instances: Vec<InstanceReport>,
}

impl LocalState {
    #[must_use]
    pub fn of(report: &Report) -> Self {
        let nodes = report.nodes.iter().map(|(name, node)| {
            let node = LocalNode {
                is_ready: node.ready,
                forwards: node.forwards(),
                unreachable: Vec::new(),
                public_key: node.public_key.clone(),
                tunnel: node.tunnel,
            };
            (name.clone(), node)
        });
        Self {
            nodes: nodes.collect(),
            instances: report.instances.clone(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    is_ready: bool,
    forwards: bool,
    /// The peers that do not answer it now. The leads hear of that later.
    pub unreachable: Vec<u32>,
    /// Its tunnel's key; empty while it is not known.
    pub public_key: String,
    tunnel: Option<SocketAddr>,
}

/// The attached pods of a Kubernetes cluster.
#[derive(Clone, Debug, Default)]
pub struct LocalPods {
    pub exports: BTreeMap<ServiceName, Export>,
    /// The NetworkPolicies of instances, by service; `None` until they are known.
    pub ingress: Option<BTreeMap<String, Ingress>>,
    /// The nodes with pods that are no instances, by namespace.
    pub clients: BTreeMap<Name, BTreeSet<Atom>>,
    /// The nodes whose pods are not known.
    pub unlisted: BTreeSet<Atom>,
    /// The addresses of all of them.
    pub running: BTreeSet<Ipv6Addr>,
    pub labels: PodLabels,
    pub egress: Arc<EgressPolicies>,
}

/// The labels of scheduled pods by node, namespace and UID. A pod is listed before it starts, so its first call passes.
pub type PodLabels = BTreeMap<String, BTreeMap<String, BTreeMap<String, Arc<Labels>>>>;

/// The tables of a cluster's nodes. A table that needs no amendment is shared with `from_leads`.
#[must_use]
pub fn amend(
    from_leads: &Tables,
    assignments: &[Assignment],
    state: &LocalState,
    pods: &LocalPods,
) -> Tables {
    LocalCluster::new(from_leads, Some(assignments), state, pods).amend(from_leads)
}

/// Amends the nodes' own last tables, without assignments. No node's table gives another node a backend or a peer
/// outside the cluster.
#[must_use]
pub fn amend_recovered(from_nodes: &Tables, state: &LocalState, pods: &LocalPods) -> Tables {
    LocalCluster::new(from_nodes, None, state, pods).amend(from_nodes)
}

/// A caller on a node, as [`Callers`] names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caller<'a> {
    Service(&'a str),
    Namespace(&'a str),
}

/// The inputs of [`amend`], indexed.
struct LocalCluster<'a> {
    state: &'a LocalState,
    pods: &'a LocalPods,
    /// The tables that the leads keep current, by node, oldest first.
    sources: Vec<(&'a str, &'a Table)>,
    /// The numbers of the cluster's nodes.
    numbers: BTreeMap<&'a str, u32>,
    /// [`LocalNode::unreachable`] by node number.
    unreachable: BTreeMap<u32, &'a [u32]>,
    assignments: BTreeMap<&'a InstanceId, &'a Assignment>,
    instances: BTreeMap<&'a str, Vec<&'a InstanceReport>>,
    exports: BTreeMap<String, &'a Export>,
    is_recovered: bool,
}

impl<'a> LocalCluster<'a> {
    fn new(
        tables: &'a Tables,
        assignments: Option<&'a [Assignment]>,
        state: &'a LocalState,
        pods: &'a LocalPods,
    ) -> Self {
        let (is_recovered, assignments) = (assignments.is_none(), assignments.unwrap_or_default());
        // The table of a node that has left the cluster is current for as long as the leads list it as a peer.
        let is_current = |node: &str, table: &Table| {
            let members = state.nodes.keys().filter_map(|it| tables.get(it));
            let mut peers = members.flat_map(|it| &it.peers);
            state.nodes.contains_key(node) || peers.any(|it| it.number == table.node.number)
        };
        let sources = tables.iter().map(|(node, table)| (&**node, &**table));
        let mut sources: Vec<_> = sources.filter(|it| is_current(it.0, it.1)).collect();
        sources.sort_by_key(|(_, table)| table.revision);
        let numbers = sources.iter().map(|(node, it)| (*node, it.node.number));
        let mut instances: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let numbers: BTreeMap<_, _> = numbers.collect();
        // Nodes hand their tables back one by one.
        let is_placed = |it: &&InstanceReport| {
            !is_recovered || it.node.is_empty() || numbers.contains_key(&*it.node)
        };
        for instance in state.instances.iter().filter(is_placed) {
            let service = instances.entry(&*instance.id.service).or_default();
            service.push(instance);
        }
        let unreachable = numbers
            .iter()
            .filter_map(|(node, number)| Some((*number, &state.nodes.get(*node)?.unreachable[..])));
        let mut local = Self {
            unreachable: unreachable.collect(),
            state,
            pods,
            numbers,
            sources,
            assignments: assignments.iter().map(|it| (&it.id, it)).collect(),
            instances,
            exports: BTreeMap::new(),
            is_recovered,
        };
        // The leads may have refused an export, and its name may be another cluster's. Those of 0.3 show only by
        // a listed pod that they took it.
        let own: BTreeSet<u32> = local.numbers.values().copied().collect();
        let is_own = |it: &&Service| {
            it.is_exported_here || it.backends.iter().any(|it| own.contains(&it.node))
        };
        let taken: BTreeSet<&String> = local.services().filter(is_own).map(|it| &it.name).collect();
        let exports = pods.exports.iter().map(|(name, it)| (name.to_string(), it));
        local.exports = exports.filter(|(name, _)| taken.contains(name)).collect();
        local
    }

    fn amend(&self, tables: &Tables) -> Tables {
        let mut tables = tables.clone();
        tables.retain(|node, _| self.state.nodes.contains_key(node));
        self.carry_links(&mut tables);
        let listed = self
            .numbers
            .iter()
            .filter(|(node, _)| !self.pods.unlisted.contains(**node));
        let listed = listed.map(|(_, number)| *number).collect();
        for (node, table) in &mut tables {
            for at in 0..table.services.len() {
                if let Some(backends) = self.backends(table, &table.services[at]) {
                    Arc::make_mut(table).services[at].backends = backends;
                }
                if let Some(callers) = self.isolated(node, &table.services[at], &listed) {
                    Arc::make_mut(table).services[at].callers = Some(callers);
                }
            }
        }
        self.connect(&mut tables);
        self.serve(&mut tables);
        for (node, table) in &mut tables {
            let egress = self.pods.egress.verdicts(table, self.pods.labels.get(node));
            if egress.as_ref() != table.egress.as_deref() {
                Arc::make_mut(table).egress = egress.map(Arc::new);
            }
        }
        tables
    }

    fn is_assigned(&self, instance: &InstanceReport) -> bool {
        self.is_recovered || self.assignments.contains_key(&instance.id)
    }

    fn services(&self) -> impl Iterator<Item = &'a Service> {
        self.sources.iter().flat_map(|(_, table)| &table.services)
    }

    /// The callers on each node.
    fn callers(&self) -> BTreeSet<(&'a str, Caller<'a>)> {
        let mut callers = BTreeSet::new();
        let instances = self.state.instances.iter();
        for instance in instances.filter(|it| self.is_assigned(it)) {
            let (node, service) = (&*instance.node, &*instance.id.service);
            let namespace = service.split('/').next().unwrap_or_default();
            let earlier = instance.terminating.iter().map(|pod| &*pod.node);
            for node in earlier.chain([node]) {
                callers.insert((node, Caller::Service(service)));
                callers.insert((node, Caller::Namespace(namespace)));
            }
        }
        let clients = self.pods.clients.iter();
        for (namespace, nodes) in clients {
            let namespace = Caller::Namespace(namespace.as_str());
            callers.extend(nodes.iter().map(|node| (&**node, namespace)));
        }
        callers
    }

    /// Lets each caller call on its node what the leads let it call on another node of the cluster.
    fn carry_links(&self, tables: &mut Tables) {
        let mut callees: BTreeMap<Caller<'_>, BTreeMap<&str, &Service>> = BTreeMap::new();
        for service in self.services() {
            for caller in service.callers.iter().flat_map(Caller::all) {
                let callees = callees.entry(caller).or_default();
                callees.insert(&service.name, service);
            }
        }
        for (node, caller) in self.callers() {
            let (Some(table), Some(callees)) = (tables.get_mut(node), callees.get(&caller)) else {
                continue;
            };
            if !self.is_recovered {
                callees.values().for_each(|it| caller.admit(table, it));
            } else if !table
                .services
                .iter()
                .flat_map(|it| &it.callers)
                .flat_map(Caller::all)
                .any(|it| it == caller)
            {
                // Another node's table may be older than this one, and so adds nothing to a caller that is known here.
                for callee in callees.values().filter_map(|it| self.own_part(it)) {
                    caller.admit(table, &callee);
                }
            }
        }
    }

    /// A service of this cluster, with only the backends whose addresses the amendment will replace.
    fn own_part(&self, service: &Service) -> Option<Service> {
        let instances = self.instances.get(&*service.name);
        (instances.is_some() || self.exports.contains_key(&service.name)).then(|| {
            let known = BTreeSet::from_iter(
                instances
                    .into_iter()
                    .flatten()
                    .map(|it| (it.id.instance, it.id.epoch)),
            );
            let mut own = service.clone();
            own.backends
                .retain(|it| known.contains(&(it.instance, it.epoch)));
            own.members.clear();
            own
        })
    }

    /// The policies of one of the cluster's backends, if they are known.
    fn own_policies(&self, service: &Service, backend: &Backend) -> Option<Vec<&'a IngressPolicy>> {
        let owner = groups::owner(service, backend);
        if let Some(export) = self.exports.get(owner) {
            return Some(export.policies_of(backend.addr6));
        }
        self.instances.get(&**owner)?;
        let ingress = self.pods.ingress.as_ref()?.get(owner);
        Some(ingress.map_or(Vec::new(), |it| it.policies_of(backend.addr6)))
    }

    /// The callers of a service with isolated backends, with the labels of the node's pods. The policies of the pods on the
    /// `listed` nodes count at once, as those pods do.
    fn isolated(&self, node: &str, service: &Service, listed: &BTreeSet<u32>) -> Option<Callers> {
        let has_own = |name: &String| {
            self.exports
                .get(name)
                .is_some_and(|it| !it.ingress.is_empty())
                || self
                    .pods
                    .ingress
                    .as_ref()
                    .is_some_and(|it| it.contains_key(name))
        };
        let before = service.isolation();
        if before.is_none() && !service.members.iter().chain([&service.name]).any(has_own) {
            return None;
        }
        let mut callers = service.isolated_callers(|backend| {
            let own = listed
                .get(&backend.node)
                .and_then(|_| self.own_policies(service, backend));
            own.or_else(|| Some(before?.ingress.policies_of(backend.addr6)))
                .unwrap_or_default()
        })?;
        let Some(isolation) = &mut callers.isolation else {
            return Some(callers);
        };
        let rules = isolation
            .ingress
            .policies
            .iter()
            .flatten()
            .filter(|it| !it.pods.selects_all());
        let keys: BTreeSet<_> = rules.clone().flat_map(|it| it.pods.keys()).collect();
        let namespaces: BTreeSet<_> = rules
            .flat_map(|it| it.namespaces.iter().flatten())
            .collect();
        let pods = namespaces
            .into_iter()
            .filter_map(|it| self.pods.labels.get(node)?.get(it));
        for (uid, labels) in pods.flatten() {
            let mut labels = Labels::clone(labels);
            labels.retain(|key, _| keys.contains(key));
            isolation.labels.insert(uid.clone(), labels);
        }
        Some(callers)
    }

    /// The backends of a service in a table, if they must change.
    fn backends(&self, table: &Table, service: &Service) -> Option<Vec<Backend>> {
        if service.members.is_empty() {
            return self.own_backends(table, service);
        }
        // A group that was carried here from another node's table has its members there.
        let others = || self.sources.iter().rev().flat_map(|(_, it)| &it.services);
        let members = groups::members(service, || table.services.iter().chain(others()));
        let amended = |it: &Service| {
            self.own_backends(table, it)
                .unwrap_or_else(|| it.backends.clone())
        };
        Some(groups::merge(service, members.map(amended))).filter(|it| *it != service.backends)
    }

    fn own_backends(&self, table: &Table, service: &Service) -> Option<Vec<Backend>> {
        let instances = self.instances.get(&*service.name);
        let export = self.exports.get(&service.name);
        if instances.is_none() && export.is_none() {
            return None;
        }
        let key = |it: &Backend| (it.instance, it.epoch);
        let (was_terminating, current): (Vec<&Backend>, Vec<&Backend>) = service
            .backends
            .iter()
            .partition(|it| it.epoch == TerminatingPod::EPOCH);
        let listed: BTreeMap<_, _> = current.into_iter().map(|it| (key(it), it)).collect();
        let mut replaced = BTreeSet::new();
        let mut own = Vec::new();
        for instance in instances.into_iter().flatten() {
            replaced.insert((instance.id.instance, instance.id.epoch));
            own.extend(self.backend(service, &listed, instance));
        }
        if let Some(export) = export {
            let mut nodes = self.numbers.clone();
            nodes.retain(|node, _| !self.pods.unlisted.contains(*node));
            let is_known = |it: &&Backend| nodes.values().any(|node| *node == it.node);
            replaced.extend(service.backends.iter().filter(is_known).map(key));
            // The leads number the pods of a headless service.
            let numbered = service.backends.iter().filter(is_known);
            let numbered: BTreeMap<_, _> = numbered.map(|it| (it.addr6, it.instance)).collect();
            own.extend(export.pods.iter().filter_map(|pod| {
                let backend = pod.backend(*nodes.get(&*pod.node)?);
                let instance = numbered.get(&backend.addr6).copied();
                let served = unnamed_ports(pod.ports.as_ref().unwrap_or(&export.ports));
                Some(Backend {
                    ports: ports::if_other(served, &service.ports),
                    instance: instance.unwrap_or(backend.instance),
                    ..backend
                })
            }));
            let present: BTreeSet<_> = export.pods.iter().map(|it| it.endpoint.addr6).collect();
            let former =
                service.backends.iter().filter(is_known).filter(|it| {
                    self.pods.running.contains(&it.addr6) && !present.contains(&it.addr6)
                });
            if export.drains_former_pods() {
                own.extend(former.map(|it| Backend {
                    state: BackendState::Draining,
                    ..it.clone()
                }));
            }
        }
        for backend in &mut own {
            backend.addr4 = table.mesh.prefix4.and(backend.addr4);
        }
        let others = listed.iter().filter(|(key, _)| !replaced.contains(*key));
        let mut backends: Vec<_> = others.map(|(_, it)| (*it).clone()).chain(own).collect();
        backends.sort_by_key(key);
        let (terminating, serving) = self.terminating(table, service, &was_terminating);
        backends.extend(terminating);
        let exported = export.iter().flat_map(|it| &it.pods);
        let exported = exported.filter(|it| it.is_last_resort);
        let serving = exported.map(|it| it.endpoint.addr6).chain(serving);
        let unreachable = self.unreachable.get(&table.node.number).copied();
        last_resort(&mut backends, serving, unreachable.unwrap_or_default());
        let is_same = listed.into_values().chain(was_terminating).eq(&backends);
        (!is_same).then_some(backends)
    }

    /// The terminating pods of a service, all draining: of `listed` those that are not known to be gone, then the cluster's
    /// others. The addresses are of those that still serve.
    fn terminating(
        &self,
        table: &Table,
        service: &Service,
        listed: &[&Backend],
    ) -> (Vec<Backend>, Vec<Ipv6Addr>) {
        let instances = self.instances.get(&*service.name);
        let (mut slots, mut own, mut serving) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        for instance in instances.into_iter().flatten() {
            slots.insert(instance.id.instance);
            if !self.is_assigned(instance) {
                continue;
            }
            let order = self.assignments.get(&instance.id);
            for pod in &instance.terminating {
                if let Some(node) = self.numbers.get(&*pod.node) {
                    let mut backend = pod.backend(instance.id.instance, *node);
                    backend.addr4 = table.mesh.prefix4.and(backend.addr4);
                    if pod.is_serving && order.is_none_or(|it| it.is_live) {
                        serving.push(backend.addr6);
                        if let Some(Want::Run(run)) = order.map(|it| &it.want) {
                            backend.ports =
                                ports::if_other(unnamed_ports(&run.ports), &service.ports);
                        }
                    }
                    own.insert(backend.addr6, backend);
                }
            }
        }
        let mut backends = Vec::new();
        for &backend in listed {
            let is_known = slots.contains(&backend.instance)
                && self.numbers.values().any(|node| *node == backend.node);
            if !is_known && backend.state == BackendState::Ready {
                serving.push(backend.addr6);
            }
            if own.remove(&backend.addr6).is_some() || !is_known {
                backends.push(Backend {
                    state: BackendState::Draining,
                    ..backend.clone()
                });
            }
        }
        backends.extend(own.into_values());
        (backends, serving)
    }

    /// An instance as a backend. `listed` holds the leads' backends by slot and epoch.
    fn backend(
        &self,
        service: &Service,
        listed: &BTreeMap<(u32, u64), &Backend>,
        instance: &InstanceReport,
    ) -> Option<Backend> {
        let (slot, epoch) = (instance.id.instance, instance.id.epoch);
        let known = listed.get(&(slot, epoch));
        let assignment = self.assignments.get(&instance.id);
        let is_live = |it: &Backend| it.state == BackendState::Ready || it.unready;
        // Tables arrive before the assignments of the same state, so a table's word comes first.
        let (state, ports) = match (known, assignment.map(|it| (&it.want, it.is_live))) {
            (Some(known), order) => {
                let state = match known.state {
                    _ if matches!(order, Some((Want::Stop, _))) => BindingState::Stopping,
                    _ if is_live(known) => BindingState::Active,
                    BackendState::Probing => BindingState::Probing,
                    _ => BindingState::Draining { deadline_ms: 0 },
                };
                (state, known.ports.clone())
            }
            (None, _)
                if listed
                    .range((slot, 0)..=(slot, u64::MAX))
                    .any(|(_, it)| is_live(it)) =>
            {
                return None;
            }
            // Its NetworkPolicies are not known yet.
            (None, _) if self.pods.ingress.is_none() && !self.pods.labels.is_empty() => {
                return None;
            }
            (None, None) if self.is_recovered => (BindingState::Active, None),
            (None, Some((Want::Run(run), true))) => {
                let ports = ports::if_other(unnamed_ports(&run.ports), &service.ports);
                (BindingState::Active, ports)
            }
            (None, _) => return None,
        };
        let health = Health {
            state,
            phase: instance.phase,
            node_forwards: self.state.nodes.get(&instance.node)?.forwards,
            keeps_connections: !instance.closes_connections
                && keeps_connections(ports.as_ref().unwrap_or(&service.ports)),
            is_called_by_replicas: service.is_called_by_replicas(),
            publishes_unready: assignment
                .is_some_and(|it| matches!(&it.want, Want::Run(run) if run.publishes_unready)),
        };
        let endpoint = instance.endpoint.as_ref()?;
        Some(Backend {
            instance: slot,
            epoch,
            node: *self.numbers.get(&*instance.node)?,
            addr6: endpoint.addr6,
            addr4: endpoint.addr4,
            state: health.backend_state()?,
            unready: health.is_unready(),
            ports,
        })
    }

    /// Makes peers of the nodes that exchange traffic, and gives the cluster's own their present keys and addresses.
    fn connect(&self, tables: &mut Tables) {
        let peers = self.sources.iter().flat_map(|(_, table)| &table.peers);
        let known: BTreeMap<u32, &Peer> = peers.map(|it| (it.number, it)).collect();
        let mut needed: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        for table in tables.values() {
            let here = table.node.number;
            for backend in table.services.iter().flat_map(|it| &it.backends) {
                needed.entry(here).or_default().insert(backend.node);
                needed.entry(backend.node).or_default().insert(here);
            }
        }
        let tunnels = self.numbers.iter().filter_map(|(name, number)| {
            let node = self.state.nodes.get(*name)?;
            (node.is_ready && !node.public_key.is_empty()).then_some((*number, node))
        });
        let tunnels: BTreeMap<u32, &LocalNode> = tunnels.collect();
        for table in tables.values_mut() {
            let mut missing = needed.remove(&table.node.number).unwrap_or_default();
            missing.remove(&table.node.number);
            for peer in &table.peers {
                missing.remove(&peer.number);
            }
            for peer in missing.iter().filter_map(|number| known.get(number)) {
                if !self.is_recovered || tunnels.contains_key(&peer.number) {
                    Arc::make_mut(table).peers.push((*peer).clone());
                }
            }
            for at in 0..table.peers.len() {
                let peer = &table.peers[at];
                if let Some(node) = tunnels.get(&peer.number)
                    && (&node.public_key, node.tunnel) != (&peer.public_key, peer.endpoint)
                {
                    let peer = &mut Arc::make_mut(table).peers[at];
                    (peer.public_key, peer.endpoint) = (node.public_key.clone(), node.tunnel);
                }
            }
        }
    }
}

impl<'a> Caller<'a> {
    fn all(callers: &'a Callers) -> impl Iterator<Item = Self> {
        let callers = callers.linked();
        let services = callers.services.iter().map(|it| Self::Service(it));
        services.chain(callers.namespaces.iter().map(|it| Self::Namespace(it)))
    }

    /// Lets this caller call `callee` by `table`.
    fn admit(self, table: &mut Arc<Table>, callee: &Service) {
        let known = table.services.iter().position(|it| it.name == callee.name);
        let admits = |at: usize| {
            let callers = table.services[at].callers.as_ref();
            callers.is_none_or(|it| Caller::all(it).any(|it| it == self))
        };
        if known.is_some_and(admits) {
            return;
        }
        let services = &mut Arc::make_mut(table).services;
        let at = known.unwrap_or_else(|| {
            let mut callee = callee.clone();
            *callee.callers.get_or_insert_default().linked_mut() = Callers::default();
            services.push(callee);
            services.len() - 1
        });
        let callers = services[at].callers.get_or_insert_default().linked_mut();
        match self {
            Self::Service(name) => callers.services.push(name.to_owned()),
            Self::Namespace(name) => callers.namespaces.push(name.to_owned()),
        }
    }
}
