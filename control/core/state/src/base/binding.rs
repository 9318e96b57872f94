//! A placement decision, with what its cluster has reported of the instance.

use std::sync::Arc;

use control_model::{
    name::{Atom, Name},
    report::{EndpointFact, Phase, TerminatingPod},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use super::{FailureStreak, PullTime, Template};

/// The assignment of a slot to a cluster, for one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    pub cluster: Name,
    /// The cluster's session when it was bound.
    pub session: u64,
    /// The application's generation when it was bound.
    pub generation: u64,
    pub template: Arc<Template>,
    /// Its role in the traffic.
    pub state: BindingState,
    /// Log time at which it was bound.
    pub since_ms: u64,
    /// As last reported.
    pub phase: Phase,
    /// Log time of the last change of `phase`.
    pub phase_since_ms: u64,
    /// A human-readable reason while it is not running.
    pub reason: Atom,
    /// Its node; empty until one is chosen.
    pub node: Atom,
    /// Its endpoint, once attached.
    pub endpoint: Option<EndpointFact>,
    /// The digest of its image, as last reported; empty until then.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub digest: Atom,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull: Option<Box<PullTime>>,
    /// As last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub terminating: Vec<TerminatingPod>,
    /// As last reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes_connections: bool,
    /// True if it is kept from its agent until its service's `dependsOn` is met.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_withheld: bool,
    /// The version that it only checks, before the slot's live instance stops for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<Arc<Template>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<Box<FailureStreak>>,
}

impl Binding {
    /// True if no process of it runs or will run.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(
            self.phase,
            Phase::Refused | Phase::Stopped | Phase::Completed
        )
    }
}
