//! The part that holds the records of volumes. It reads no other part.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    host::NodePath,
    name::{AppName, Name, Slot},
    volume::VolumeId,
};

pub(crate) use self::{
    record::Mounted,
    transfer::{SENDER, name},
};
pub use self::{
    record::{Objection, VolumeRecord, VolumeState},
    transfer::{Host, Stage, StartTransfer, Transfer},
};
use crate::{log_time::log_times, marks::ObjectKey, part::part};

mod claims;
mod copies;
mod record;
mod transfer;

part! {
    /// The copies of volumes, the claims on them, and their transfers.
    pub struct Volumes {
        /// The copies of each slot's volumes; without empty entries.
        volumes: BTreeMap<Slot, Vec<VolumeRecord>>,
        /// The directory of each claim, by application. It stays the same when services come and go.
        claims: BTreeMap<AppName, BTreeMap<Name, VolumeId>>,
        /// By number, which is an epoch.
        transfers: BTreeMap<u64, Arc<Transfer>>,
    }
    deref volumes: BTreeMap<Slot, Vec<VolumeRecord>>;
}

log_times! { Volumes: transfers; }

impl Volumes {
    /// Adds the `present` claims to those of a backup, which win.
    pub(crate) fn merge_claims(&mut self, present: &Self) {
        for (app, claims) in &present.claims {
            // The restored templates name the backup's directories.
            let restored = self.claims.entry(app.clone()).or_default();
            *restored = claims
                .clone()
                .into_iter()
                .chain(std::mem::take(restored))
                .collect();
        }
        self.marks.reindex();
    }

    /// The copies of a slot's volumes.
    #[must_use]
    pub fn volumes_of(&self, slot: &Slot) -> &[VolumeRecord] {
        self.volumes.get(slot).map_or(&[], Vec::as_slice)
    }

    /// All copies of volumes on a node.
    pub fn volumes_on<'a>(
        &'a self,
        path: &'a NodePath,
    ) -> impl Iterator<Item = (&'a Slot, &'a VolumeRecord)> {
        let volumes = self.volumes_in(&path.cluster);
        volumes.filter(|(_, record)| record.node == path.node)
    }

    /// The volumes that the agent of `cluster` must delete, on all its hosts.
    #[must_use]
    pub fn volumes_to_delete(&self, cluster: &Name) -> Vec<VolumeId> {
        self.volumes_in(cluster)
            .filter(|(slot, record)| {
                record.is_deleted_by_name() && !self.has_kept_twin(slot, record)
            })
            .map(|(slot, record)| VolumeId::of(slot, &record.name))
            .collect()
    }

    pub(crate) fn has_kept_twin(&self, slot: &Slot, record: &VolumeRecord) -> bool {
        let mut twins = self.volumes_of(slot).iter().filter(|it| {
            (&it.name, &it.cluster, &it.host_path)
                == (&record.name, &record.cluster, &record.host_path)
        });
        twins.any(|it| it.state != VolumeState::Deleting && !it.is_aside())
    }

    /// All copies of volumes in a cluster.
    pub fn volumes_in<'a>(
        &'a self,
        cluster: &'a Name,
    ) -> impl Iterator<Item = (&'a Slot, &'a VolumeRecord)> {
        let all = self.volumes.iter();
        all.flat_map(|(slot, records)| records.iter().map(move |record| (slot, record)))
            .filter(move |(_, record)| record.cluster == *cluster)
    }

    /// Returns the records before, unless they are the same.
    pub(crate) fn put_records(
        &mut self,
        slot: &Slot,
        records: Vec<VolumeRecord>,
    ) -> Option<Vec<VolumeRecord>> {
        if self.volumes_of(slot) == records {
            return None;
        }
        let before = self.volumes.remove(slot).unwrap_or_default();
        for record in before.iter().chain(&records) {
            self.marks.touch_cluster(&record.cluster);
        }
        if !records.is_empty() {
            self.volumes.insert(slot.clone(), records);
        }
        self.marks.touch_facts();
        self.marks.mark(ObjectKey::Application(slot.service.app()));
        Some(before)
    }

    /// Puts records in the place of a backup's.
    pub(crate) fn replace_records(&mut self, slot: &Slot, records: Vec<VolumeRecord>) {
        self.volumes.insert(slot.clone(), records);
        self.marks.reindex();
    }
}
