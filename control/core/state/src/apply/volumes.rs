//! Commands about volumes, and the records that bindings leave.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    goal::runtime::Volume,
    host::NodePath,
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
    volume::VolumeReport,
};

use self::{
    records::{leave_node, settle_in},
    stamps::{designate, keep_moved},
};
use super::{claims, cluster, slots};
use crate::{
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{FailureCode, State},
    },
    outcome::{Applied, Outcome},
    query::{copies, data},
    template::Template,
    volumes::{Host, Mounted, Objection, VolumeRecord, VolumeState},
};

pub(super) mod choice;
pub(super) mod deletion;
pub(super) mod listing;
mod records;
pub(super) mod stamps;

/// Makes `cluster` the place of the volumes that an instance with `template` mounts.
pub(super) fn record_volumes(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    cluster: &Name,
    template: &Template,
) {
    if !kb.meta.supports(Feature::Volumes) {
        return;
    }
    let mounted = data::mounted(kb, slot, template);
    let seed = stamps::stamp_seed(&kb.meta);
    edit_records(kb, mounted.clone(), |records, volumes| {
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
    note_neighbours(kb, slot, mounted);
}

/// Notes the slots whose volumes an instance mounts together.
fn note_neighbours(kb: &mut KnowledgeBase, slot: &Slot, mounted: Vec<Mounted>) {
    if !kb.meta.supports(Feature::Generations) {
        return;
    }
    let holders = mounted.iter().map(|it| &it.holder).chain([slot]);
    let holders = BTreeSet::from_iter(holders.cloned());
    edit_records(kb, mounted, |records, volumes| {
        for record in records.iter_mut().filter(|it| it.is_home()) {
            if let Some(volume) = volumes.iter().find(|it| record.is_of(it)) {
                record.beside.clone_from(&holders);
                record.beside.remove(&volume.holder);
            }
        }
    });
}

/// Gives up the empty volumes that a slot has left on other hosts. They would keep a version that mounts them from starting.
pub(super) fn abandon_empty_volumes(kb: &mut KnowledgeBase, slot: &Slot, to: &Host) {
    let mut volumes = data::unmounted_volumes(kb, slot);
    volumes.retain(|volume| {
        kb.volumes.data_copy(volume).is_some_and(|it| {
            it.bytes == Some(0) && (to.node.is_empty() || !data::is_on(kb, it, to))
        })
    });
    edit_records(kb, volumes, |records, volumes| {
        let homes = records
            .iter_mut()
            .filter(|it| it.is_home() && volumes.iter().any(|volume| it.is_of(volume)));
        homes.for_each(|it| it.state = VolumeState::Abandoned);
    });
}

/// Lets `edit` change the records of each slot that holds some of `volumes`, and passes it those.
pub(super) fn edit_records(
    kb: &mut KnowledgeBase,
    mut volumes: Vec<Mounted>,
    edit: impl Fn(&mut Vec<VolumeRecord>, &[Mounted]),
) {
    volumes.sort_by(|a, b| a.holder.cmp(&b.holder));
    for held in volumes.chunk_by(|a, b| a.holder == b.holder) {
        let mut records = kb.volumes.volumes_of(&held[0].holder).to_vec();
        edit(&mut records, held);
        // Only a report tells that an image has volumes, or the old copies that the record replaces.
        let has_image = held.iter().any(|it| it.is_of_image);
        let is_known = |it: &VolumeRecord| {
            it.is_used
                || it.bytes.is_some()
                || it.stamp.as_ref().is_some_and(|it| !it.replaces.is_empty())
        };
        records.retain(|it| !(has_image && it.is_of_image()) || is_known(it));
        put_volumes(kb, &held[0].holder, records);
    }
}

/// Gives new volumes to the bindings that wait for a node whose data is abandoned. They are on no node, so no drain
/// replaces them.
pub(super) fn stop_awaiting_volumes(kb: &mut KnowledgeBase, path: &NodePath) {
    let waits = |it: &&Arc<Binding>| {
        matches!(it.state, BindingState::Active | BindingState::Probing)
            && it.cluster == path.cluster
            && it.node.is_empty()
    };
    let is_there = |slot: &&Slot| {
        let own = kb.volumes.volumes_of(slot).iter();
        let borrowed = data::wanted_volumes(kb, slot)
            .into_iter()
            .flat_map(|it| kb.volumes.volumes_of(&it.holder));
        own.chain(borrowed)
            .any(|it| it.cluster == path.cluster && it.node == path.node)
    };
    let waiting = kb.bindings.keys().filter(is_there).filter_map(|slot| {
        let binding = kb.bindings.get(slot)?.values().find(waits)?;
        Some((slot.clone(), binding.clone()))
    });
    for (slot, binding) in waiting.collect::<Vec<_>>() {
        record_volumes(kb, &slot, &binding.cluster, &binding.template);
    }
}

/// Makes a binding's node the place of the volumes that it has run on.
pub(super) fn locate_volumes(kb: &mut KnowledgeBase, slot: &Slot, epoch: u64) {
    let binding = kb.bindings.binding(slot, epoch);
    let binding = binding.filter(|it| {
        matches!(it.state, BindingState::Active | BindingState::Probing)
            && !it.node.is_empty()
            && it.checks.is_none()
    });
    let Some(binding) = binding.cloned() else {
        return;
    };
    let is_drained = kb.clusters.is_on_drained_node(&binding);
    let has_run =
        binding.endpoint.is_some() || matches!(binding.phase, Phase::Ready | Phase::Completed);
    // It may start, and write, before the stop reaches it that would let it leave without its volumes.
    let is_about_to_run = is_drained
        && kb.meta.supports(Feature::Generations)
        && binding.phase == Phase::Starting
        && kb.clusters.is_in_touch(&binding)
        && !binding.lacks_image();
    // An instance on the wrong host must not make the leads forget where the data is.
    let volumes = data::mounted(kb, slot, &binding.template);
    let host = Host {
        cluster: binding.cluster.clone(),
        node: binding.node.clone(),
    };
    let is_elsewhere = |it: &VolumeRecord| {
        let is_worker = kb.clusters.worker(&it.cluster, &it.node).is_some();
        it.is_home() && it.bytes > Some(0) && is_worker && !data::is_on(kb, it, &host)
    };
    if kb.meta.supports(Feature::Generations)
        && volumes
            .iter()
            .filter_map(|it| kb.volumes.data_copy(it))
            .any(is_elsewhere)
    {
        return;
    }
    edit_records(kb, volumes, |records, volumes| {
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
pub(super) fn record_running_volumes(kb: &mut KnowledgeBase) {
    if !kb.meta.supports(Feature::Volumes) {
        return;
    }
    let has_home = |slot: &Slot| {
        kb.volumes
            .volumes_of(slot)
            .iter()
            .any(VolumeRecord::is_home)
    };
    let is_unknown = |slot: &&Slot| {
        !has_home(slot)
            && !data::wanted_volumes(kb, slot)
                .iter()
                .any(|it| has_home(&it.holder))
    };
    let mut places = Vec::new();
    for slot in kb.bindings.keys().filter(is_unknown) {
        // The oldest copy has the data while a slot stops before it moves.
        let any = kb.bindings[slot].values().next().map(|it| &**it);
        let binding = kb.bindings.live(slot).map(|(_, it)| it).or(any);
        let has_volumes = |it: &&Binding| {
            data::local_volumes(kb, &slot.service, &it.template)
                .next()
                .is_some()
        };
        if let Some(binding) = binding
            .filter(has_volumes)
            .filter(|it| it.phase != Phase::Refused)
        {
            places.push((slot.clone(), binding.clone()));
        }
    }
    for (slot, binding) in places {
        record_volumes(kb, &slot, &binding.cluster, &binding.template);
        // Older agents report no sizes, so an instance that is unready now must count as having data too.
        let has_run = binding.phase != Phase::Starting || binding.endpoint.is_some();
        let phase = if has_run { Phase::Ready } else { binding.phase };
        note_volume_use(kb, &slot, &binding, phase);
        locate_live_volumes(kb, &slot);
        if kb
            .bindings
            .migrating(&slot)
            .is_some_and(|it| it.state == State::Starting)
        {
            slots::cancel_migration(
                kb,
                &slot,
                FailureCode::Other,
                "an instance with volumes stops before the next starts",
            );
        }
    }
}

/// Ties each instance with a `hostPath` of its own to its present host, unless that has a record.
pub(super) fn record_host_paths(kb: &mut KnowledgeBase) {
    let services = kb
        .applications
        .iter()
        .flat_map(|it| crate::applications::services_of(it.1));
    let services = services.filter(|it| data::has_own_host_path(kb, it));
    for service in Vec::from_iter(services) {
        record_mounted_volumes(kb, &service);
    }
}

/// Drops the records of the `hostPath`s that tied no slot in `backup`. Their instances may have moved since.
pub(super) fn untie_host_paths(kb: &mut KnowledgeBase, backup: &KnowledgeBase) {
    for (slot, mut records) in kb.volumes.volumes().clone() {
        let known = backup.volumes.volumes_of(&slot);
        records.retain(|it| {
            it.host_path.is_none() || known.iter().any(|own| own.host_path == it.host_path)
        });
        put_volumes(kb, &slot, records);
    }
}

/// Records the volumes that a service's instances already have and that its new template calls local.
pub(super) fn record_mounted_volumes(kb: &mut KnowledgeBase, name: &ServiceName) {
    let Some(template) = kb.applications.service(name).map(|it| it.template.clone()) else {
        return;
    };
    let own = data::local_volumes(kb, name, &template);
    let own = own.filter(|it| !template.borrowed.contains_key(&it.name));
    for volume in &Vec::from_iter(own.cloned()) {
        let slots = kb
            .bindings
            .range(name.slots())
            .map(|(slot, _)| slot.clone());
        for slot in slots.collect::<Vec<_>>() {
            let mut records = kb.volumes.volumes_of(&slot).to_vec();
            let is_same =
                |it: &Volume| (&it.name, &it.host_path) == (&volume.name, &volume.host_path);
            if let Some((_, binding)) = kb.bindings.live(&slot)
                && binding.phase != Phase::Refused
                && binding.template.runtime.volumes.iter().any(is_same)
                && binding.template.borrowed.is_empty()
                && let mounted = Mounted::of(&slot, &template, volume)
                && !records.iter().any(|it| it.is_of(&mounted) && it.is_home())
            {
                let record = settle_in(&mut records, &mounted, &binding.cluster);
                record.is_used |= volume.host_path.is_some();
                record.node = binding.node.clone();
                put_volumes(kb, &slot, records);
            }
        }
    }
}

fn locate_live_volumes(kb: &mut KnowledgeBase, slot: &Slot) {
    if let Some((epoch, _)) = kb.bindings.live(slot) {
        locate_volumes(kb, slot, epoch);
    }
}

/// Notes that an instance has run on its volumes, or frees a slot that its first cluster refused.
pub(super) fn note_volume_use(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    binding: &Binding,
    phase: Phase,
) {
    let mut volumes = data::mounted(kb, slot, &binding.template);
    if phase == Phase::Refused {
        // The partners that have not started go with it. One that has keeps them all here.
        for partner in kb.applications.partners(slot) {
            let live = kb.bindings.live(&partner);
            if live.is_some_and(|(_, it)| !it.is_withheld && it.phase != Phase::Refused) {
                return;
            }
            volumes.extend(data::wanted_volumes(kb, &partner));
        }
    }
    let skips_empty = kb.meta.supports(Feature::PendingClaims);
    let is_no_choice = |it: &VolumeRecord| {
        it.cluster == binding.cluster || skips_empty && !it.is_used && it.bytes == Some(0)
    };
    edit_records(kb, volumes, |records, volumes| {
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
pub(super) fn merge_volumes(kb: &mut KnowledgeBase, present: &KnowledgeBase) {
    kb.volumes.merge_claims(&present.volumes);
    for (slot, records) in present.volumes.iter() {
        if records.iter().any(VolumeRecord::is_home) || !kb.volumes.contains_key(slot) {
            kb.volumes.replace_records(slot, records.clone());
        } else if kb.meta.supports(Feature::Generations) {
            listing::relist(&kb.clusters, &mut kb.volumes, slot, records);
        }
    }
}

pub(super) fn abandon_volumes(kb: &mut KnowledgeBase, cluster: &Name) -> Outcome {
    let drained = cluster::drain_cluster(kb, cluster, true)?;
    let is_changed = change_volumes_in(kb, cluster, VolumeState::abandoned);
    Ok(if is_changed {
        Applied::Changed
    } else {
        drained
    })
}

/// Withdraws the permission to leave a cluster's volumes behind.
pub(super) fn keep_volumes(kb: &mut KnowledgeBase, cluster: &Name) {
    change_volumes_in(kb, cluster, VolumeState::kept);
}

/// Drops the records of a cluster that leaves the mesh, except of data that no user has abandoned.
pub(super) fn forget_volumes(kb: &mut KnowledgeBase, cluster: &Name) {
    change_volumes_in(kb, cluster, |state| {
        matches!(state, VolumeState::Current | VolumeState::Found).then_some(state)
    });
}

/// Changes or drops each record in a cluster. Returns true if any changed.
fn change_volumes_in(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    change: impl Fn(VolumeState) -> Option<VolumeState>,
) -> bool {
    change_volumes(kb, cluster, |it| change(it.state))
}

/// Changes or drops each record on one node. Returns true if any changed.
pub(super) fn change_volumes_on(
    kb: &mut KnowledgeBase,
    path: &NodePath,
    change: impl Fn(VolumeState) -> Option<VolumeState>,
) -> bool {
    change_volumes(kb, &path.cluster, |it| match it.node == path.node {
        true => change(it.state),
        false => Some(it.state),
    })
}

fn change_volumes(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    change: impl Fn(&VolumeRecord) -> Option<VolumeState>,
) -> bool {
    let all = kb.volumes.volumes_in(cluster);
    let changed = all.filter(|(_, it)| change(it) != Some(it.state));
    let mut slots: Vec<Slot> = changed.map(|(slot, _)| slot.clone()).collect();
    slots.dedup();
    for slot in &slots {
        let records = kb.volumes.volumes_of(slot).iter().cloned();
        let records = records.filter_map(|it| match it.cluster == *cluster {
            true => change(&it).map(|state| VolumeRecord { state, ..it }),
            false => Some(it),
        });
        put_volumes(kb, slot, records.collect());
    }
    !slots.is_empty()
}

/// Replaces a slot's records, and marks the assignments and placement that depend on them.
pub(super) fn put_volumes(kb: &mut KnowledgeBase, slot: &Slot, records: Vec<VolumeRecord>) {
    if let Some(before) = kb.volumes.put_records(slot, records) {
        super::recovery::records::revise_if_moved(kb, slot, &before);
        claims::prune_claims(&mut kb.applications, &mut kb.volumes, &slot.service.app());
    }
}

/// True if [`Command::ReportVolumes`](crate::command::Command::ReportVolumes) is understood and worth a log entry.
#[must_use]
pub fn would_change_volumes(kb: &KnowledgeBase, cluster: &Name, reports: &[VolumeReport]) -> bool {
    kb.meta.supports(Feature::Volumes)
        && !listing::reported_volumes(kb, cluster, reports).is_empty()
}

/// The reason why an instance on `host` does not run on the slot's data.
pub(super) fn host_objection(kb: &KnowledgeBase, slot: &Slot, host: &Host) -> Option<Objection> {
    let volumes = data::wanted_volumes(kb, slot);
    data::volume_objection(kb, slot, &host.cluster).or_else(|| {
        let mut copies = copies::needed_copies(&kb.volumes, &volumes);
        let other = copies.find(|it| !it.node.is_empty() && !data::is_on(kb, it, host))?;
        Some(Objection::Elsewhere {
            volume: other.name.clone(),
            cluster: other.cluster.clone(),
        })
    })
}

/// True if the record is the copy of one of `volumes` that the binding sees.
fn is_among(record: &VolumeRecord, volumes: &[Mounted], binding: &Binding) -> bool {
    record.is_seen_by(binding) && volumes.iter().any(|it| record.is_of(it))
}
