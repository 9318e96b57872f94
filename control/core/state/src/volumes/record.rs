//! The places of slots' volumes.
//!
//! A slot never starts away from its volumes unless a user abandons them. Placement knows a volume's
//! cluster; the agent is told its node, once an instance has run on it. The record outlives the instance, the service and
//! the application. The records of a claim are those of its holder (`apply/claims.rs`).
//!
//! ```text
//!  bound here --> Current --(drain --abandon-data)--> Released --(bound elsewhere)--> Abandoned
//!  reported ----> Found --(bound here)--> Current          any --(volume delete)--> Deleting --> gone
//! ```
//!
//! The records can be older than the disks, as after a restore of the leads. `query/copies.rs` therefore also compares
//! the copies' [stamps](control_model::copy).

use std::collections::BTreeSet;

use control_model::{
    copy::{CopyFacts, Stamp},
    goal::runtime::{IMAGE_VOLUMES, Volume},
    name::{Atom, Name, Slot},
    volume::{BackupStatus, VolumeId},
};
use serde::{Deserialize, Serialize};

use crate::{bindings::Binding, meta::is_zero, template::Template};

/// One copy of a slot's volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub name: Name,
    pub cluster: Name,
    pub state: VolumeState,
    /// The directory of a volume with `shared: false`; Weft neither measures nor deletes it.
    pub host_path: Option<String>,
    /// As last reported; `None` while its agent does not list it.
    pub bytes: Option<u64>,
    /// Whether it is known to have been used: an instance ran on it, or it held files.
    pub is_used: bool,
    /// Its node; empty while that is not known.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub node: Atom,
    /// The last transfer that has brought, left or unlocked it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The last request for a backup, which is an epoch; 0 if there was none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub backup_request: u64,
    /// The stamp that instances are ordered with. A former home keeps it, as the most that its disk can have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    /// The highest generation that its disk has shown since it became the slot's data; 0 if none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub confirmed: u64,
    /// As last reported.
    #[serde(default, skip_serializing_if = "CopyFacts::is_default")]
    pub copy: CopyFacts,
    /// The other slots whose volumes it was last mounted with. They move together, even after the goal has parted them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub beside: BTreeSet<Slot>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The slot's data.
    Current,
    /// Still the slot's data, but a user allowed the slot to leave without it.
    Released,
    /// A copy that an agent reported and the leads had no record of.
    Found,
    /// The slot left it behind.
    Abandoned,
    /// Its agent is asked to delete it.
    Deleting,
}

impl VolumeState {
    /// The state after a user has given the data up.
    pub(crate) fn abandoned(self) -> Option<Self> {
        Some(match self {
            Self::Current => Self::Released,
            Self::Found => Self::Abandoned,
            other => other,
        })
    }

    /// The state after a user has taken that back.
    pub(crate) fn kept(self) -> Option<Self> {
        Some(match self {
            Self::Released => Self::Current,
            other => other,
        })
    }
}

/// A local volume of an instance, as the records name it.
#[derive(Clone, Debug)]
pub(crate) struct Mounted {
    /// The slot that has its records.
    pub(crate) holder: Slot,
    pub(crate) name: Name,
    pub(crate) host_path: Option<String>,
    /// Its name in the instance's template.
    pub(crate) own_name: Name,
    /// True for [`IMAGE_VOLUMES`], which exists only if the image declares any.
    pub(crate) is_of_image: bool,
}

impl Mounted {
    pub(crate) fn id(&self) -> VolumeId {
        VolumeId::of(&self.holder, &self.name)
    }

    /// A volume without `hostPath`, whether or not an instance mounts it.
    pub(crate) fn held(holder: &Slot, name: &Name) -> Self {
        Self {
            holder: holder.clone(),
            name: name.clone(),
            host_path: None,
            own_name: name.clone(),
            is_of_image: false,
        }
    }

    pub(crate) fn of(slot: &Slot, template: &Template, volume: &Volume) -> Self {
        let held = template.borrowed.get(&volume.name);
        Self {
            holder: held
                .and_then(VolumeId::slot)
                .unwrap_or_else(|| slot.clone()),
            name: held.map_or(&volume.name, |it| &it.name).clone(),
            host_path: volume.host_path.clone(),
            own_name: volume.name.clone(),
            is_of_image: false,
        }
    }
}

impl VolumeRecord {
    /// A copy of which nothing more is known.
    pub(crate) fn new(name: &Name, cluster: &Name) -> Self {
        Self {
            name: name.clone(),
            cluster: cluster.clone(),
            state: VolumeState::Found,
            host_path: None,
            bytes: None,
            is_used: false,
            node: Atom::default(),
            transfer: None,
            backup: None,
            backup_request: 0,
            stamp: None,
            confirmed: 0,
            copy: CopyFacts::default(),
            beside: BTreeSet::new(),
        }
    }

    /// Whether it is the slot's data.
    #[must_use]
    pub fn is_home(&self) -> bool {
        matches!(self.state, VolumeState::Current | VolumeState::Released)
    }

    /// True if it is a copy of that volume which an instance could mount, given that it is a record of its holder.
    pub(crate) fn is_of(&self, volume: &Mounted) -> bool {
        self.name == volume.name && self.host_path == volume.host_path && !self.is_aside()
    }

    /// True if a binding that mounts its volume sees this copy.
    pub(crate) fn is_seen_by(&self, binding: &Binding) -> bool {
        let is_there = self.is_home() || self.node.is_empty() || self.node == binding.node;
        self.cluster == binding.cluster && is_there
    }

    pub(crate) fn is_of_image(&self) -> bool {
        self.name.as_str() == IMAGE_VOLUMES && self.host_path.is_none() && !self.is_aside()
    }

    /// True if it may hold files that no user has given up.
    #[must_use]
    pub fn is_kept_data(&self) -> bool {
        self.state == VolumeState::Current
            || self.state == VolumeState::Found && self.may_hold_data()
    }

    /// Whether it may hold files.
    pub(crate) fn may_hold_data(&self) -> bool {
        self.bytes.map_or(self.is_used, |bytes| bytes > 0)
    }
}

/// The reason why a slot's volumes keep it out of a cluster.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum Objection {
    #[error(
        "its volume {volume} is in {cluster} (weft migrate moves it along unless it is a hostPath, and --abandon-data starts it without)"
    )]
    Elsewhere { volume: Name, cluster: Name },
    #[error(
        "its volume {volume} has several copies: see weft get volumes, and choose one with weft migrate --to CLUSTER/NODE --abandon-data"
    )]
    Ambiguous { volume: Name },
    #[error(
        "an abandoned copy of its volume {volume} is there: go back to it with weft migrate --abandon-data, or see weft get volumes and weft volume delete"
    )]
    Stale { volume: Name },
    #[error("its volume {volume} is being deleted there")]
    Deleting { volume: Name },
    #[error(
        "its volume {volume} has diverged, and the copies {own} and {other} may each have writes that the other lacks: see weft get volumes, and choose one with weft volume use {slot} --copy COPY"
    )]
    Diverged {
        slot: String,
        volume: Name,
        own: String,
        other: String,
    },
    #[error(
        "its volume {volume} is on {host}, and {other} on {other_host}: weft migrate {slot} --to {host} brings them together, and with --abandon-data starts {other} empty"
    )]
    Split {
        slot: String,
        volume: Name,
        host: String,
        other: Name,
        other_host: String,
    },
}
