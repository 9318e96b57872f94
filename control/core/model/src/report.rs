//! Agent reports: the facts that enter the Knowledge Base by Command.
//!
//! Integers only (placement must decide alike on every replica), each with its unit in the name. A report is
//! complete, or says what changed since the last; it is quantised by the agent so that noise does not become log entries.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use ebpf_common::addr::{Mesh6, Name6};
use ipnet::{Ipv4Net, Ipv6Net};
use netmanager_table::{Backend, BackendState, Table};
pub use netmanager_table::{PathCause, PathFlaws, PathState, PeerPath};
use serde::{Deserialize, Serialize};

pub use self::changes::Changes;
use crate::{
    goal::is_zero, host::HostFacts, image::ImageStatus, name::InstanceId, placement::Load,
};

pub mod changes;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Whether its NetManager is connected and its tunnel is up.
    pub ready: bool,
    /// Allocatable processing power, thousandths of a vCPU.
    pub cpu_milli: u64,
    /// Allocatable memory, bytes.
    pub memory_bytes: u64,
    /// Allocatable GPUs.
    pub gpus: u32,
    /// Allocatable ephemeral storage, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk_bytes: u64,
    /// The tunnel's WireGuard public key, base64; empty until it is known.
    pub public_key: String,
    /// The tunnel's address for other nodes.
    pub tunnel: Option<SocketAddr>,
    /// Its addresses in the underlay.
    pub underlay: Vec<IpAddr>,
    /// The IPv4 addresses of all its attached interfaces, instances or not: they keep their /27 blocks.
    #[serde(default)]
    pub used4: Vec<Ipv4Addr>,
    /// The revision (incarnation, index) that its kernel matches.
    pub applied: (u64, u64),
    /// Smoothed round-trip time to other nodes by number, microseconds, quantised to about 10 %.
    pub rtt_us: BTreeMap<u32, u32>,
    /// Probing backends that this node reached, by slot and epoch.
    pub reached: Vec<InstanceId>,
    /// Established flows from this node to draining backends.
    pub draining_flows: Vec<(InstanceId, u64)>,
    /// The relayed and unreachable peers by number. Any other peer in [`NodeReport::rtt_us`] is direct.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub paths: BTreeMap<u32, PeerPath>,
    /// The MTU of the tunnel device; 0 if it is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tunnel_mtu: u32,
    /// Path MTUs below [`NodeReport::tunnel_mtu`], by node number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub path_mtu: BTreeMap<u32, u32>,
    /// By node number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub flaws: BTreeMap<u32, PathFlaws>,
    /// The version of its NetManager.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    #[serde(default, skip_serializing_if = "HostFacts::is_default")]
    pub host: HostFacts,
    /// Its NetManager has not spoken to this agent, but its kernel may well forward. A lead fills in what it knows of the node,
    /// and clears this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unheard: bool,
    /// The addresses that it uses. A lead clears this unless the leads may have forgotten them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Box<NodeAddresses>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// Its number in its endpoints' IPv6 addresses.
    pub number: u32,
    /// The first address of each of its IPv4 blocks.
    pub blocks4: Vec<Ipv4Addr>,
}

impl NodeAddresses {
    /// Reads them from the node's table and one of its endpoints, which may be older.
    #[must_use]
    pub fn of(table: Option<&Table>, endpoint: Option<Ipv6Addr>) -> Option<Self> {
        let in_use = endpoint.and_then(|it| {
            let mesh = Ipv6Net::new(it, Mesh6::LEN).ok()?.network();
            match Mesh6::new(mesh.to_bits())?.decode(it.to_bits())? {
                Name6::Endpoint { node, .. } => Some(node),
                Name6::Vip { .. } => None,
            }
        });
        let blocks = table.iter().flat_map(|it| &it.node.blocks4);
        Some(Self {
            number: in_use.or(table.map(|it| it.node.number))?,
            blocks4: blocks.map(Ipv4Net::network).collect(),
        })
    }
}

impl NodeReport {
    /// False for a lost node, which closes no connections.
    #[must_use]
    pub fn forwards(&self) -> bool {
        self.ready || self.host.is_detached
    }

    /// True if its NetManager has said that it has never had a table.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.applied == (0, 0) && !self.public_key.is_empty()
    }

    /// Records that its agent no longer speaks for it.
    pub fn lose(&mut self) {
        (self.ready, self.host.is_detached) = (false, false);
    }

    #[must_use]
    pub fn capacity(&self) -> Load {
        Load {
            cpu_milli: self.cpu_milli,
            disk: self.disk_bytes,
            gpus: self.gpus.into(),
            memory: self.memory_bytes,
        }
    }

    /// Removes the paths, MTUs and version.
    pub fn clear_paths(&mut self) {
        self.paths.clear();
        self.tunnel_mtu = 0;
        self.path_mtu.clear();
        self.flaws.clear();
        self.version.clear();
    }

    /// The reason and the way out for the path to a peer; `None` if it is direct.
    #[must_use]
    pub fn explain_path(&self, peer: u32) -> Option<(&'static str, &'static str)> {
        let flaws = self.flaws.get(&peer).copied().unwrap_or_default();
        Some(flaws.explain(self.paths.get(&peer)?.cause))
    }

    /// The state of the path to a peer; `None` while it is not known.
    #[must_use]
    pub fn path_state(&self, peer: u32) -> Option<PathState> {
        let direct = || self.rtt_us.contains_key(&peer).then_some(PathState::Direct);
        self.paths.get(&peer).map(PeerPath::state).or_else(direct)
    }

    /// The numbers of the peers whose path is known, each once.
    pub fn peers(&self) -> impl Iterator<Item = u32> {
        let direct = self.rtt_us.keys().filter(|it| !self.paths.contains_key(it));
        direct.chain(self.paths.keys()).copied()
    }
}

/// The reason of a starting instance that serves by its driver's word. Agents of every release say only this.
pub const ENDPOINT_UNKNOWN: &str =
    "its node has not reported its endpoint yet; if that lasts, check the node's NetManager";

/// The state of a running or stopped instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceReport {
    pub id: InstanceId,
    /// The node it runs on; empty until one is chosen.
    pub node: String,
    pub phase: Phase,
    /// Its endpoint, once attached.
    pub endpoint: Option<EndpointFact>,
    /// A human-readable reason while it is not running.
    pub reason: String,
    /// With [`Phase::Completed`]: its exit code, or 128 plus the signal that ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(default, skip_serializing_if = "ImageStatus::is_default")]
    pub image: ImageStatus,
    /// Its earlier pods that still finish their requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub terminating: Vec<TerminatingPod>,
    /// True if it is ready, [lacks probes](crate::goal::Runtime::lacks_probes) and listens on one of its ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_listening: bool,
    /// True if it was started from another template than its order names, as after the leads have gone back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_other_template: bool,
    /// True if it fails its own readiness probe, and its order has `closeConnectionsOnUnready`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes_connections: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_wait: Option<NodeWait>,
}

impl InstanceReport {
    /// A report without an endpoint or any other detail.
    #[must_use]
    pub fn new(id: InstanceId, node: &str, phase: Phase, reason: &str) -> Self {
        Self {
            id,
            node: node.to_owned(),
            phase,
            endpoint: None,
            reason: reason.to_owned(),
            exit_code: None,
            image: ImageStatus::default(),
            terminating: Vec::new(),
            is_listening: false,
            has_other_template: false,
            closes_connections: false,
            node_wait: None,
        }
    }
}

/// The state of a pod for which Kubernetes' scheduler has found no node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeWait {
    Unschedulable,
    /// A node autoscaler has announced a node for it.
    Provisioning,
}

/// Begins the reason of a ready instance whose objects the API server does not let its agent write.
pub const WRITE_DENIED: &str = "Kubernetes denies a write to its objects";

/// A pod that Kubernetes deletes while its instance goes on in another. It keeps its flows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminatingPod {
    pub node: String,
    pub endpoint: EndpointFact,
    /// True while it passes its readiness probe. It then gets new flows as a [last resort](crate::declared::last_resort).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_serving: bool,
}

impl TerminatingPod {
    /// The most that count for one instance.
    pub const MAX_PER_INSTANCE: usize = 8;
    /// The epoch of such a pod in a table. No binding has it, so its flows never count as those of a migration's source.
    pub(crate) const EPOCH: u64 = 0;

    /// The pod as a backend of slot `instance`, on the node with number `node`.
    pub fn backend(&self, instance: u32, node: u32) -> Backend {
        Backend {
            instance,
            epoch: Self::EPOCH,
            node,
            addr6: self.endpoint.addr6,
            addr4: self.endpoint.addr4,
            state: BackendState::Draining,
            unready: false,
            ports: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Accepted, not yet running.
    Starting,
    /// Running and it answers on its ports.
    Ready,
    /// Running, but it does not answer, or it is being restarted.
    NotReady,
    /// The cluster cannot run it (no room, bad command): bind it elsewhere.
    Refused,
    /// It has exited; final for this epoch.
    Stopped,
    /// A job has run to its end and is not started again. Its logs stay until it is stopped.
    Completed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointFact {
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
}

/// All that an agent reports; complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The nodes by name.
    pub nodes: BTreeMap<String, NodeReport>,
    /// The instances that the agent knows, running or stopped and not yet acknowledged.
    pub instances: Vec<InstanceReport>,
}
