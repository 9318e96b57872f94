//! The findings of `weft diagnose`, as a lead makes them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ObjectRef;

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
    /// `leads`, `certificates`, `clocks`, `versions`, `clusters`, `paths`, `mtu`, `prefixes`, `services` or `calls`.
    pub check: String,
    /// `fault`, `warning`, `not_checked` or `ok`.
    pub verdict: String,
    /// The observation.
    pub message: String,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The object that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<ObjectRef>,
}

/// A service that does not run as its goal says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceProblem {
    /// `namespace/application/service`, with `#instance` if that instance's logs may tell more.
    pub name: String,
    /// `crash_loop`, `restarts`, `pending`, `not_ready`, `failed_job`, `rolled_back` or `volume`. Later versions may add codes.
    pub code: String,
    /// True for a crash loop or a volume, and if no instance is ready.
    pub is_fault: bool,
    /// A sentence that names the service.
    pub message: String,
    /// The cause, which may quote a command or the output of a probe; empty if unknown.
    pub cause: String,
}
