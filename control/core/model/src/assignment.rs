//! The leads' orders to a cluster, one for each instance.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::{
    goal::{Port, Requests, Runtime, Writers, runtime::ProgramSource},
    image::ResolvedImage,
    name::{InstanceId, Name},
    secret::Value,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Assignment {
    pub id: InstanceId,
    pub want: Want,
    /// Time between SIGTERM and SIGKILL.
    pub grace_ms: u64,
    /// It is its slot's live instance, which takes new flows when it is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_live: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Want {
    /// Stop it and report it as stopped.
    Stop,
    Run(Box<Run>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Run {
    /// Container image, for drivers that have containers.
    pub image: Option<String>,
    /// Program and arguments; empty means the image's own.
    pub command: Vec<String>,
    /// Its whole environment: the user's and `WEFT_*`.
    pub env: BTreeMap<String, String>,
    /// Lines of its /etc/hosts.
    pub hosts: Vec<HostLine>,
    pub requests: Requests,
    /// The ports on which it answers when it is ready (`target_port`).
    pub ports: Vec<Port>,
    /// A single writer is fenced when its node's lease ends.
    pub writers: Writers,
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// The values of the secrets that `runtime` names, as far as they are set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<Name, Value>,
    /// The slot's own volumes that exist in this cluster. The instance is refused if one is missing, not started empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub existing_volumes: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<NodeSpread>,
    /// True for a job that has completed. An agent that has no record of it must not start it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_completed: bool,
    /// The digest that this version's instances run; `None` until a node has resolved the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_image: Option<ResolvedImage>,
    /// The node that has the slot's data. The instance starts only where it sees that data, even on a drained node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_node: Option<String>,
    /// The names in `hosts` that a container resolves to its own addresses instead, so that it can bind to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_names: Vec<String>,
}

impl Run {
    #[must_use]
    pub fn program_source(&self) -> ProgramSource {
        ProgramSource::of(self.image.as_deref(), &self.command, &self.runtime)
    }
}

/// The demand that an instance shares its node with no other replica of its service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeSpread {
    /// The template's restart count. It lets a scheduler that knows no slots tell a replacement from a sibling.
    pub restarts: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostLine {
    pub address: IpAddr,
    pub names: Vec<String>,
}
