//! Checks a request for a transfer, and finds the volumes that it takes.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    copy::Aside,
    feature::Feature,
    mover::{MOVERS_PREFIX, MovedVolume, MoverStatus},
    name::{AppName, Slot},
};

use crate::{
    base::{KnowledgeBase, MoveCause, MoveRecord, Template, volumes::designate},
    command::{Applied, Outcome, Reason, Refusal},
    index::ObjectKey,
    migration::{Migration, State},
    transfer::{Host, Stage, StartTransfer, Transfer},
    volume::{Mounted, VolumeRecord, VolumeState},
};

/// Each keeps one of its source cluster's 64 calls open.
const MAX_TRANSFERS: usize = 32;

impl KnowledgeBase {
    /// The planner sees no nodes. The refusal of its request therefore enters the history, which makes it back off.
    pub(in crate::base) fn start_transfer(&mut self, request: &StartTransfer) -> Outcome {
        let slot = &request.slot;
        let Some(from) = request
            .rationale
            .as_ref()
            .and(self.data_of(slot))
            .map(|it| it.cluster.clone())
        else {
            return self.begin_transfer(request);
        };
        if self.migrating(slot).is_some()
            || !self.moves_data(slot)
            || request.cluster.as_ref() == Some(&from)
        {
            return Ok(Applied::Unchanged);
        }
        if let Err(refusal) = self.begin_transfer(request) {
            self.record_move(MoveRecord {
                at_ms: self.log_time_ms,
                slot: slot.clone(),
                from,
                to: request.cluster.clone(),
                cause: MoveCause::Goal,
                gain: None,
                failure: Some(refusal.to_string()),
            });
        }
        Ok(Applied::Changed)
    }

    /// True if the slot, and all that share volumes with it, have `move: auto` and are neither pinned nor placed by hand.
    #[must_use]
    pub fn moves_data(&self, slot: &Slot) -> bool {
        let is_free = |slot: &Slot| {
            self.goal(&slot.service).is_some_and(|it| {
                it.moves_data && !it.pinned && !it.runtime.options().are_exclusive()
            }) && self
                .services
                .get(&slot.service)
                .is_some_and(|it| !it.by_hand.contains(&slot.instance))
        };
        is_free(slot) && self.transfer_members(slot).keys().all(is_free)
    }

    /// The space of the volumes that would move with the slot; `None` if one is a `hostPath` or is not measured.
    #[must_use]
    pub fn data_bytes(&self, slot: &Slot) -> Option<u64> {
        let unmounted = self.unmounted_volumes(slot);
        let unmounted = unmounted.iter().filter_map(|it| self.data_copy(it)?.bytes);
        let unmounted = unmounted.fold(0, u64::saturating_add);
        self.group_volumes(slot)
            .iter()
            .try_fold(unmounted, |sum: u64, volume| {
                Some(
                    sum.saturating_add(
                        self.volumes_of(&volume.holder)
                            .iter()
                            .find(|it| it.is_of(volume) && it.is_home())?
                            .bytes?,
                    ),
                )
            })
    }

    fn begin_transfer(&mut self, request: &StartTransfer) -> Outcome {
        self.settle();
        let (slot, number) = (&request.slot, self.free_number(&request.slot));
        self.wanted(
            slot,
            self.applications
                .get(&slot.service.app())
                .map_or(0, |it| it.generation),
        )?;
        self.check_incomplete(slot)?;
        let mut transfer =
            self.draft_transfer(request, number)
                .map_err(|problem| Refusal::WrongEvent {
                    slot: slot.clone(),
                    problem,
                })?;
        transfer.to = self.choose_target(&transfer)?;
        if transfer.to.node.is_empty() && self.supports(Feature::Generations) {
            // A mover on Kubernetes mounts the claims of one slot.
            let first = transfer.volumes[0].id.slot();
            transfer.volumes.retain(|it| it.id.slot() == first);
        }
        let next_epoch = std::mem::replace(&mut self.next_epoch, number);
        self.start_movers(&transfer)
            .inspect_err(|_| self.next_epoch = next_epoch)?;
        self.settle_found(&transfer);
        for slot in transfer.slots.keys() {
            let migration = Migration {
                source: self.live(slot).map_or(0, |(epoch, _)| epoch),
                target: self.take_epoch(),
                from: transfer.from.cluster.clone(),
                to: transfer.to.cluster.clone(),
                reason: request
                    .rationale
                    .as_ref()
                    .map_or(Reason::User, |_| Reason::Goal),
                state: State::Copying,
                since_ms: self.log_time_ms,
                state_since_ms: self.log_time_ms,
                failure: String::new(),
                code: None,
                progress: String::new(),
                copies_data: self.supports(Feature::Generations),
                checked_node: Default::default(),
            };
            if let Some(service) = self.services.get_mut(&slot.service) {
                Arc::make_mut(service).decisions.remove(&slot.instance);
            }
            self.migrations.insert(slot.clone(), migration);
            self.mark(ObjectKey::Migration(slot.clone()));
        }
        self.transfers.insert(number, Arc::new(transfer));
        Ok(Applied::Changed)
    }

    /// The slot and those that share volumes with it, except jobs that have completed.
    #[must_use]
    pub fn transfer_members(&self, slot: &Slot) -> BTreeMap<Slot, Arc<Template>> {
        let slots = self
            .partners(slot)
            .into_iter()
            .chain([slot.clone()])
            .filter(|it| self.completion(it).is_none());
        slots
            .filter_map(|it| Some((it.clone(), self.services.get(&it.service)?.template.clone())))
            .collect()
    }

    /// The local volumes of the slot and of those that share one with it, each once.
    pub(crate) fn group_volumes(&self, slot: &Slot) -> Vec<Mounted> {
        let slots = self.partners(slot).into_iter().chain([slot.clone()]);
        let volumes = slots
            .flat_map(|it| self.wanted_volumes(&it))
            .map(|it| (it.id(), it));
        BTreeMap::from_iter(volumes).into_values().collect()
    }

    /// The next epoch whose names, as movers and hosts of 0.3.0 use them, no user has.
    fn free_number(&self, slot: &Slot) -> u64 {
        let volumes = [self.group_volumes(slot), self.unmounted_volumes(slot)].concat();
        let is_taken = |number: &u64| {
            let is_volume = |volume: &Mounted| {
                let (name, number) = (volume.name.clone(), *number);
                let aliases =
                    [Aside::Incoming(number), Aside::Before { name, number }].map(|it| it.alias());
                self.volumes_of(&volume.holder)
                    .iter()
                    .any(|it| aliases.contains(&it.name))
            };
            movers_name(slot, *number).is_some_and(|it| self.applications.contains_key(&it))
                || volumes.iter().any(is_volume)
        };
        let mut numbers = (self.next_epoch..u64::MAX)
            .skip_while(|it| self.supports(Feature::Generations) && is_taken(it));
        numbers.next().unwrap_or(self.next_epoch)
    }

    /// Makes the moved copies that were only found the slots' data, so that the commit leaves them as old ones.
    fn settle_found(&mut self, transfer: &Transfer) {
        let Some(seed) = self.stamp_seed().filter(|_| !transfer.is_restore()) else {
            return;
        };
        let mut volumes = self.unmounted_volumes(&transfer.request.slot);
        volumes.retain(|it| {
            transfer.moves(&it.id()) && self.data_copy(it).is_some_and(|it| !it.is_home())
        });
        self.edit_records(volumes, |records, volumes| {
            for volume in volumes {
                for record in records
                    .iter_mut()
                    .filter(|it| it.is_of(volume) && it.is_kept_data())
                {
                    record.state = VolumeState::Current;
                }
                designate(records, volume, seed);
            }
        });
    }

    /// The host whose volumes a request moves. If it names the host of the slot's data, that is another one that has some.
    fn source(&self, request: &StartTransfer, data: &VolumeRecord) -> Host {
        let volumes = [
            self.group_volumes(&request.slot),
            self.unmounted_volumes(&request.slot),
        ]
        .concat();
        let mut homes = volumes.iter().filter_map(|it| self.data_copy(it));
        let gathers = self.supports(Feature::Generations)
            && request.snapshot.is_none()
            && self.is_at_target(request, data);
        let other = homes
            .find(|it| gathers && it.is_used && it.is_home() && !self.is_at_target(request, it));
        other.unwrap_or(data).host()
    }

    /// True if the request names the host of this copy.
    fn is_at_target(&self, request: &StartTransfer, record: &VolumeRecord) -> bool {
        let place = self.copy_name(record);
        request.cluster == Some(place.cluster) && request.node == place.node
    }

    /// The mounted volumes that exist, or the reason why they cannot be copied from `from`.
    fn moved_volumes(
        &self,
        request: &StartTransfer,
        from: &Host,
    ) -> Result<Vec<MovedVolume>, String> {
        let mut volumes = Vec::new();
        for volume in self.group_volumes(&request.slot) {
            match self
                .volumes_of(&volume.holder)
                .iter()
                .find(|it| it.is_of(&volume) && it.is_home())
            {
                Some(it) if it.state == VolumeState::Released => {
                    return Err(format!(
                        "its volume {} is abandoned: undrain {from} first",
                        it.name
                    ));
                }
                Some(it) if !it.is_used && it.bytes.is_none() => {}
                Some(it) if self.is_on(it, from) => volumes.push(self.moved_volume(&volume)),
                Some(it)
                    if self.supports(Feature::Generations) && self.is_at_target(request, it) => {}
                Some(it) => {
                    return Err(format!(
                        "its volume {} is not on {from}: see weft get volumes -o wide",
                        it.name
                    ));
                }
                None => {}
            }
        }
        Ok(volumes)
    }

    /// True if the slots mount the volumes that they did at the start, and the others are still unused and at the source.
    pub(super) fn has_same_volumes(&self, transfer: &Transfer) -> bool {
        let Ok(mounted) = self.moved_volumes(&transfer.request, &transfer.from) else {
            return false;
        };
        let is_left_alone = |volume: &MovedVolume| {
            let mut records = self.records_of(&volume.id);
            let home = records
                .find(|it| it.state == VolumeState::Current && self.is_on(it, &transfer.from));
            home.zip(volume.id.slot())
                .is_some_and(|(home, holder)| !self.is_volume_in_use(&holder, home))
        };
        match transfer.volumes.strip_prefix(&mounted[..]) {
            Some(rest) if self.supports(Feature::Generations) => rest.iter().all(is_left_alone),
            rest => rest.is_some_and(<[_]>::is_empty),
        }
    }

    fn moved_volume(&self, volume: &Mounted) -> MovedVolume {
        let service = &volume.holder.service;
        let versions = self
            .services
            .get(service)
            .filter(|_| self.supports(Feature::Generations));
        let earlier = versions
            .into_iter()
            .flat_map(|it| it.versions.earlier.iter().rev());
        let runtimes = self
            .goal(service)
            .map(|it| &it.runtime)
            .into_iter()
            .chain(earlier.map(|it| &it.template.runtime));
        let declared = runtimes
            .flat_map(|it| &it.volumes)
            .find(|it| it.name == volume.name);
        MovedVolume {
            id: volume.id(),
            size: declared.and_then(|it| it.size),
            storage_class: declared.and_then(|it| it.storage_class.clone()),
        }
    }

    /// The volumes that a move takes from `from`: the mounted ones, and then the others.
    fn volumes_to_move(
        &self,
        request: &StartTransfer,
        from: &Host,
    ) -> Result<Vec<MovedVolume>, String> {
        let slot = &request.slot;
        for volume in self
            .group_volumes(slot)
            .iter()
            .take_while(|_| self.supports(Feature::Generations))
        {
            // A claim that is being deleted can still be saved while its pod has it.
            let is_readable = self
                .data_copy(volume)
                .is_some_and(|it| it.copy.is_terminating)
                && self.live(slot).is_some();
            if let Some(problem) = self.home_problem(slot, volume).filter(|_| !is_readable) {
                return Err(problem);
            }
        }
        let mut volumes = self.moved_volumes(request, from)?;
        let is_there = |volume: &Mounted| {
            self.data_copy(volume).is_some_and(|it| {
                it.state != VolumeState::Released
                    && self.is_on(it, from)
                    && (it.bytes.is_some()
                        || it.is_used && it.confirmed == 0 && it.transfer.is_some())
                    && self.copy_problem(&volume.holder, it).is_none()
            })
        };
        let unmounted = self.unmounted_volumes(slot).into_iter().filter(is_there);
        volumes.extend(unmounted.map(|it| self.moved_volume(&it)));
        Ok(volumes)
    }

    /// The transfer without its target.
    fn draft_transfer(&self, request: &StartTransfer, number: u64) -> Result<Transfer, String> {
        const NO_DATA: &str = "has no volume yet: wait until it has started, or see weft explain";
        let (slot, is_restore) = (&request.slot, request.snapshot.is_some());
        let (slots, all) = (self.transfer_members(slot), self.group_volumes(slot));
        if let Some((name, path)) = all
            .iter()
            .find_map(|it| Some((&it.name, it.host_path.as_ref()?)))
        {
            return Err(format!(
                "its volume {name} is the host's {path}, which Weft does not copy: copy it yourself, and then move with --abandon-data"
            ));
        }
        for (slot, template) in &slots {
            if self.check_idle(slot).is_err()
                || self.moves.contains_key(slot)
                || self
                    .transfers
                    .values()
                    .any(|it| it.stage == Stage::RolledBack && it.slots.contains_key(slot))
            {
                return Err(format!(
                    "an earlier move of {slot} has not ended: see weft get migrations"
                ));
            }
            if !is_restore
                && (!template.runtime.restart.is_always()
                    // An update that needs volumes of two hosts waits for this move.
                    || self.live(slot).is_some_and(|(_, it)| it.template != *template) && !self.is_split(slot))
            {
                return Err(format!(
                    "{slot} is being updated, or is a job that has not completed: wait for that"
                ));
            }
        }
        let data = self.data_of(slot).ok_or(NO_DATA)?;
        if let Some(divergence) = self.blocking_divergence(slot, &all) {
            return Err(divergence.to_string());
        }
        let from = self.source(request, data);
        let volumes = if is_restore {
            let backup = self
                .backup_order(slot)
                .ok_or("has no backup in its goal file: add the one that made the backups")?;
            backup.secret.ok_or_else(|| {
                format!(
                    "backup.secret is not set: weft secret set {}/{}",
                    slot.service.namespace, backup.policy.secret
                )
            })?;
            all.iter().map(|it| self.moved_volume(it)).collect()
        } else {
            let mut nodes = self
                .clusters
                .get(&from.cluster)
                .into_iter()
                .flat_map(|it| &it.nodes);
            if !nodes.any(|(name, it)| {
                it.report.ready
                    && it.report.host.knows_options
                    && (*name == from.node || self.is_kubernetes(&from.cluster))
            }) {
                return Err(format!(
                    "its volume {} is on {from}, which is not ready or is older than 0.3.0: weft volume restore starts it from a backup, and --abandon-data without its data",
                    data.name
                ));
            }
            self.volumes_to_move(request, &from)?
        };
        volumes.first().ok_or(NO_DATA)?;
        if self
            .transfers
            .values()
            .filter(|it| it.stage < Stage::Committed)
            .count()
            >= MAX_TRANSFERS
        {
            return Err(format!(
                "{MAX_TRANSFERS} moves with data are under way: wait for one to end"
            ));
        }
        let movers = movers_name(slot, number).filter(|it| !self.applications.contains_key(it));
        let movers = movers.ok_or_else(|| {
            let namespace = &slot.service.namespace;
            format!("its movers need the name {namespace}/{MOVERS_PREFIX}{number}: rename that application")
        })?;
        let now_ms = self.log_time_ms;
        Ok(Transfer {
            request: request.clone(),
            movers,
            slots,
            volumes,
            to: from.clone(),
            from,
            stage: Stage::Copying,
            stage_since_ms: now_ms,
            status: MoverStatus::default(),
            heard_ms: now_ms,
        })
    }
}

fn movers_name(slot: &Slot, number: u64) -> Option<AppName> {
    format!("{}/{MOVERS_PREFIX}{number}", slot.service.namespace)
        .parse()
        .ok()
}
