//! Leads that know less than the clusters learn from them before they act.
//!
//! ```text
//!  restore on new leads, recovery, lost log entries
//!     '--> relearning: no orders, tables or placement --(every cluster has reported, or stays away)--> Resume
//!             ^ goals (records), node numbers and blocks (addresses), running instances (orphans)
//! ```
//!
//! Meanwhile the clusters go on as they do without leads. One that reports later gets no orders before that report.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{feature::Feature, goal::Writers, name::Name};

use super::{gaps, restore, slots};
use crate::{
    base::KnowledgeBase,
    bindings::Binding,
    log_time::{LogTimes, Rewind},
    outcome::{Applied, Outcome, Refusal},
    query::relearning,
    recovery::LossCause,
};

pub(super) mod orphans;
pub mod records;

/// A clock that is behind by more has no valid certificates.
const SHORT_MS: u64 = 31 * 86_400_000;

pub(super) fn pass_member(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    incarnation: u64,
    steps: u64,
) -> Outcome {
    // Other clusters show the same loss.
    if incarnation != kb.meta.incarnation() {
        return Ok(Applied::Unchanged);
    }
    let now_ms = kb.meta.log_time_ms();
    if let Some(obstacle) = relearning::incarnation_obstacle(kb, cluster, steps, now_ms) {
        return Err(Refusal::Invalid {
            path: "incarnation".to_owned(),
            problem: format!("cannot be raised: {obstacle}"),
        });
    }
    kb.recovery.back_off(&kb.meta, cluster, steps);
    let is_new = (kb.clusters.get(cluster)).is_none_or(|it| it.first_epoch == 0);
    let awaits_restore =
        is_new && kb.meta.adopt_until_ms() == 0 && relearning::may_await_restore(kb, now_ms);
    for _ in 0..steps {
        restore::reincarnate(kb);
    }
    begin_relearning(kb, LossCause::Rollback);
    if awaits_restore {
        kb.recovery.set_awaits_restore(true);
    }
    Ok(Applied::Changed)
}

/// Doubts all that the clusters have reported. It follows a new incarnation.
pub(super) fn begin_relearning(kb: &mut KnowledgeBase, cause: LossCause) {
    if !kb.meta.supports(Feature::Relearning) {
        return;
    }
    kb.recovery.start_relearning();
    kb.recovery.note_loss(&kb.meta, kb.access.security(), cause);
    kb.clusters.forget_reports();
    // Their targets are orphans now, which take over if they serve.
    kb.bindings.abandon_migrations();
    kb.numbers.skip();
}

pub(super) fn resume(kb: &mut KnowledgeBase) -> Outcome {
    if !kb
        .recovery
        .end_relearning(&kb.meta, &kb.clusters, &kb.declared)
    {
        return Ok(Applied::Unchanged);
    }
    kb.meta.begin_adoption();
    kb.clusters.balance_all_blocks(&kb.meta, &mut kb.numbers);
    orphans::adopt_at_resume(kb);
    gaps::assume_gaps(kb);
    note_unconfirmed(kb);
    // A later epoch may have written since, so a single writer that its cluster has ended gets a new one.
    let is_gone = |it: &Arc<Binding>| {
        it.template.writers == Writers::One
            && it.node.is_empty()
            && !it.is_job()
            && !kb.clusters.is_unheard(&kb.meta, &it.cluster)
    };
    let all = kb.bindings.iter();
    let all = all.flat_map(|(slot, it)| it.iter().map(move |it| (slot, it)));
    let gone = all.filter(|(_, it)| is_gone(it.1));
    for (slot, epoch) in Vec::from_iter(gone.map(|(slot, it)| (slot.clone(), *it.0))) {
        slots::stop_binding(kb, &slot, epoch);
    }
    if kb.meta.supports(Feature::MigratedRestores) {
        super::volumes::record_host_paths(kb);
    }
    kb.recovery.revise_all(&kb.meta, &kb.applications);
    Ok(Applied::Changed)
}

/// Notes the applications that run nowhere, and so may have been deleted. Clusters declare their own again.
fn note_unconfirmed(kb: &mut KnowledgeBase) {
    let slots = kb.bindings.iter();
    let running = slots.filter(|(_, lives)| lives.values().any(|it| !it.node.is_empty()));
    let running = BTreeSet::from_iter(running.map(|(slot, _)| slot.service.app()));
    let unconfirmed = kb.applications.keys().filter(|it| {
        !running.contains(it)
            && !kb.declared.owners.contains_key(it)
            && !kb.declared.is_generated(it)
    });
    kb.recovery.note_unconfirmed(unconfirmed.cloned());
}

pub(super) fn rewind(kb: &mut KnowledgeBase, to_ms: u64) -> Outcome {
    let from_ms = kb.meta.log_time_ms();
    if to_ms >= from_ms {
        return Ok(Applied::Unchanged);
    }
    kb.shift(Rewind { from_ms, to_ms });
    if from_ms - to_ms <= SHORT_MS {
        kb.access.note_rewind(from_ms);
    }
    Ok(Applied::Changed)
}
