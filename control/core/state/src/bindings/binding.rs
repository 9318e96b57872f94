//! A placement decision, with what its cluster has reported of the instance.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    goal::{Restart, runtime::ProgramSource},
    name::{Atom, Name},
    report::{EndpointFact, NodeWait, Phase, TerminatingPod},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use super::{migration::Migration, moves::PlannedMove};
use crate::{log_time::log_times, meta::Meta, template::Template};

/// The assignment of a slot to a cluster, for one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    pub cluster: Name,
    /// The cluster's session when it was bound.
    pub session: u64,
    /// The application's generation when it was bound.
    pub generation: u64,
    pub template: Arc<Template>,
    /// The hash of the template that it was started from, if it is a forwarder that has got other targets since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_hash: Option<u32>,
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
    /// [`ImageStatus::has_data`](control_model::image::ImageStatus::has_data). It stays true once it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_data: Option<bool>,
    /// The furthest that was reported since it last had a node. Such an instance takes none of its cluster's present room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_wait: Option<NodeWait>,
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

impl Binding {
    /// The version that it runs or checks.
    #[must_use]
    pub fn version(&self) -> &Arc<Template> {
        self.checks.as_ref().unwrap_or(&self.template)
    }
}

/// Failures between which an instance was never ready for as long as its [trial](crate::applications::Applications::trial_ms) takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStreak {
    /// Log time of the first.
    pub since_ms: u64,
    /// The reason of the last.
    pub reason: Atom,
}

/// The time for which an instance has waited for its image, or for a node that it then got.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullTime {
    /// Log time at which the running pull began.
    pub(crate) since_ms: Option<u64>,
    /// The pulls that have ended.
    pub(crate) ended_ms: u64,
    /// The part of all pulls that came before the binding's present phase.
    pub(crate) before_phase_ms: u64,
}

log_times! { PullTime: since_ms; }

impl PullTime {
    pub(crate) fn total_ms(&self, now_ms: u64) -> u64 {
        let running_ms = self.since_ms.map(|since| now_ms.saturating_sub(since));
        self.ended_ms.saturating_add(running_ms.unwrap_or(0))
    }
}

impl Binding {
    #[must_use]
    pub fn is_pulling(&self) -> bool {
        self.pull.as_ref().is_some_and(|it| it.since_ms.is_some())
    }

    /// True if its node has not started its container and pulls nothing, for the binding's `reason`.
    #[must_use]
    pub fn lacks_image(&self) -> bool {
        let Template {
            image,
            command,
            runtime,
            ..
        } = &*self.template;
        ProgramSource::of(image.as_deref(), command, runtime) == ProgramSource::Image
            && self.phase == Phase::Starting
            && self.endpoint.is_none()
            && !self.node.is_empty()
            && !self.reason.is_empty()
            && !self.is_pulling()
    }

    /// Keeps the present phase so far from counting against the instance's start.
    pub(super) fn restart_clock(&mut self, now_ms: u64) {
        let waited_ms = self.phase_age_ms(now_ms);
        let pull = self.pull.get_or_insert_default();
        pull.ended_ms = pull.ended_ms.max(pull.before_phase_ms + waited_ms);
    }

    pub(super) fn enter(&mut self, phase: Phase, now_ms: u64) {
        (self.phase, self.phase_since_ms) = (phase, now_ms);
        if let Some(pull) = &mut self.pull {
            pull.before_phase_ms = pull.total_ms(now_ms);
        }
    }
}

impl Binding {
    #[must_use]
    pub fn is_job(&self) -> bool {
        !self.template.runtime.restart.is_always()
    }

    /// Whether it must not be started a second time, even if its outcome is unknown.
    #[must_use]
    pub fn runs_once(&self) -> bool {
        self.template.runtime.restart == Restart::Never
    }
}

impl Binding {
    /// The time since its phase changed.
    #[must_use]
    pub fn phase_age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.phase_since_ms)
    }
}

impl Binding {
    /// Whether it uses capacity. Refused, stopped and completed ones do not.
    #[must_use]
    pub fn takes_room(&self, meta: &Meta) -> bool {
        !meta.supports(Feature::Base) || !self.has_ended()
    }
}

log_times! {
    Binding: state, since_ms, phase_since_ms, pull, failures;
    FailureStreak: since_ms;
    PlannedMove: since_ms;
    Migration: state, since_ms, state_since_ms;
}
