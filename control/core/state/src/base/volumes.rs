//! Commands about volumes, and the records that bindings leave ([`crate::volume`]).

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    feature::Feature,
    goal::runtime::Volume,
    host::NodePath,
    name::{Atom, Name, ServiceName, Slot, is_node_name},
    placement::Reservation,
    report::Phase,
    table::BindingState,
    volume::VolumeReport,
};

use self::records::{Sizes, leave_node, measured, settle_in};
use super::{Binding, KnowledgeBase, Template};
use crate::{
    command::{Applied, Outcome, Reason, Refusal, StartMigration},
    eligibility::Unfit,
    index::ObjectKey,
    migration::State,
    volume::{VolumeRecord, VolumeState},
};

mod records;

impl KnowledgeBase {
    /// Makes `cluster` the place of the volumes that an instance with `template` mounts.
    pub(super) fn record_volumes(&mut self, slot: &Slot, cluster: &Name, template: &Template) {
        if !self.supports(Feature::Volumes) || template.runtime.volumes.is_empty() {
            return;
        }
        let mut records = self.volumes_of(slot).to_vec();
        for volume in template.runtime.local_volumes() {
            leave_node(&mut records, volume, cluster);
            settle_in(&mut records, volume, cluster);
        }
        self.put_volumes(slot, records);
    }

    /// Gives new volumes to the bindings that wait for a node whose data is abandoned. They are on no node, so no drain
    /// replaces them.
    pub(super) fn stop_awaiting_volumes(&mut self, path: &NodePath) {
        let waits = |it: &&Arc<Binding>| {
            matches!(it.state, BindingState::Active | BindingState::Probing)
                && it.cluster == path.cluster
                && it.node.is_empty()
        };
        let waiting = self.volumes_on(path).filter_map(|(slot, _)| {
            let binding = self.slots.get(slot)?.values().find(waits)?;
            Some((slot.clone(), binding.clone()))
        });
        for (slot, binding) in waiting.collect::<Vec<_>>() {
            self.record_volumes(&slot, &binding.cluster, &binding.template);
        }
    }

    /// Makes a binding's node the place of the volumes that it has run on.
    pub(super) fn locate_volumes(&mut self, slot: &Slot, epoch: u64) {
        let binding = self.slots.get(slot).and_then(|it| it.get(&epoch));
        let binding = binding.filter(|it| {
            matches!(it.state, BindingState::Active | BindingState::Probing) && !it.node.is_empty()
        });
        let (Some(binding), Some(before)) = (binding, self.volumes.get(slot)) else {
            return;
        };
        let is_left = |it: &VolumeRecord| {
            !it.is_home() && it.node == binding.node && it.is_mounted_by(binding)
        };
        // Its replacement has begun with new volumes.
        if self.is_on_drained_node(binding) && before.iter().any(is_left) {
            return;
        }
        let has_run =
            binding.endpoint.is_some() || matches!(binding.phase, Phase::Ready | Phase::Completed);
        let mut records = before.clone();
        for record in records
            .iter_mut()
            .filter(|it| it.is_home() && it.is_mounted_by(binding))
        {
            if has_run || record.is_used && record.node.is_empty() {
                record.node = binding.node.clone();
            }
        }
        // A node has one directory for each volume.
        records.retain(|it| !has_run || !is_left(it));
        self.put_volumes(slot, records);
    }

    /// Takes the slots that have no record yet to be with their data: after an upgrade or a restore.
    pub(super) fn record_running_volumes(&mut self) {
        if !self.supports(Feature::Volumes) {
            return;
        }
        let is_unknown = |slot: &&Slot| !self.volumes_of(slot).iter().any(VolumeRecord::is_home);
        let mut places = Vec::new();
        for slot in self.slots.keys().filter(is_unknown) {
            // The oldest copy has the data while a slot stops before it moves.
            let any = self.slots[slot].values().next().map(|it| &**it);
            let binding = self.live(slot).map(|(_, it)| it).or(any);
            let has_volumes = |it: &&Binding| it.template.runtime.local_volumes().next().is_some();
            if let Some(binding) = binding
                .filter(has_volumes)
                .filter(|it| it.phase != Phase::Refused)
            {
                places.push((slot.clone(), binding.clone()));
            }
        }
        for (slot, binding) in places {
            self.record_volumes(&slot, &binding.cluster, &binding.template);
            // Older agents report no sizes, so an instance that is unready now must count as having data too.
            let has_run = binding.phase != Phase::Starting || binding.endpoint.is_some();
            let phase = if has_run { Phase::Ready } else { binding.phase };
            self.note_volume_use(&slot, &binding, phase);
            self.locate_live_volumes(&slot);
            if self
                .migrating(&slot)
                .is_some_and(|it| it.state == State::Starting)
            {
                self.cancel_migration(
                    &slot,
                    "an instance with volumes stops before the next starts",
                );
            }
        }
    }

    /// Records the volumes that a service's instances already have and that its new template calls local.
    pub(super) fn record_mounted_volumes(&mut self, name: &ServiceName) {
        let Some(template) = self.services.get(name).map(|it| it.template.clone()) else {
            return;
        };
        for volume in template.runtime.local_volumes() {
            let slots = self.slots.range(name.slots()).map(|(slot, _)| slot.clone());
            for slot in slots.collect::<Vec<_>>() {
                let mut records = self.volumes_of(&slot).to_vec();
                let is_same =
                    |it: &Volume| (&it.name, &it.host_path) == (&volume.name, &volume.host_path);
                if let Some((_, binding)) = self.live(&slot)
                    && binding.phase != Phase::Refused
                    && binding.template.runtime.volumes.iter().any(is_same)
                    && !records.iter().any(|it| it.is_of(volume) && it.is_home())
                {
                    let record = settle_in(&mut records, volume, &binding.cluster);
                    record.is_used |= volume.host_path.is_some();
                    record.node = binding.node.clone();
                    self.put_volumes(&slot, records);
                }
            }
        }
    }

    fn locate_live_volumes(&mut self, slot: &Slot) {
        if let Some((epoch, _)) = self.live(slot) {
            self.locate_volumes(slot, epoch);
        }
    }

    /// Notes that an instance has run on its volumes, or frees a slot that its first cluster refused.
    pub(super) fn note_volume_use(&mut self, slot: &Slot, binding: &Binding, phase: Phase) {
        let Some(mut records) = self.volumes.get(slot).cloned() else {
            return;
        };
        let is_mounted = |it: &VolumeRecord| it.is_mounted_by(binding);
        match phase {
            Phase::Ready | Phase::Completed => {
                for record in records.iter_mut().filter(|it| is_mounted(it)) {
                    record.is_used = true;
                }
            }
            // With copies elsewhere, a user chose this cluster.
            Phase::Refused if records.iter().all(|it| it.cluster == binding.cluster) => {
                records.retain(|it| it.is_used || !is_mounted(it));
            }
            _ => return,
        }
        self.put_volumes(slot, records);
    }

    /// Takes the present's records into a restored state: they are newer than the backup's.
    pub(super) fn merge_volumes(&mut self, present: &Self) {
        for (slot, records) in &present.volumes {
            if records.iter().any(VolumeRecord::is_home) || !self.volumes.contains_key(slot) {
                self.volumes.insert(slot.clone(), records.clone());
            }
        }
    }

    pub(super) fn abandon_volumes(&mut self, cluster: &Name) -> Outcome {
        let drained = self.drain_cluster(cluster, true)?;
        let is_changed = self.change_volumes_in(cluster, VolumeState::abandoned);
        Ok(if is_changed {
            Applied::Changed
        } else {
            drained
        })
    }

    /// Withdraws the permission to leave a cluster's volumes behind.
    pub(super) fn keep_volumes(&mut self, cluster: &Name) {
        self.change_volumes_in(cluster, VolumeState::kept);
    }

    /// Drops the records of a cluster that leaves the mesh, except of data that no user has abandoned.
    pub(super) fn forget_volumes(&mut self, cluster: &Name) {
        self.change_volumes_in(cluster, |state| {
            matches!(state, VolumeState::Current | VolumeState::Found).then_some(state)
        });
    }

    /// Changes or drops each record in a cluster. Returns true if any changed.
    fn change_volumes_in(
        &mut self,
        cluster: &Name,
        change: impl Fn(VolumeState) -> Option<VolumeState>,
    ) -> bool {
        self.change_volumes(cluster, |it| change(it.state))
    }

    /// The same on one node.
    pub(super) fn change_volumes_on(
        &mut self,
        path: &NodePath,
        change: impl Fn(VolumeState) -> Option<VolumeState>,
    ) -> bool {
        self.change_volumes(&path.cluster, |it| match it.node == path.node {
            true => change(it.state),
            false => Some(it.state),
        })
    }

    fn change_volumes(
        &mut self,
        cluster: &Name,
        change: impl Fn(&VolumeRecord) -> Option<VolumeState>,
    ) -> bool {
        let all = self.volumes_in(cluster);
        let changed = all.filter(|(_, it)| change(it) != Some(it.state));
        let mut slots: Vec<Slot> = changed.map(|(slot, _)| slot.clone()).collect();
        slots.dedup();
        for slot in &slots {
            let records = self.volumes_of(slot).iter().cloned();
            let records = records.filter_map(|it| match it.cluster == *cluster {
                true => change(&it).map(|state| VolumeRecord { state, ..it }),
                false => Some(it),
            });
            self.put_volumes(slot, records.collect());
        }
        !slots.is_empty()
    }

    pub(super) fn move_without_data(&mut self, slot: &Slot, to: &Name) -> Outcome {
        self.settle();
        let app = self.applications.get(&slot.service.app());
        let generation = app.map_or(0, |app| app.generation);
        let service = self.wanted(slot, generation)?.clone();
        let cluster = self.clusters.get(to);
        let cluster = cluster.ok_or_else(|| Refusal::UnknownCluster(to.clone()))?;
        let session = cluster.session;
        if cluster.drained_since_ms.is_some() && !self.is_tied(slot, to) {
            return Err(Refusal::Ineligible {
                slot: slot.clone(),
                cluster: to.clone(),
                reasons: [Unfit::Drained.to_string()].into(),
            });
        }
        self.check_incomplete(slot)?;
        self.check_repeatable(slot)?;
        if self.migrating(slot).is_some() {
            return Err(Refusal::Migrating(slot.clone()));
        }
        let before = self.volumes_of(slot).to_vec();
        if let Some(it) = before
            .iter()
            .find(|it| it.cluster == *to && it.state == VolumeState::Deleting)
        {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!(
                    "its volume {} is being deleted in {to}: wait for that",
                    it.name
                ),
            });
        }
        let mut records = before.clone();
        for volume in service.template.runtime.local_volumes() {
            let record = settle_in(&mut records, volume, to);
            // A directory that has gone missing is made anew.
            record.is_used &= record.bytes.is_some();
            if record.bytes.is_none() && record.host_path.is_none() {
                record.node = Atom::default();
            }
        }
        let mut retried = service.clone();
        retried.refused_by.remove(to);
        self.services
            .insert(slot.service.clone(), Arc::new(retried));
        self.put_volumes(slot, records);
        let live = self
            .live(slot)
            .map(|(epoch, it)| (epoch, it.cluster.clone(), it.has_ended()));
        let held = match &live {
            Some((_, from, false)) if from == to => Reservation::Already,
            _ => Reservation::New,
        };
        if let Err(refusal) = self.eligible(slot, to, held) {
            self.services
                .insert(slot.service.clone(), Arc::new(service));
            self.put_volumes(slot, before);
            return Err(refusal);
        }
        let home = before
            .iter()
            .find(|it| it.is_home())
            .map_or(to, |it| &it.cluster);
        // No binding has epoch 0.
        let (source, from, _) = live.unwrap_or((0, home.clone(), true));
        let start = StartMigration {
            slot: slot.clone(),
            source,
            to: to.clone(),
            session,
            generation,
            reason: Reason::User,
            decision: None,
            stops_first: true,
        };
        Ok(self.begin_migration(&start, from))
    }

    pub(super) fn delete_volume(
        &mut self,
        slot: &Slot,
        name: Option<&Name>,
        cluster: Option<&Name>,
    ) -> Outcome {
        let refuse = |problem: String| {
            let slot = slot.clone();
            Err(Refusal::WrongEvent { slot, problem })
        };
        let is_meant = |it: &VolumeRecord| {
            name.is_none_or(|name| it.name == *name)
                && cluster.is_none_or(|cluster| it.cluster == *cluster)
        };
        let mut records = self.volumes_of(slot).to_vec();
        let meant: Vec<&VolumeRecord> = records.iter().filter(|it| is_meant(it)).collect();
        let Some(first) = meant.first() else {
            return refuse("has no such volume: see weft get volumes".to_owned());
        };
        if let Some(other) = meant.iter().find(|it| it.cluster != first.cluster) {
            let (a, b) = (&first.cluster, &other.cluster);
            return refuse(format!("has volumes in {a} and {b}: choose with --cluster"));
        }
        if let Some(it) = meant.iter().find(|it| self.is_volume_in_use(slot, it)) {
            return refuse(format!(
                "uses its volume {} in {}: delete the application, scale it down or remove the volume from the goal file, and wait until the instance has stopped",
                it.name, it.cluster
            ));
        }
        // Weft deletes no directory of the host's, and cannot in a cluster that has left.
        let is_deletable =
            |it: &VolumeRecord| it.host_path.is_none() && self.clusters.contains_key(&it.cluster);
        records.retain(|it| !is_meant(it) || is_deletable(it));
        for record in records.iter_mut().filter(|it| is_meant(it)) {
            record.state = VolumeState::Deleting;
        }
        self.put_volumes(slot, records);
        Ok(Applied::Changed)
    }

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
        let mut sizes: BTreeMap<Slot, Sizes<'_>> = BTreeMap::new();
        for (slot, _) in self.volumes_in(cluster) {
            sizes.entry(slot.clone()).or_default();
        }
        for report in reports
            .iter()
            .filter(|it| it.node.is_empty() || is_node_name(&it.node))
        {
            if let Some(slot) = report.id.slot() {
                let volumes = sizes.entry(slot).or_default();
                volumes.insert((&report.id.name, &report.node), report.bytes);
            }
        }
        let changed = sizes.into_iter().filter_map(|(slot, sizes)| {
            let before = self.volumes_of(&slot);
            let is_worker = |node: &str| self.worker(cluster, node).is_some();
            let after = measured(before.to_vec(), cluster, sizes, is_worker);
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
        self.mark(ObjectKey::Application(slot.service.app()));
    }
}
