//! Commands about volumes, and the records that bindings leave ([`crate::volume`]).

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    feature::Feature,
    goal::runtime::Volume,
    host::NodePath,
    mover::staging_name,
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
    transfer::Stage,
    volume::{Mounted, VolumeRecord, VolumeState},
};

mod records;

const MAX_FAILURE_BYTES: usize = 500;

impl KnowledgeBase {
    /// Makes `cluster` the place of the volumes that an instance with `template` mounts.
    pub(super) fn record_volumes(&mut self, slot: &Slot, cluster: &Name, template: &Template) {
        if !self.supports(Feature::Volumes) {
            return;
        }
        self.edit_records(self.mounted(slot, template), |records, volumes| {
            for volume in volumes {
                leave_node(records, volume, cluster);
                settle_in(records, volume, cluster);
            }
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
            // Only a report tells that an image has volumes.
            let has_image = held.iter().any(|it| it.is_of_image);
            records
                .retain(|it| !(has_image && it.is_of_image()) || it.is_used || it.bytes.is_some());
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
            matches!(it.state, BindingState::Active | BindingState::Probing) && !it.node.is_empty()
        });
        let Some(binding) = binding.cloned() else {
            return;
        };
        let is_drained = self.is_on_drained_node(&binding);
        let has_run =
            binding.endpoint.is_some() || matches!(binding.phase, Phase::Ready | Phase::Completed);
        self.edit_records(self.mounted(slot, &binding.template), |records, volumes| {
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
                if has_run || record.is_used && record.node.is_empty() {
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

    /// Moves the slot, and with it the slots that share its volumes and run where it does.
    pub(super) fn move_without_data(&mut self, slot: &Slot, to: &Name) -> Outcome {
        self.settle();
        let mut slots = self.partners(slot);
        let place = |it: &Slot| self.data_of(it).map(|it| it.cluster.clone());
        slots.retain(|it| place(it) == place(slot));
        slots.push(slot.clone());
        let mut services = BTreeMap::new();
        let mut records = BTreeMap::new();
        let mut starts = Vec::new();
        for slot in &slots {
            // A job that has run is not repeated for its partner's sake.
            match self.check_move(slot, to) {
                Err(_) if self.completion(slot).is_some() && Some(slot) != slots.last() => {}
                start => starts.push(start?),
            }
            services.extend(
                self.services
                    .get(&slot.service)
                    .map(|it| (slot.service.clone(), it.clone())),
            );
            for volume in self.wanted_volumes(slot) {
                records.insert(
                    volume.holder.clone(),
                    self.volumes_of(&volume.holder).to_vec(),
                );
            }
        }
        for slot in &slots {
            self.edit_records(self.wanted_volumes(slot), |records, volumes| {
                for volume in volumes {
                    let record = settle_in(records, volume, to);
                    // A directory that has gone missing is made anew.
                    record.is_used &= record.bytes.is_some();
                    if record.bytes.is_none() && record.host_path.is_none() {
                        (record.node, record.transfer) = (Atom::default(), None);
                    }
                }
            });
            if let Some(service) = self.services.get_mut(&slot.service) {
                Arc::make_mut(service).refused_by.remove(to);
            }
        }
        for (start, _) in &starts {
            let held = match self.live(&start.slot) {
                Some((_, it)) if it.cluster == *to && !it.has_ended() => Reservation::Already,
                _ => Reservation::New,
            };
            if let Err(refusal) = self.eligible(&start.slot, to, held) {
                self.services.extend(services);
                for (holder, before) in records {
                    self.put_volumes(&holder, before);
                }
                return Err(refusal);
            }
        }
        let begun = starts
            .into_iter()
            .map(|(start, from)| self.begin_migration(&start, from));
        Ok(begun.fold(Applied::Unchanged, |_, last| last))
    }

    /// The migration that starts a slot in `to` without its data, and the cluster that it leaves.
    fn check_move(&self, slot: &Slot, to: &Name) -> Result<(StartMigration, Name), Refusal> {
        let app = self.applications.get(&slot.service.app());
        let generation = app.map_or(0, |app| app.generation);
        self.wanted(slot, generation)?;
        let cluster = self.clusters.get(to);
        let cluster = cluster.ok_or_else(|| Refusal::UnknownCluster(to.clone()))?;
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
        let records = self.volumes_of(slot);
        if let Some(it) = records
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
        let home = records
            .iter()
            .find(|it| it.is_home())
            .map_or(to, |it| &it.cluster);
        // No binding has epoch 0.
        let (source, from) = self
            .live(slot)
            .map_or((0, home), |(epoch, it)| (epoch, &it.cluster));
        let start = StartMigration {
            slot: slot.clone(),
            source,
            to: to.clone(),
            session: cluster.session,
            generation,
            reason: Reason::User,
            decision: None,
            stops_first: true,
        };
        Ok((start, from.clone()))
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
        if self.transfers.values().any(|it| {
            it.stage <= Stage::Committed
                && it
                    .volumes
                    .iter()
                    .any(|it| it.id.slot().as_ref() == Some(slot))
        }) {
            return refuse(
                "is moving with its data: wait for that, or end it with weft migrate --cancel"
                    .to_owned(),
            );
        }
        let is_named = |it: &VolumeRecord| {
            name.is_none_or(|name| it.name == *name)
                && cluster.is_none_or(|cluster| it.cluster == *cluster)
        };
        let mut records = self.volumes_of(slot).to_vec();
        // No option tells two hosts of a cluster apart, so beside a copy in use only the abandoned ones are meant.
        let is_old = |it: &VolumeRecord| it.state == VolumeState::Abandoned;
        let named = || records.iter().filter(|it| is_named(it));
        let spares_data = self.supports(Feature::Transfers)
            && cluster.is_some()
            && named().any(is_old)
            && named().any(|it| it.is_home() && self.is_volume_in_use(slot, it));
        if let Some(cluster) = cluster
            && !spares_data
            && named().any(is_old)
            && named().any(|it| it.is_home() && it.transfer.is_some())
        {
            return refuse(format!(
                "has its latest data beside an old copy in {cluster}: leave out --cluster to delete both, or repeat this while the service runs to delete only the old copy"
            ));
        }
        let is_meant = |it: &VolumeRecord| is_named(it) && (!spares_data || is_old(it));
        if let Some(staged) = named().find(|it| {
            records.iter().any(|home| {
                home.is_home()
                    && home.bytes.is_none()
                    && home
                        .transfer
                        .is_some_and(|number| staging_name(number) == it.name.as_str())
            })
        }) && name.is_some()
        {
            return refuse(format!(
                "has its data in {} until it has started once: see weft explain",
                staged.name
            ));
        }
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
                let mut backup = report
                    .backup
                    .clone()
                    .filter(|_| self.supports(Feature::VolumeBackups))
                    .map(|it| self.admit_backup_line(it));
                if let Some(failure) = backup.as_mut().and_then(|it| it.failure.as_mut()) {
                    failure.truncate(failure.floor_char_boundary(MAX_FAILURE_BYTES));
                }
                volumes.insert((&report.id.name, &report.node), (report.bytes, backup));
            }
        }
        let changed = sizes.into_iter().filter_map(|(slot, sizes)| {
            let before = self.volumes_of(&slot);
            let is_worker = |node: &str| self.worker(cluster, node).is_some();
            let mut after = measured(
                before.to_vec(),
                cluster,
                sizes,
                (is_worker, |node: &str| {
                    self.clusters
                        .get(cluster)
                        .is_some_and(|it| it.is_unheard(node))
                }),
            );
            // The instance has made it for the volumes of its image.
            if self
                .goal(&slot.service)
                .is_some_and(|it| it.keeps_image_volumes)
                && !after.iter().any(|it| it.is_of_image() && it.is_home())
                && let Some((_, live)) = self.live(&slot).filter(|(_, it)| it.cluster == *cluster)
                && let Some(found) = after.iter_mut().find(|it| {
                    it.is_of_image()
                        && (&it.cluster, it.state) == (cluster, VolumeState::Found)
                        && (it.node.is_empty() || live.node.is_empty() || it.node == live.node)
                })
            {
                found.state = VolumeState::Current;
                if found.node.is_empty() {
                    found.node = live.node.clone();
                }
            }
            (after != before).then_some((slot, after))
        });
        changed.collect()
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
        self.prune_claims(&slot.service.app());
        self.lookup.touch_facts(self.index);
        self.mark(ObjectKey::Application(slot.service.app()));
    }
}

/// True if the record is the copy of one of `volumes` that the binding sees.
fn is_among(record: &VolumeRecord, volumes: &[Mounted], binding: &Binding) -> bool {
    record.is_seen_by(binding) && volumes.iter().any(|it| record.is_of(it))
}
