//! The leads' orders to a cluster, one for each instance.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use self::mover::{Mover, Role};
use crate::{
    copy_order::CopyOrder,
    goal::{
        Port, Requests, Runtime, Writers,
        external::{Sharing, Targets},
        runtime::{IMAGE_VOLUMES, ProgramSource},
    },
    image::ResolvedImage,
    name::{InstanceId, Name},
    secret::Value,
    volume::{BackupOrder, VolumeId},
};

pub mod mover;

pub const SHARED_CLAIM: &str = "a claim that is shared or has changed hands";
pub const PUSHED_IMAGE: &str = "a pushed image";

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Assignment {
    pub id: InstanceId,
    pub want: Want,
    /// Time between SIGTERM and SIGKILL.
    pub grace_ms: u64,
    /// It is its slot's live instance, which takes new flows when it is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_live: bool,
    /// Identifies the template that the leads believe it to run. A stop has none, nor has an order of 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template_hash: Option<u32>,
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
    /// The node that it takes if that has room: the one of its predecessor, or the one that has pulled its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_node: Option<String>,
    /// True for a job with `restart: never` that has had a node. A driver that finds no trace of it must not start it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_begun: bool,
    /// True if it [lacks probes](Runtime::lacks_probes), and is ready only once it listens on one of its ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_listen: bool,
    /// The names in `hosts` that a container resolves to its own addresses instead, so that it can bind to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_names: Vec<String>,
    /// The host names of its callees' instances, which those may announce, and the long names that Docker gives them.
    /// Kubernetes' driver leaves them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instance_hosts: Vec<HostLine>,
    /// True if its callers also reach it at its own addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publishes_unready: bool,
    /// `closeConnectionsOnUnready`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes_connections: bool,
    /// The directories of the volumes that are not the slot's own, by the names in `runtime`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub borrowed: BTreeMap<Name, VolumeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Box<Group>>,
    /// The volumes whose `hostPath` may be created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new_folders: Vec<Name>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_image_volumes: bool,
    /// `keepWritableLayer`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_layer: bool,
    /// The uploads that fill only a new volume, because an existing one may have had a later upload.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub old_uploads: BTreeSet<String>,
    /// The last transfer that has left its volumes on this host. It opens the copies that this transfer has staged or locked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<u64>,
    /// The copies that it runs on, and those of its slots' other volumes on the same host. From feature level 14 on they
    /// take the place of `transfer`, which older agents still read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyOrder>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mover: Option<Box<Mover>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupOrder>>,
    /// Its limit on processes and threads, in a restricted namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_processes: Option<u32>,
    /// For a forwarder.
    #[serde(default, skip_serializing_if = "Sharing::is_default")]
    pub sharing: Sharing,
}

/// The slots that claims tie to one node. Until that node is known, it has the needs of all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// That of its first service.
    pub name: String,
    pub requests: Requests,
    pub node_selector: BTreeMap<String, String>,
    pub arch: BTreeSet<String>,
    /// The devices, files and directories that the host must have.
    pub host_paths: BTreeSet<String>,
}

impl Run {
    /// The directory behind a volume of instance `id`.
    #[must_use]
    pub fn volume_id(&self, id: &InstanceId, name: &Name) -> VolumeId {
        self.borrowed
            .get(name)
            .cloned()
            .unwrap_or_else(|| VolumeId {
                service: id.service.clone(),
                instance: id.instance,
                name: name.clone(),
            })
    }

    #[must_use]
    pub fn copy_order(&self, volume: &VolumeId) -> Option<&CopyOrder> {
        self.copies.iter().find(|it| it.volume == *volume)
    }

    /// `None` unless it is a forwarder.
    #[must_use]
    pub fn targets(&self) -> Option<Targets> {
        Some(Targets {
            target: self.runtime.external.as_deref()?.clone(),
            sharing: self.sharing,
        })
    }

    /// True if an earlier instance of the slot may still write to its data.
    #[must_use]
    pub fn has_exclusive_volume(&self) -> bool {
        self.runtime.has_exclusive_volume()
            || self
                .existing_volumes
                .iter()
                .any(|it| it.as_str() == IMAGE_VOLUMES)
    }

    /// True if its driver only pulls its image and checks that it could start.
    #[must_use]
    pub fn is_check(&self) -> bool {
        self.mover.as_ref().is_some_and(|it| it.role == Role::Check)
    }

    /// The order of the instance that this check precedes.
    #[must_use]
    pub fn successor(&self) -> Option<&Self> {
        self.mover.as_ref()?.successor.as_deref()
    }

    /// Its order, if it runs Weft's own program.
    #[must_use]
    pub fn own_mover(&self) -> Option<&Mover> {
        self.mover.as_deref().filter(|it| it.role != Role::Check)
    }

    /// The digest of its image's archive, if the leads deliver that.
    #[must_use]
    pub fn pushed_image(&self) -> Option<&String> {
        let pushed = self.pinned_image.as_ref().filter(|it| it.is_pushed);
        pushed.map(|it| &it.digest)
    }

    /// Like [`Runtime::host_field`], with those that the leads derive.
    #[must_use]
    pub fn host_field(&self) -> Option<&'static str> {
        let shares = self.group.is_some() || !self.borrowed.is_empty();
        (self.runtime.host_field())
            .or(shares.then_some(SHARED_CLAIM))
            .or(self.pushed_image().map(|_| PUSHED_IMAGE))
    }

    /// Removes the values of its namespace's secrets. A transfer's own key stays, so that the data can still leave.
    pub fn withhold_secrets(&mut self) {
        self.secrets.clear();
        if let Some(backup) = &mut self.backup {
            backup.secret = None;
        }
        if let Some(mover) = &mut self.mover
            && matches!(mover.role, Role::Restore { .. })
        {
            mover.secret = Value::default();
        }
    }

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
