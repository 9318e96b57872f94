//! Preemption: an instance gives its room to one of higher priority.
//!
//! The instance drains like one that is scaled away. Its slot is then pending, and is placed like any other. The planner
//! chooses the victims and gives the room to the right slot; this only rechecks that they may be taken.

use control_model::{
    name::{Name, Slot},
    table::BindingState,
};

use super::slots;
use crate::{
    applications::{MoveCause, MoveRecord, Preemption},
    base::KnowledgeBase,
    bindings::migration::{DRAIN_MS, Reason},
    outcome::{Applied, Outcome, Refusal},
};

pub(super) fn preempt(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64, by: &Slot) -> Outcome {
    let cluster = check_preemption(kb, slot, epoch, by)?;
    let (app, now) = (slot.service.app(), kb.meta.log_time_ms());
    let claimant = kb.applications.get(&by.service.app());
    let preemption = Preemption {
        by: by.clone(),
        priority: claimant.map_or(0, |it| it.spec.priority),
        cluster: cluster.clone(),
        at_ms: now,
    };
    if kb
        .bindings
        .live(slot)
        .is_some_and(|(_, it)| it.endpoint.is_some())
    {
        let deadline_ms = now + DRAIN_MS;
        slots::set_state(kb, slot, epoch, BindingState::Draining { deadline_ms });
    } else {
        slots::stop_binding(kb, slot, epoch);
    }
    kb.applications.note_preemption(slot, preemption);
    kb.applications.record_move(
        &kb.meta,
        MoveRecord {
            at_ms: now,
            slot: slot.clone(),
            from: cluster,
            to: None,
            cause: MoveCause::Preempted,
            gain: None,
            failure: None,
        },
    );
    kb.bindings.forget_moves(&app);
    Ok(Applied::Changed)
}

/// The victim's cluster, if it may be preempted.
fn check_preemption(
    kb: &KnowledgeBase,
    slot: &Slot,
    epoch: u64,
    by: &Slot,
) -> Result<Name, Refusal> {
    let cluster = match kb.bindings.live(slot) {
        Some((current, binding)) if current == epoch => binding.cluster.clone(),
        live => {
            return Err(Refusal::StaleEpoch {
                slot: slot.clone(),
                current: live.map(|(epoch, _)| epoch),
                named: Some(epoch),
            });
        }
    };
    if kb.bindings.migrating(slot).is_some() {
        return Err(Refusal::Migrating(slot.clone()));
    }
    if kb.clusters.is_lost(&cluster) {
        return Err(Refusal::ClusterLost(cluster));
    }
    kb.applications.check_incomplete(slot)?;
    kb.bindings.check_repeatable(slot)?;
    if (kb.bindings.binding(slot, epoch)).is_some_and(|it| it.has_data.is_some()) {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: "keeps its room: its container may have data".to_owned(),
        });
    }
    let goal = kb.applications.goal(&by.service);
    let is_wanted = goal.is_some_and(|it| by.instance < it.replicas);
    if !is_wanted
        || !kb
            .access
            .may_preempt(&kb.applications, &by.service.app(), &slot.service.app())
    {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("need not give way to {by}"),
        });
    }
    let claim = kb.bindings.moves().get(by);
    if !claim.is_some_and(|it| it.reason == Reason::MakeRoom && it.to == cluster) {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("keeps its room: {by} has reserved none in {cluster}"),
        });
    }
    Ok(cluster)
}
