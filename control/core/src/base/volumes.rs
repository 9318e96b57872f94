//! Commands about volumes, and the records that bindings leave ([`crate::volume`]).

use std::collections::BTreeMap;

use super::KnowledgeBase;
use crate::{
    command::{Applied, Outcome},
    name::{Name, Slot},
    volume::{VolumeRecord, VolumeReport, VolumeState},
};

impl KnowledgeBase {
    pub(super) fn report_volumes(&mut self, cluster: &Name, reports: &[VolumeReport]) -> Outcome {
        let changed = self.reported_volumes(cluster, reports);
        if changed.is_empty() {
            return Ok(Applied::Unchanged);
        }
        for (slot, records) in changed {
            self.put_volumes(&slot, records);
        }
        Ok(Applied::Changed)
    }

    /// The new records of the slots that an agent's complete list of volumes changes.
    pub(crate) fn reported_volumes(
        &self,
        cluster: &Name,
        reports: &[VolumeReport],
    ) -> BTreeMap<Slot, Vec<VolumeRecord>> {
        let mut sizes: BTreeMap<Slot, BTreeMap<&Name, u64>> = BTreeMap::new();
        for (slot, _) in self.volumes_in(cluster) {
            sizes.entry(slot.clone()).or_default();
        }
        for report in reports {
            if let Some(slot) = report.id.slot() {
                let volumes = sizes.entry(slot).or_default();
                volumes.insert(&report.id.name, report.bytes);
            }
        }
        let changed = sizes.into_iter().filter_map(|(slot, sizes)| {
            let before = self.volumes_of(&slot);
            let after = measured(before.to_vec(), cluster, sizes);
            (after != before).then_some((slot, after))
        });
        changed.collect()
    }

    /// Replaces a slot's records, and marks the assignments and placement that depend on them.
    fn put_volumes(&mut self, slot: &Slot, records: Vec<VolumeRecord>) {
        if self.volumes_of(slot) == records {
            return;
        }
        let before = self.volumes.remove(slot).unwrap_or_default();
        for record in before.iter().chain(&records) {
            self.lookup.touch_cluster(&record.cluster);
        }
        if !records.is_empty() {
            self.volumes.insert(slot.clone(), records);
        }
        self.lookup.touch_facts(self.index);
        self.lookup.touch_standing(self.index);
    }
}

/// A slot's records after the agent of `cluster` has listed `sizes`. A slot's data stays on record when it goes missing.
fn measured(
    mut records: Vec<VolumeRecord>,
    cluster: &Name,
    mut sizes: BTreeMap<&Name, u64>,
) -> Vec<VolumeRecord> {
    records.retain_mut(|record| {
        if record.cluster != *cluster {
            return true;
        }
        let bytes = sizes.remove(&record.name);
        if record.host_path.is_some() {
            return true;
        }
        record.bytes = bytes;
        record.is_used |= bytes.is_some_and(|bytes| bytes > 0);
        bytes.is_some() || matches!(record.state, VolumeState::Current | VolumeState::Released)
    });
    records.extend(sizes.into_iter().map(|(name, bytes)| VolumeRecord {
        name: name.clone(),
        cluster: cluster.clone(),
        state: VolumeState::Found,
        host_path: None,
        bytes: Some(bytes),
        is_used: bytes > 0,
    }));
    records
}
