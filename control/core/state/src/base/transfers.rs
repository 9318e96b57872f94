//! Advances [transfers](crate::transfer) after each log entry.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    mover::{MoverPhase, MoverStatus},
    name::Slot,
    report::Phase,
    table::BindingState,
    text::shortened,
};

use super::{KnowledgeBase, admission::Origin};
use crate::{
    activity::Activity,
    command::{Applied, Outcome, Refusal},
    index::ObjectKey,
    migration::State,
    transfer::{Stage, Transfer},
    update::Pace,
};

mod copies;
mod movers;
mod start;
mod target;

/// The time for which a copy waits for movers that are silent, or have yet to start.
const SILENCE_MS: u64 = 600_000;
/// The time for which the old copies stay.
const RETENTION_MS: u64 = 86_400_000;
const MAX_MESSAGE_BYTES: usize = 1_000;

impl KnowledgeBase {
    pub(super) fn report_transfer(&mut self, number: u64, status: &MoverStatus) -> Outcome {
        let Some(transfer) = self
            .transfers
            .get_mut(&number)
            .filter(|it| it.stage < Stage::Committed)
            .map(Arc::make_mut)
        else {
            return Ok(Applied::Unchanged);
        };
        transfer.heard_ms = self.log_time_ms;
        transfer.status = match status.phase {
            MoverPhase::Finished if transfer.stage != Stage::Finishing => MoverStatus {
                phase: MoverPhase::Failed,
                message: "the final pass ran before the service had stopped".to_owned(),
            },
            phase => MoverStatus {
                phase,
                message: shortened(&status.message, MAX_MESSAGE_BYTES).into_owned(),
            },
        };
        Ok(Applied::Changed)
    }

    pub(super) fn cancel_transfer(&mut self, slot: &Slot) -> Outcome {
        match self
            .transfer_of(slot)
            .map(|(number, it)| (number, it.clone()))
        {
            Some((number, transfer)) if transfer.stage < Stage::Committed => {
                self.roll_back_transfer(number, &transfer, "it was cancelled")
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

    pub(super) fn advance_transfers(&mut self) {
        for number in Vec::from_iter(self.transfers.keys().copied()) {
            while let Some(transfer) = self.transfers.get(&number).cloned() {
                self.advance_transfer(number, &transfer);
                self.settle();
                if self
                    .transfers
                    .get(&number)
                    .is_some_and(|it| it.stage == transfer.stage)
                {
                    break;
                }
            }
        }
    }

    fn advance_transfer(&mut self, number: u64, transfer: &Transfer) {
        let now_ms = self.log_time_ms;
        if transfer.stage < Stage::Committed {
            if let Some(failure) = self.transfer_failure(number, transfer) {
                return self.roll_back_transfer(number, transfer, &failure);
            }
            self.show_progress(number, transfer);
        }
        let mut slots = transfer.slots.keys();
        match transfer.stage {
            Stage::Copying
                if transfer.status.phase == MoverPhase::CaughtUp
                    && self.pause_obstacle(number, transfer).is_none() =>
            {
                for slot in slots {
                    self.begin_gap(slot);
                    for (slot, epoch) in self.bindings_at(slot.clone()..=slot.clone()) {
                        self.stop_binding(&slot, epoch);
                    }
                }
                self.enter_stage(number, Stage::Stopping);
            }
            Stage::Copying => self.restart_fenced(transfer),
            Stage::Stopping
                if slots
                    .all(|it| !self.slots.contains_key(it) && self.fence_wait(it, now_ms) == 0) =>
            {
                self.enter_stage(number, Stage::Finishing)
            }
            Stage::Finishing if transfer.status.phase == MoverPhase::Finished => {
                self.commit(number, transfer)
            }
            // A receiver that restarts would write again.
            Stage::Committed if !self.slots.contains_key(&transfer.receiver()) => {
                self.end_migrations(transfer, State::Done, "");
                self.enter_stage(number, Stage::Done);
            }
            Stage::Done if now_ms >= transfer.stage_since_ms + RETENTION_MS => {
                self.expire_copies(number, transfer)
            }
            Stage::RolledBack if self.clusters_of(&transfer.movers).next().is_none() => {
                // The receiver may have made its volumes since the rollback.
                self.discard_copies(number, transfer);
                self.transfers.remove(&number);
            }
            _ => {}
        }
    }

    fn enter_stage(&mut self, number: u64, stage: Stage) {
        if let Some(transfer) = self.transfers.get_mut(&number).map(Arc::make_mut) {
            (transfer.stage, transfer.stage_since_ms) = (stage, self.log_time_ms);
            self.lookup.touch_cluster(&transfer.from.cluster);
        }
    }

    /// The reason why a transfer that is not committed must be rolled back.
    fn transfer_failure(&self, number: u64, transfer: &Transfer) -> Option<String> {
        let (slot, now_ms) = (&transfer.request.slot, self.log_time_ms);
        if transfer.status.phase == MoverPhase::Failed {
            return Some(transfer.status.message.clone());
        }
        if self.transfer_members(slot) != transfer.slots
            || !transfer
                .slots
                .keys()
                .all(|it| self.activity(it).is_transfer())
        {
            return Some("its service was changed, restarted or deleted meanwhile".to_owned());
        }
        if !transfer.is_restore() && !self.has_same_volumes(transfer) {
            return Some("its volumes were changed or abandoned meanwhile".to_owned());
        }
        if let Some(reason) = self
            .broken_constraint(transfer)
            .or_else(|| self.mover_refusal(transfer))
            .or_else(|| self.copy_failure(number, transfer))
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
                format!("the copy was silent for {} minutes: {}", SILENCE_MS / 60_000, self.mover_wait(transfer).unwrap_or_else(|| transfer.status.message.clone()))
            }),
            _ if transfer.status.phase == MoverPhase::Finished => None,
            stage => self.lost_mover(transfer).or_else(|| {
                let limit_ms = if stage == Stage::Stopping { grace_ms + 120_000 } else { pass_ms };
                (waited_ms >= limit_ms).then(|| format!("the pause lasted over {} s: try again with less load, or raise --max-pause", limit_ms / 1_000))
            }),
        }
    }

    /// The reason why the slots may not stop yet.
    fn pause_obstacle(&self, number: u64, transfer: &Transfer) -> Option<String> {
        let hold = |slot: &Slot| {
            self.live(slot).filter(|(_, it)| self.is_ready(it))?;
            Some(format!(
                "{slot} waits for its turn: {}",
                Pace::of(self, &slot.service, self.log_time_ms)
                    .way(slot)
                    .err()?
            ))
        };
        self.lost_mover(transfer)
            .or_else(|| self.mover_wait(transfer))
            .or_else(|| {
                let is_awaited = !self.is_copy_listed(number, transfer);
                is_awaited.then(|| format!("{} has yet to list the new copy", transfer.to))
            })
            .or_else(|| {
                Some(format!(
                    "{} still has its volumes",
                    self.other_user(transfer)?
                ))
            })
            .or_else(|| transfer.slots.keys().find_map(hold))
    }

    fn show_progress(&mut self, number: u64, transfer: &Transfer) {
        let MoverStatus { phase, message } = &transfer.status;
        let progress = match transfer.stage {
            Stage::Copying if *phase == MoverPhase::CaughtUp || message.is_empty() => {
                self.pause_obstacle(number, transfer)
            }
            Stage::Copying => self.lost_mover(transfer),
            Stage::Stopping => Some("the service stops".to_owned()),
            _ => (*phase != MoverPhase::Finished).then(|| "the final pass runs".to_owned()),
        };
        let progress = progress.as_ref().unwrap_or(message);
        for slot in transfer.slots.keys() {
            if let Some(migration) = self
                .migrations
                .get_mut(slot)
                .filter(|it| it.progress != *progress)
            {
                migration.progress.clone_from(progress);
                self.mark(ObjectKey::Migration(slot.clone()));
            }
        }
    }

    /// Starts the instances again that an expired lease has stopped, as the planner does outside transfers.
    fn restart_fenced(&mut self, transfer: &Transfer) {
        let receiver = transfer.receiver();
        let checks = self.siblings(&receiver.service).map(|it| it.slot(0));
        for slot in Vec::from_iter(transfer.slots.keys().cloned().chain(checks)) {
            if let Some((epoch, binding)) = self
                .live(&slot)
                .filter(|(_, it)| it.phase == Phase::Stopped && self.is_in_touch(it))
            {
                let cluster = binding.cluster.clone();
                if let Ok(admission) = self.admit(&slot, &cluster, Origin::Transfer) {
                    self.stop_binding(&slot, epoch);
                    let epoch = self.take_epoch();
                    self.insert_binding(admission, epoch, BindingState::Active, None);
                }
            }
        }
    }

    fn commit(&mut self, number: u64, transfer: &Transfer) {
        self.commit_copies(number, transfer);
        if transfer.is_restore() {
            self.abandon_empty_volumes(&transfer.request.slot, &transfer.to);
        }
        let _ = self.delete_application(&transfer.movers);
        self.enter_stage(number, Stage::Committed);
    }

    /// The planner starts the slots again beside their data.
    fn roll_back_transfer(&mut self, number: u64, transfer: &Transfer, failure: &str) {
        if transfer.stage == Stage::Finishing && !transfer.is_restore() {
            self.edit_copies(transfer, |kb, it| {
                if kb.is_on(it, &transfer.from) {
                    it.transfer = Some(number)
                }
            });
        }
        let _ = self.delete_application(&transfer.movers);
        self.discard_copies(number, transfer);
        self.end_migrations(transfer, State::RolledBack, failure);
        self.enter_stage(number, Stage::RolledBack);
    }

    fn end_migrations(&mut self, transfer: &Transfer, state: State, failure: &str) {
        for slot in transfer.slots.keys() {
            let mut migration = match self.activity(slot) {
                Activity::Transferring(it) => it.clone(),
                Activity::Idle | Activity::Migrating(_) | Activity::Mover(_) => continue,
            };
            migration.copies_data = self.supports(Feature::Generations);
            (migration.state, migration.state_since_ms, migration.failure) =
                (state, self.log_time_ms, failure.to_owned());
            if state == State::Done && !self.is_lost(&migration.to) {
                migration.target = self.take_epoch();
                // Otherwise the planner binds it when it can.
                if let Ok(admission) = self.admit(slot, &migration.to, Origin::Transfer) {
                    self.bind_successor(slot, &migration, admission);
                }
                self.note_hand(slot, &migration);
            }
            self.record_migration(slot, &migration);
            self.migrations.insert(slot.clone(), migration);
            self.mark(ObjectKey::Migration(slot.clone()));
        }
    }

    /// Ends the transfers of a state that may have missed their commits. So no copy is deleted, and none is unlocked.
    pub(super) fn forget_transfers(&mut self) {
        for transfer in std::mem::take(&mut self.transfers)
            .into_values()
            .filter(|it| it.stage <= Stage::Committed)
        {
            let _ = self.delete_application(&transfer.movers);
            self.end_migrations(
                &transfer,
                State::RolledBack,
                "the leads were restored or recovered",
            );
        }
    }
}
