//! Volumes: the places of slots' data.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// One copy of a slot's volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// Its name in the goal file.
    pub name: String,
    /// The fleet whose member has it, as `namespace/fleet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<String>,
    /// The Compose project whose data it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The folder from which its application was last imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The `claimName` whose directory it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// The cluster whose host has it.
    pub cluster: String,
    /// That host, once it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Names it among its volume's copies: `CLUSTER` for a claim, `CLUSTER/NODE`, or `CLUSTER/NODE@N` if it is set aside.
    /// Left out below feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// The time of its last start or write, by its host's clock; of a claim, its last start. A host leaves it out while an instance has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
    /// The reason why the slot's data is not there as recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Space on disk, measured about once a minute; null for a `hostPath`, and while its agent does not list it.
    pub bytes: Option<u64>,
    /// `in_use`, `unused`, `missing`, `incoming`, `moved`, `abandoned`, `diverged` or `deleting`.
    pub state: String,
    /// True if the volume pins its slot to this location.
    pub keeps_slot: bool,
    /// The host's directory, for a volume with `shared: false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// The time of its last good backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ms: Option<u64>,
    /// The reason why its last backup failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_failure: Option<String>,
    /// True until a backup that a user has asked for is over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_backup: bool,
    /// The period of its backups, if its goal has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_every_s: Option<u32>,
    /// The slot's last migration, unless this copy is a former one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<crate::http::Migration>,
}

/// Selects among a slot's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct VolumeQuery {
    /// Only the volume of this name.
    pub name: Option<String>,
    /// Only the copy in this cluster; needed if several have one.
    pub cluster: Option<String>,
    /// Only this copy, as the field `copy` of a volume names it.
    pub copy: Option<String>,
}

/// Options for draining a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct DrainQuery {
    /// Slots with volumes there leave too, and start empty.
    pub abandon_data: bool,
}
