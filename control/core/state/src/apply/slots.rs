//! Commands about slots: binding, migration, stopping.
//!
//! Whatever was proposed is rechecked here against the state at hand: session, generation, the live epoch,
//! booked capacity and every hard constraint. A conflict fails that one command.

use control_model::{
    feature::Feature,
    name::{InstanceId, Name, Slot},
    placement::Reservation,
    report::Phase,
    table::BindingState,
};

use super::{
    admission::{self, Admission, Origin},
    checks, gaps, history, images, transfers, updates,
};
use crate::{
    applications::Applications,
    base::KnowledgeBase,
    bindings::{
        Bindings,
        migration::{
            self, Action, DRAIN_MS, Event, EventTime, FailureCode, Migration, Reason, State,
        },
    },
    clusters::Clusters,
    command::{Bind, StartMigration},
    eligibility::View,
    meta::Meta,
    observation,
    outcome::{Applied, Outcome, Refusal},
    publish::Obstacle,
    query::{
        data,
        slots::{self, Activity},
    },
    recovery::Recovery,
};

pub(super) fn bind(kb: &mut KnowledgeBase, bind: &Bind) -> Outcome {
    kb.settle();
    let slot = &bind.slot;
    kb.applications.wanted(slot, bind.generation)?;
    kb.clusters.session(&bind.cluster, bind.session)?;
    slots::check_idle(kb, slot)?;
    kb.applications.check_incomplete(slot)?;
    let live = kb.bindings.live(slot);
    let current = live.map(|(epoch, _)| epoch);
    if current != bind.replaces {
        return Err(Refusal::StaleEpoch {
            slot: slot.clone(),
            current,
            named: bind.replaces,
        });
    }
    if let Some((_, binding)) = live
        && binding.phase == Phase::Ready
        && !kb.clusters.is_lost(&binding.cluster)
    {
        return Err(Refusal::StillServing(slot.clone()));
    }
    admission::check_fenced(kb, slot)?;
    let admission = admission::admit(
        kb,
        slot,
        &bind.cluster,
        Origin::PendingPod(Reservation::New),
    )?;
    let stand_in = updates::stand_in(kb, slot, &bind.cluster);
    history::record_rebinding(kb, bind);
    if let Some(epoch) = current {
        bar_if_not_ready(kb, slot, epoch);
        stop_binding(kb, slot, epoch);
    }
    // An instance that was scaled away or deleted may still drain on the slot's volumes.
    let runtime = kb
        .applications
        .goal(&slot.service)
        .map(|goal| &goal.runtime);
    if kb.meta.supports(Feature::Volumes)
        && (runtime.is_some_and(|it| it.has_exclusive_volume())
            || data::has_image_volumes(kb, slot))
    {
        for (slot, epoch) in kb.bindings.bindings_at(slot.clone()..=slot.clone()) {
            stop_binding(kb, &slot, epoch);
        }
    }
    let epoch = kb.meta.take_epoch();
    admission::insert_binding(kb, admission, epoch, BindingState::Active, stand_in);
    kb.applications.note_placement(slot, bind.decision.clone());
    Ok(Applied::Bound { epoch })
}

/// Bars a reachable cluster in which the slot did not become ready. A service that fails everywhere then tries each
/// cluster once instead of bouncing between them.
fn bar_if_not_ready(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64) {
    let Some(binding) = kb.bindings.binding(slot, epoch) else {
        return;
    };
    let cluster = binding.cluster.clone();
    let failed = matches!(binding.phase, Phase::NotReady | Phase::Starting)
        && kb
            .applications
            .speaks_for_service(&kb.meta, &slot.service, binding)
        && !kb.clusters.is_on_drained_node(binding)
        && !data::is_tied(kb, slot, &cluster);
    if failed && !kb.clusters.is_lost(&cluster) {
        kb.applications.bar(&kb.meta, &slot.service, binding);
    }
}

pub(super) fn start_migration(kb: &mut KnowledgeBase, start: &StartMigration) -> Outcome {
    kb.settle();
    let slot = &start.slot;
    kb.applications.wanted(slot, start.generation)?;
    kb.clusters.session(&start.to, start.session)?;
    slots::check_idle(kb, slot)?;
    let (source, from) = match kb.bindings.live(slot) {
        Some((epoch, binding)) if epoch == start.source => (epoch, binding.cluster.clone()),
        live => {
            return Err(Refusal::StaleEpoch {
                slot: slot.clone(),
                current: live.map(|(epoch, _)| epoch),
                named: Some(start.source),
            });
        }
    };
    if kb.clusters.is_lost(&from) {
        return Err(Refusal::ClusterLost(from));
    }
    kb.applications.check_incomplete(slot)?;
    if start.reason == Reason::User {
        kb.bindings.check_repeatable(slot)?;
    }
    if let Some(data) = data::data_at_stake(kb, (slot, source), start.reason) {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("stays, because {data}"),
        });
    }
    let held = match start.stops_first && slots::frees_room(kb, slot, &start.to) {
        true => Reservation::Already,
        false => slots::held_by_move(kb, slot, &start.to),
    };
    let origin =
        match start.reason == Reason::User || start.stops_first || slots::must_stop_first(kb, slot)
        {
            true => Origin::Placement(held),
            false => Origin::PendingPod(held),
        };
    let admission = admission::admit(kb, slot, &start.to, origin)?;
    if start.reason == Reason::NotReady {
        bar_if_not_ready(kb, slot, source);
    }
    let may_check = checks::may_check(kb, slot, &start.to);
    Ok(begin_migration(kb, start, from, admission, may_check))
}

pub(super) fn begin_migration(
    kb: &mut KnowledgeBase,
    start: &StartMigration,
    from: Name,
    admission: Admission,
    may_check: bool,
) -> Applied {
    let (slot, source) = (&start.slot, start.source);
    let target = kb.meta.take_epoch();
    let stops_first = start.stops_first || slots::must_stop_first(kb, slot);
    let state = if stops_first && may_check {
        checks::insert_check(kb, slot, &start.to, admission, target);
        State::Checking
    } else if stops_first {
        gaps::begin_gap(kb, slot);
        stop_binding(kb, slot, source);
        State::Stopping
    } else {
        admission::insert_binding(kb, admission, target, BindingState::Probing, None);
        State::Starting
    };
    let migration = Migration {
        source,
        target,
        from,
        to: start.to.clone(),
        reason: start.reason,
        state,
        since_ms: kb.meta.log_time_ms(),
        state_since_ms: kb.meta.log_time_ms(),
        failure: String::new(),
        code: None,
        progress: String::new(),
        copies_data: false,
        checked_node: Default::default(),
    };
    kb.bindings.put_migration(slot, migration);
    kb.applications.set_decision(slot, start.decision.clone());
    Applied::Bound { epoch: target }
}

pub(super) fn advance_migration(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    target: u64,
    event: Event,
) -> Outcome {
    // After an earlier command of the entry, each look at the index would build a whole new one.
    kb.settle();
    let migration = kb
        .bindings
        .migrating(slot)
        .filter(|migration| migration.target == target)
        .ok_or_else(|| Refusal::NotMigrating(slot.clone()))?;
    if (migration.state, event) == (State::Copying, Event::Cancel) {
        return transfers::cancel_transfer(kb, slot);
    }
    let wrong = |problem: String| {
        Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem,
        })
    };
    // Events from users and timers are trusted; the others are checked against the reports.
    let is_commanded = matches!(event, Event::Cancel | Event::TargetFailed);
    if !is_commanded
        && observation::observe(kb, slot, migration, kb.meta.log_time_ms()) != Some(event)
    {
        return wrong(format!("{event:?} has not happened"));
    }
    let mut at = EventTime {
        now_ms: kb.meta.log_time_ms(),
        revision: kb.meta.revision(),
    };
    at.revision.index = kb.meta.index();
    let (state, action) = migration::step(migration.state, event, at);
    if state == migration.state {
        return wrong(format!(
            "{event:?} does not belong to {:?}",
            migration.state
        ));
    }
    if (migration.state, event) == (State::Checking, Event::TargetReady)
        && let Some((code, failure)) = checks::objection_to_stop(kb, slot, migration)
    {
        cancel_migration(kb, slot, code, &failure);
        return Ok(Applied::Changed);
    }
    let (code, failure) = match state {
        State::RolledBack if kb.meta.supports(Feature::JointMoves) => {
            failure(kb, slot, migration, event)
        }
        _ => (FailureCode::Other, String::new()),
    };
    let is_versions_fault =
        event == Event::TargetFailed && updates::is_failed_trial(kb, slot, target);
    let mut migration = migration.clone();
    if code == FailureCode::Unschedulable {
        bar_if_not_ready(kb, slot, target);
    }
    if is_versions_fault {
        fail(
            &kb.meta,
            &mut migration,
            FailureCode::UpdateUndone,
            &failure,
        );
    } else if state == State::RolledBack {
        fail(&kb.meta, &mut migration, code, &failure);
    }
    migration.state = state;
    migration.state_since_ms = kb.meta.log_time_ms();
    if let Some(action) = action {
        act(kb, slot, &mut migration, action);
    }
    if state == State::Done {
        note_hand(
            &kb.meta,
            &mut kb.applications,
            &mut kb.recovery,
            slot,
            &migration,
        );
    }
    history::record_migration(kb, slot, &migration);
    kb.bindings.put_migration(slot, migration);
    if is_versions_fault {
        updates::undo_update(kb, &slot.service, &format!("{slot}: {failure}"));
    }
    Ok(Applied::Changed)
}

fn fail(meta: &Meta, migration: &mut Migration, code: FailureCode, failure: &str) {
    migration.failure = match code {
        FailureCode::UpdateUndone => format!("{}: {failure}", code.phrase()),
        _ => failure.to_owned(),
    };
    migration.code = meta.supports(Feature::FailureRecords).then_some(code);
}

/// Rolls a migration back, unless its source is stopping already or a transfer decides.
pub(super) fn cancel_migration(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    code: FailureCode,
    failure: &str,
) {
    let mut migration = match slots::activity(kb, slot) {
        Activity::Migrating(it) if it.state != State::Stopping => it.clone(),
        Activity::Idle
        | Activity::Migrating(_)
        | Activity::Transferring(_)
        | Activity::Mover(_) => return,
    };
    migration.state = State::RolledBack;
    migration.state_since_ms = kb.meta.log_time_ms();
    fail(&kb.meta, &mut migration, code, failure);
    act(kb, slot, &mut migration, Action::RollBack);
    history::record_migration(kb, slot, &migration);
    kb.bindings.put_migration(slot, migration);
}

/// Rolls an optional move back if its source has written data since the decision, unless it returns to older data.
pub(super) fn cancel_lossy_migration(kb: &mut KnowledgeBase, slot: &Slot) {
    let migration = kb.bindings.migrating(slot).filter(|it| {
        let target = kb.bindings.binding(slot, it.target);
        it.reason != Reason::FailBack || target.is_none_or(|it| it.has_data != Some(true))
    });
    if let Some(data) =
        migration.and_then(|it| data::data_at_stake(kb, (slot, it.source), it.reason))
    {
        cancel_migration(kb, slot, FailureCode::Other, data);
    }
}

pub(super) fn keep(kb: &mut KnowledgeBase, slot: &Slot, cluster: &Name) -> Outcome {
    let is_there = (kb.bindings.live(slot)).is_some_and(|(_, it)| it.cluster == *cluster);
    if !is_there || kb.bindings.migrating(slot).is_some() {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("has just left {cluster}: try again"),
        });
    }
    kb.applications.keep_by_hand(slot);
    (kb.recovery).revise(&kb.meta, &kb.applications, &slot.service.app());
    Ok(Applied::Changed)
}

/// Records whether a user chose the slot's new cluster. An in-place update leaves that unchanged.
pub(super) fn note_hand(
    meta: &Meta,
    applications: &mut Applications,
    recovery: &mut Recovery,
    slot: &Slot,
    migration: &Migration,
) {
    if !meta.supports(Feature::JointMoves) {
        return;
    }
    if applications.set_by_hand(slot, migration) {
        recovery.revise(meta, applications, &slot.service.app());
    }
}

/// The code and the human-readable reason of a rollback.
fn failure(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    event: Event,
) -> (FailureCode, String) {
    use FailureCode::{ClusterLost, Other, PartnerFailed, Unschedulable, WrongPlatform};
    let Migration { target, to, .. } = migration;
    let bindings = kb.bindings.get(slot);
    let target = bindings.and_then(|bindings| bindings.get(target));
    let Some(target) = target.filter(|_| event != Event::Cancel) else {
        return (Other, "it was cancelled".to_owned());
    };
    let seconds = kb.meta.log_time_ms().saturating_sub(migration.since_ms) / 1_000;
    let (code, what) = match target.phase {
        _ if kb.clusters.is_lost(to) => {
            let code = if migration.from == *to {
                ClusterLost
            } else {
                Other
            };
            return (code, format!("cluster {to} was lost"));
        }
        Phase::Refused if images::lacks_platform(kb, &slot.service, target) => (
            WrongPlatform,
            format!("{}: {to} refused it", WrongPlatform.phrase()),
        ),
        Phase::Refused => (Other, format!("{to} refused it")),
        Phase::Stopped | Phase::Completed => (Other, format!("it stopped in {to}")),
        Phase::Ready => {
            if let Some(obstacle) = observation::obstacle(kb, &slot.service, migration) {
                let (Obstacle::Pending(reason) | Obstacle::Refused(reason)) = obstacle;
                return (Other, reason);
            }
            let view = View::around(kb, kb.meta.log_time_ms(), slot, to);
            return match view.breaks(slot, to).first() {
                Some(cut) => (Other, cut.to_string()),
                None => (PartnerFailed, format!("{} to {to}", PartnerFailed.phrase())),
            };
        }
        Phase::Starting if target.node_wait.is_some() => (
            Unschedulable,
            format!("it got no node in {to} within {seconds} s"),
        ),
        Phase::Starting | Phase::NotReady if target.checks.is_some() => (
            Other,
            format!("{to} could not prepare it within {seconds} s"),
        ),
        Phase::Starting | Phase::NotReady => {
            (Other, format!("it was not ready in {to} after {seconds} s"))
        }
    };
    match &*target.reason {
        "" => (code, what),
        reason => (code, format!("{what}: {reason}")),
    }
}

fn act(kb: &mut KnowledgeBase, slot: &Slot, migration: &mut Migration, action: Action) {
    let deadline_ms = kb.meta.log_time_ms() + DRAIN_MS;
    match action {
        Action::Repoint => {
            set_state(kb, slot, migration.target, BindingState::Active);
            set_state(
                kb,
                slot,
                migration.source,
                BindingState::Draining { deadline_ms },
            );
        }
        Action::Drain => {
            set_state(
                kb,
                slot,
                migration.source,
                BindingState::Draining { deadline_ms },
            );
        }
        Action::StopSource => stop_binding(kb, slot, migration.source),
        Action::StopFirst => {
            let check = kb.bindings.binding(slot, migration.target);
            migration.checked_node = check.map(|it| it.node.clone()).unwrap_or_default();
            stop_binding(kb, slot, migration.target);
            migration.target = kb.meta.take_epoch();
            gaps::begin_gap(kb, slot);
            stop_binding(kb, slot, migration.source);
        }
        Action::TakeOver => {
            set_state(kb, slot, migration.target, BindingState::Active);
            stop_binding(kb, slot, migration.source);
        }
        Action::RollBack => {
            set_state(kb, slot, migration.source, BindingState::Active);
            stop_binding(kb, slot, migration.target);
        }
        Action::BindTarget => {
            // If the target can no longer take it, the slot becomes pending and is bound anew.
            let bound = kb.bindings.live(slot).is_some();
            let is_due = !bound && kb.applications.completion(slot).is_none();
            let origin = Origin::Placement(Reservation::New);
            if is_due && let Ok(admission) = admission::admit(kb, slot, &migration.to, origin) {
                checks::bind_successor(kb, slot, migration, admission);
            }
        }
    }
}

pub(super) fn unbind(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64) -> Outcome {
    let serves_nobody = kb.bindings.binding(slot, epoch).is_some_and(|binding| {
        matches!(binding.state, BindingState::Draining { .. })
            || binding.state == BindingState::Active && binding.node_wait.is_some()
    });
    if !serves_nobody || kb.bindings.migrating(slot).is_some() {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("epoch {epoch} is not draining outside a migration"),
        });
    }
    stop_binding(kb, slot, epoch);
    Ok(Applied::Changed)
}

pub(super) fn set_state(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64, state: BindingState) {
    if kb.bindings.put_state(slot, epoch, state) {
        gaps::end_gap(&kb.bindings, &mut kb.applications, &kb.clusters, slot);
    }
}

/// True if a binding's cluster cannot be asked to stop it.
pub(super) fn unreachable(kb: &KnowledgeBase, slot: &Slot, epoch: u64) -> bool {
    kb.bindings
        .binding(slot, epoch)
        .is_some_and(|binding| kb.clusters.is_lost(&binding.cluster))
}

/// Ends a binding: at once if it has stopped, as an owed stop if its cluster is lost, else when its agent confirms.
pub(super) fn stop_binding(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64) {
    let Some(binding) = kb.bindings.binding(slot, epoch) else {
        return;
    };
    if binding.phase == Phase::Stopped {
        kb.bindings.remove_binding(slot, epoch);
    } else if kb.clusters.is_lost(&binding.cluster) {
        let cluster = binding.cluster.clone();
        let grace_ms = binding.template.runtime.fence_grace_ms();
        kb.clusters
            .note_replaced(&kb.meta, &kb.applications, slot, epoch, binding.clone());
        kb.bindings.remove_binding(slot, epoch);
        owe_stop(
            &mut kb.bindings,
            &mut kb.clusters,
            &cluster,
            slot.at(epoch),
            grace_ms,
        );
    } else {
        set_state(kb, slot, epoch, BindingState::Stopping);
    }
}

/// Notes that a cluster must stop an instance, which may take `grace_ms` to end after its lease.
pub(super) fn owe_stop(
    bindings: &mut Bindings,
    clusters: &mut Clusters,
    cluster: &Name,
    id: InstanceId,
    grace_ms: u64,
) {
    if clusters.contains_key(cluster) {
        clusters.raise_owed_grace(cluster, grace_ms);
        bindings.add_owed_stop(cluster, id);
    }
}

/// Ends an owed stop, because it is done or no longer wanted.
pub(super) fn forgive_stop(
    bindings: &mut Bindings,
    clusters: &mut Clusters,
    cluster: &Name,
    id: &InstanceId,
) {
    if bindings.remove_owed_stop(cluster, id) {
        clusters.clear_owed_grace(cluster);
    }
}
