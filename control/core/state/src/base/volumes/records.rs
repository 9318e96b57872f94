//! Changes to the records of one slot's volumes.

use std::collections::BTreeMap;

use control_model::{name::Name, volume::BackupStatus};

use crate::volume::{Mounted, VolumeRecord, VolumeState};

/// The bytes and backups of a slot's volumes, by name and worker; the empty one stands for the agent's own data directory.
pub(super) type Sizes<'a> = BTreeMap<(&'a Name, &'a str), (u64, Option<BackupStatus>)>;

/// Makes the copy of `volume` in `cluster` the slot's data, and abandons the others. Returns its record.
pub(super) fn settle_in<'a>(
    records: &'a mut Vec<VolumeRecord>,
    volume: &Mounted,
    cluster: &Name,
) -> &'a mut VolumeRecord {
    records.retain_mut(|it| {
        let is_left = it.is_of(volume) && it.cluster != *cluster;
        if is_left && it.state != VolumeState::Deleting {
            it.state = VolumeState::Abandoned;
        }
        !is_left || it.is_used || it.bytes.is_some()
    });
    let here = records.iter().enumerate();
    let here = here.filter(|(_, it)| it.is_of(volume) && it.cluster == *cluster);
    let known = here.max_by_key(|(_, it)| (it.is_home(), it.is_kept_data()));
    let at = known.map(|(at, _)| at).unwrap_or_else(|| {
        records.push(unused(volume, cluster));
        records.len() - 1
    });
    let record = &mut records[at];
    if !record.is_home() {
        record.state = VolumeState::Current;
    }
    record
}

fn unused(volume: &Mounted, cluster: &Name) -> VolumeRecord {
    VolumeRecord {
        state: VolumeState::Current,
        host_path: volume.host_path.clone(),
        ..VolumeRecord::new(&volume.name, cluster)
    }
}

/// Begins `volume` anew in `cluster` if its copy there was given up with its node.
pub(super) fn leave_node(records: &mut Vec<VolumeRecord>, volume: &Mounted, cluster: &Name) {
    let is_here = |it: &VolumeRecord| it.is_of(volume) && it.cluster == *cluster;
    let is_given_up = |it: &VolumeRecord| {
        matches!(it.state, VolumeState::Released | VolumeState::Abandoned) && !it.node.is_empty()
    };
    let mut here = records.iter().filter(|it| is_here(it)).peekable();
    if here.peek().is_none() || !here.all(is_given_up) {
        return;
    }
    for record in records.iter_mut().filter(|it| is_here(it)) {
        record.state = VolumeState::Abandoned;
    }
    records.push(unused(volume, cluster));
}

/// A slot's records after the agent of `cluster` has listed `sizes`. A slot's data stays on record when it goes missing.
pub(super) fn measured(
    mut records: Vec<VolumeRecord>,
    cluster: &Name,
    mut sizes: Sizes<'_>,
    (is_worker, is_unheard): (impl Fn(&str) -> bool, impl Fn(&str) -> bool),
) -> Vec<VolumeRecord> {
    let is_listed = |it: &VolumeRecord| it.cluster == *cluster && it.host_path.is_none();
    let mut listed: Vec<_> = records.iter_mut().filter(|it| is_listed(it)).collect();
    // A record without a node takes a copy that no other claims.
    listed.sort_by_key(|it| (it.node.is_empty(), !it.is_home()));
    for record in listed {
        let own = &*record.node;
        let copies = sizes.keys().filter(|(name, node)| {
            **name == record.name
                && (*node == own || own.is_empty() || node.is_empty() && !is_worker(own))
        });
        let copy = copies.max_by_key(|(_, node)| *node == own).copied();
        if copy.is_none() && is_unheard(own) {
            continue;
        }
        let found = copy.and_then(|copy| sizes.remove(&copy));
        record.bytes = found.as_ref().map(|it| it.0);
        if let Some((_, backup)) = found {
            record.backup = backup;
        }
        if let Some((_, node)) = copy.filter(|_| record.bytes > Some(0)) {
            record.is_used = true;
            if record.node.is_empty() {
                record.node = node.into();
            }
        }
    }
    records.retain(|it| !is_listed(it) || it.bytes.is_some() || it.is_home());
    records.extend(
        sizes
            .into_iter()
            .map(|((name, node), (bytes, backup))| VolumeRecord {
                bytes: Some(bytes),
                is_used: bytes > 0,
                node: node.into(),
                backup,
                ..VolumeRecord::new(name, cluster)
            }),
    );
    records
}
