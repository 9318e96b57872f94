//! Advances [transfers](Transfer) after each log entry.

use control_model::{
    feature::Feature,
    mover::{MoverPhase, MoverStatus},
    name::Slot,
    report::Phase,
    table::BindingState,
};

use super::{
    admission::{self, Origin},
    checks, gaps, history, services, slots, volumes,
};
use crate::{
    base::KnowledgeBase,
    bindings::migration::State,
    outcome::{Applied, Outcome, Refusal},
    pace::Pace,
    query::{data, fencing, slots::Activity},
    volumes::{Stage, Transfer},
};

pub mod copies;
mod movers;
pub(super) mod start;
mod target;

/// The time for which a copy waits for movers that are silent, or have yet to start.
const SILENCE_MS: u64 = 600_000;
/// The time for which the old copies stay.
const RETENTION_MS: u64 = 86_400_000;

pub(super) fn cancel_transfer(kb: &mut KnowledgeBase, slot: &Slot) -> Outcome {
    match kb
        .volumes
        .transfer_of(slot)
        .map(|(number, it)| (number, it.clone()))
    {
        Some((number, transfer)) if transfer.stage < Stage::Committed => {
            roll_back_transfer(kb, number, &transfer, "it was cancelled")
        }
        _ => {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: "has moved already: weft migrate moves it back".to_owned(),
            });
        }
    }
    Ok(Applied::Changed)
}

pub(super) fn advance_transfers(kb: &mut KnowledgeBase) {
    for number in Vec::from_iter(kb.volumes.transfers().keys().copied()) {
        while let Some(transfer) = kb.volumes.transfers().get(&number).cloned() {
            advance_transfer(kb, number, &transfer);
            kb.settle();
            if kb
                .volumes
                .transfers()
                .get(&number)
                .is_some_and(|it| it.stage == transfer.stage)
            {
                break;
            }
        }
    }
}

fn advance_transfer(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
    let now_ms = kb.meta.log_time_ms();
    if transfer.stage < Stage::Committed {
        if let Some(failure) = transfer_failure(kb, number, transfer) {
            return roll_back_transfer(kb, number, transfer, &failure);
        }
        show_progress(kb, number, transfer);
    }
    let mut slots = transfer.slots.keys();
    match transfer.stage {
        Stage::Copying
            if transfer.status.phase == MoverPhase::CaughtUp
                && pause_obstacle(kb, number, transfer).is_none() =>
        {
            for slot in slots {
                gaps::begin_gap(kb, slot);
                for (slot, epoch) in kb.bindings.bindings_at(slot.clone()..=slot.clone()) {
                    slots::stop_binding(kb, &slot, epoch);
                }
            }
            kb.volumes.enter_stage(&kb.meta, number, Stage::Stopping);
        }
        Stage::Copying => restart_fenced(kb, transfer),
        Stage::Stopping
            if slots.all(|it| {
                !kb.bindings.contains_key(it) && fencing::fence_wait(kb, it, now_ms) == 0
            }) =>
        {
            kb.volumes.enter_stage(&kb.meta, number, Stage::Finishing)
        }
        Stage::Finishing if transfer.status.phase == MoverPhase::Finished => {
            commit(kb, number, transfer)
        }
        // A receiver that restarts would write again.
        Stage::Committed if !kb.bindings.contains_key(&transfer.receiver()) => {
            end_migrations(kb, transfer, State::Done, "");
            kb.volumes.enter_stage(&kb.meta, number, Stage::Done);
        }
        Stage::Done if now_ms >= transfer.stage_since_ms + RETENTION_MS => {
            copies::expire_copies(kb, number, transfer)
        }
        Stage::RolledBack if kb.bindings.clusters_of(&transfer.movers).next().is_none() => {
            // The receiver may have made its volumes since the rollback.
            copies::discard_copies(kb, number, transfer);
            kb.volumes.remove_transfer(number);
        }
        _ => {}
    }
}

/// The reason why a transfer that is not committed must be rolled back.
fn transfer_failure(kb: &KnowledgeBase, number: u64, transfer: &Transfer) -> Option<String> {
    let (slot, now_ms) = (&transfer.request.slot, kb.meta.log_time_ms());
    if transfer.status.phase == MoverPhase::Failed {
        return Some(transfer.status.message.clone());
    }
    if kb.applications.transfer_members(slot) != transfer.slots
        || !transfer
            .slots
            .keys()
            .all(|it| crate::query::slots::activity(kb, it).is_transfer())
    {
        return Some("its service was changed, restarted or deleted meanwhile".to_owned());
    }
    if !transfer.is_restore() && !start::has_same_volumes(kb, transfer) {
        return Some("its volumes were changed or abandoned meanwhile".to_owned());
    }
    if let Some(reason) = target::broken_constraint(kb, transfer)
        .or_else(|| movers::mover_refusal(kb, transfer))
        .or_else(|| copies::copy_failure(kb, number, transfer))
    {
        return Some(reason);
    }
    let waited_ms = now_ms.saturating_sub(transfer.stage_since_ms);
    let grace_ms = transfer
        .slots
        .values()
        .map(|it| it.runtime.stop_grace_ms())
        .max()
        .unwrap_or(0);
    // A stop writes more than the last pass has seen.
    let pass_ms = u64::from(transfer.request.limits.max_pause_s) * 4_000;
    match transfer.stage {
        Stage::Copying => (now_ms >= transfer.heard_ms + SILENCE_MS).then(|| {
            format!(
                "the copy was silent for {} minutes: {}",
                SILENCE_MS / 60_000,
                movers::mover_wait(kb, transfer).unwrap_or_else(|| transfer.status.message.clone())
            )
        }),
        _ if transfer.status.phase == MoverPhase::Finished => None,
        stage => movers::lost_mover(kb, transfer).or_else(|| {
            let limit_ms = if stage == Stage::Stopping {
                grace_ms + 120_000
            } else {
                pass_ms
            };
            (waited_ms >= limit_ms).then(|| {
                format!(
                    "the pause lasted over {} s: try again with less load, or raise --max-pause",
                    limit_ms / 1_000
                )
            })
        }),
    }
}

/// The reason why the slots may not stop yet.
fn pause_obstacle(kb: &KnowledgeBase, number: u64, transfer: &Transfer) -> Option<String> {
    let hold = |slot: &Slot| {
        kb.bindings
            .live(slot)
            .filter(|(_, it)| kb.clusters.is_ready(it))?;
        Some(format!(
            "{slot} waits for its turn: {}",
            Pace::of(kb, &slot.service, kb.meta.log_time_ms())
                .way(slot)
                .err()?
        ))
    };
    movers::lost_mover(kb, transfer)
        .or_else(|| movers::mover_wait(kb, transfer))
        .or_else(|| {
            let is_awaited = !copies::is_copy_listed(kb, number, transfer);
            is_awaited.then(|| format!("{} has yet to list the new copy", transfer.to))
        })
        .or_else(|| {
            Some(format!(
                "{} still has its volumes",
                copies::other_user(kb, transfer)?
            ))
        })
        .or_else(|| transfer.slots.keys().find_map(hold))
}

fn show_progress(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
    let MoverStatus { phase, message } = &transfer.status;
    let progress = match transfer.stage {
        Stage::Copying if *phase == MoverPhase::CaughtUp || message.is_empty() => {
            pause_obstacle(kb, number, transfer)
        }
        Stage::Copying => movers::lost_mover(kb, transfer),
        Stage::Stopping => Some("the service stops".to_owned()),
        _ => (*phase != MoverPhase::Finished).then(|| "the final pass runs".to_owned()),
    };
    let progress = progress.as_ref().unwrap_or(message);
    for slot in transfer.slots.keys() {
        kb.bindings.set_progress(slot, progress);
    }
}

/// Starts the instances again that an expired lease has stopped, as the planner does outside transfers.
fn restart_fenced(kb: &mut KnowledgeBase, transfer: &Transfer) {
    let receiver = transfer.receiver();
    let checks = kb
        .applications
        .siblings(&receiver.service)
        .map(|it| it.slot(0));
    for slot in Vec::from_iter(transfer.slots.keys().cloned().chain(checks)) {
        if let Some((epoch, binding)) = kb
            .bindings
            .live(&slot)
            .filter(|(_, it)| it.phase == Phase::Stopped && kb.clusters.is_in_touch(it))
        {
            let cluster = binding.cluster.clone();
            if let Ok(admission) = admission::admit(kb, &slot, &cluster, Origin::Transfer) {
                slots::stop_binding(kb, &slot, epoch);
                let epoch = kb.meta.take_epoch();
                admission::insert_binding(kb, admission, epoch, BindingState::Active, None);
            }
        }
    }
}

fn commit(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
    copies::commit_copies(kb, number, transfer);
    if transfer.is_restore() {
        volumes::abandon_empty_volumes(kb, &transfer.request.slot, &transfer.to);
    }
    let _ = services::delete_application(kb, &transfer.movers);
    kb.volumes.enter_stage(&kb.meta, number, Stage::Committed);
}

/// The planner starts the slots again beside their data.
fn roll_back_transfer(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer, failure: &str) {
    if transfer.stage == Stage::Finishing && !transfer.is_restore() {
        copies::edit_copies(kb, transfer, |kb, it| {
            if data::is_on(kb, it, &transfer.from) {
                it.transfer = Some(number)
            }
        });
    }
    let _ = services::delete_application(kb, &transfer.movers);
    copies::discard_copies(kb, number, transfer);
    end_migrations(kb, transfer, State::RolledBack, failure);
    kb.volumes.enter_stage(&kb.meta, number, Stage::RolledBack);
}

fn end_migrations(kb: &mut KnowledgeBase, transfer: &Transfer, state: State, failure: &str) {
    for slot in transfer.slots.keys() {
        let mut migration = match crate::query::slots::activity(kb, slot) {
            Activity::Transferring(it) => it.clone(),
            Activity::Idle | Activity::Migrating(_) | Activity::Mover(_) => continue,
        };
        migration.copies_data = kb.meta.supports(Feature::Generations);
        (migration.state, migration.state_since_ms, migration.failure) =
            (state, kb.meta.log_time_ms(), failure.to_owned());
        if state == State::Done && !kb.clusters.is_lost(&migration.to) {
            migration.target = kb.meta.take_epoch();
            // Otherwise the planner binds it when it can.
            if let Ok(admission) = admission::admit(kb, slot, &migration.to, Origin::Transfer) {
                checks::bind_successor(kb, slot, &migration, admission);
            }
            slots::note_hand(
                &kb.meta,
                &mut kb.applications,
                &mut kb.recovery,
                slot,
                &migration,
            );
        }
        history::record_migration(kb, slot, &migration);
        kb.bindings.put_migration(slot, migration);
    }
}

/// Ends the transfers of a state that may have missed their commits. So no copy is deleted, and none is unlocked.
pub(super) fn forget_transfers(kb: &mut KnowledgeBase) {
    for transfer in kb
        .volumes
        .take_transfers()
        .into_values()
        .filter(|it| it.stage <= Stage::Committed)
    {
        let _ = services::delete_application(kb, &transfer.movers);
        end_migrations(
            kb,
            &transfer,
            State::RolledBack,
            "the leads were restored or recovered",
        );
    }
}
