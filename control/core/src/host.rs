//! The machine behind a node, as placement needs to know it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::publish::PortStatus;

/// A node's machine. An agent of 0.1.0 reports none of it.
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
    /// The published ports that the node was ordered to open.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortStatus>,
    /// The agent's port for nodes, if the agent runs on this machine and other hosts can reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_port: Option<u16>,
}

impl HostFacts {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// An operator's order for one node of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeOrder {
    /// It takes no new instances. The leads replace those that it has.
    Drain,
    /// The agent forgets it and its instances. The order ends when the node has left the report.
    Remove,
}
