//! Moves that were decided together and begin a few at a time.
//!
//! ```text
//!  plan --PlanMoves--> Bindings::moves --Bind, StartMigration--> one after the other is taken out
//!                        '--DropMoves, Apply, Delete--> all of the application's are
//! ```
//!
//! A slot with a planned move counts as being in its target cluster and reserves capacity there. Slots joined by a
//! latency limit therefore pass every check as a group. Nothing is decided anew until the last move has begun.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, Slot},
    placement::Decision,
};
use serde::{Deserialize, Serialize};

use super::{Bindings, migration::Reason};
use crate::{
    marks::ObjectKey,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
};

/// A move that is decided and waits for its turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    /// The live binding that it leaves; `None` for a slot that is bound nowhere.
    pub source: Option<u64>,
    pub to: Name,
    pub reason: Reason,
    pub decision: Decision,
    /// Log time at which it was planned.
    #[serde(default)]
    pub since_ms: u64,
}

impl Bindings {
    pub(crate) fn add_moves(
        &mut self,
        meta: &Meta,
        application: &AppName,
        moves: &BTreeMap<Slot, PlannedMove>,
    ) {
        let since_ms = meta.log_time_ms();
        let moves = moves.iter().map(|(slot, planned)| {
            let planned = PlannedMove {
                since_ms,
                ..planned.clone()
            };
            (slot.clone(), planned)
        });
        self.moves.extend(moves);
        self.marks.mark(ObjectKey::Application(application.clone()));
    }

    /// Drops all moves that were planned together with that of `slot`.
    pub(crate) fn drop_moves(&mut self, slot: &Slot) -> Outcome {
        if !self.moves.contains_key(slot) {
            return Err(Refusal::NotMigrating(slot.clone()));
        }
        self.forget_moves(&slot.service.app());
        Ok(Applied::Changed)
    }

    pub(crate) fn forget_moves(&mut self, application: &AppName) {
        let slots: Vec<Slot> = self
            .planned(application)
            .map(|(slot, _)| slot.clone())
            .collect();
        for slot in &slots {
            self.moves.remove(slot);
        }
        if !slots.is_empty() {
            self.marks.mark(ObjectKey::Application(application.clone()));
        }
    }

    /// The moves of an application that are planned and have not begun.
    pub fn planned(&self, application: &AppName) -> impl Iterator<Item = (&Slot, &PlannedMove)> {
        let first = application.service(&Name::least()).slot(0);
        let moves = self.moves.range(first..);
        moves.take_while(move |(slot, _)| slot.service.is_of(application))
    }

    /// Removes the slot's planned move, which its next binding carries out.
    pub(crate) fn take_move(&mut self, slot: &Slot) -> Option<PlannedMove> {
        self.moves.remove(slot)
    }

    /// Undoes [`Self::take_move`].
    pub(crate) fn put_back_move(&mut self, slot: &Slot, planned: PlannedMove) {
        self.moves.insert(slot.clone(), planned);
    }
}
