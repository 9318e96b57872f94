//! The instances that may be made to leave a cluster, and the choice among them.

use control_model::name::{AppName, Atom, Slot};
use control_state::{
    base::KnowledgeBase,
    bindings::Binding,
    pace::{Pace, Way},
    query::{data, slots},
};

use super::capacity::{Shortage, Tenant, size};
use crate::plan::{Inputs, wants::just_rolled_back};

/// The way in which a tenant leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Departure {
    /// Make before break.
    Move,
    /// It is preempted; its application has this priority.
    Stop(i32),
}

/// The tenant's binding, unless it must stay whatever else waits: it is pinned, has data there, or cannot be repeated.
fn unattached<'a>(kb: &'a KnowledgeBase, tenant: &Tenant) -> Option<&'a Binding> {
    let slot = &tenant.slot;
    let (_, binding) = kb
        .bindings()
        .live(slot)
        .filter(|(epoch, _)| *epoch == tenant.epoch)?;
    let is_attached = control_state::eligibility::stay(kb, slot).is_some()
        || data::is_tied(kb, slot, &binding.cluster)
        || binding.template.runtime.local_volumes().next().is_some()
        || slots::must_stop_first(kb, slot);
    let is_busy =
        kb.bindings().migrating(slot).is_some() || kb.bindings().moves().contains_key(slot);
    (!is_attached && !is_busy).then_some(binding)
}

/// True if `by` may stop the tenant. An `emptyDir` ends with its instance, so it counts as data. So does an
/// image's `VOLUME` while it is unwritten, because nothing would undo the stop after a write.
pub(super) fn may_stop(kb: &KnowledgeBase, tenant: &Tenant, by: &AppName) -> bool {
    let has_scratch = |it: &Binding| it.template.runtime.volumes.iter().any(|it| it.empty_dir);
    kb.access()
        .may_preempt(kb.applications(), by, &tenant.slot.service.app())
        && unattached(kb, tenant).is_some_and(|it| !has_scratch(it) && it.has_data.is_none())
}

/// True if the tenant may move for `by`. The instance of an unreachable host moves any other, and a new one only those
/// that it could preempt.
pub(super) fn may_move(kb: &KnowledgeBase, tenant: &Tenant, by: &Slot) -> bool {
    let is_stranded = kb
        .bindings()
        .live(by)
        .is_some_and(|(_, it)| !kb.clusters().is_in_touch(it));
    (is_stranded
        || kb.access().may_preempt(
            kb.applications(),
            &by.service.app(),
            &tenant.slot.service.app(),
        ))
        && unattached(kb, tenant).is_some_and(|it| {
            kb.clusters().is_ready(it) && kb.applications().is_current(&tenant.slot.service, it)
        })
}

/// True if the budgets of the slot's application and service allow its move, beside the `chosen` ones.
pub(super) fn has_turn<'a>(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    slot: &Slot,
    chosen: impl Iterator<Item = &'a Slot>,
) -> bool {
    let app = slot.service.app();
    let Some(state) = kb.applications().get(&app) else {
        return false;
    };
    let mut pace = Pace::of(kb, &slot.service, now_ms);
    let mut moving = 0;
    for other in chosen.filter(|it| it.service.is_of(&app)) {
        moving += 1;
        if other.service == slot.service {
            pace.take(other, Way::Surge);
        }
    }
    for name in state.spec.services.keys() {
        let migrations = kb.bindings().migrations().range(app.service(name).slots());
        moving += migrations.filter(|(_, it)| it.state.is_running()).count();
    }
    moving < inputs.moves
        && kb.bindings().planned(&app).next().is_none()
        && pace.way(slot) == Ok(Way::Surge)
        && !just_rolled_back(kb, slot, state, now_ms)
}

/// Chooses tenants whose departure ends the shortage of `node`: moves before stops, low priorities before high ones, and
/// none that is not needed. `None` if all of them are not enough.
pub(super) fn choose<'t>(
    (node, shortage): (&Atom, Shortage),
    mut candidates: Vec<(Departure, &'t Tenant)>,
) -> Option<Vec<(Departure, &'t Tenant)>> {
    // As in Kubernetes, all are taken, and then reprieved from the most important on. Large ones are harder to place.
    candidates.sort_by_key(|(way, it)| (*way, it.node != *node, size(it.load), it.epoch));
    let mut after = vec![shortage];
    for (count, (_, tenant)) in candidates.iter().enumerate() {
        after.push(after[count].without(tenant, node));
    }
    if !after[candidates.len()].is_met() {
        return None;
    }
    let mut victims: Vec<(Departure, &Tenant)> = Vec::new();
    while let Some(last) = candidates.pop() {
        let left = after[candidates.len()];
        let left = victims
            .iter()
            .fold(left, |left, (_, it)| left.without(it, node));
        if !left.is_met() {
            victims.push(last);
        }
    }
    Some(victims)
}
