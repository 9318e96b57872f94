//! The findings of `weft diagnose`, as a lead makes them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of a lead's checks of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Diagnosis {
    /// At most 100, the worst first.
    pub findings: Vec<Finding>,
    /// The number of findings, listed or not.
    pub total: u32,
    /// The time since the checks ran, milliseconds.
    pub age_ms: u64,
}

/// One result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// `leads`, `certificates`, `clocks`, `versions`, `clusters`, `paths`, `mtu` or `prefixes`.
    pub check: String,
    /// `fault`, `warning`, `not_checked` or `ok`.
    pub verdict: String,
    /// The observation.
    pub message: String,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}
