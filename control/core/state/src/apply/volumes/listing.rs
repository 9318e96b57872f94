//! Applies the agents' lists of volumes to the records.

use std::collections::BTreeMap;

use control_model::{
    copy::{Aside, CopyFacts, MAX_REPLACED},
    feature::Feature,
    name::{Name, Slot, is_node_name},
    volume::{BackupStatus, VolumeReport},
};

use super::{
    put_volumes,
    stamps::{self, elect},
};
use crate::{
    apply::{backups, slots},
    base::KnowledgeBase,
    clusters::Clusters,
    meta::{LAST, Meta},
    outcome::{Applied, Outcome},
    query::data,
    volumes::{Host, VolumeRecord, VolumeState, Volumes},
};

const MAX_FAILURE_BYTES: usize = 500;

/// A copy's volume, its worker and its place there. The empty worker stands for the agent's own data directory.
type Place<'a> = (&'a Name, &'a str, Option<Aside>);

#[derive(Debug)]
struct Listed {
    bytes: u64,
    backup: Option<BackupStatus>,
    copy: CopyFacts,
}

/// The copies of one slot's volumes in one cluster.
type Listing<'a> = BTreeMap<Place<'a>, Listed>;

/// The ways to tell that a listed copy is a record's, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    Identity,
    Place,
}

impl VolumeRecord {
    /// True if `listed`, a copy of its volume on its host, is this one. `is_staged` tells whether that host still lists
    /// the staging directory of the record's transfer.
    fn matches(&self, listed: &CopyFacts, way: Match, is_staged: impl Fn() -> bool) -> bool {
        let own = self.stamp.as_ref().or(self.copy.stamp.as_ref());
        if way == Match::Identity {
            return own
                .zip(listed.stamp.as_ref())
                .is_some_and(|(own, it)| own.id == it.id);
        }
        let Some(own) = own else {
            return listed.aside == self.copy.aside;
        };
        // After a commit, the directory is that of the copy to be replaced until the slot starts.
        let is_incoming = self.is_home() && self.bytes.is_none() && self.confirmed == 0;
        let is_earlier = listed
            .mark
            .is_some_and(|it| Some(it.number()) < self.transfer);
        if listed.aside != self.copy.aside || is_incoming && (is_earlier || is_staged()) {
            return false;
        }
        // The leads may have stamped a record for a copy that has a stamp of its own.
        let is_unknown = |it| self.is_home() && self.confirmed == 0 && !own.covers(it);
        listed.stamp.as_ref().is_none_or(is_unknown)
    }

    fn take_listed(&mut self, node: &str, listed: Listed) {
        let known = self.highest_stamp().map_or(0, |it| it.generation);
        if let Some(seen) = &listed.copy.stamp {
            self.stamp.take_if(|it| it.id != seen.id);
            if self.is_home() {
                self.confirmed = self.confirmed.max(seen.generation);
                // Leads that these do not know of may have ordered it, and have let it replace other copies.
                if let Some(own) = &mut self.stamp {
                    let mut merged = seen.clone();
                    merged.absorb(own);
                    own.replaces = merged.replaces;
                    // The next start must still raise it.
                    if own.generation < seen.generation {
                        own.generation = seen.generation + 1;
                    }
                }
            } else if self.state == VolumeState::Abandoned && seen.generation > known {
                // It was started after it had been given up.
                self.state = VolumeState::Found;
            }
        }
        (self.bytes, self.backup, self.copy) = (Some(listed.bytes), listed.backup, listed.copy);
        if listed.bytes > 0 {
            self.is_used = true;
            if self.node.is_empty() {
                self.node = node.into();
            }
        }
    }
}

pub(in crate::apply) fn report_volumes(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    reports: &[VolumeReport],
) -> Outcome {
    let changed = reported_volumes(kb, cluster, reports);
    if changed.is_empty() {
        return Ok(Applied::Unchanged);
    }
    for (slot, records) in changed {
        follow_copies(kb, &slot, records);
    }
    Ok(Applied::Changed)
}

/// Replaces a slot's records. Where another copy has become its data, the instances on the former one stop.
pub(super) fn follow_copies(kb: &mut KnowledgeBase, holder: &Slot, records: Vec<VolumeRecord>) {
    let id = |it: &VolumeRecord| it.stamp.as_ref().map(|it| it.id);
    let is_new = |home: &&VolumeRecord| {
        let mut before = kb
            .volumes
            .volumes_of(holder)
            .iter()
            .filter(|it| it.is_home());
        home.is_home()
            && before
                .any(|it| it.name == home.name && id(it).is_some_and(|it| Some(it) != id(home)))
    };
    let homes = Vec::from_iter(
        records
            .iter()
            .filter(is_new)
            .filter(|it| it.host_path.is_none())
            .cloned(),
    );
    put_volumes(kb, holder, records);
    let app = holder.service.app();
    for home in homes {
        let all = kb.bindings.range(app.service(&Name::least()).slot(0)..);
        let all = all.take_while(|(slot, _)| slot.service.is_of(&app));
        let all = all.flat_map(|(slot, it)| {
            it.iter()
                .map(move |(epoch, it)| (slot.clone(), *epoch, it.clone()))
        });
        for (slot, epoch, binding) in Vec::from_iter(all) {
            let mounted = data::mounted(kb, &slot, &binding.template);
            if !mounted
                .iter()
                .any(|it| it.holder == *holder && home.is_of(it))
            {
                continue;
            }
            let (cluster, node) = (binding.cluster.clone(), binding.node.clone());
            let is_unplaced = node.is_empty() && cluster == home.cluster;
            if !is_unplaced && !data::is_on(kb, &home, &Host { cluster, node }) {
                slots::stop_binding(kb, &slot, epoch);
            }
        }
        for name in Vec::from_iter(kb.applications.siblings(&holder.service)) {
            kb.applications.forgive_refusal(&name, &home.cluster);
        }
    }
}

/// The new records of the slots that an agent's complete list of volumes changes.
pub(super) fn reported_volumes(
    kb: &KnowledgeBase,
    cluster: &Name,
    reports: &[VolumeReport],
) -> BTreeMap<Slot, Vec<VolumeRecord>> {
    let mut listings: BTreeMap<Slot, Listing<'_>> = BTreeMap::new();
    for (slot, _) in kb.volumes.volumes_in(cluster) {
        listings.entry(slot.clone()).or_default();
    }
    for report in reports
        .iter()
        .filter(|it| it.node.is_empty() || is_node_name(&it.node))
    {
        if let Some(slot) = report.id.slot() {
            let (place, listed) = read_report(&kb.meta, report);
            listings.entry(slot).or_default().insert(place, listed);
        }
    }
    let is_unheard = |node: &str| {
        kb.clusters
            .get(cluster)
            .is_some_and(|it| it.is_unheard(node))
    };
    let changed = listings.into_iter().filter_map(|(slot, listing)| {
        let before = kb.volumes.volumes_of(&slot);
        let mut after = before.to_vec();
        apply_listing(&kb.clusters, &mut after, cluster, listing, is_unheard);
        take_image_volume(kb, &slot, cluster, &mut after);
        if let Some(seed) = stamps::stamp_seed(&kb.meta) {
            elect(&slot, &mut after, seed);
        }
        (after != before).then_some((slot, after))
    });
    changed.collect()
}

/// Applies the copies that hosts have reported to other leads, as `present` has them, to a restored slot's records.
pub(super) fn relist(
    clusters: &Clusters,
    volumes: &mut Volumes,
    slot: &Slot,
    present: &[VolumeRecord],
) {
    let mut listings = BTreeMap::<&Name, Listing<'_>>::new();
    for it in present {
        if let Some(bytes) = it.bytes {
            let (backup, copy) = (it.backup.clone(), it.copy.clone());
            let place = (&it.name, &*it.node, it.copy.aside.clone());
            listings.entry(&it.cluster).or_default().insert(
                place,
                Listed {
                    bytes,
                    backup,
                    copy,
                },
            );
        }
    }
    let mut records = volumes.volumes_of(slot).to_vec();
    for (cluster, listing) in listings {
        apply_listing(clusters, &mut records, cluster, listing, |_| true);
    }
    volumes.replace_records(slot, records);
}

/// Drops what older leads would not read, and bounds the rest.
fn read_report<'a>(meta: &Meta, report: &'a VolumeReport) -> (Place<'a>, Listed) {
    let mut backup = report
        .backup
        .clone()
        .filter(|_| meta.supports(Feature::VolumeBackups))
        .map(|it| backups::admit_backup_line(meta, it));
    if let Some(failure) = backup.as_mut().and_then(|it| it.failure.as_mut()) {
        failure.truncate(failure.floor_char_boundary(MAX_FAILURE_BYTES));
    }
    let facts = Some(&report.copy).filter(|_| meta.supports(Feature::Generations));
    let name = match facts.and_then(|it| it.aside.as_ref()) {
        Some(Aside::Before { name, .. }) => name,
        _ => &report.id.name,
    };
    let mut copy = facts.cloned().unwrap_or_default();
    if let Some(stamp) = &mut copy.stamp {
        stamp.generation = stamp.generation.min(LAST);
        stamp.replaces.truncate(MAX_REPLACED);
    }
    let (place, bytes) = ((name, &*report.node, copy.aside.clone()), report.bytes);
    (
        place,
        Listed {
            bytes,
            backup,
            copy,
        },
    )
}

/// A slot's data stays on record when it goes missing. So does any copy on a node that `is_unheard`.
fn apply_listing(
    clusters: &Clusters,
    records: &mut Vec<VolumeRecord>,
    cluster: &Name,
    mut listing: Listing<'_>,
    is_unheard: impl Fn(&str) -> bool,
) {
    let is_listed = |it: &VolumeRecord| it.cluster == *cluster && it.host_path.is_none();
    let is_on = |own: &str, node: &str| {
        node == own || own.is_empty() || node.is_empty() && clusters.worker(cluster, own).is_none()
    };
    let stagings = Vec::from_iter(listing.keys().map(|it| (it.0, it.1)));
    let is_staged = |it: &VolumeRecord| {
        let alias = it.transfer.map(|it| Aside::Incoming(it).alias());
        stagings
            .iter()
            .any(|(name, node)| Some(*name) == alias.as_ref() && is_on(&it.node, node))
    };
    let mut open: Vec<_> = records.iter_mut().filter(|it| is_listed(it)).collect();
    // A record without a node takes a copy that no other claims.
    open.sort_by_key(|it| (it.node.is_empty(), !it.is_home()));
    for way in [Match::Identity, Match::Place] {
        open.retain_mut(|record| {
            let own = &*record.node;
            let fitting = listing.iter().filter(|((name, node, _), it)| {
                **name == record.name
                    && is_on(own, node)
                    && record.matches(&it.copy, way, || is_staged(record))
            });
            let place = fitting
                .max_by_key(|(place, _)| place.1 == own)
                .map(|it| it.0.clone());
            let Some((place, found)) = place.and_then(|it| listing.remove_entry(&it)) else {
                return true;
            };
            record.take_listed(place.1, found);
            false
        });
    }
    for record in open.into_iter().filter(|it| !is_unheard(&it.node)) {
        (record.bytes, record.copy) = (None, CopyFacts::default());
    }
    records.retain(|it| !is_listed(it) || it.bytes.is_some() || it.is_home());
    records.extend(
        listing
            .into_iter()
            .map(|((name, node, _), it)| VolumeRecord {
                bytes: Some(it.bytes),
                is_used: it.bytes > 0,
                node: node.into(),
                backup: it.backup,
                copy: it.copy,
                ..VolumeRecord::new(name, cluster)
            }),
    );
}

/// Makes the directory that the slot's instance has made for the volumes of its image the slot's data.
fn take_image_volume(
    kb: &KnowledgeBase,
    slot: &Slot,
    cluster: &Name,
    records: &mut [VolumeRecord],
) {
    if kb
        .applications
        .goal(&slot.service)
        .is_some_and(|it| it.keeps_image_volumes)
        && !records.iter().any(|it| it.is_of_image() && it.is_home())
        && let Some((_, live)) = kb
            .bindings
            .live(slot)
            .filter(|(_, it)| it.cluster == *cluster)
        && let Some(found) = records.iter_mut().find(|it| {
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
}
