//! Table projection: derives one node's table from the Knowledge Base.
//!
//! The types are those of `netmanager_table`. A backend is in a table only while it may get packets: ready, draining or
//! probing. An unready or stopping one counts as draining, and so does a starting one on the nodes of the replicas that
//! call it. The terminating pods of an instance are backends of epoch 0, which drain while another is ready.
//! A node's table holds the services that its instances link to, that are granted to it or
//! published in its cluster, and no other; and for each of them its callers, because a link, a grant and a namespace hold for one endpoint of a node and not for its
//! neighbour.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use control_model::{
    declared::last_resort,
    feature::Feature,
    goal::Grantee,
    name::{Atom, Name, ServiceName},
    table::{
        BindingState, Health, groups, keeps_connections,
        ports::{self, unnamed_ports},
    },
};
use ipnet::Ipv4Net;
pub use netmanager_table::{Backend, BackendState, Revision, Service, Table};
use netmanager_table::{Callers, HostPort, Mesh, Peer, Vip};

use crate::{
    base::{Index, KnowledgeBase, peers},
    clusters::{Cluster, Node},
    marks::NodeKey,
    publish,
    query::{exports, versions},
};

mod served;

/// The links and grants that let a node's endpoints call one service.
#[derive(Default)]
struct Access<'a> {
    services: BTreeSet<&'a ServiceName>,
    namespaces: BTreeSet<&'a Name>,
    hosts: bool,
    /// Without a grant, the hosts may call only these.
    published: Vec<HostPort>,
}

/// The table of one node; `None` while it has no number.
#[must_use]
pub fn project(kb: &KnowledgeBase, cluster: &Name, node: &str) -> Option<Table> {
    let mesh = kb.meta.mesh()?;
    let here = kb.clusters.get(cluster)?;
    let this = here.nodes.get(node)?;
    let with4 = here.without_ipv4.is_none();
    let index = kb.index();
    let callable = callable(kb, &index, cluster, index.on(cluster, node));
    let mut services: Vec<Service> = callable
        .into_iter()
        .filter_map(|(name, access)| service(kb, (&name, cluster), &access, with4))
        .collect();
    for at in 0..services.len() {
        if !services[at].members.is_empty() {
            let members = groups::members(&services[at], || services.iter());
            services[at].backends =
                groups::merge(&services[at], members.map(|it| it.backends.clone()));
        }
        exports::isolate(kb, &mut services[at]);
    }
    Some(Table {
        revision: kb.meta.revision(),
        mesh: Mesh {
            prefix6: mesh.prefix6,
            prefix4: mesh.prefix4.filter(|_| with4),
            seed: mesh.seed,
        },
        node: netmanager_table::Node {
            number: this.number,
            blocks4: blocks4(kb, this),
            carbon_g_kwh: Some(carbon(here)),
        },
        peers: peers(kb, &index, &(cluster.clone(), node.into())),
        services,
        served: (kb.meta.supports(Feature::Admission))
            .then(|| served::on(kb, &index, cluster, node)),
        egress: None,
    })
}

/// A service as all nodes of a cluster have it, without its callers. That is the whole truth only for a service whose
/// [entry has changed](KnowledgeBase::entry_changed).
#[must_use]
pub fn entry(kb: &KnowledgeBase, cluster: &Name, name: &ServiceName) -> Option<Service> {
    let with4 = kb.clusters.get(cluster)?.without_ipv4.is_none();
    Some(Service {
        callers: None,
        ..service(kb, (name, cluster), &Access::default(), with4)?
    })
}

/// The nodes and endpoints of other clusters that a cluster's tables refer to, or will once all its bindings have
/// nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteRefs {
    pub clusters: BTreeSet<Name>,
    /// The numbers of nodes.
    pub nodes: BTreeSet<u32>,
    /// The IPv6 addresses of endpoints.
    pub endpoints: BTreeSet<Ipv6Addr>,
}

impl RemoteRefs {
    #[must_use]
    pub fn of(kb: &KnowledgeBase, cluster: &Name) -> Self {
        let index = kb.index();
        let number = |(cluster, node): &NodeKey| {
            let node = kb.clusters.get(cluster)?.nodes.get(node)?;
            Some(node.number)
        };
        let peers = peers::of_cluster(kb, &index, cluster);
        let callers = index.within(cluster).into_iter();
        let services = callable(kb, &index, cluster, callers).into_iter();
        // A link's target may not exist.
        let services = services.filter(|(name, _)| kb.applications.goal(name).is_some());
        let backends = services.flat_map(|(name, access)| backends(kb, &name, &access));
        let own = kb.clusters.get(cluster).into_iter();
        let own = own.flat_map(|it| it.nodes.values().map(|node| node.number));
        let own: BTreeSet<u32> = own.collect();
        let backends = backends.filter(|backend| !own.contains(&backend.node));
        Self {
            clusters: peers.iter().map(|(cluster, _)| cluster.clone()).collect(),
            nodes: peers.iter().filter_map(number).collect(),
            endpoints: backends.map(|backend| backend.addr6).collect(),
        }
    }
}

/// The services callable by these services or by the cluster's hosts, each with its permitted callers.
fn callable<'a>(
    kb: &KnowledgeBase,
    index: &Index,
    cluster: &Name,
    callers: impl Iterator<Item = &'a ServiceName>,
) -> BTreeMap<ServiceName, Access<'a>> {
    let mut callable: BTreeMap<ServiceName, Access<'a>> = BTreeMap::new();
    let hosts = Grantee::HostsOf(cluster.clone());
    for service in index.granted(kb, &hosts, |it| it == cluster) {
        callable.entry(service).or_default().hosts = true;
    }
    for service in index.published_in(cluster) {
        let access = callable.entry(service.clone()).or_default();
        if !access.hosts {
            access.published = publish::host_ports(kb, index, (service, cluster));
        }
    }
    let mut namespaces = BTreeSet::new();
    for caller in callers {
        // Its calls come from the node's own endpoint.
        let is_host = kb
            .applications
            .goal(caller)
            .is_some_and(|it| it.runtime.options().host_network);
        for service in index.linked_from(kb, caller) {
            let callers = callable.entry(service.clone()).or_default();
            callers.services.insert(caller);
            if is_host {
                (callers.hosts, callers.published) = (true, Vec::new());
            }
        }
        namespaces.insert(&caller.namespace);
    }
    for namespace in namespaces {
        let all = Grantee::Namespace(namespace.clone());
        for service in index.granted(kb, &all, |it| it == cluster) {
            let callers = callable.entry(service).or_default();
            callers.namespaces.insert(namespace);
        }
    }
    let standbys = callable.keys().flat_map(|it| index.standby(it));
    for standby in standbys.cloned().collect::<Vec<_>>() {
        callable.entry(standby).or_default();
    }
    let members = callable.keys().flat_map(|it| index.members(it));
    for member in members.cloned().collect::<Vec<_>>() {
        callable.entry(member).or_default();
    }
    callable
}

/// The nodes whose tables hold `service`, by cluster and name.
#[must_use]
pub fn concerned(kb: &KnowledgeBase, service: &ServiceName) -> BTreeSet<(Name, Atom)> {
    kb.index().concerned(kb, service)
}

/// The ranges that a cluster routes into the mesh.
#[must_use]
pub fn prefixes(kb: &KnowledgeBase, cluster: &Name) -> Vec<ipnet::IpNet> {
    let has_ipv4 = (kb.clusters.get(cluster)).is_none_or(|it| it.without_ipv4.is_none());
    let both = kb.meta.mesh().into_iter().flat_map(|it| {
        [
            Some(it.prefix6.into()),
            it.prefix4.filter(|_| has_ipv4).map(Into::into),
        ]
    });
    both.flatten().collect()
}

/// True if a new connection to the service's VIPs finds a ready instance or pod.
#[must_use]
pub fn has_ready_backend(kb: &KnowledgeBase, name: &ServiceName) -> bool {
    let mut all = kb.applications.members(name).chain([name.clone()]);
    all.any(|it| {
        // Unready forwarders are listed as ready while there is no other.
        let goal = kb.applications.goal(&it);
        let is_forwarded = goal.is_some_and(|it| it.runtime.external.is_some());
        let is_down = is_forwarded
            && !kb
                .bindings
                .of_service(&it)
                .any(|it| kb.clusters.is_ready(it))
            || kb.declared.pods(&it).next().is_some()
                && kb.declared.pods(&it).all(|it| !it.1.is_ready);
        !is_down
            && (backends(kb, &it, &Access::default()).iter())
                .any(|it| it.state == BackendState::Ready)
    })
}

/// True unless the VIP is that of an instance that is not ready, or yet to start.
#[must_use]
pub fn is_ready_vip(
    kb: &KnowledgeBase,
    name: &ServiceName,
    vip: &control_model::declared::Vip,
) -> bool {
    let live = |number| kb.bindings.live(&name.slot(number)).map(|it| it.1.phase);
    vip.instance
        .is_none_or(|it| live(it) == Some(control_model::report::Phase::Ready))
}

/// A service with its backends; `None` when it is linked to but not there.
fn service(
    kb: &KnowledgeBase,
    (name, cluster): (&ServiceName, &Name),
    access: &Access<'_>,
    with4: bool,
) -> Option<Service> {
    let goal = kb.applications.goal(name)?;
    let number = kb.applications.service(name)?.number6;
    let vip = |vip: control_model::declared::Vip| Vip {
        policy: vip.policy,
        instance: vip.instance,
        addr6: vip.addr6,
        addr4: vip.addr4.filter(|_| with4),
    };
    let vips = kb
        .applications
        .vips(&kb.meta, name)
        .into_iter()
        .chain(exports::pod_vips(kb, name));
    let mut backends = backends(kb, name, access);
    if !with4 {
        backends.iter_mut().for_each(|b| b.addr4 = None);
    }
    Some(Service {
        name: name.to_string(),
        number,
        ports: ports::settle(unnamed_ports(&goal.ports), &mut backends),
        vips: vips.map(vip).collect(),
        backends,
        any_port: goal.any_port || kb.declared.has_any_port(name),
        holds: kb.applications.has_gap(name)
            || kb
                .applications
                .members(name)
                .any(|it| kb.applications.has_gap(&it)),
        keeps_outliers: goal.keeps_outliers
            || (kb.applications.members(name)).any(|it| {
                kb.applications
                    .goal(&it)
                    .is_some_and(|it| it.keeps_outliers)
            }),
        fallback: goal.fallback.as_ref().map(ToString::to_string),
        is_exported_here: kb.declared.export(name, cluster).is_some(),
        members: goal
            .backends
            .iter()
            .map(|it| name.app().service(it).to_string())
            .collect(),
        callers: Some(Callers {
            services: access.services.iter().map(ToString::to_string).collect(),
            namespaces: access.namespaces.iter().map(ToString::to_string).collect(),
            hosts: access.hosts || !access.published.is_empty(),
            host_ports: access.published.clone(),
            isolation: None,
        }),
        labels: match &goal.runtime.pod_template {
            Some(template) => template.labels(),
            None => kb.declared.labels(name),
        },
    })
}

/// The backends of a service, with the ports of those whose template has others than the goal.
fn backends(kb: &KnowledgeBase, name: &ServiceName, access: &Access<'_>) -> Vec<Backend> {
    let goal = kb.applications.goal(name).map(|goal| &goal.ports);
    let publishes_unready = versions::publishes_unready(kb, name);
    let is_called_by_replicas = kb.meta.supports(Feature::PeerAddresses)
        && access.services.contains(name)
        && kb
            .applications
            .vips(&kb.meta, name)
            .iter()
            .any(|vip| vip.instance.is_some());
    let mut backends: Vec<_> = kb
        .bindings
        .range(name.slots())
        .flat_map(|(slot, bindings)| bindings.iter().map(move |(epoch, b)| (slot, *epoch, b)))
        .filter_map(|(slot, epoch, binding)| {
            let node = kb
                .clusters
                .get(&binding.cluster)?
                .nodes
                .get(&binding.node)?;
            let ports = &binding.template.ports;
            let health = Health {
                state: binding.state,
                phase: binding.phase,
                node_forwards: node.report.forwards(),
                keeps_connections: kb.meta.supports(Feature::KeptConnections)
                    && !binding.closes_connections
                    && keeps_connections(&unnamed_ports(ports)),
                is_called_by_replicas,
                publishes_unready,
            };
            let state = health.backend_state()?;
            let endpoint = binding.endpoint.as_ref()?;
            Some(Backend {
                instance: slot.instance,
                epoch,
                node: node.number,
                addr6: endpoint.addr6,
                addr4: endpoint.addr4,
                state,
                unready: health.is_unready(),
                ports: (Some(ports) != goal).then(|| unnamed_ports(ports)),
            })
        })
        .chain(exports::exported_backends(kb, name))
        .collect();
    add_terminating(kb, name, &mut backends);
    backends
}

/// Adds the terminating pods of a service's instances, unless their nodes are lost.
fn add_terminating(kb: &KnowledgeBase, name: &ServiceName, backends: &mut Vec<Backend>) {
    let (goal, mut serving) = (
        kb.applications.goal(name).map(|goal| &goal.ports),
        Vec::new(),
    );
    for (slot, bindings) in kb.bindings.range(name.slots()) {
        for binding in bindings.values() {
            let ports = &binding.template.ports;
            backends.extend(binding.terminating.iter().filter_map(|pod| {
                let node = kb.clusters.get(&binding.cluster)?.nodes.get(&*pod.node)?;
                let is_live = pod.is_serving && binding.state == BindingState::Active;
                serving.extend(is_live.then_some(pod.endpoint.addr6));
                node.report.forwards().then(|| Backend {
                    ports: (is_live && Some(ports) != goal).then(|| unnamed_ports(ports)),
                    ..pod.backend(slot.instance, node.number)
                })
            }));
        }
    }
    last_resort(backends, serving.into_iter(), &[]);
}

fn blocks4(kb: &KnowledgeBase, node: &Node) -> Vec<Ipv4Net> {
    let mesh = kb.meta.mesh();
    node.blocks4
        .keys()
        .filter_map(|block| mesh?.block4(*block))
        .collect()
}

/// The cluster's carbon intensity, saturated to `u32`.
fn carbon(cluster: &Cluster) -> u32 {
    u32::try_from(cluster.facts.carbon_g_kwh).unwrap_or(u32::MAX)
}

fn peers(kb: &KnowledgeBase, index: &Index, place: &NodeKey) -> Vec<Peer> {
    let peer = |(cluster, node): &NodeKey| {
        let there = kb.clusters.get(cluster)?;
        let facts = there.nodes.get(node)?;
        let public_key = facts.report.public_key.clone();
        (!public_key.is_empty()).then(|| Peer {
            number: facts.number,
            name: format!("{cluster}/{node}"),
            public_key,
            endpoint: facts.report.tunnel,
            blocks4: blocks4(kb, facts),
            carbon_g_kwh: Some(carbon(there)),
        })
    };
    peers::of(kb, index, place)
        .iter()
        .filter_map(peer)
        .collect()
}
