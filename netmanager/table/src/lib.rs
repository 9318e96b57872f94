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
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};

use ebpf_common::addr::{Mesh6, Name6, Policy};
pub use ebpf_common::{addr::NODE_ENDPOINT, layout::VISITOR_MARK};
use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use self::{
    path::{PathCause, PathFlaws, PathState, PeerPath},
    policy::PolicyName,
    port::{Port, Protocol},
    responses::{Ejection, ResponseSummary, Responses, Spill},
    selector::{LabelSelector, Operator, Requirement},
    service::{Backend, BackendState, Callers, HostPort, Isolation, Service, Vip},
};

pub mod egress;
pub mod ingress;
mod path;
pub mod policy;
mod port;
pub mod queue;
mod responses;
mod selector;
mod service;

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
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

/// True for a `sticky` VIP of any mesh.
#[must_use]
pub fn is_sticky(address: Ipv6Addr) -> bool {
    let mesh = Mesh6::new(address.to_bits() & !(u128::MAX >> Mesh6::LEN));
    let name = mesh.and_then(|mesh| mesh.decode(address.to_bits()));
    matches!(name, Some(Name6::Vip { policy, .. }) if policy == Policy::Sticky)
}
