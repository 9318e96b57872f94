//! Records since when an instance keeps failing.

use control_model::{feature::Feature, name::Slot, report::Phase};

use crate::{
    base::KnowledgeBase,
    bindings::{Binding, FailureStreak},
};

/// Follows a change of phase. `before` is the binding before it.
pub(super) fn note_failure(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64, before: &Binding) {
    let Some(binding) = kb.bindings.binding(slot, epoch) else {
        return;
    };
    let now_ms = kb.meta.log_time_ms();
    let has_lasted = before.phase == Phase::Ready
        && before.phase_age_ms(now_ms) >= kb.applications.trial_ms(&slot.service);
    // The silence of its node is not its own failure.
    let counts = kb.meta.supports(Feature::FailureRecords) && kb.clusters.is_in_touch(binding);
    let mut streak = before.failures.clone().filter(|_| counts && !has_lasted);
    if counts && binding.phase == Phase::NotReady {
        streak = Some(Box::new(FailureStreak {
            since_ms: streak.map_or(now_ms, |it| it.since_ms),
            reason: binding.reason.clone(),
        }));
    }
    kb.bindings.set_failures(slot, epoch, streak);
}
