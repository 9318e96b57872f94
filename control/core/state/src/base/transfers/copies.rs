//! A transfer's part in the records: it commits to the new copies, discards them, and lets the old ones expire.

use control_model::{
    copy::Aside,
    feature::Feature,
    name::{Name, Slot},
    report::Phase,
    volume::VolumeId,
};

use crate::{
    base::{
        KnowledgeBase,
        volumes::{designate, keep_moved},
    },
    transfer::{Stage, Transfer},
    volume::{Mounted, VolumeRecord, VolumeState},
};

/// The time that a target gets to list the new copy once its mover is ready. Hosts list every two seconds.
const LISTING_MS: u64 = 60_000;

impl Transfer {
    /// The names under which the target lists its copy: a host's staging directory, or the claims on Kubernetes.
    fn incoming(&self, number: u64) -> Vec<VolumeId> {
        let mut all = Vec::from_iter(self.volumes.iter().map(|it| it.id.clone()));
        if !self.to.node.is_empty() {
            all.truncate(1);
            all.iter_mut()
                .for_each(|it| it.name = Aside::Incoming(number).alias());
        }
        all
    }
}

impl KnowledgeBase {
    fn incoming_record(&self, id: &VolumeId, transfer: &Transfer) -> Option<&VolumeRecord> {
        let mut records = self.volumes_of(&id.slot()?).iter();
        records.find(|it| {
            it.name == id.name
                && it.state == VolumeState::Found
                && it.bytes.is_some()
                && self.is_on(it, &transfer.to)
        })
    }

    /// True if the target confirms that it has the new copy.
    pub(super) fn is_copy_listed(&self, number: u64, transfer: &Transfer) -> bool {
        let is_listed = |id: &VolumeId| {
            self.incoming_record(id, transfer)
                .is_some_and(|it| !it.is_gone())
        };
        !self.supports(Feature::Generations) || transfer.incoming(number).iter().all(is_listed)
    }

    /// A slot outside the transfer that has one of its volumes, as a sharer does while it drains. The pause would last until
    /// that has stopped.
    pub(super) fn other_user(&self, transfer: &Transfer) -> Option<&Slot> {
        let app = transfer.request.slot.service.app();
        let slots = self.slots.range(app.service(&Name::least()).slot(0)..);
        let slots = slots.take_while(|(slot, _)| {
            self.supports(Feature::Generations) && slot.service.is_of(&app)
        });
        let mut others = slots.filter(|(slot, _)| !transfer.slots.contains_key(slot));
        let found = others.find(|(slot, bindings)| {
            // A restore does not wait for a dead host.
            let running = bindings
                .values()
                .filter(|it| !it.has_ended() && self.is_in_touch(it));
            running
                .flat_map(|it| self.mounted(slot, &it.template))
                .any(|it| transfer.moves(&it.id()))
        });
        found.map(|it| it.0)
    }

    /// Records the new copies as their targets would list them, for a dry run.
    pub fn assume_incoming_copies(&mut self) {
        let open = self.transfers.clone().into_iter();
        for (number, transfer) in open.filter(|it| it.1.stage == Stage::Copying) {
            for id in transfer.incoming(number) {
                let Some(slot) = id
                    .slot()
                    .filter(|_| !self.is_copy_listed(number, &transfer))
                else {
                    continue;
                };
                let mut records = self.volumes_of(&slot).to_vec();
                records.push(VolumeRecord {
                    bytes: Some(0),
                    node: transfer.to.node.clone(),
                    ..VolumeRecord::new(&id.name, &transfer.to.cluster)
                });
                self.put_volumes(&slot, records);
            }
        }
    }

    /// The reason why the copies rule a commit out.
    pub(super) fn copy_failure(&self, number: u64, transfer: &Transfer) -> Option<String> {
        let volumes = self.group_volumes(&transfer.request.slot);
        if let Some(divergence) = self.blocking_divergence(&transfer.request.slot, &volumes) {
            return Some(divergence.to_string());
        }
        if self.is_copy_listed(number, transfer) {
            return None;
        }
        let incoming = transfer.incoming(number);
        let mut records = incoming
            .iter()
            .filter_map(|it| self.incoming_record(it, transfer));
        let is_overdue = self.live(&transfer.receiver()).is_some_and(|(_, it)| {
            it.phase == Phase::Ready
                && self.is_in_touch(it)
                && it.phase_age_ms(self.log_time_ms) >= LISTING_MS
        });
        (transfer.stage > Stage::Copying || is_overdue || records.any(VolumeRecord::is_gone))
            .then(|| format!("the new copy on {} was deleted", transfer.to))
    }

    /// Makes the new copies the slots' data, and the sources old copies.
    pub(super) fn commit_copies(&mut self, number: u64, transfer: &Transfer) {
        let (seed, mut volumes) = (
            self.stamp_seed(),
            self.group_volumes(&transfer.request.slot),
        );
        for id in transfer.volumes.iter().map(|it| &it.id) {
            if let Some(holder) = id
                .slot()
                .filter(|_| volumes.iter().all(|it| it.id() != *id))
            {
                volumes.push(Mounted::held(&holder, &id.name));
            }
        }
        for volume in volumes {
            let mut records = self.volumes_of(&volume.holder).to_vec();
            let old = records.iter().find(|it| it.is_of(&volume) && it.is_home());
            let is_moved = transfer.moves(&volume.id());
            let is_replaced = |it: &VolumeRecord| it.is_of(&volume) && self.is_on(it, &transfer.to);
            // The transfer has brought the rest to it.
            if seed.is_some() && !is_moved && old.is_some_and(is_replaced) {
                continue;
            }
            let claim = self
                .incoming_record(&volume.id(), transfer)
                .filter(|_| seed.is_some() && transfer.to.node.is_empty());
            let new = VolumeRecord {
                state: VolumeState::Current,
                bytes: claim.and_then(|it| it.bytes),
                is_used: is_moved,
                node: transfer.to.node.clone(),
                transfer: Some(number),
                backup_request: old.map_or(0, |it| it.backup_request),
                beside: old.map(|it| it.beside.clone()).unwrap_or_default(),
                ..VolumeRecord::new(&volume.name, &transfer.to.cluster)
            };
            for old in records
                .iter_mut()
                .filter(|it| it.is_of(&volume) && (it.is_home() || is_replaced(it)))
            {
                // With the number, an agent of 0.3.0 lets a user go back to it.
                (old.state, old.transfer) = (VolumeState::Abandoned, Some(number));
            }
            records.push(new);
            if let Some(seed) = seed {
                designate(&mut records, &volume, seed);
                if transfer.is_restore() {
                    keep_moved(&mut records, &volume);
                }
            }
            records.retain(|it| it.is_home() || !is_replaced(it));
            self.put_volumes(&volume.holder, records);
        }
    }

    /// Lets `edit` change every copy of the transfer's volumes.
    pub(super) fn edit_copies(
        &mut self,
        transfer: &Transfer,
        edit: impl Fn(&Self, &mut VolumeRecord),
    ) {
        for (slot, name) in transfer
            .volumes
            .iter()
            .filter_map(|it| Some((it.id.slot()?, &it.id.name)))
        {
            let mut records = self.volumes_of(&slot).to_vec();
            records
                .iter_mut()
                .filter(|it| it.name == *name && it.host_path.is_none() && !it.is_aside())
                .for_each(|it| edit(self, it));
            self.put_volumes(&slot, records);
        }
    }

    /// Orders the deletion of the partial copies: a host's staging volume, or the claims on Kubernetes.
    pub(super) fn discard_copies(&mut self, number: u64, transfer: &Transfer) {
        let (to, is_staged) = (&transfer.to, !transfer.to.node.is_empty());
        for volume in transfer
            .volumes
            .iter()
            .take(if is_staged { 1 } else { usize::MAX })
        {
            let name = match is_staged {
                true => Aside::Incoming(number).alias(),
                false => volume.id.name.clone(),
            };
            let Some(slot) = volume
                .id
                .slot()
                .filter(|_| self.clusters.contains_key(&to.cluster))
            else {
                continue;
            };
            let mut records = self.volumes_of(&slot).to_vec();
            let is_it = |it: &VolumeRecord| it.name == name && it.cluster == to.cluster;
            if !records.iter().any(is_it) {
                records.push(VolumeRecord::new(&name, &to.cluster));
            }
            records
                .iter_mut()
                .filter(|it| is_it(it) && !it.is_home())
                .for_each(|it| it.state = VolumeState::Deleting);
            self.put_volumes(&slot, records);
        }
    }

    /// Deletes the old copies if the slots serve from their successors. Otherwise they stay, as abandoned.
    pub(super) fn expire_copies(&mut self, number: u64, transfer: &Transfer) {
        let serves = transfer
            .slots
            .keys()
            .all(|slot| self.live(slot).is_some_and(|(_, it)| self.is_ready(it)));
        let has_successors = transfer.volumes.iter().all(|volume| {
            let is_there = |it| {
                let is_confirmed = |holder: Slot| {
                    let mut others = self.records_of(&volume.id);
                    self.is_confirmed(&holder, it)
                        && !others.any(|it| self.is_diverged(&holder, it))
                };
                !self.supports(Feature::Generations) || volume.id.slot().is_some_and(is_confirmed)
            };
            self.records_of(&volume.id).any(|it| {
                it.state == VolumeState::Current && it.transfer == Some(number) && is_there(it)
            })
        });
        if serves
            && has_successors
            && !transfer
                .slots
                .keys()
                .any(|it| self.activity(it).is_transfer())
        {
            self.edit_copies(transfer, |kb, it| {
                if it.transfer == Some(number) && kb.is_moved(it) {
                    it.state = VolumeState::Deleting
                }
            });
        }
        self.transfers.remove(&number);
    }
}
