//! Moves and partitions.

use std::collections::BTreeMap;

use control_model::placement::Gain;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Cause, schema};

/// A move that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Move {
    /// The time of its end.
    pub at_ms: u64,
    /// The time since then, milliseconds.
    pub age_ms: u64,
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The cluster that it left.
    pub from: String,
    /// Its target; null if it was preempted and had nowhere to go.
    pub to: Option<String>,
    /// The codes are `goal`, `constraint`, `drain`, `not_ready`, `user`, `update`, `make_room`, `cluster_lost`, `fail_back`,
    /// `undo`, `refused` and `preempted`.
    pub cause: Cause,
    /// The gain that its decision expected; null unless it moved a running instance.
    #[schema(value_type = Option<schema::Gain>)]
    pub gain: Option<Gain>,
    /// The reason why the move failed; null if it succeeded.
    pub failure: Option<String>,
}

/// The clusters among which an application is planned first. The planner looks further if nothing fits there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Partition {
    /// `namespace/application`.
    pub application: String,
    /// The origin of the set.
    pub source: PartitionSource,
    /// The goal's `partition`; empty without one.
    pub labels: BTreeMap<String, String>,
    /// The clusters, by name.
    pub clusters: Vec<String>,
    /// The clusters beyond a named partition in which the application has instances.
    pub outside: Vec<String>,
}

/// The origin of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PartitionSource {
    /// The mesh is small enough to be planned whole.
    Mesh,
    /// The goal names the clusters' labels.
    Named,
    /// It follows from the application's constraints and callers.
    Derived,
}

/// Options for listing partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct PartitionQuery {
    /// Lists the applications after this `namespace/application`, to go on with a list that ran out of time.
    pub after: Option<String>,
}
