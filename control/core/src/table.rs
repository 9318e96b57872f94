//! Table projection: derives one node's table from the Knowledge Base.
//!
//! The types mirror `netmanager_api::table` field by field, because this crate may not depend on that one; the
//! lead maps one to the other. A backend is in a table only while it may get packets: ready, draining or
//! probing. A node's table holds the services that its instances link to, or that are granted to it, and no
//! other; and for each of them its callers, because a link, a grant and a namespace hold for one endpoint of a node and not
//! for its neighbour.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv6Addr, SocketAddr},
};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use crate::base::Vip;
use crate::{
    base::{BindingState, Cluster, KnowledgeBase, Node},
    goal::{Grantee, Port},
    index::{Index, NodeKey},
    name::{Atom, Name, ServiceName},
    peers,
    report::{EndpointFact, Phase},
};

mod ports;
#[cfg(test)]
mod tests;

/// Which state of the Knowledge Base a table shows: ordered by incarnation, then log index.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision {
    /// Raised by restore and recovery.
    pub incarnation: u64,
    /// Index in the Raft log of the last change that a table may show.
    pub index: u64,
}

/// What one node must know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTable {
    /// The state it shows.
    pub revision: Revision,
    /// The ULA /48 of the mesh.
    pub prefix6: Ipv6Net,
    /// The IPv4 space; `None` where it is off or collides on this cluster.
    pub prefix4: Option<Ipv4Net>,
    /// Seed of the flow hash.
    pub seed: u64,
    /// This node's number.
    pub number: u32,
    /// This node's /27 blocks.
    pub blocks4: Vec<Ipv4Net>,
    /// Carbon intensity of its cluster's power, gCO2e/kWh.
    pub carbon_g_kwh: u32,
    /// The nodes that this node's traffic may go to or come from, this one not among them.
    pub peers: Vec<Peer>,
    /// The services that some of this node's endpoints may call.
    pub services: Vec<Service>,
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its number.
    pub number: u32,
    /// `cluster/node`, for people.
    pub name: String,
    /// Its WireGuard public key, base64.
    pub public_key: String,
    /// Where its tunnel listens; `None` while it is not known.
    pub endpoint: Option<SocketAddr>,
    /// Its IPv4 blocks.
    pub blocks4: Vec<Ipv4Net>,
    /// Carbon intensity of its cluster's power, gCO2e/kWh.
    pub carbon_g_kwh: u32,
}

/// A service that may be called from this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its name.
    pub name: ServiceName,
    /// Its number.
    pub number: u32,
    /// The ports its VIPs answer.
    pub ports: Vec<Port>,
    /// Its VIPs.
    pub vips: Vec<Vip>,
    /// Its instances that may get packets.
    pub backends: Vec<Backend>,
    /// The node's endpoints that may call it.
    pub callers: Callers,
}

/// The endpoints of one node that may call a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callers {
    /// The services whose instances may, by a link.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<ServiceName>,
    /// The namespaces all of whose instances may, by a grant.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub namespaces: BTreeSet<Name>,
    /// Whether the host's processes may, by a grant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hosts: bool,
}

/// An instance that takes traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The slot's number within its service.
    pub instance: u32,
    /// The binding's epoch.
    pub epoch: u64,
    /// The number of its node.
    pub node: u32,
    /// Its addresses.
    pub endpoint: EndpointFact,
    /// Whether new flows may pick it.
    pub state: BackendState,
    /// The ports that it serves, where they are not its service's: it runs an earlier or a later template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
}

/// Whether new flows may pick a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// New flows may pick it.
    Ready,
    /// It keeps its flows and gets no new ones.
    Draining,
    /// It takes no traffic yet: nodes only try to reach it.
    Probing,
}

/// The table of one node; `None` while it has no number.
#[must_use]
pub fn project(kb: &KnowledgeBase, cluster: &Name, node: &str) -> Option<NodeTable> {
    let mesh = kb.mesh.as_ref()?;
    let here = kb.clusters.get(cluster)?;
    let this = here.nodes.get(node)?;
    let with4 = here.without_ipv4.is_none();
    let index = kb.index();
    let callable = callable(kb, &index, cluster, index.on(cluster, node));
    let services: Vec<Service> = callable
        .into_iter()
        .filter_map(|(name, callers)| service(kb, &name, callers, with4))
        .collect();
    Some(NodeTable {
        revision: kb.revision(),
        prefix6: mesh.prefix6,
        prefix4: mesh.prefix4.filter(|_| with4),
        seed: mesh.seed,
        number: this.number,
        blocks4: blocks4(kb, this),
        carbon_g_kwh: carbon(here),
        peers: peers(kb, &index, &(cluster.clone(), node.into())),
        services,
    })
}

/// The nodes and endpoints of other clusters that a cluster's tables refer to, or will once all its bindings have
/// nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteRefs {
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
        let services = callable(kb, &index, cluster, callers).into_keys();
        // A link's target may not exist.
        let services = services.filter(|name| kb.goal(name).is_some());
        let backends = services.flat_map(|name| backends(kb, &name));
        let own = kb.clusters.get(cluster).into_iter();
        let own = own.flat_map(|it| it.nodes.values().map(|node| node.number));
        let own: BTreeSet<u32> = own.collect();
        let backends = backends.filter(|backend| !own.contains(&backend.node));
        Self {
            nodes: peers.iter().filter_map(number).collect(),
            endpoints: backends.map(|backend| backend.endpoint.addr6).collect(),
        }
    }
}

/// The services callable by these services or by the cluster's hosts, each with its permitted callers.
fn callable<'a>(
    kb: &KnowledgeBase,
    index: &Index,
    cluster: &Name,
    callers: impl Iterator<Item = &'a ServiceName>,
) -> BTreeMap<ServiceName, Callers> {
    let mut callable: BTreeMap<ServiceName, Callers> = BTreeMap::new();
    let hosts = Grantee::HostsOf(cluster.clone());
    for service in index.granted(kb, |grantee| *grantee == hosts) {
        callable.entry(service).or_default().hosts = true;
    }
    let mut namespaces = BTreeSet::new();
    for caller in callers {
        for service in index.linked_from(kb, caller) {
            let callers = callable.entry(service.clone()).or_default();
            callers.services.insert(caller.clone());
        }
        namespaces.insert(&caller.namespace);
    }
    for namespace in namespaces {
        let all = Grantee::Namespace(namespace.clone());
        for service in index.granted(kb, |grantee| *grantee == all) {
            let callers = callable.entry(service).or_default();
            callers.namespaces.insert(namespace.clone());
        }
    }
    callable
}

/// The nodes whose tables hold `service`, by cluster and name.
#[must_use]
pub fn concerned(kb: &KnowledgeBase, service: &ServiceName) -> BTreeSet<(Name, Atom)> {
    kb.index().concerned(kb, service)
}

/// A service with its backends; `None` when it is linked to but not there.
fn service(
    kb: &KnowledgeBase,
    name: &ServiceName,
    callers: Callers,
    with4: bool,
) -> Option<Service> {
    let goal = kb.goal(name)?;
    let number = kb.services.get(name)?.number6;
    let mut vips = kb.vips(name);
    let mut backends = backends(kb, name);
    if !with4 {
        vips.iter_mut().for_each(|vip| vip.addr4 = None);
        backends.iter_mut().for_each(|b| b.endpoint.addr4 = None);
    }
    Some(Service {
        name: name.clone(),
        number,
        ports: ports::settle(&goal.ports, &mut backends),
        vips,
        backends,
        callers,
    })
}

/// The backends of a service, with the ports of those whose template has others than the goal.
fn backends(kb: &KnowledgeBase, name: &ServiceName) -> Vec<Backend> {
    let goal = kb.goal(name).map(|goal| &goal.ports);
    kb.slots
        .range(name.slots())
        .flat_map(|(slot, bindings)| bindings.iter().map(move |(epoch, b)| (slot, *epoch, b)))
        .filter_map(|(slot, epoch, binding)| {
            let state = match binding.state {
                BindingState::Active => BackendState::Ready,
                BindingState::Probing => BackendState::Probing,
                BindingState::Draining { .. } => BackendState::Draining,
                BindingState::Stopping => return None,
            };
            let node = kb
                .clusters
                .get(&binding.cluster)?
                .nodes
                .get(&binding.node)?;
            let ready = binding.phase == Phase::Ready;
            let endpoint = binding.endpoint.clone().filter(|_| ready)?;
            let ports = &binding.template.ports;
            Some(Backend {
                instance: slot.instance,
                epoch,
                node: node.number,
                endpoint,
                state,
                ports: (Some(ports) != goal).then(|| ports.clone()),
            })
        })
        .chain(kb.exported_backends(name))
        .collect()
}

fn blocks4(kb: &KnowledgeBase, node: &Node) -> Vec<Ipv4Net> {
    let mesh = kb.mesh.as_ref();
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
            carbon_g_kwh: carbon(there),
        })
    };
    peers::of(kb, index, place)
        .iter()
        .filter_map(peer)
        .collect()
}
