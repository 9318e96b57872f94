//! The trial of instances that no update judges. Without a probe, a process that is about to exit is ready for a moment.
//!
//! There is no version to go back to, so the Knowledge Base records nothing, and the client that waits gives the verdict.

use control_api::rollout::{NAMED, TrialSlot};
use control_model::{
    goal::Application,
    name::{ServiceName, Slot},
    report::Phase,
};
use control_state::{
    base::KnowledgeBase,
    update::{CANARY_MS, CRASH_LOOP_MS},
};

pub(super) fn slots(base: &KnowledgeBase, spec: &Application, now_ms: u64) -> Vec<TrialSlot> {
    let services = spec.services.keys().map(|it| spec.name.service(it));
    let slots = services.filter_map(|it| of_service(base, &it, now_ms));
    let mut slots: Vec<_> = slots.flatten().collect();
    slots.sort_by_key(|it| it.failure.is_none());
    slots.truncate(NAMED);
    slots
}

fn of_service(base: &KnowledgeBase, name: &ServiceName, now_ms: u64) -> Option<Vec<TrialSlot>> {
    let (goal, service) = (base.goal(name)?, base.services.get(name)?);
    let millis = |seconds| u64::from(seconds) * 1_000;
    let min_ready_ms = goal.update.min_ready_s.map_or(CANARY_MS, millis);
    let is_unprobed_server = goal.runtime.restart.is_always() && goal.runtime.readiness.is_none();
    if !is_unprobed_server || min_ready_ms == 0 || base.updates.contains_key(name) {
        return None;
    }
    let current = |slot: &Slot| {
        let live = base.live(slot).map(|(_, it)| it);
        live.filter(|it| base.is_current(name, it))
    };
    let has_lasted = |slot: &Slot| {
        current(slot).is_some_and(|it| base.is_ready(it) && it.phase_age_ms(now_ms) >= min_ready_ms)
    };
    let slots = (0..goal.replicas).map(|instance| name.slot(instance));
    // The instances that follow the first one of an update need no trial.
    if !service.versions.earlier.is_empty() && slots.clone().any(|it| has_lasted(&it)) {
        return None;
    }
    let trial = |slot: Slot| TrialSlot {
        slot: slot.to_string(),
        min_ready_ms,
        crash_loop_ms: goal.runtime.startup_s.map_or(CRASH_LOOP_MS, millis),
        failure: current(&slot)
            .filter(|it| it.phase == Phase::NotReady && base.is_in_touch(it))
            .map(|it| it.reason.to_string()),
    };
    let open = slots.filter(|it| !has_lasted(it) && base.completion(it).is_none());
    Some(open.map(trial).collect())
}
