//! Gives a slot's data its [stamp](control_model::copy), and lets the newest copy win over records that are out of date.

use std::collections::BTreeSet;

use control_model::{
    copy::{Aside, Mark, Stamp},
    feature::Feature,
    name::Slot,
};

use super::{listing, note_neighbours};
use crate::{
    base::KnowledgeBase,
    meta::{LAST, Meta},
    query::data,
    volumes::{Mounted, VolumeRecord, VolumeState},
};

/// Upper bound on the generations that leads have issued for one copy without these leads knowing.
const GENERATIONS: u64 = 1 << 20;

/// The source of a new copy's stamp.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::apply) struct Seed {
    hash: u64,
    /// Its first generation. A host sets the former copies of all of a slot's volumes aside under this number.
    pub(super) epoch: u64,
}

/// The source of new identities; `None` below their feature level. Time tells two restores of one backup apart.
pub(in crate::apply) fn stamp_seed(meta: &Meta) -> Option<Seed> {
    let mesh = meta
        .mesh()
        .filter(|_| meta.supports(Feature::Generations))?;
    let parts = [meta.log_time_ms(), meta.index(), meta.next_epoch()];
    Some(Seed {
        hash: parts.into_iter().fold(mesh.seed, |hash, it| mix(hash ^ it)),
        epoch: meta.next_epoch().saturating_sub(1),
    })
}

/// Takes over the records of an earlier feature level.
pub(in crate::apply) fn stamp_volumes(kb: &mut KnowledgeBase) {
    elect_all(kb, |_| {});
    for slot in Vec::from_iter(kb.bindings.keys().cloned()) {
        if let Some((_, live)) = kb.bindings.live(&slot) {
            note_neighbours(kb, &slot, data::mounted(kb, &slot, &live.template));
        }
    }
}

/// Prepares the records of a new incarnation, which may be older than the disks.
pub(in crate::apply) fn doubt_copies(kb: &mut KnowledgeBase) {
    elect_all(kb, doubt);
}

/// Takes a slot's records from a history that the leads have lost.
pub(in crate::apply) fn doubt_records(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    mut records: Vec<VolumeRecord>,
) {
    records.iter_mut().for_each(doubt);
    listing::follow_copies(kb, slot, records);
}

fn elect_all(kb: &mut KnowledgeBase, prepare: impl Fn(&mut VolumeRecord)) {
    let Some(seed) = stamp_seed(&kb.meta) else {
        return;
    };
    for (slot, mut records) in kb.volumes.volumes().clone() {
        records.iter_mut().for_each(&prepare);
        elect(&slot, &mut records, seed);
        listing::follow_copies(kb, &slot, records);
    }
}

fn doubt(record: &mut VolumeRecord) {
    // Another copy may have taken its place since, under the same name.
    if record.state == VolumeState::Deleting {
        record.state = VolumeState::Abandoned;
    }
    // A start under these leads must show on the disk.
    let is_home = record.is_home();
    if let Some(stamp) = record.stamp.as_mut().filter(|_| is_home) {
        stamp.generation = stamp.generation.saturating_add(GENERATIONS);
    }
}

/// The finaliser of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Stamps the record that has just become the volume's home. Its stamp covers the copies that are given up.
pub(in crate::apply) fn designate(records: &mut [VolumeRecord], volume: &Mounted, seed: Seed) {
    let is_home = |it: &VolumeRecord| it.is_of(volume) && it.is_home();
    let Some(at) = records
        .iter()
        .position(is_home)
        .filter(|_| volume.host_path.is_none())
    else {
        return;
    };
    let home = &records[at];
    let step = if home.stamp.is_none() && home.copy.stamp.is_some() {
        GENERATIONS
    } else {
        1
    };
    let mut stamp = home.highest_stamp().unwrap_or_else(|| {
        let known =
            BTreeSet::from_iter(records.iter().filter_map(|it| Some(it.highest_stamp()?.id)));
        // JSON's numbers are exact up to `LAST`.
        let ids = (0..).map(|at: u64| mix(seed.hash.wrapping_add(at)) % LAST + 1);
        let id = ids.take(known.len() + 1).find(|it| !known.contains(it));
        Stamp {
            id: id.unwrap_or(1),
            generation: seed.epoch.saturating_sub(1),
            ..Stamp::default()
        }
    });
    stamp.generation = stamp.generation.saturating_add(step);
    let is_given_up = |it: &&VolumeRecord| {
        matches!(it.state, VolumeState::Abandoned | VolumeState::Deleting)
            && it.name == volume.name
            && it.host_path.is_none()
    };
    for old in records.iter().filter(is_given_up) {
        if old.copy.stamp.is_none() && old.confirmed == 0 {
            stamp.absorb(&Stamp::default());
        }
        old.highest_stamp().iter().for_each(|it| stamp.absorb(it));
    }
    let home = &mut records[at];
    home.confirmed = home.copy.stamp.as_ref().map_or(0, |it| it.generation);
    home.stamp = Some(stamp);
}

/// Keeps the copies that moves have left from being deleted or overwritten: the new home does not continue their data.
pub(in crate::apply) fn keep_moved(records: &mut [VolumeRecord], volume: &Mounted) {
    let old = records
        .iter_mut()
        .filter(|it| it.is_of(volume) && it.state == VolumeState::Abandoned);
    old.filter(|_| volume.host_path.is_none())
        .for_each(|it| it.transfer = None);
}

/// Makes the newest copy of each volume its home, and gives up those that another has replaced. A copy that is left
/// [found](VolumeState::Found) beside a home has diverged.
pub(super) fn elect(holder: &Slot, records: &mut [VolumeRecord], seed: Seed) {
    for record in records
        .iter_mut()
        .filter(|it| it.state == VolumeState::Found)
    {
        if let Some(Aside::Before { .. }) = record.copy.aside {
            record.state = VolumeState::Abandoned;
        }
    }
    let names = records
        .iter()
        .filter(|it| it.host_path.is_none())
        .map(|it| it.name.clone());
    for name in BTreeSet::from_iter(names) {
        let volume = Mounted::held(holder, &name);
        let is_rival = |it: &VolumeRecord| {
            it.is_of(&volume) && !it.is_home() && it.state != VolumeState::Deleting
        };
        let home_at = |records: &[VolumeRecord]| {
            records
                .iter()
                .position(|it| it.is_of(&volume) && it.is_home())
        };
        for _ in 0..records.len() {
            let Some(at) = home_at(records) else { break };
            if records[at].stamp.is_none() {
                designate(records, &volume, seed);
            }
            let Some(newer) = records
                .iter()
                .position(|it| is_rival(it) && succeeds(it, &records[at]))
            else {
                break;
            };
            let (state, request) = (records[at].state, records[at].backup_request);
            // These leads' orders may have reached it. If its disk then shows them, it has diverged.
            (records[at].state, records[at].stamp) = (VolumeState::Abandoned, None);
            let home = &mut records[newer];
            (home.state, home.stamp, home.backup_request) = (state, None, request);
            home.transfer = match home.copy.mark {
                Some(Mark::Open(number)) => Some(number),
                _ => None,
            };
            designate(records, &volume, seed);
        }
        for at in 0..records.len() {
            let found = &records[at];
            let replaces =
                |(other_at, it): (usize, &VolumeRecord)| match (&it.stamp, &found.copy.stamp) {
                    _ if other_at == at || !it.is_of(&volume) => false,
                    (Some(own), Some(theirs)) if it.is_home() => own.covers(theirs),
                    _ => {
                        it.state == VolumeState::Found
                            && home_at(records).is_none()
                            && succeeds(it, found)
                    }
                };
            if found.is_of(&volume)
                && found.state == VolumeState::Found
                && records.iter().enumerate().any(replaces)
            {
                records[at].state = VolumeState::Abandoned;
            }
        }
    }
}

/// True if the disks show that `new` has taken the place of `old`, and no decision has reversed that.
fn succeeds(new: &VolumeRecord, old: &VolumeRecord) -> bool {
    if new.bytes.is_none() || new.copy.is_terminating {
        return false;
    }
    // 0.3.0 has left only the marks of its moves.
    let has_moved = match (old.copy.mark, new.copy.mark) {
        (Some(lock @ Mark::Locked(number)), Some(mark)) => {
            old.copy.stamp.is_none()
                && lock.bars(old.transfer)
                && mark != lock
                && mark.number() >= number
        }
        _ => false,
    };
    let Some(stamp) = &new.copy.stamp else {
        return has_moved;
    };
    let ordered = old.stamp.as_ref().filter(|_| old.is_home());
    let is_covered = match ordered {
        Some(own) if own.covers(stamp) || own.id == stamp.id => return false,
        Some(own) => {
            stamp.covers(&Stamp {
                id: own.id,
                generation: old.confirmed,
                ..Stamp::default()
            }) || old.confirmed == 0 && old.is_used && stamp.covers(&Stamp::default())
        }
        None => stamp.covers(&old.copy.stamp_or_default()),
    };
    is_covered || has_moved
}
