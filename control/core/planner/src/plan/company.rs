//! Slots joined by a latency limit switch together: a ready target waits for the others. So do replicas of which the
//! nearest would otherwise get all calls.

use control_model::{
    goal::PolicyName,
    name::{Name, ServiceName, Slot},
};
use control_state::{
    base::KnowledgeBase,
    bindings::migration::{Event, Migration, Reason, State},
    eligibility::{View, plain_policy},
    observation,
};
use ebpf_common::addr::Policy;

use super::wants::are_joined;

/// True if the optional moves of a service's replicas start and switch at once, because `closest` may carry its load.
pub(super) fn moves_at_once(kb: &KnowledgeBase, service: &ServiceName, reason: Reason) -> bool {
    let closest = PolicyName(Policy::Closest);
    let state = kb.applications().get(&service.app());
    let mut links = state.into_iter().flat_map(|it| &it.spec.links);
    let goal = kb
        .applications()
        .goal(service)
        .filter(|it| it.policies.contains(&closest));
    matches!(reason, Reason::Goal | Reason::Undo)
        && goal.is_some_and(|goal| {
            goal.autoscale.is_some()
                || !goal.published.is_empty()
                || links.any(|it| it.to == *service && plain_policy(kb, it) == Some(closest))
        })
}

/// The event for a migration whose target is ready: proceed once the joined slots are ready too, roll back if one
/// failed, `None` while waiting.
pub(super) fn event(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> Option<Event> {
    let is_ready =
        |other, its| observation::observe(kb, other, its, now_ms) == Some(Event::TargetReady);
    if moves_at_once(kb, &slot.service, migration.reason) {
        let siblings = kb.bindings().migrations().range(slot.service.slots());
        let mut siblings = siblings
            .filter(|(_, it)| (it.reason, it.since_ms) == (migration.reason, migration.since_ms));
        if siblings
            .clone()
            .any(|(_, it)| it.state == State::RolledBack)
        {
            return Some(Event::TargetFailed);
        }
        if siblings.any(|(other, its)| its.state == State::Starting && !is_ready(other, its)) {
            return None;
        }
    }
    let app = slot.service.app();
    let spec = &kb.applications().get(&app)?.spec;
    let first = app.service(&Name::least()).slot(0);
    let moving = kb.bindings().migrations().range(first..);
    let moving = moving.take_while(|(other, _)| other.service.is_of(&app));
    let is_company = |other: &Slot, its: &Migration| {
        let goes_along = its.state.is_running()
            || its.state == State::RolledBack && its.since_ms >= migration.since_ms;
        goes_along && other != slot && are_joined(spec, &slot.service, &other.service)
    };
    let company: Vec<_> = moving
        .filter(|(other, its)| is_company(other, its))
        .collect();
    if company.is_empty() {
        return Some(Event::TargetReady);
    }
    let is_near = |view: &View<'_>, cluster: &Name| view.distances_hold(slot, cluster);
    let mut view = View::around(kb, now_ms, slot, &migration.to);
    if !is_near(&view, &migration.to) {
        let source = View::around(kb, now_ms, slot, &migration.from);
        let has_come = !is_near(&source, &migration.from);
        return Some(match has_come {
            true => Event::TargetReady,
            false => Event::TargetFailed,
        });
    }
    for (other, its) in company {
        if its.state == State::Starting && !is_ready(other, its) {
            view.place(other, &its.from);
        }
    }
    is_near(&view, &migration.to).then_some(Event::TargetReady)
}
