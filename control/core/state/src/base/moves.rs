//! Moves that were decided together and begin a few at a time.
//!
//! ```text
//!  plan --PlanMoves--> KnowledgeBase::moves --Bind, StartMigration--> one after the other is taken out
//!                             '--DropMoves, Apply, Delete--> all of the application's are
//! ```
//!
//! A slot with a planned move counts as being in its target cluster and reserves capacity there. Slots joined by a
//! latency limit therefore pass every check as a group. Nothing is decided anew until the last move has begun.

use control_model::{
    name::{AppName, Name, Slot},
    placement::Decision,
};
use serde::{Deserialize, Serialize};

use super::KnowledgeBase;
use crate::{
    command::{Applied, Outcome, PlanMoves, Reason, Refusal},
    index::ObjectKey,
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

impl KnowledgeBase {
    pub(super) fn plan_moves(&mut self, plan: &PlanMoves) -> Outcome {
        let PlanMoves {
            application,
            generation,
            moves,
        } = plan;
        if let Some((slot, _)) = self.planned(application).next() {
            return Err(Refusal::Migrating(slot.clone()));
        }
        for (slot, planned) in moves {
            if slot.service.app() != *application {
                return Err(Refusal::UnknownService(slot.service.clone()));
            }
            self.wanted(slot, *generation)?;
            if self.migrating(slot).is_some() {
                return Err(Refusal::Migrating(slot.clone()));
            }
            let current = self.live(slot).map(|(epoch, _)| epoch);
            if current != planned.source {
                return Err(Refusal::StaleEpoch {
                    slot: slot.clone(),
                    current,
                    named: planned.source,
                });
            }
        }
        let since_ms = self.log_time_ms;
        let moves = moves.iter().map(|(slot, planned)| {
            let planned = PlannedMove {
                since_ms,
                ..planned.clone()
            };
            (slot.clone(), planned)
        });
        self.moves.extend(moves);
        self.mark(ObjectKey::Application(application.clone()));
        Ok(Applied::Changed)
    }

    /// Drops all moves that were planned together with that of `slot`.
    pub(super) fn drop_moves(&mut self, slot: &Slot) -> Outcome {
        if !self.moves.contains_key(slot) {
            return Err(Refusal::NotMigrating(slot.clone()));
        }
        self.forget_moves(&slot.service.app());
        Ok(Applied::Changed)
    }

    pub(super) fn forget_moves(&mut self, application: &AppName) {
        let slots: Vec<Slot> = self
            .planned(application)
            .map(|(slot, _)| slot.clone())
            .collect();
        for slot in &slots {
            self.moves.remove(slot);
        }
        if !slots.is_empty() {
            self.mark(ObjectKey::Application(application.clone()));
        }
    }

    /// The moves of an application that are planned and have not begun.
    pub fn planned(&self, application: &AppName) -> impl Iterator<Item = (&Slot, &PlannedMove)> {
        let first = application.service(&Name::least()).slot(0);
        let moves = self.moves.range(first..);
        moves.take_while(move |(slot, _)| slot.service.is_of(application))
    }
}
