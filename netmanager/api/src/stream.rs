//! The messages between a node and its agent.
//!
//! The node opens one bidirectional stream and sends [`Hello`] first. The agent sends the node's table once the leads
//! have numbered the node, and every newer table after that. Each list is a full snapshot, so a reconnecting node needs
//! no history. Any message may be repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use serde::{Deserialize, Serialize};
#[cfg(feature = "stream")]
use weft_identity::Revoked;

pub use crate::cni::InstanceRef;
use crate::{
    cni::Resident,
    conditions::{Conditions, Coordinate},
    table::{Ejection, PeerPath, PolicyName, Responses, Revision, Spill, Table},
};

/// The largest message of a node, bytes: some 50,000 endpoints.
pub const MESSAGE_LIMIT: usize = 16 * 1024 * 1024;

/// Externally tagged: with an internal tag, serde would read numeric map keys as strings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "most messages are the large one")]
pub enum FromNode {
    /// The first message.
    Hello(Hello),
    /// All endpoints, whenever one changed.
    Endpoints {
        /// Every attached interface but the node endpoint.
        endpoints: Vec<Endpoint>,
    },
    /// The kernel now matches the table of this revision, and its new callees admit this cluster or had the time to.
    Applied { revision: Revision },
    /// Measurements, every second or on a change.
    Measured(Measured),
    /// Its last table, in answer to [`Pods::wants_table`].
    Table(Box<Table>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The node's name within its cluster; must be the one in its certificate.
    pub node: String,
    /// The tunnel's public key, base64.
    pub public_key: String,
    /// The tunnel's UDP port.
    pub tunnel_port: u16,
    /// Addresses by which other nodes may reach the tunnel, best first.
    pub underlay: Vec<IpAddr>,
    /// The table that the kernel matches now, if any.
    pub applied: Option<Revision>,
    /// Version of the NetManager.
    pub version: String,
}

/// One attached interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Its number on the node.
    pub number: u32,
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
    /// The instance behind it; `None` is a mere client.
    pub instance: Option<InstanceRef>,
    /// The UID of its Kubernetes pod; empty where it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pod: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Measured {
    /// Smoothed round-trip time through the tunnel to each probed peer that answers, by node number, microseconds.
    pub rtt_us: BTreeMap<u32, u32>,
    /// Peers whose last three probes failed, by node number.
    pub unreachable: Vec<u32>,
    /// Probing backends that answered through the network.
    pub reached: Vec<InstanceRef>,
    /// Established flows from this node's endpoints to each draining backend.
    pub draining_flows: Vec<DrainingFlows>,
    /// `None` until enough peers have answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coordinate: Option<Coordinate>,
    /// The relayed and unreachable peers, by node number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub paths: BTreeMap<u32, PeerPath>,
    /// The congested paths, and those that avoid the direct way, by node number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub flaws: BTreeMap<u32, crate::table::PathFlaws>,
    /// Addresses at which peers may try the tunnel of [`Hello::public_key`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<SocketAddr>,
    /// The MTU of the tunnel device; 0 if it is not known.
    #[serde(skip_serializing_if = "is_zero")]
    pub tunnel_mtu: u32,
    /// Path MTUs below [`Measured::tunnel_mtu`], by node number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub path_mtu: BTreeMap<u32, u32>,
    /// TCP ports on which a pod listens at its other addresses only, by [`Endpoint::addr6`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub misbound_ports: BTreeMap<Ipv6Addr, BTreeSet<u16>>,
    /// The paths at which a goal's pod has a `VOLUME` of an image, by [`Endpoint::addr6`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub image_volumes: BTreeMap<Ipv6Addr, BTreeSet<String>>,
    /// `None` from a NetManager that has just started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<NodeTraffic>,
    /// The reason why the kernel lacks the newest table; empty if it has that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub table_failure: String,
    /// True if the kernel admits only the clusters of [`Table::served`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub checks_callers: bool,
}

/// The traffic of a node's callers over the last five seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeTraffic {
    /// One entry for each caller and VIP in use; a service may have several VIPs of policy `instance`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub callers: Vec<CallerTraffic>,
    /// True if the kernel's map is full, so that some are missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedTraffic>,
    /// Thousandths of a packet per second that the node drops, whatever their destination, by the reason's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drops: BTreeMap<String, u64>,
    /// One of the calls that are dropped as `not_admitted`, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unadmitted: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerTraffic>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub responses: Vec<CallerResponses>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<BackendResponses>,
    /// The percentage of lost round trips to each lossy peer, by node number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub loss: BTreeMap<u32, u8>,
    /// 0.5.0 needs it even if it is empty.
    pub tunnels: Vec<TunnelTraffic>,
    /// Bytes per second to each called service and back, by its number in the table.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directions: BTreeMap<u32, [u64; 2]>,
}

/// The tunnel to a node of another cluster, while it is busy or serves for comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelTraffic {
    /// The peer's number.
    pub node: u32,
    /// Bytes per second sent and received, with WireGuard's headers.
    pub bytes_s: [u64; 2],
    /// The time by which its round trip exceeds its least; `None` if no probe was answered.
    pub queue_us: Option<u32>,
}

/// The outcomes of one endpoint's calls to one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerResponses {
    /// As in [`CallerTraffic`].
    pub endpoint: u32,
    pub service: u32,
    pub responses: Responses,
}

/// The outcomes of the node's calls to one backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendResponses {
    pub instance: InstanceRef,
    pub responses: Responses,
    /// New flows that got a response, thousandths per second.
    pub milli_flows_s: u64,
    /// The calls that wait for it now, including overdue ones.
    pub waiting: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ejection: Option<Ejection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spill: Option<Spill>,
}

/// The packets to one VIP of the table that the node refused for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedTraffic {
    /// The service's number in the table.
    pub service: u32,
    /// The drop reason, as metrics name it.
    pub reason: String,
    /// Thousandths of a packet per second.
    pub milli_packets_s: u64,
}

/// The traffic between the node's callers and the backends on one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerTraffic {
    /// The peer's number.
    pub node: u32,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
}

/// The traffic between one endpoint and one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerTraffic {
    /// The caller's [`Endpoint::number`], or [`NODE_ENDPOINT`](crate::table::NODE_ENDPOINT).
    pub endpoint: u32,
    /// The service's number in the table.
    pub service: u32,
    pub policy: PolicyName,
    /// Thousandths of a call per second. A call is the caller's first data on a flow, or its first after a reply.
    pub milli_calls_s: u64,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Flows that a draining backend still has from one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainingFlows {
    pub instance: InstanceRef,
    pub flows: u64,
}

/// One node's pods according to the Kubernetes API server. 0.5.0 needs `admitted` and `residents` even if they are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pods {
    /// Instances by pod UID. An unlisted pod is only a client, whatever it claims.
    #[serde(rename = "pods")]
    pub instances: BTreeMap<String, InstanceRef>,
    /// The namespaces whose pods are attached without opting in.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub namespaces: BTreeSet<String>,
    /// The UIDs of the pods whose callees are in the node's table. Others wait for that.
    #[serde(default)]
    pub admitted: BTreeSet<String>,
    /// True if the agent has no table for the node, and no lead to ask.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_table: bool,
    /// By [`PodRef::key`](crate::cni::PodRef::key).
    #[serde(default)]
    pub residents: BTreeMap<String, Resident>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ToNode {
    /// A newer table.
    Table(Box<Table>),
    /// Full snapshot of the loads and coordinates of the table's backends and nodes.
    Conditions(Conditions),
    /// Full snapshot of this node's pods.
    Pods(Pods),
    /// All revoked agent and lead certificates.
    #[cfg(feature = "stream")]
    Revoked(Revoked),
}

#[cfg(feature = "stream")]
crate::include_services!("weft.node.v1.NodeDoor");
#[cfg(feature = "stream")]
pub use generated::{node_door_client::NodeDoorClient, node_door_server};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::{BackendLoad, NodeCoordinate};

    #[test]
    fn every_message_of_an_agent_reads_back() {
        let conditions = Conditions {
            nodes: vec![NodeCoordinate {
                node: 7,
                coordinate: Coordinate {
                    at_us: [1, -2, 3],
                    height_us: 4,
                    error_permille: 1000,
                },
            }],
            loads: vec![BackendLoad {
                addr6: Ipv6Addr::LOCALHOST,
                percent: 95,
            }],
            ..Conditions::default()
        };
        let message = ToNode::Conditions(conditions);
        let text = serde_json::to_string(&message).unwrap();
        assert_eq!(
            serde_json::from_str::<ToNode>(&text).unwrap(),
            message,
            "{text}"
        );
    }

    #[test]
    fn every_message_of_a_node_reads_back() {
        let instance = InstanceRef {
            service: "shop/bookinfo/reviews-v1".to_owned(),
            instance: 0,
            epoch: 4,
        };
        let measured = Measured {
            rtt_us: BTreeMap::from([(2, 20_000)]),
            unreachable: vec![3],
            reached: vec![instance.clone()],
            draining_flows: vec![DrainingFlows { instance, flows: 5 }],
            coordinate: Some(Coordinate {
                at_us: [-1, 0, 70_000],
                height_us: 300,
                error_permille: 120,
            }),
            traffic: Some(NodeTraffic {
                callers: vec![CallerTraffic {
                    endpoint: 2,
                    service: 5,
                    policy: "closest".to_owned().try_into().unwrap(),
                    milli_calls_s: 1_500,
                    bytes_s: 300,
                }],
                is_partial: true,
                ..NodeTraffic::default()
            }),
            ..Measured::default()
        };
        let applied = FromNode::Applied {
            revision: Revision {
                incarnation: 1,
                index: 41,
            },
        };
        for message in [FromNode::Measured(measured), applied] {
            let text = serde_json::to_string(&message).unwrap();
            assert_eq!(
                serde_json::from_str::<FromNode>(&text).unwrap(),
                message,
                "{text}"
            );
        }
    }
}
