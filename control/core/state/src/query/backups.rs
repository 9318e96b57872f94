//! The backups of volumes, which hosts make by themselves: their orders, and those that are overdue.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::Backup,
    name::{Name, Slot},
    volume::{BackupLine, BackupOrder, BackupStatus, VolumeId},
};

use super::data;
use crate::{applications::Applications, base::KnowledgeBase, volumes::Volumes};

/// The first slot of each service with a `backup` that shares the slot's volumes, also if it is scaled to 0.
fn backup_policies<'a>(applications: &'a Applications, slot: &Slot) -> BTreeMap<Slot, &'a Backup> {
    let application = applications.get(&slot.service.app());
    let mut slots = Vec::from_iter(application.into_iter().flat_map(|it| {
        let names = it.spec.sharing(&slot.service.service).into_iter();
        names.map(|name| it.spec.name.service(name).slot(0))
    }));
    if slots.is_empty() {
        slots.push(slot.clone());
    }
    slots
        .into_iter()
        .filter_map(|it| {
            Some((
                it.clone(),
                applications.goal(&it.service)?.backup.as_deref()?,
            ))
        })
        .collect()
}

/// The lines that the hosts of these volumes' data have reported.
pub(crate) fn backup_lines<'a>(
    all_volumes: &'a Volumes,
    volumes: &'a [VolumeId],
) -> impl Iterator<Item = &'a BackupLine> {
    let records = volumes.iter().flat_map(|it| all_volumes.records_of(it));
    records
        .filter(|it| it.is_home())
        .filter_map(|it| it.backup.as_ref()?.line.as_deref())
}

/// The order that covers the slot's volumes. They stay in their repository while its service shares them.
#[must_use]
pub fn backup_order(kb: &KnowledgeBase, slot: &Slot) -> Option<BackupOrder> {
    let (maker, own) = kb.applications.backup_owner(slot)?;
    let policies = backup_policies(&kb.applications, slot);
    let volumes = Vec::from_iter(
        data::group_volumes(kb, slot)
            .iter()
            .filter(|it| it.host_path.is_none())
            .map(|it| it.id()),
    );
    let used = BTreeSet::from_iter(backup_lines(&kb.volumes, &volumes).map(|it| &it.repository));
    let (owner, policy) = policies
        .iter()
        .find(|(slot, it)| used.contains(&it.repository_of(slot)))
        .map_or((&maker, own), |(slot, it)| (slot, *it));
    let others = policies.iter().filter(|(slot, it)| {
        *slot != owner && (&it.repository, &it.secret) == (&policy.repository, &policy.secret)
    });
    let every_s = policies
        .values()
        .fold(own.every_s, |least, it| least.min(it.every_s));
    // A service's backups reach as far back as it has asked for, also if another wants them more often.
    let count = |it: &Backup| {
        // A backup must not delete the one that is being fetched.
        if kb
            .volumes
            .transfer_of(slot)
            .is_some_and(|it| it.1.is_restore())
        {
            return Backup::MAX_KEEP;
        }
        let span_s = u64::from(it.keep) * u64::from(it.every_s);
        span_s
            .div_ceil(every_s.max(1).into())
            .min(Backup::MAX_KEEP.into()) as u32
    };
    let keep = policies
        .values()
        .fold(count(own), |most, it| most.max(count(it)));
    let mut keeps = BTreeMap::new();
    for user in kb
        .applications
        .partners(slot)
        .iter()
        .chain([slot])
        .chain(policies.keys())
    {
        let requested = kb
            .applications
            .goal(&user.service)
            .and_then(|it| it.backup.as_deref())
            .map(count);
        for volume in data::wanted_volumes(kb, user) {
            let most = keeps.entry(volume.id()).or_insert(None);
            *most = requested.max(*most);
        }
    }
    let mut claims = kb
        .volumes
        .claims()
        .get(&slot.service.app())
        .cloned()
        .unwrap_or_default();
    claims.retain(|_, it| volumes.contains(it));
    Some(BackupOrder {
        policy: Backup {
            repository: policy.repository_of(owner),
            every_s,
            keep,
            secret: policy.secret.clone(),
        },
        secret: kb.backup_secret(&slot.service, policy),
        request: volumes
            .iter()
            .flat_map(|it| kb.volumes.records_of(it))
            .map(|it| it.backup_request)
            .max()
            .unwrap_or(0),
        keeps: keeps
            .into_iter()
            .filter_map(|(volume, most)| Some((volume, most.filter(|it| *it < keep)?)))
            .collect(),
        claims,
        other_repositories: others.map(|(slot, it)| it.repository_of(slot)).collect(),
        volumes,
    })
}

/// The slots of a cluster whose last backup has failed, or is two periods old.
#[must_use]
pub fn overdue_backups(
    kb: &KnowledgeBase,
    cluster: &Name,
    now_ms: u64,
) -> Vec<(Slot, BackupStatus)> {
    let index = kb.index();
    let services = index.within(cluster).into_iter();
    let slots = services
        .filter(|it| {
            kb.applications
                .goal(it)
                .is_some_and(|it| it.backup.is_some())
        })
        .flat_map(|it| kb.bindings.range(it.slots()).map(|(slot, _)| slot));
    let overdue = slots
        .filter(|it| kb.applications.makes_backups(it))
        .filter_map(|slot| {
            // Only a ready slot is backed up, and one that is not has a condition of its own.
            let (_, live) = kb
                .bindings
                .live(slot)
                .filter(|(_, it)| it.cluster == *cluster && kb.clusters.is_ready(it))?;
            let BackupOrder {
                policy, volumes, ..
            } = backup_order(kb, slot)?;
            let mut records = volumes
                .iter()
                .flat_map(|it| kb.volumes.records_of(it))
                .filter(|it| it.is_home());
            let mut status = records.find_map(|it| it.backup.clone()).unwrap_or_default();
            if kb
                .clusters
                .get(cluster)?
                .nodes
                .get(&live.node)
                .is_some_and(|it| it.report.ready && !it.report.host.is_current_host())
            {
                status.failure = Some("only plain hosts of 0.3.0 or later make backups".to_owned());
            }
            let since_ms = status
                .covered_s()
                .map_or(live.since_ms, |it| it.saturating_mul(1_000));
            (status.failure.is_some()
                || now_ms.saturating_sub(since_ms) > u64::from(policy.every_s) * 2_000)
                .then(|| (slot.clone(), status))
        });
    overdue.collect()
}
