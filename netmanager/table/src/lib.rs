//! The table: what one node must know to forward.
//!
//! A table is complete: a node makes its kernel match it and forgets what it does not name. User space on
//! the node turns policies into slots; the table carries facts of the log only (who is ready, where, on what power);
//! what changes all the time is in `netmanager_api::conditions`.
//!
//! These types are the format on the wire and on the disks of agents and nodes; `netmanager/api/tests/golden` pins it.
//! [`Revision`], [`PolicyName`] and [`ingress::Ingress`] are also part of the leads' replicated state.
#![forbid(unsafe_code)]

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use ebpf_common::addr::{Mesh6, Name6, Policy};
pub use ebpf_common::{addr::NODE_ENDPOINT, layout::VISITOR_MARK};
use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use self::{
    path::{PathCause, PathFlaws, PathState, PeerPath},
    policy::PolicyName,
    responses::{Ejection, ResponseSummary, Responses, Spill},
    selector::{LabelSelector, Operator, Requirement},
};

pub mod egress;
pub mod ingress;
mod path;
pub mod policy;
pub mod queue;
mod responses;
mod selector;

/// Which state of the Knowledge Base a table shows: ordered by incarnation, then log index.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision {
    /// Raised by restore and recovery.
    pub incarnation: u64,
    /// Index in the Raft log.
    pub index: u64,
}

/// The mesh's address space and hash seed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Mesh {
    /// The ULA /48.
    pub prefix6: Ipv6Net,
    /// The IPv4 space, /12 to /16; `None` where it is off or collides on this cluster.
    pub prefix4: Option<Ipv4Net>,
    /// Seed of the flow hash.
    pub seed: u64,
}

/// What one node must know.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Table {
    /// The state it shows.
    pub revision: Revision,
    /// The mesh.
    pub mesh: Mesh,
    /// This node.
    pub node: Node,
    /// The nodes that this node's traffic may go to or come from, this one not among them.
    pub peers: Vec<Peer>,
    /// The services that some of this node's endpoints may call.
    pub services: Vec<Service>,
    /// The services on this node, with the calls that they admit from other nodes. `None` admits every peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served: Option<Vec<Served>>,
    /// The egress NetworkPolicies of this node's pods. The agent fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Arc<egress::Egress>>,
}

/// A service with backends on this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Served {
    /// `namespace/application/service`. Its instances are the endpoints that carry this name.
    pub name: String,
    /// The addresses of its pods, if it is an exported Service.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pods: BTreeSet<Ipv6Addr>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admits: Vec<Admitted>,
}

/// Clusters that may call the same ports of a service's backends.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Admitted {
    pub clusters: BTreeSet<String>,
    /// The backends' own ports; `None` is all.
    pub ports: ingress::Ports,
}

/// This node, as the leads know it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Node {
    /// Its number, in its endpoints' addresses.
    pub number: u32,
    /// Its IPv4 blocks, each a /27; the node gives addresses out of them.
    pub blocks4: Vec<Ipv4Net>,
    /// Carbon intensity of its cluster's power, gCO2e/kWh; `None` where it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub carbon_g_kwh: Option<u32>,
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
    /// Carbon intensity of its cluster's power, gCO2e/kWh; `None` where it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub carbon_g_kwh: Option<u32>,
}

impl Peer {
    #[must_use]
    pub fn cluster(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }
}

/// A service that may be called from this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Service {
    /// `namespace/application/service`.
    pub name: String,
    /// Its number.
    pub number: u32,
    /// The ports its VIPs answer.
    pub ports: Vec<Port>,
    /// Its VIPs.
    pub vips: Vec<Vip>,
    /// Its instances that are ready or draining.
    pub backends: Vec<Backend>,
    /// True if undeclared TCP and UDP ports of its VIPs lead to the same port of a backend.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    /// True while an instance is stopped on purpose before its successor starts. Without a ready backend, new
    /// connections then wait instead of being refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds: bool,
    /// True if no backend is ejected for its failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_outliers: bool,
    /// True if the leads have accepted an export of it from this node's cluster, whose agent may then add pods to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_exported_here: bool,
    /// The services whose instances are its backends, if it has none of its own. The table has them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// The service whose backends take its new flows while none of its own is usable. The table has that too, if it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// The node's endpoints that may call it; `None` is every one, as leads say that know no callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Callers>,
    /// The labels that all its pods have, beyond those that follow from its name. Egress policies select by them.
    #[serde(default, skip_serializing_if = "ingress::Labels::is_empty")]
    pub labels: ingress::Labels,
}

impl Service {
    /// Whether it has `instance` VIPs and one of its own replicas may call it from this node.
    #[must_use]
    pub fn is_called_by_replicas(&self) -> bool {
        let mut callers = self.callers.iter().flat_map(|it| &it.linked().services);
        callers.any(|it| *it == self.name) && self.vips.iter().any(|it| it.instance.is_some())
    }
}

/// The endpoints of one node that may call a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Callers {
    /// The services whose instances may, `namespace/application/service`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The namespaces all of whose pods may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// Whether the host's processes may, and pods that are not attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hosts: bool,
    /// Narrows `hosts` to the published ports; empty means every port of every VIP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// If it is set, the other fields are empty: an agent or a node that does not know it admits nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Box<ingress::Isolation>>,
}

/// A port of the VIP of one policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// The VIP's policy.
    pub policy: PolicyName,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The VIP's port.
    pub port: u16,
}

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A declared port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Port {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The VIP's port.
    pub port: u16,
    /// The backends' port.
    pub target_port: u16,
    /// Whether its UDP flows move to another backend at once when theirs drains or dies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
}

/// A semantic service IP; its addresses say its policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vip {
    /// The policy's name, as in the address.
    pub policy: PolicyName,
    /// The instance's number for policy `instance`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<u32>,
    /// Its IPv6 address.
    pub addr6: Ipv6Addr,
    /// Its IPv4 address; `None` where the mesh or the number space has none.
    pub addr4: Option<Ipv4Addr>,
}

/// True for a `sticky` VIP of any mesh.
#[must_use]
pub fn is_sticky(address: Ipv6Addr) -> bool {
    let mesh = Mesh6::new(address.to_bits() & !(u128::MAX >> Mesh6::LEN));
    let name = mesh.and_then(|mesh| mesh.decode(address.to_bits()));
    matches!(name, Some(Name6::Vip { policy, .. }) if policy == Policy::Sticky)
}

/// An instance that takes traffic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Backend {
    /// The slot's number within its service.
    pub instance: u32,
    /// The binding's epoch: another epoch of the same slot is another backend.
    pub epoch: u64,
    /// The number of its node.
    pub node: u32,
    /// Its endpoint's IPv6 address.
    pub addr6: Ipv6Addr,
    /// Its endpoint's IPv4 address.
    pub addr4: Option<Ipv4Addr>,
    /// Whether new flows may pick it.
    pub state: BackendState,
    /// It is draining only because it is not ready, and is still its slot's live instance. Where
    /// [`Service::is_called_by_replicas`], its `instance` VIP leads to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// The ports that it serves, where they are other ones than its service's.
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
    /// It takes no traffic yet: nodes only try to reach it and report that they did (`Measured::reached`).
    Probing,
}
