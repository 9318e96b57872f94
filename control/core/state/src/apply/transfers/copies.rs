//! A transfer's part in the records: it commits to the new copies, discards them, and lets the old ones expire.

use control_model::{
    copy::Aside,
    feature::Feature,
    name::{Name, Slot},
    report::Phase,
    volume::VolumeId,
};

use crate::{
    apply::volumes::{
        self,
        stamps::{self, designate, keep_moved},
    },
    base::KnowledgeBase,
    query::{copies, data, slots},
    volumes::{Mounted, Stage, Transfer, VolumeRecord, VolumeState},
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

fn incoming_record<'a>(
    kb: &'a KnowledgeBase,
    id: &VolumeId,
    transfer: &Transfer,
) -> Option<&'a VolumeRecord> {
    let mut records = kb.volumes.volumes_of(&id.slot()?).iter();
    records.find(|it| {
        it.name == id.name
            && it.state == VolumeState::Found
            && it.bytes.is_some()
            && data::is_on(kb, it, &transfer.to)
    })
}

/// True if the target confirms that it has the new copy.
pub(super) fn is_copy_listed(kb: &KnowledgeBase, number: u64, transfer: &Transfer) -> bool {
    let is_listed =
        |id: &VolumeId| incoming_record(kb, id, transfer).is_some_and(|it| !it.is_gone());
    !kb.meta.supports(Feature::Generations) || transfer.incoming(number).iter().all(is_listed)
}

/// A slot outside the transfer that has one of its volumes, as a sharer does while it drains. The pause would last until
/// that has stopped.
pub(super) fn other_user<'a>(kb: &'a KnowledgeBase, transfer: &Transfer) -> Option<&'a Slot> {
    let app = transfer.request.slot.service.app();
    let slots = kb.bindings.range(app.service(&Name::least()).slot(0)..);
    let slots = slots
        .take_while(|(slot, _)| kb.meta.supports(Feature::Generations) && slot.service.is_of(&app));
    let mut others = slots.filter(|(slot, _)| !transfer.slots.contains_key(slot));
    let found = others.find(|(slot, bindings)| {
        // A restore does not wait for a dead host.
        let running = bindings
            .values()
            .filter(|it| !it.has_ended() && kb.clusters.is_in_touch(it));
        running
            .flat_map(|it| data::mounted(kb, slot, &it.template))
            .any(|it| transfer.moves(&it.id()))
    });
    found.map(|it| it.0)
}

/// Records the new copies as their targets would list them, for a dry run.
pub fn assume_incoming_copies(kb: &mut KnowledgeBase) {
    let open = kb.volumes.transfers().clone().into_iter();
    for (number, transfer) in open.filter(|it| it.1.stage == Stage::Copying) {
        for id in transfer.incoming(number) {
            let Some(slot) = id.slot().filter(|_| !is_copy_listed(kb, number, &transfer)) else {
                continue;
            };
            let mut records = kb.volumes.volumes_of(&slot).to_vec();
            records.push(VolumeRecord {
                bytes: Some(0),
                node: transfer.to.node.clone(),
                ..VolumeRecord::new(&id.name, &transfer.to.cluster)
            });
            volumes::put_volumes(kb, &slot, records);
        }
    }
}

/// The reason why the copies rule a commit out.
pub(super) fn copy_failure(kb: &KnowledgeBase, number: u64, transfer: &Transfer) -> Option<String> {
    let volumes = data::group_volumes(kb, &transfer.request.slot);
    if let Some(divergence) = copies::blocking_divergence(kb, &transfer.request.slot, &volumes) {
        return Some(divergence.to_string());
    }
    if is_copy_listed(kb, number, transfer) {
        return None;
    }
    let incoming = transfer.incoming(number);
    let mut records = incoming
        .iter()
        .filter_map(|it| incoming_record(kb, it, transfer));
    let is_overdue = kb
        .bindings
        .live(&transfer.receiver())
        .is_some_and(|(_, it)| {
            it.phase == Phase::Ready
                && kb.clusters.is_in_touch(it)
                && it.phase_age_ms(kb.meta.log_time_ms()) >= LISTING_MS
        });
    (transfer.stage > Stage::Copying || is_overdue || records.any(VolumeRecord::is_gone))
        .then(|| format!("the new copy on {} was deleted", transfer.to))
}

/// Makes the new copies the slots' data, and the sources old copies.
pub(super) fn commit_copies(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
    let (seed, mut volumes) = (
        stamps::stamp_seed(&kb.meta),
        data::group_volumes(kb, &transfer.request.slot),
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
        let mut records = kb.volumes.volumes_of(&volume.holder).to_vec();
        let old = records.iter().find(|it| it.is_of(&volume) && it.is_home());
        let is_moved = transfer.moves(&volume.id());
        let is_replaced =
            |it: &VolumeRecord| it.is_of(&volume) && data::is_on(kb, it, &transfer.to);
        // The transfer has brought the rest to it.
        if seed.is_some() && !is_moved && old.is_some_and(is_replaced) {
            continue;
        }
        let claim = incoming_record(kb, &volume.id(), transfer)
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
        volumes::put_volumes(kb, &volume.holder, records);
    }
}

/// Lets `edit` change every copy of the transfer's volumes.
pub(super) fn edit_copies(
    kb: &mut KnowledgeBase,
    transfer: &Transfer,
    edit: impl Fn(&KnowledgeBase, &mut VolumeRecord),
) {
    for (slot, name) in transfer
        .volumes
        .iter()
        .filter_map(|it| Some((it.id.slot()?, &it.id.name)))
    {
        let mut records = kb.volumes.volumes_of(&slot).to_vec();
        records
            .iter_mut()
            .filter(|it| it.name == *name && it.host_path.is_none() && !it.is_aside())
            .for_each(|it| edit(kb, it));
        volumes::put_volumes(kb, &slot, records);
    }
}

/// Orders the deletion of the partial copies: a host's staging volume, or the claims on Kubernetes.
pub(super) fn discard_copies(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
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
            .filter(|_| kb.clusters.contains_key(&to.cluster))
        else {
            continue;
        };
        let mut records = kb.volumes.volumes_of(&slot).to_vec();
        let is_it = |it: &VolumeRecord| it.name == name && it.cluster == to.cluster;
        if !records.iter().any(is_it) {
            records.push(VolumeRecord::new(&name, &to.cluster));
        }
        records
            .iter_mut()
            .filter(|it| is_it(it) && !it.is_home())
            .for_each(|it| it.state = VolumeState::Deleting);
        volumes::put_volumes(kb, &slot, records);
    }
}

/// Deletes the old copies if the slots serve from their successors. Otherwise they stay, as abandoned.
pub(super) fn expire_copies(kb: &mut KnowledgeBase, number: u64, transfer: &Transfer) {
    let serves = transfer.slots.keys().all(|slot| {
        kb.bindings
            .live(slot)
            .is_some_and(|(_, it)| kb.clusters.is_ready(it))
    });
    let has_successors = transfer.volumes.iter().all(|volume| {
        let is_there = |it| {
            let is_confirmed = |holder: Slot| {
                let mut others = kb.volumes.records_of(&volume.id);
                copies::is_confirmed(kb, &holder, it)
                    && !others.any(|it| kb.volumes.is_diverged(&holder, it))
            };
            !kb.meta.supports(Feature::Generations) || volume.id.slot().is_some_and(is_confirmed)
        };
        kb.volumes.records_of(&volume.id).any(|it| {
            it.state == VolumeState::Current && it.transfer == Some(number) && is_there(it)
        })
    });
    if serves
        && has_successors
        && !transfer
            .slots
            .keys()
            .any(|it| slots::activity(kb, it).is_transfer())
    {
        edit_copies(kb, transfer, |kb, it| {
            if it.transfer == Some(number) && data::is_moved(kb, it) {
                it.state = VolumeState::Deleting
            }
        });
    }
    kb.volumes.remove_transfer(number);
}
