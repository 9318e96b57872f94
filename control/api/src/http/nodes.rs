//! Nodes, and draining and removing them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use control_model::host::ManagedBy;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::NodePath;

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    /// Its cluster.
    pub cluster: String,
    /// Its name.
    pub name: String,
    /// Its number in endpoint addresses.
    pub number: u32,
    /// True if its NetManager is connected, its tunnel is up, and it applies the leads' tables.
    pub ready: bool,
    /// True if its cluster is an offline site, so that the leads do not know whether it is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// The reason why its kernel lacks its newest table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_failure: Option<String>,
    /// True if it admits calls only from clusters that have a linked or granted caller.
    #[serde(default)]
    pub checks_callers: bool,
    /// True if it got no block of the mesh's IPv4, so that its instances call and are called by IPv6 alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_ipv4: bool,
    /// Allocatable CPU, thousandths of a vCPU.
    pub cpu_milli: u64,
    /// Allocatable memory, bytes.
    pub memory_bytes: u64,
    /// Allocatable GPUs.
    pub gpus: u32,
    /// Allocatable ephemeral storage, bytes; 0 from an agent or worker of 0.5.0.
    #[serde(default)]
    pub ephemeral_storage_bytes: u64,
    /// Its tunnel's address for other nodes.
    #[schema(value_type = Option<String>)]
    pub tunnel: Option<SocketAddr>,
    /// Its addresses in the underlay.
    #[schema(value_type = Vec<String>)]
    pub underlay: Vec<IpAddr>,
    /// The revision that its kernel matches: incarnation and log index.
    pub applied: [u64; 2],
    /// Round-trip time to other nodes by number, microseconds.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub rtt_us: BTreeMap<u32, u32>,
    /// The path to each peer whose state is known. Empty while the node is not ready, and below feature level 12.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<NodePath>,
    /// The version of its NetManager.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The MTU of its tunnel device, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_mtu: Option<u32>,
    /// Its architecture, such as `amd64` or `arm64`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arch: Option<String>,
    /// Its container runtime and version, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    /// The reason why it has none, with the way out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime_failure: Option<String>,
    /// Its labels, for `nodeSelector`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// `agent` for a node of the agent's own file, `worker` for a host that has joined; left out on Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub managed_by: Option<ManagedBy>,
    /// The time at which draining began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained_since_ms: Option<u64>,
    /// True while it is being removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// True if its host has taken over as the cluster's agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_successor: bool,
    /// True if its host may take over as the cluster's agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
    /// `disk` or `memory` while it is short of that, and takes no new instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<String>,
    /// The disk that is free for volumes, to within an eighth; left out on Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_disk_bytes: Option<u64>,
}

/// A node with the requests and the use of its instances. The host's other processes do not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeUsage {
    /// The node, without its paths and round trips.
    pub node: Node,
    /// True if its cluster is lost, so that its state is unknown.
    pub is_lost: bool,
    /// The number of instances.
    pub instances: u32,
    /// The first 100 of their slots. A deployer gets those of its namespaces.
    pub slots: Vec<String>,
    /// Thousandths of a vCPU.
    pub cpu_requested_milli: u64,
    /// Null if no instance is measured.
    pub cpu_used_milli: Option<u64>,
    /// The sum of the memory requests.
    pub memory_requested_bytes: u64,
    /// The sum of the working sets; null if no instance is measured.
    pub memory_used_bytes: Option<u64>,
}

/// The progress of a node's drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDrain {
    /// `CLUSTER/NODE`.
    pub node: String,
    /// False for a node that is in use.
    pub is_drained: bool,
    /// The number of instances that have not ended there, and of other slots that their volumes keep there.
    pub remaining: u32,
    /// The first 16 remaining instances, with stuck ones last.
    pub instances: Vec<RemainingInstance>,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
}

/// An instance that is still on a drained node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemainingInstance {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The reason why it is still there.
    pub reason: String,
    /// True if it cannot leave without an operator's intervention.
    pub is_stuck: bool,
    /// True if its volumes keep it there.
    pub has_data: bool,
    /// True while its replacement waits for its image.
    pub is_pulling: bool,
}

/// Options for removing a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct NodeRemovalQuery {
    /// Give up its volumes, and stop the instances that are still there.
    pub abandon_data: bool,
}
