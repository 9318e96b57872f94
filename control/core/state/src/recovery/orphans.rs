//! Orphans: instances that a cluster runs and the leads have no binding for.
//!
//! One whose slot a goal has is adopted, unless another instance serves that slot: of two that serve, the higher epoch wins.
//! Any other keeps running, and is listed until a user applies or deletes its application.

use control_model::{
    name::{Name, Slot},
    report::InstanceReport,
};
use serde::{Deserialize, Serialize};

use super::Recovery;

/// The most slots with orphans, which bounds what agents can make the leads store.
const MAX_SLOTS: usize = 250_000;
const MAX_PER_SLOT: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphan {
    pub cluster: Name,
    /// Log time of its first report.
    pub since_ms: u64,
    pub report: InstanceReport,
}

impl Recovery {
    pub fn orphans(&self) -> impl Iterator<Item = (&Slot, &Orphan)> {
        let all = self.state.orphans.iter();
        all.flat_map(|(slot, orphans)| orphans.iter().map(move |it| (slot, it)))
    }

    pub(crate) fn take_orphan(
        &mut self,
        cluster: &Name,
        slot: &Slot,
        epoch: u64,
    ) -> Option<Orphan> {
        let orphans = self.state.orphans.get_mut(slot)?;
        let is_it = |it: &mut Orphan| it.cluster == *cluster && it.report.id.epoch == epoch;
        let orphan = orphans.extract_if(.., is_it).next();
        if orphans.is_empty() {
            self.state.orphans.remove(slot);
        }
        orphan
    }

    /// Takes these orphans off the list, and returns them with the highest epoch first.
    pub(crate) fn take_orphans(
        &mut self,
        pick: impl Fn(&Slot, &Orphan) -> bool,
    ) -> Vec<(Slot, Orphan)> {
        let mut taken = Vec::new();
        self.state.orphans.retain(|slot, orphans| {
            let picked = orphans.extract_if(.., |it| pick(slot, it));
            taken.extend(picked.map(|it| (slot.clone(), it)));
            !orphans.is_empty()
        });
        taken.sort_by_key(|(_, it)| std::cmp::Reverse(it.report.id.epoch));
        taken
    }

    pub(crate) fn list_orphan(&mut self, slot: &Slot, orphan: Orphan) {
        if self.state.orphans.len() < MAX_SLOTS {
            let orphans = self.state.orphans.entry(slot.clone()).or_default();
            orphans.push(orphan);
            orphans.sort_by_key(|it| std::cmp::Reverse(it.report.id.epoch));
            orphans.truncate(MAX_PER_SLOT);
        }
    }
}
