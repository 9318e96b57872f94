//! The events of `weft events`.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// An event, with its repetitions that were less than ten minutes apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MeshEvent {
    /// Rises with each new event and each repetition.
    pub version: u64,
    /// The cluster, node, service or slot.
    pub object: ObjectRef,
    /// `created`, `updated`, `rolled_back`, `scaled`, `restarted`, `completed`, `ejected`, `moved`, `move_failed`, `evicted`, `backed_up`,
    /// `backup_failed`, `restored`, `lost`, `ready`, `pressure`, `no_pressure`, `drained` or `undrained`. Later versions may add reasons.
    pub reason: String,
    /// A human-readable description.
    pub message: String,
    /// False for the events of normal operation.
    pub is_warning: bool,
    /// The number of occurrences.
    pub count: u64,
    /// The time of the first.
    pub first_ms: u64,
    /// The time of the last.
    pub last_ms: u64,
    /// With `fold`, the number of earlier events like it that are left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alike: Option<u32>,
}

/// The subject of an event or a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ObjectRef {
    /// Its kind.
    pub kind: ObjectKind,
    /// `cluster`, `cluster/node`, `namespace/application/service`, or that with `#instance`.
    pub name: String,
}

/// The kind of an object. A volume is named by its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    Cluster,
    Node,
    Service,
    Volume,
    Fleet,
    /// A kind that a later version added.
    #[serde(other)]
    Other,
}

/// Filters for events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Only those of this namespace, application or service.
    pub workload: Option<String>,
    /// Only those that last occurred within this many seconds.
    pub within_s: Option<u64>,
    /// Only those with a higher `version`.
    pub after: Option<u64>,
    /// If true, only warnings.
    pub warnings: Option<bool>,
    /// If true, a long list has one event for all that are alike.
    pub fold: Option<bool>,
}
