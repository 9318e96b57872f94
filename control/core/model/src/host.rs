//! The machine behind a node, as placement needs to know it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::{
    goal::{Runtime, runtime::ProgramSource},
    image::ResolvedImage,
    name::{Atom, Name, is_node_name},
    publish::PortStatus,
};

/// Is part of the reason of a slot that waits for a node that runs containers. The log and older agents have no other sign
/// of that, so it never changes.
pub const NO_RUNTIME: &str = "container runtime";

/// A node's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFacts {
    /// The architecture by its OCI name, such as `amd64` or `arm64`; empty if it is not known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub arch: String,
    /// Labels for `nodeSelector`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The container runtime and its version. A node with a known architecture and no runtime takes no images.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
    /// The reason why it runs no containers, with the way out.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime_failure: String,
    /// The agent's `accepts` and `takeover` as a JSON object, if it runs here and has either. `weft setup --restore` reads them.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent_settings: String,
    /// The published ports that the node was ordered to open.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortStatus>,
    /// The agent's port for nodes, if the agent runs on this machine and other hosts can reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_port: Option<u16>,
    /// `None` on Kubernetes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_by: Option<ManagedBy>,
    /// True if its agent starts an instance on the node with the fewest replicas of its service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub spreads: bool,
    /// True if its driver knows [`ContainerOptions`](crate::goal::options::ContainerOptions).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub knows_options: bool,
    /// True if its driver carries out `limits.egressBandwidth`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub limits_egress: bool,
    /// True if its kernel admits only the clusters that have a caller.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub checks_callers: bool,
    /// True if it may take over as its cluster's agent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
    /// Set while it takes no new instances for want of a resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
    /// The bytes that are free for volumes, to within an eighth; `None` on Kubernetes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_disk: Option<u64>,
    /// The reason why its kernel lacks its newest table; empty if it has that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub table_failure: String,
    /// On Kubernetes: its kernel is taken to forward without its NetManager. The driver sets it while the kubelet is
    /// ready, and the agent reports it only for a node that is away.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_detached: bool,
}

/// The kind of driver that runs a cluster's instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterKind {
    Hosts,
    Kubernetes,
}

/// The resource that a host is short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pressure {
    Disk,
    Memory,
}

impl fmt::Display for Pressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk",
            Self::Memory => "memory",
        })
    }
}

impl HostFacts {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// `None` if its agent has not described it.
    #[must_use]
    pub fn kind(&self) -> Option<ClusterKind> {
        match self.managed_by {
            Some(_) => Some(ClusterKind::Hosts),
            None => {
                (self.knows_options || !self.arch.is_empty()).then_some(ClusterKind::Kubernetes)
            }
        }
    }

    /// True for a plain host that knows shared volumes, uploads and restricted ports.
    #[must_use]
    pub fn is_current_host(&self) -> bool {
        self.knows_options && self.managed_by.is_some()
    }

    /// True if the node is known to have no container runtime.
    #[must_use]
    pub fn takes_no_images(&self) -> bool {
        !self.arch.is_empty() && self.runtime.is_empty()
    }
}

/// An operator's order for one node of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeOrder {
    /// It takes no new instances. The leads replace those that it has.
    Drain,
    /// The agent forgets it and its instances. The order ends when the node has left the report.
    Remove,
}

/// The process that runs a node's instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagedBy {
    /// The node is in the agent's own file.
    Agent,
    /// The host has joined the cluster.
    Worker,
}

/// The demands of a service on the node of an instance, apart from capacity.
#[derive(Clone, Copy, Debug)]
pub struct NodeNeeds<'a> {
    /// `constraints.arch`; empty means any.
    pub arch: &'a BTreeSet<String>,
    pub labels: &'a BTreeMap<String, String>,
    pub needs_runtime: bool,
    pub needs_options: bool,
    pub limits_egress: bool,
    /// A setting that only a host of this version can honour.
    pub host_field: Option<&'static str>,
    /// The architectures of an image that must run, once they are known.
    pub image_arch: Option<&'a BTreeSet<String>>,
}

impl<'a> NodeNeeds<'a> {
    #[must_use]
    pub fn of(
        image: Option<&str>,
        command: &[String],
        runtime: &'a Runtime,
        pinned: Option<&'a ResolvedImage>,
    ) -> Self {
        let needs_runtime = ProgramSource::of(image, command, runtime) == ProgramSource::Image;
        let image_arch = pinned.map(|it| &it.architectures);
        Self {
            arch: &runtime.arch,
            labels: &runtime.node_selector,
            needs_runtime,
            needs_options: runtime.options().are_essential(),
            limits_egress: runtime.limits.egress_bandwidth.is_some(),
            host_field: runtime.host_field(),
            image_arch: image_arch.filter(|it| needs_runtime && !it.is_empty()),
        }
    }

    /// True if the goal itself restricts the nodes.
    #[must_use]
    pub fn is_explicit(&self) -> bool {
        !self.arch.is_empty() || !self.labels.is_empty()
    }

    #[must_use]
    pub fn admits(&self, host: &HostFacts) -> bool {
        self.has_arch(&host.arch)
            && self.has_labels(&host.labels)
            && self.has_platform(&host.arch)
            && (!self.needs_runtime || !host.takes_no_images())
            && (!self.needs_options || host.knows_options)
            && (!self.limits_egress || host.limits_egress)
            && (self.host_field.is_none() || host.is_current_host())
    }

    /// An unknown architecture meets no constraint.
    pub(crate) fn has_arch(&self, arch: &str) -> bool {
        self.arch.is_empty() || self.arch.contains(arch)
    }

    pub(crate) fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut wanted = self.labels.iter();
        wanted.all(|(key, value)| labels.get(key) == Some(value))
    }

    /// An unknown architecture may run any image.
    pub(crate) fn has_platform(&self, arch: &str) -> bool {
        arch.is_empty() || self.image_arch.is_none_or(|it| it.contains(arch))
    }
}

/// A node's full name, `CLUSTER/NODE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePath {
    pub cluster: Name,
    pub node: Atom,
}

/// A text that is not `CLUSTER/NODE`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a node: write CLUSTER/NODE, as weft get nodes lists it")]
pub struct NodePathError(String);

impl NodePath {
    /// The reason why `weft node drain` is not for this node, with the way out.
    #[must_use]
    pub fn drain_objection(&self, managed_by: Option<ManagedBy>) -> Option<String> {
        managed_by.is_none().then(|| {
            format!(
                "it is a node of Kubernetes (use kubectl drain {}), or its agent is older than 0.2.0 (upgrade the agent)",
                self.node
            )
        })
    }

    /// The reason why `weft node remove` is not for this node, with the way out.
    #[must_use]
    pub fn removal_objection(&self, managed_by: Option<ManagedBy>) -> Option<String> {
        match managed_by {
            Some(ManagedBy::Worker) => None,
            Some(ManagedBy::Agent) => Some(format!(
                "it is in its agent's own file: run weft node drain {self}, take it out of driver.local.nodes and restart the agent; weft cluster leave {} removes the whole cluster",
                self.cluster
            )),
            None => Some(format!(
                "it has not joined by weft node join: on Kubernetes use kubectl drain and kubectl delete node {}, else take it out of its agent's file",
                self.node
            )),
        }
    }
}

impl FromStr for NodePath {
    type Err = NodePathError;

    fn from_str(text: &str) -> Result<Self, NodePathError> {
        let parts = text.split_once('/').filter(|(_, node)| is_node_name(node));
        let path = parts.and_then(|(cluster, node)| {
            Some(Self {
                cluster: cluster.parse().ok()?,
                node: node.into(),
            })
        });
        path.ok_or_else(|| NodePathError(text.to_owned()))
    }
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.node)
    }
}
