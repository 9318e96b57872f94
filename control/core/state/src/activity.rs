//! A slot's activity, which says who may change its bindings.

use control_model::{feature::Feature, name::Slot};

use crate::{
    base::KnowledgeBase,
    command::Refusal,
    migration::{Migration, State},
    transfer::Transfer,
};

/// A slot has one at a time. Callers match all variants, so that a new one cannot be overlooked.
#[derive(Clone, Copy, Debug)]
pub enum Activity<'a> {
    /// The planner and users may bind or move it.
    Idle,
    /// It is being replaced or moved without data, by the events of [`crate::migration`].
    Migrating(&'a Migration),
    /// A [transfer](crate::transfer) moves or restores its volumes, and alone stops and starts it. That may take hours.
    Transferring(&'a Migration),
    /// It belongs to this transfer, which starts it, ends it and reports its failures.
    Mover(&'a Transfer),
}

impl KnowledgeBase {
    #[must_use]
    pub fn activity(&self, slot: &Slot) -> Activity<'_> {
        match self.migrating(slot) {
            Some(it) if it.state == State::Copying => Activity::Transferring(it),
            Some(it) => Activity::Migrating(it),
            None if self.transfers.is_empty() => Activity::Idle,
            None => match self.transfer_by(&slot.service.app()) {
                Some((_, transfer)) => Activity::Mover(transfer),
                None => Activity::Idle,
            },
        }
    }

    /// Checks that another activity may begin.
    ///
    /// # Errors
    /// If the slot has one.
    pub fn check_idle(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.activity(slot) {
            _ if self.is_relearning() => Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: match self.awaits_restore() {
                    true => "waits for the leads, which have started empty: run weft restore first",
                    false => {
                        "waits until the clusters have told the leads what they run: try again, or drain a cluster that is gone for good"
                    }
                }
                .to_owned(),
            }),
            Activity::Migrating(_) | Activity::Transferring(_) => {
                Err(Refusal::Migrating(slot.clone()))
            }
            Activity::Mover(transfer) if self.supports(Feature::Generations) => {
                Err(Refusal::WrongEvent {
                    slot: slot.clone(),
                    problem: format!(
                        "is a mover of {}: weft migrate --cancel ends that move",
                        transfer.request.slot
                    ),
                })
            }
            Activity::Idle | Activity::Mover(_) => Ok(()),
        }
    }
}

impl Activity<'_> {
    #[must_use]
    pub fn is_transfer(self) -> bool {
        match self {
            Self::Transferring(_) => true,
            Self::Idle | Self::Migrating(_) | Self::Mover(_) => false,
        }
    }

    #[must_use]
    pub fn is_mover(self) -> bool {
        match self {
            Self::Mover(_) => true,
            Self::Idle | Self::Migrating(_) | Self::Transferring(_) => false,
        }
    }
}
