//! The leads' orders about copies of volumes that are no slot's data, divided among the hosts.

use std::collections::BTreeMap;

use control_api::stream::Assignments;
use control_model::{copy_order::Retirement, volume::VolumeId};

#[derive(Debug, Default)]
pub(super) struct OldCopies {
    delete_everywhere: Vec<VolumeId>,
    delete: BTreeMap<String, Vec<VolumeId>>,
    retire: BTreeMap<String, Vec<Retirement>>,
}

impl OldCopies {
    pub(super) fn of(orders: &Assignments) -> Self {
        Self {
            delete_everywhere: orders.delete_volumes.clone(),
            delete: orders.delete_copies.clone(),
            retire: orders.retirements.clone(),
        }
    }

    /// For the host of these nodes.
    pub(super) fn deletions(&self, nodes: &[&str]) -> Vec<VolumeId> {
        let own = nodes.iter().filter_map(|it| self.delete.get(*it)).flatten();
        self.delete_everywhere.iter().chain(own).cloned().collect()
    }

    /// For the host of these nodes.
    pub(super) fn retirements(&self, nodes: &[&str]) -> Vec<Retirement> {
        let own = nodes.iter().filter_map(|it| self.retire.get(*it));
        own.flatten().cloned().collect()
    }
}
