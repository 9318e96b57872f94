//! The end of a check, after which its slot's instance stops.

use control_model::name::Slot;
use control_state::{
    base::KnowledgeBase,
    bindings::migration::{Event, Migration, State},
    pace::Pace,
    query::data,
};

/// True if a slot whose update has passed its check may stop now.
pub(super) fn may_stop(kb: &KnowledgeBase, slot: &Slot, now_ms: u64) -> bool {
    let (name, pace) = (&slot.service, Pace::of(kb, &slot.service, now_ms));
    // The pace counts every check as a replica that is down. If the limit has shrunk since they began, they take turns.
    let gives_way = |other: Slot| {
        let is_idle =
            |it: &Migration| it.state == State::Checking && other.instance > slot.instance;
        other == *slot
            || kb.bindings().migrating(&other).is_none_or(is_idle)
                && kb
                    .bindings()
                    .live(&other)
                    .is_some_and(|(_, it)| pace.is_available(name, it, now_ms))
    };
    let replicas = kb.applications().goal(name).map_or(0, |it| it.replicas);
    pace.may_stop(slot) || (0..replicas).map(|it| name.slot(it)).all(gives_way)
}

/// The event of a check whose source is not ready. That may pass, and the check may yet fail, so the source is given up only
/// if it has ended, or is out of reach and the slot can start elsewhere.
pub(super) fn of_unready_source(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    is_late: bool,
) -> Option<Event> {
    let source = kb
        .bindings()
        .live(slot)
        .filter(|(epoch, it)| *epoch == migration.source && !it.has_ended());
    let Some((_, source)) = source else {
        return Some(Event::SourceLost);
    };
    match kb.clusters().is_in_touch(source) || data::is_tied(kb, slot, &source.cluster) {
        true => is_late.then_some(Event::TargetFailed),
        false => Some(Event::SourceLost),
    }
}
