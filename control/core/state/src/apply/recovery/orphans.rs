//! Adopts, lists or stops [orphans](Orphan).

use control_model::{
    mover::is_reserved,
    name::{AppName, Name, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};

use crate::{
    applications::Applications,
    apply::gaps,
    apply::{
        admission::{self, Origin},
        jobs, restore,
    },
    base::KnowledgeBase,
    bindings::{Binding, Bindings, migration::DRAIN_MS},
    clusters::Clusters,
    meta::LAST,
    outcome::Applied,
    query::slots,
    recovery::Orphan,
};

/// The leads' knowledge of a binding without a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unplaced {
    /// No agent has its order.
    NeverStarted,
    MayHaveStarted,
}

/// Handles a reported instance that is not bound there.
pub(in crate::apply) fn report_orphan(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    slot: &Slot,
    report: &InstanceReport,
) {
    let known = kb.recovery.take_orphan(cluster, slot, report.id.epoch);
    if !matches!(report.phase, Phase::Stopped | Phase::Refused) && report.id.epoch < LAST {
        let orphan = Orphan {
            cluster: cluster.clone(),
            since_ms: known.map_or(kb.meta.log_time_ms(), |it| it.since_ms),
            report: report.clone(),
        };
        judge_orphan(kb, slot, orphan, Unplaced::MayHaveStarted);
    }
}

pub(super) fn adopt_at_resume(kb: &mut KnowledgeBase) {
    for (slot, orphan) in kb.recovery.take_orphans(|_, _| true) {
        judge_orphan(kb, &slot, orphan, Unplaced::NeverStarted);
    }
}

/// Adopts the orphans that a new goal wants, before the planner starts others in their place.
pub(in crate::apply) fn adopt_orphans(kb: &mut KnowledgeBase, app: &AppName) {
    if kb.recovery.is_relearning() {
        return;
    }
    for (slot, orphan) in kb.recovery.take_orphans(|slot, _| slot.service.is_of(app)) {
        judge_orphan(kb, &slot, orphan, Unplaced::MayHaveStarted);
    }
}

/// Stops the orphans that a user has left out of an application, and adds that to the result of the change.
pub(in crate::apply) fn stop_orphans(
    kb: &mut KnowledgeBase,
    app: &AppName,
    applied: Applied,
) -> Applied {
    let mut applied = applied;
    for (slot, orphan) in kb.recovery.take_orphans(|slot, _| slot.service.is_of(app)) {
        if kb.applications.is_wanted(&slot) {
            kb.recovery.list_orphan(&slot, orphan);
            continue;
        }
        stop_orphan(
            &mut kb.bindings,
            &kb.applications,
            &mut kb.clusters,
            &slot,
            orphan,
        );
        if applied == Applied::Unchanged {
            applied = Applied::Changed;
        }
    }
    applied
}

fn judge_orphan(kb: &mut KnowledgeBase, slot: &Slot, orphan: Orphan, unplaced: Unplaced) {
    let (cluster, id) = (&orphan.cluster, &orphan.report.id);
    let first_epoch = kb.clusters.get(cluster).map_or(0, |it| it.first_epoch);
    let is_ended = first_epoch > 0 && (first_epoch..kb.meta.next_epoch()).contains(&id.epoch);
    let is_owed = (kb.bindings.owed_stops().get(cluster)).is_some_and(|it| it.contains(id));
    // A mover's transfer commits only through the log.
    if is_ended || is_owed || is_reserved(&slot.service) && !kb.applications.is_wanted(slot) {
        return stop_orphan(
            &mut kb.bindings,
            &kb.applications,
            &mut kb.clusters,
            slot,
            orphan,
        );
    }
    if kb.recovery.is_relearning() || !kb.applications.is_wanted(slot) {
        return kb.recovery.list_orphan(slot, orphan);
    }
    let wins = kb.bindings.migrating(slot).is_none() && wins(kb, slot, &orphan, unplaced);
    if wins && adopt_orphan(kb, slot, &orphan) {
        return;
    }
    let mut bindings = kb.bindings.get(slot).into_iter().flatten();
    let is_replaced = bindings.any(|(epoch, it)| {
        *epoch > id.epoch || it.state == BindingState::Active && kb.clusters.is_ready(it)
    });
    // Its cluster's list of volumes may have yet to show that it has the newest copy.
    match is_replaced && !(wins && first_epoch == 0) {
        true => stop_orphan(
            &mut kb.bindings,
            &kb.applications,
            &mut kb.clusters,
            slot,
            orphan,
        ),
        false => kb.recovery.list_orphan(slot, orphan),
    }
}

/// True if the orphan rather than the slot's live binding is to go on.
fn wins(kb: &KnowledgeBase, slot: &Slot, orphan: &Orphan, unplaced: Unplaced) -> bool {
    let (cluster, report) = (&orphan.cluster, &orphan.report);
    // Any agent can claim to run an instance.
    let follows_loss = kb.meta.log_time_ms() < kb.meta.adopt_until_ms()
        || kb.clusters.is_unheard(&kb.meta, cluster);
    let clusters = kb
        .applications
        .goal(&slot.service)
        .map(|it| &it.constraints.clusters);
    let is_allowed = clusters.is_some_and(|it| it.is_empty() || it.contains(cluster));
    let Some((epoch, live)) = kb.bindings.live(slot) else {
        return follows_loss || is_allowed;
    };
    let is_lost = kb.clusters.is_lost(&live.cluster);
    let runs = !is_lost && matches!(live.phase, Phase::Ready | Phase::NotReady);
    // A check has no endpoint.
    let serves = report.phase == Phase::Ready && report.endpoint.is_some();
    match epoch < report.id.epoch {
        true => follows_loss && (!runs || serves && is_allowed),
        false => unplaced == Unplaced::NeverStarted && live.node.is_empty() && !is_lost,
    }
}

fn adopt_orphan(kb: &mut KnowledgeBase, slot: &Slot, orphan: &Orphan) -> bool {
    let (cluster, report) = (&orphan.cluster, &orphan.report);
    let has_completed = report.phase == Phase::Completed;
    let may_complete = |it: &Binding| !it.template.runtime.restart_policy().is_always();
    let Ok(admission) = admission::admit(kb, slot, cluster, Origin::Running(&report.node)) else {
        return false;
    };
    // Later, it is the run of an earlier application with this name.
    let is_recent = kb.meta.log_time_ms() < kb.meta.adopt_until_ms();
    let binding = restore::running_binding(kb, cluster, slot, report);
    let Some(binding) = binding.filter(|it| !has_completed || is_recent && may_complete(it)) else {
        return false;
    };
    if let Some((epoch, live)) = kb.bindings.live(slot) {
        if kb.clusters.is_ready(live) && !slots::must_stop_first(kb, slot) {
            let deadline_ms = kb.meta.log_time_ms() + DRAIN_MS;
            crate::apply::slots::set_state(kb, slot, epoch, BindingState::Draining { deadline_ms });
        } else {
            crate::apply::slots::stop_binding(kb, slot, epoch);
        }
    }
    if has_completed {
        jobs::complete(kb, slot, &binding, report.exit_code);
    }
    restore::put_running_binding(kb, admission, slot, binding, report);
    gaps::end_gap(&kb.bindings, &mut kb.applications, &kb.clusters, slot);
    true
}

fn stop_orphan(
    bindings: &mut Bindings,
    applications: &Applications,
    clusters: &mut Clusters,
    slot: &Slot,
    orphan: Orphan,
) {
    let known = applications.service(&slot.service);
    let grace_ms = known.map_or(0, |it| it.template.runtime.fence_grace_ms());
    crate::apply::slots::owe_stop(
        bindings,
        clusters,
        &orphan.cluster,
        orphan.report.id,
        grace_ms,
    );
}
