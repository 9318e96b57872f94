//! Records since when an instance keeps failing.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{Atom, Slot},
    report::Phase,
};
use serde::{Deserialize, Serialize};

use super::{Binding, KnowledgeBase};

/// Failures between which an instance was never ready for as long as its [trial](KnowledgeBase::trial_ms) takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStreak {
    /// Log time of the first.
    pub since_ms: u64,
    /// The reason of the last.
    pub reason: Atom,
}

impl KnowledgeBase {
    /// Follows a change of phase. `before` is the binding before it.
    pub(super) fn note_failure(&mut self, slot: &Slot, epoch: u64, before: &Binding) {
        let Some(binding) = self.slots.get(slot).and_then(|it| it.get(&epoch)) else {
            return;
        };
        let now_ms = self.log_time_ms;
        let has_lasted = before.phase == Phase::Ready
            && before.phase_age_ms(now_ms) >= self.trial_ms(&slot.service);
        // The silence of its node is not its own failure.
        let counts = self.supports(Feature::FailureRecords) && self.is_in_touch(binding);
        let mut streak = before.failures.clone().filter(|_| counts && !has_lasted);
        if counts && binding.phase == Phase::NotReady {
            streak = Some(Box::new(FailureStreak {
                since_ms: streak.map_or(now_ms, |it| it.since_ms),
                reason: binding.reason.clone(),
            }));
        }
        let binding = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch));
        if let Some(binding) = binding.filter(|it| it.failures != streak) {
            Arc::make_mut(binding).failures = streak;
        }
    }
}
