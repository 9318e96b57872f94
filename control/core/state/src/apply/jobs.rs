//! Jobs: instances that run to an end.
//!
//! A completion is recorded in the service, so it outlives the binding and its cluster. The binding stays for its logs
//! until the cluster is drained. A new template, as after `weft restart`, runs the job again.

use control_model::{
    feature::Feature,
    name::{Name, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};

use super::slots;
use crate::{
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{FailureCode, Migration},
    },
};

/// Records a completion if a new phase is one. `binding` is as it was before the report.
pub(super) fn note_job_end(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    binding: &Binding,
    report: &InstanceReport,
) {
    let has_ended = match report.phase {
        Phase::Completed => !binding.template.runtime.restart_policy().is_always(),
        Phase::Stopped => binding.runs_once() && binding.phase != Phase::Refused,
        _ => false,
    };
    let is_target = |it: &Migration| it.target == report.id.epoch;
    if has_ended
        && !binding.is_job()
        && kb.bindings.migrating(slot).is_some_and(is_target)
        && kb.applications.is_current(&slot.service, binding)
    {
        if kb
            .applications
            .is_failed_exit(&kb.meta, &slot.service, binding, report)
        {
            // The verdict on an update cancels its migrations itself.
            if !kb.applications.is_on_trial(&slot.service) {
                slots::cancel_migration(kb, slot, FailureCode::Other, &report.reason);
            }
            return;
        }
        // It will never serve, and its work is done, so the instance that it replaces has no more use.
        kb.bindings.forget_migration(slot);
        for (_, epoch) in kb.bindings.bindings_at(slot.clone()..=slot.clone()) {
            match epoch == report.id.epoch {
                true => slots::set_state(kb, slot, epoch, BindingState::Active),
                false => slots::stop_binding(kb, slot, epoch),
            }
        }
        return complete(kb, slot, binding, report.exit_code);
    }
    if !has_ended || binding.state != BindingState::Active {
        return;
    }
    complete(kb, slot, binding, report.exit_code);
    let cluster = kb.clusters.get(&binding.cluster);
    if report.phase == Phase::Stopped || cluster.is_some_and(|it| it.drained_since_ms.is_some()) {
        slots::stop_binding(kb, slot, report.id.epoch);
    }
}

pub(super) fn complete(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    binding: &Binding,
    exit_code: Option<i32>,
) {
    if kb
        .applications
        .note_completion(&kb.meta, slot, binding, exit_code)
    {
        kb.recovery
            .revise(&kb.meta, &kb.applications, &slot.service.app());
        kb.bindings.forget_moves(&slot.service.app());
    }
}

/// Clears a drained cluster of completed jobs. If it is lost, gives up the jobs that must not run twice instead.
/// Returns true if there were any.
pub(super) fn end_jobs_in(kb: &mut KnowledgeBase, cluster: &Name) -> bool {
    if !kb.meta.supports(Feature::Jobs) {
        return false;
    }
    kb.settle();
    let is_lost = kb.clusters.is_lost(cluster);
    let is_over = |_: &Slot, _, it: &Binding| {
        let is_over = match is_lost {
            true => it.runs_once() && !it.has_ended(),
            false => it.phase == Phase::Completed,
        };
        is_over && it.state == BindingState::Active
    };
    let over = kb.bindings_in(cluster, is_over);
    for (slot, epoch) in &over {
        if let Some(binding) = kb.bindings.live(slot).map(|(_, it)| it.clone()) {
            complete(kb, slot, &binding, None);
        }
        slots::stop_binding(kb, slot, *epoch);
    }
    !over.is_empty()
}
