//! Slots joined by a latency limit switch together: a ready target waits for the others.

use control_model::name::{Name, Slot};
use control_state::{
    base::KnowledgeBase,
    eligibility::View,
    migration::{self, Event, Migration, State},
};

use super::wants::are_joined;

/// The event for a migration whose target is ready: proceed once the joined slots are ready too, roll back if one
/// failed, `None` while waiting.
pub(super) fn event(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> Option<Event> {
    let app = slot.service.app();
    let spec = &kb.applications.get(&app)?.spec;
    let first = app.service(&Name::least()).slot(0);
    let moving = kb.migrations.range(first..);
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
        let is_ready = || migration::observe(kb, other, its, now_ms) == Some(Event::TargetReady);
        if its.state == State::Starting && !is_ready() {
            view.place(other, &its.from);
        }
    }
    is_near(&view, &migration.to).then_some(Event::TargetReady)
}
