//! Judges the copies of a slot's volumes, and derives the orders that name one.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    copy::{Aside, CopyName},
    copy_order::{CopyOrder, Retirement},
    feature::Feature,
    name::{Name, Slot},
};

use super::{backups, data};
use crate::{
    base::KnowledgeBase,
    bindings::Binding,
    clusters::Clusters,
    volumes::{Mounted, Objection, VolumeRecord, VolumeState, Volumes},
};

/// The copies with data that no user has given up, which an instance with these volumes needs.
pub(crate) fn needed_copies<'a>(
    all_volumes: &'a Volumes,
    volumes: &'a [Mounted],
) -> impl Iterator<Item = &'a VolumeRecord> {
    let copies = volumes.iter().filter_map(|it| all_volumes.data_copy(it));
    copies.filter(|it| it.is_used && it.is_kept_data())
}

/// True if the host of the copy answers.
pub(crate) fn is_reachable(clusters: &Clusters, record: &VolumeRecord) -> bool {
    let worker = clusters.worker(&record.cluster, &record.node);
    !clusters.is_lost(&record.cluster) && worker.is_none_or(|it| it.report.ready)
}

/// True if a host that answers lists the slot's data as the leads know it.
#[must_use]
pub fn is_confirmed(kb: &KnowledgeBase, slot: &Slot, home: &VolumeRecord) -> bool {
    home.bytes.is_some()
        && is_reachable(&kb.clusters, home)
        && kb.volumes.copy_problem(slot, home).is_none()
}

fn divergence(kb: &KnowledgeBase, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
    volumes.iter().find_map(|volume| {
        let mut records = kb.volumes.volumes_of(&volume.holder).iter();
        let other =
            records.find(|it| it.is_of(volume) && kb.volumes.is_diverged(&volume.holder, it))?;
        // Without it there is no rival, and its host refuses to start.
        let own = kb.volumes.data_copy(volume).filter(|it| !it.is_gone())?;
        Some(Objection::Diverged {
            slot: slot.path(),
            volume: volume.name.clone(),
            own: copy_name(kb, own).to_string(),
            other: copy_name(kb, other).to_string(),
        })
    })
}

/// A [`divergence`] that keeps instances from starting. Only leads that were restored have reason to doubt their records:
/// any cluster could otherwise stop a service by claiming a copy.
pub(crate) fn blocking_divergence(
    kb: &KnowledgeBase,
    slot: &Slot,
    volumes: &[Mounted],
) -> Option<Objection> {
    let is_restored = kb.meta.mesh().is_some_and(|it| it.incarnation > 0);
    is_restored.then(|| divergence(kb, slot, volumes)).flatten()
}

/// The reason why an instance with these volumes can start nowhere.
pub(super) fn conflict(kb: &KnowledgeBase, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
    let is_supported = kb.meta.supports(Feature::Generations);
    let find = || blocking_divergence(kb, slot, volumes).or_else(|| split(kb, slot, volumes));
    is_supported.then(find).flatten()
}

fn split(kb: &KnowledgeBase, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
    let mut copies = needed_copies(&kb.volumes, volumes);
    let first = copies.next()?;
    let other = copies.find(|it| !data::are_on_one_host(&kb.clusters, first, it))?;
    Some(Objection::Split {
        slot: slot.path(),
        volume: first.name.clone(),
        host: copy_name(kb, first).to_string(),
        other: other.name.clone(),
        other_host: copy_name(kb, other).to_string(),
    })
}

/// True if the volumes of the slot's next instance are on two hosts.
#[must_use]
pub fn is_split(kb: &KnowledgeBase, slot: &Slot) -> bool {
    kb.meta.supports(Feature::Generations)
        && split(kb, slot, &data::wanted_volumes(kb, slot)).is_some()
}

/// The reason why the slot may not have all of its data, with the way out.
#[must_use]
pub fn data_problem(kb: &KnowledgeBase, slot: &Slot) -> Option<String> {
    let volumes = data::wanted_volumes(kb, slot);
    volumes
        .first()
        .filter(|_| kb.meta.supports(Feature::Generations))?;
    let conflict = divergence(kb, slot, &volumes).or_else(|| split(kb, slot, &volumes));
    let conflict = conflict.map(|it| it.to_string());
    // The list of a host that does not answer is its agent's memory, and the slot waits for that host anyway.
    let is_listed = |it: &&Mounted| {
        kb.volumes
            .data_copy(it)
            .is_some_and(|it| is_reachable(&kb.clusters, it))
    };
    conflict.or_else(|| {
        volumes
            .iter()
            .filter(is_listed)
            .find_map(|it| home_problem(kb, slot, it))
    })
}

/// The problem of one volume's own copy, with the way out.
pub(crate) fn home_problem(kb: &KnowledgeBase, slot: &Slot, volume: &Mounted) -> Option<String> {
    let path = slot.path();
    let home = kb.volumes.data_copy(volume)?;
    let problem = kb.volumes.copy_problem(&volume.holder, home)?;
    let records = kb.volumes.volumes_of(&volume.holder).iter();
    let copies = records.filter(|it| {
        it.name == home.name
            && it.bytes > Some(0)
            && !it.is_gone()
            && is_reachable(&kb.clusters, it)
            && it.state != VolumeState::Deleting
    });
    // A directory that was made anew has none of the data.
    let is_new = |it: &VolumeRecord| it.confirmed > 0 && it.copy.stamp.is_none();
    let way_out = match copies.max_by_key(|it| (!is_new(it), it.is_home(), it.copy.used_s)) {
        Some(it) => format!(
            "see weft get volumes; weft volume use {path} --copy {} starts it on that copy as it is",
            copy_name(kb, it)
        ),
        None if backups::backup_order(kb, slot).is_none() => {
            format!("weft migrate {path} --to CLUSTER --abandon-data starts it without its data")
        }
        None => format!(
            "weft volume restore {path} starts it from a backup, and weft migrate {path} --to CLUSTER --abandon-data without its data"
        ),
    };
    let (name, place) = (&home.name, copy_name(kb, home));
    Some(format!("its volume {name} on {place} {problem}: {way_out}"))
}

/// The copy's place on its disk. A chosen copy keeps its number until its host has put it in place of the former.
#[must_use]
pub fn copy_name(kb: &KnowledgeBase, record: &VolumeRecord) -> CopyName {
    let aside = record.copy.aside.as_ref();
    let node = match &*record.node {
        _ if kb.clusters.is_kubernetes(&kb.meta, &record.cluster) => None,
        // The agent's own host lists its copies without a name.
        "" => kb.clusters.get(&record.cluster).and_then(|cluster| {
            let mut nodes = cluster.nodes.iter().filter(|_| record.bytes.is_some());
            nodes.find(|(_, it)| !it.is_worker()).map(|it| it.0.clone())
        }),
        _ => Some(record.node.clone()),
    };
    CopyName {
        cluster: record.cluster.clone(),
        node,
        aside: aside.map(|(Aside::Incoming(number) | Aside::Before { number, .. })| *number),
    }
}

/// The copies that a binding's host must put in place and check.
pub(crate) fn copy_orders(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Vec<CopyOrder> {
    let mut volumes = data::mounted(kb, slot, &binding.template);
    let Some(data) = volumes.iter().find_map(|it| kb.volumes.data_copy(it)) else {
        return Vec::new();
    };
    // A backup or a move reads them, so they must not stay staged: those of a job that has completed, for one.
    let own = BTreeSet::from_iter(volumes.iter().map(Mounted::id));
    let others = [
        data::group_volumes(kb, slot),
        data::unmounted_volumes(kb, slot),
    ]
    .concat();
    volumes.extend(others.into_iter().filter(|volume| {
        let copy = kb
            .volumes
            .data_copy(volume)
            .filter(|_| !own.contains(&volume.id()));
        copy.is_some_and(|it| it.is_used && data::is_on(kb, it, &data.host()))
    }));
    kb.volumes.orders_for(
        volumes
            .iter()
            .filter(|it| it.host_path.is_none())
            .map(Mounted::id),
    )
}

/// The orders for the copies in a cluster that are no slot's data, by node. The empty name is the agent's own host.
#[must_use]
pub fn retirements(kb: &KnowledgeBase, cluster: &Name) -> BTreeMap<String, Vec<Retirement>> {
    let mut orders = BTreeMap::<_, Vec<_>>::new();
    let records = kb.volumes.volumes_in(cluster);
    for (slot, record) in records.take_while(|_| kb.meta.supports(Feature::Generations)) {
        if let Some(order) = record.retirement(slot) {
            let node = if kb.clusters.is_kubernetes(&kb.meta, cluster) {
                ""
            } else {
                &record.node
            };
            orders.entry(node.to_owned()).or_default().push(order);
        }
    }
    orders
}
