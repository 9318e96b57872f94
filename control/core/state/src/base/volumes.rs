//! Commands about volumes, and the records that bindings leave ([`crate::volume`]).

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    goal::runtime::Volume,
    host::NodePath,
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};

use self::records::{leave_node, settle_in};
pub(super) use self::{
    choice::IfMissing,
    stamps::{designate, keep_moved},
};
use super::{Binding, KnowledgeBase, Template};
use crate::{
    command::{Applied, Outcome},
    index::ObjectKey,
    migration::{FailureCode, State},
    transfer::Host,
    volume::{Mounted, VolumeRecord, VolumeState},
};

mod choice;
mod deletion;
mod listing;
mod records;
mod stamps;

impl KnowledgeBase {
    /// Makes `cluster` the place of the volumes that an instance with `template` mounts.
    pub(super) fn record_volumes(&mut self, slot: &Slot, cluster: &Name, template: &Template) {
        if !self.supports(Feature::Volumes) {
            return;
        }
        let mounted = self.mounted(slot, template);
        let seed = self.stamp_seed();
        self.edit_records(mounted.clone(), |records, volumes| {
            for volume in volumes {
                let home = records.iter().find(|it| it.is_of(volume) && it.is_home());
                let before = home.and_then(|it| Some(it.stamp.as_ref()?.id));
                leave_node(records, volume, cluster);
                let home = settle_in(records, volume, cluster);
                match (seed, home.stamp.as_mut().filter(|it| Some(it.id) == before)) {
                    (None, _) => {}
                    (Some(_), Some(stamp)) => stamp.generation = stamp.generation.saturating_add(1),
                    (Some(seed), None) => {
                        designate(records, volume, seed);
                        keep_moved(records, volume);
                    }
                }
            }
        });
        self.note_neighbours(slot, mounted);
    }

    /// Notes the slots whose volumes an instance mounts together.
    fn note_neighbours(&mut self, slot: &Slot, mounted: Vec<Mounted>) {
        if !self.supports(Feature::Generations) {
            return;
        }
        let holders = mounted.iter().map(|it| &it.holder).chain([slot]);
        let holders = BTreeSet::from_iter(holders.cloned());
        self.edit_records(mounted, |records, volumes| {
            for record in records.iter_mut().filter(|it| it.is_home()) {
                if let Some(volume) = volumes.iter().find(|it| record.is_of(it)) {
                    record.beside.clone_from(&holders);
                    record.beside.remove(&volume.holder);
                }
            }
        });
    }

    /// Gives up the empty volumes that a slot has left on other hosts. They would keep a version that mounts them from starting.
    pub(super) fn abandon_empty_volumes(&mut self, slot: &Slot, to: &Host) {
        let mut volumes = self.unmounted_volumes(slot);
        volumes.retain(|volume| {
            self.data_copy(volume).is_some_and(|it| {
                it.bytes == Some(0) && (to.node.is_empty() || !self.is_on(it, to))
            })
        });
        self.edit_records(volumes, |records, volumes| {
            let homes = records
                .iter_mut()
                .filter(|it| it.is_home() && volumes.iter().any(|volume| it.is_of(volume)));
            homes.for_each(|it| it.state = VolumeState::Abandoned);
        });
    }

    /// Lets `edit` change the records of each slot that holds some of `volumes`, and passes it those.
    pub(super) fn edit_records(
        &mut self,
        mut volumes: Vec<Mounted>,
        edit: impl Fn(&mut Vec<VolumeRecord>, &[Mounted]),
    ) {
        volumes.sort_by(|a, b| a.holder.cmp(&b.holder));
        for held in volumes.chunk_by(|a, b| a.holder == b.holder) {
            let mut records = self.volumes_of(&held[0].holder).to_vec();
            edit(&mut records, held);
            // Only a report tells that an image has volumes, or the old copies that the record replaces.
            let has_image = held.iter().any(|it| it.is_of_image);
            let is_known = |it: &VolumeRecord| {
                it.is_used
                    || it.bytes.is_some()
                    || it.stamp.as_ref().is_some_and(|it| !it.replaces.is_empty())
            };
            records.retain(|it| !(has_image && it.is_of_image()) || is_known(it));
            self.put_volumes(&held[0].holder, records);
        }
    }

    /// Gives new volumes to the bindings that wait for a node whose data is abandoned. They are on no node, so no drain
    /// replaces them.
    pub(super) fn stop_awaiting_volumes(&mut self, path: &NodePath) {
        let waits = |it: &&Arc<Binding>| {
            matches!(it.state, BindingState::Active | BindingState::Probing)
                && it.cluster == path.cluster
                && it.node.is_empty()
        };
        let is_there = |slot: &&Slot| {
            let own = self.volumes_of(slot).iter();
            let borrowed = self
                .wanted_volumes(slot)
                .into_iter()
                .flat_map(|it| self.volumes_of(&it.holder));
            own.chain(borrowed)
                .any(|it| it.cluster == path.cluster && it.node == path.node)
        };
        let waiting = self.slots.keys().filter(is_there).filter_map(|slot| {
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
            matches!(it.state, BindingState::Active | BindingState::Probing)
                && !it.node.is_empty()
                && it.checks.is_none()
        });
        let Some(binding) = binding.cloned() else {
            return;
        };
        let is_drained = self.is_on_drained_node(&binding);
        let has_run =
            binding.endpoint.is_some() || matches!(binding.phase, Phase::Ready | Phase::Completed);
        // It may start, and write, before the stop reaches it that would let it leave without its volumes.
        let is_about_to_run = is_drained
            && self.supports(Feature::Generations)
            && binding.phase == Phase::Starting
            && self.is_in_touch(&binding)
            && !binding.lacks_image();
        // An instance on the wrong host must not make the leads forget where the data is.
        let volumes = self.mounted(slot, &binding.template);
        let host = Host {
            cluster: binding.cluster.clone(),
            node: binding.node.clone(),
        };
        let is_elsewhere = |it: &VolumeRecord| {
            let is_worker = self.worker(&it.cluster, &it.node).is_some();
            it.is_home() && it.bytes > Some(0) && is_worker && !self.is_on(it, &host)
        };
        if self.supports(Feature::Generations)
            && volumes
                .iter()
                .filter_map(|it| self.data_copy(it))
                .any(is_elsewhere)
        {
            return;
        }
        self.edit_records(volumes, |records, volumes| {
            let is_mounted = |it: &VolumeRecord| is_among(it, volumes, &binding);
            let is_left =
                |it: &VolumeRecord| !it.is_home() && it.node == binding.node && is_mounted(it);
            // Its replacement has begun with new volumes.
            if is_drained && records.iter().any(is_left) {
                return;
            }
            for record in records
                .iter_mut()
                .filter(|it| it.is_home() && is_mounted(it))
            {
                if has_run || (record.is_used || is_about_to_run) && record.node.is_empty() {
                    record.node = binding.node.clone();
                }
            }
            // A node has one directory for each volume.
            records.retain(|it| !has_run || !is_left(it));
        });
    }

    /// Takes the slots that have no record yet to be with their data: after an upgrade or a restore.
    pub(super) fn record_running_volumes(&mut self) {
        if !self.supports(Feature::Volumes) {
            return;
        }
        let has_home = |slot: &Slot| self.volumes_of(slot).iter().any(VolumeRecord::is_home);
        let is_unknown = |slot: &&Slot| {
            !has_home(slot)
                && !self
                    .wanted_volumes(slot)
                    .iter()
                    .any(|it| has_home(&it.holder))
        };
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
                    FailureCode::Other,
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
        let own = template.runtime.local_volumes();
        for volume in own.filter(|it| !template.borrowed.contains_key(&it.name)) {
            let slots = self.slots.range(name.slots()).map(|(slot, _)| slot.clone());
            for slot in slots.collect::<Vec<_>>() {
                let mut records = self.volumes_of(&slot).to_vec();
                let is_same =
                    |it: &Volume| (&it.name, &it.host_path) == (&volume.name, &volume.host_path);
                if let Some((_, binding)) = self.live(&slot)
                    && binding.phase != Phase::Refused
                    && binding.template.runtime.volumes.iter().any(is_same)
                    && binding.template.borrowed.is_empty()
                    && let mounted = Mounted::of(&slot, &template, volume)
                    && !records.iter().any(|it| it.is_of(&mounted) && it.is_home())
                {
                    let record = settle_in(&mut records, &mounted, &binding.cluster);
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
        let mut volumes = self.mounted(slot, &binding.template);
        if phase == Phase::Refused {
            // The partners that have not started go with it. One that has keeps them all here.
            for partner in self.partners(slot) {
                let live = self.live(&partner);
                if live.is_some_and(|(_, it)| !it.is_withheld && it.phase != Phase::Refused) {
                    return;
                }
                volumes.extend(self.wanted_volumes(&partner));
            }
        }
        let skips_empty = self.supports(Feature::PendingClaims);
        let is_no_choice = |it: &VolumeRecord| {
            it.cluster == binding.cluster || skips_empty && !it.is_used && it.bytes == Some(0)
        };
        self.edit_records(volumes, |records, volumes| {
            let is_mounted = |it: &VolumeRecord| is_among(it, volumes, binding);
            match phase {
                Phase::Ready | Phase::Completed => {
                    for record in records.iter_mut().filter(|it| is_mounted(it)) {
                        record.is_used = true;
                    }
                }
                // With copies elsewhere, a user chose this cluster.
                Phase::Refused if records.iter().all(is_no_choice) => {
                    records.retain(|it| it.is_used || !is_mounted(it));
                }
                _ => {}
            }
        });
    }

    /// Takes the present's records into a restored state: they are newer than the backup's.
    pub(super) fn merge_volumes(&mut self, present: &Self) {
        for (app, project) in &present.projects {
            // A restored goal without a project knows its claims by their earlier names.
            if !self.applications.contains_key(app) {
                self.projects.insert(app.clone(), project.clone());
            }
        }
        for (app, claims) in &present.claims {
            // The restored templates name the backup's directories.
            let restored = self.claims.entry(app.clone()).or_default();
            *restored = claims
                .clone()
                .into_iter()
                .chain(std::mem::take(restored))
                .collect();
        }
        for (slot, records) in &present.volumes {
            if records.iter().any(VolumeRecord::is_home) || !self.volumes.contains_key(slot) {
                self.volumes.insert(slot.clone(), records.clone());
            } else if self.supports(Feature::Generations) {
                self.relist(slot, records);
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

    /// Replaces a slot's records, and marks the assignments and placement that depend on them.
    pub(super) fn put_volumes(&mut self, slot: &Slot, records: Vec<VolumeRecord>) {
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
        self.revise_if_moved(slot, &before);
        self.prune_claims(&slot.service.app());
        self.lookup.touch_facts(self.index);
        self.mark(ObjectKey::Application(slot.service.app()));
    }
}

/// True if the record is the copy of one of `volumes` that the binding sees.
fn is_among(record: &VolumeRecord, volumes: &[Mounted], binding: &Binding) -> bool {
    record.is_seen_by(binding) && volumes.iter().any(|it| record.is_of(it))
}
