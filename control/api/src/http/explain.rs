//! Explanations in words.

use std::collections::BTreeMap;

use control_model::placement::{Explanation, Grounds};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::schema;

/// Options of an explanation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ExplainQuery {
    /// Add `sentences` and `scores`, and leave `grounds` empty.
    pub sentences: bool,
    /// Only the slots with this number.
    pub instance: Option<u32>,
}

/// A cluster's score for one slot; lower is better.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterScore {
    /// The cluster.
    pub cluster: String,
    /// The sum of the terms.
    pub total: u64,
    /// The weighted terms: `energy`, `cost`, `latency` and `performance`.
    pub terms: BTreeMap<String, u64>,
}

/// The explanation of the placement of a service or an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Explained {
    /// `namespace/application/service`, or `namespace/application`.
    pub service: String,
    /// One per slot. Past the limits of a response, `is_skipped` is true, `now` is empty and `decision` may be null.
    #[schema(value_type = Vec<schema::Explanation>)]
    pub slots: Vec<Explanation>,
    /// The inputs of the decisions, by hash; null if no lead still stores them. A long list is truncated. A deployer gets
    /// them without the measurements and partitions of other namespaces.
    #[serde(default)]
    #[schema(value_type = Object)]
    pub grounds: BTreeMap<String, Option<Grounds>>,
    /// On request, the lines of `weft explain` by slot. Sub-items begin with two spaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sentences: BTreeMap<String, Vec<String>>,
    /// With them, up to 12 eligible clusters by slot, the best first. The slot's own is included if it is eligible.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub scores: BTreeMap<String, Vec<ClusterScore>>,
    /// The time at which the slots were evaluated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
    /// A sentence for each thing that the answer lacks, such as the leader's measurements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
    /// Whether newer changes may be missing.
    pub stale: bool,
    /// The answer's maximum age, milliseconds: 0 unless it is stale, `None` if unknown.
    #[serde(default)]
    pub age_ms: Option<u64>,
}
