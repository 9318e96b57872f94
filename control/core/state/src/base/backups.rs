//! The backups of volumes, which hosts make by themselves: their orders, and those that are overdue.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    goal::Backup,
    mover::{RestoreContext, Role},
    name::{Name, Slot},
    secret::Value,
    volume::{BackupLine, BackupOrder, BackupStatus, VolumeId},
};

use super::KnowledgeBase;
use crate::command::{Applied, Outcome, Refusal};

/// Bounds the texts of a reported line: two repositories of the longest, and two names.
const MAX_LINE_BYTES: usize = 10_000;

impl KnowledgeBase {
    /// Of the slots that share volumes, the first with a `backup` makes it for all.
    #[must_use]
    pub fn backup_owner(&self, slot: &Slot) -> Option<(Slot, &Backup)> {
        let slots = self.partners(slot).into_iter().chain([slot.clone()]);
        slots
            .filter_map(|it| Some((it.clone(), self.goal(&it.service)?.backup.as_deref()?)))
            .min_by(|a, b| a.0.cmp(&b.0))
    }

    /// The first slot of each service with a `backup` that shares the slot's volumes, also if it is scaled to 0.
    fn backup_policies(&self, slot: &Slot) -> BTreeMap<Slot, &Backup> {
        let application = self.applications.get(&slot.service.app());
        let mut slots = Vec::from_iter(application.into_iter().flat_map(|it| {
            let names = it.spec.sharing(&slot.service.service).into_iter();
            names.map(|name| it.spec.name.service(name).slot(0))
        }));
        if slots.is_empty() {
            slots.push(slot.clone());
        }
        slots
            .into_iter()
            .filter_map(|it| Some((it.clone(), self.goal(&it.service)?.backup.as_deref()?)))
            .collect()
    }

    /// The lines that the hosts of these volumes' data have reported.
    fn backup_lines<'a>(&'a self, volumes: &'a [VolumeId]) -> impl Iterator<Item = &'a BackupLine> {
        let records = volumes.iter().flat_map(|it| self.records_of(it));
        records
            .filter(|it| it.is_home())
            .filter_map(|it| it.backup.as_ref()?.line.as_deref())
    }

    /// Drops the line of a reported status if older leads would, or if it is too long.
    pub(crate) fn admit_backup_line(&self, mut status: BackupStatus) -> BackupStatus {
        status.line = status.line.filter(|it| {
            let texts = [&it.name, &it.repository, &it.former, &it.previous];
            self.supports(Feature::BackupLines)
                && texts.map(String::len).iter().sum::<usize>() <= MAX_LINE_BYTES
        });
        status
    }

    /// The order that covers the slot's volumes. They stay in their repository while its service shares them.
    #[must_use]
    pub fn backup_order(&self, slot: &Slot) -> Option<BackupOrder> {
        let (maker, own) = self.backup_owner(slot)?;
        let policies = self.backup_policies(slot);
        let volumes = Vec::from_iter(
            self.group_volumes(slot)
                .iter()
                .filter(|it| it.host_path.is_none())
                .map(|it| it.id()),
        );
        let used = BTreeSet::from_iter(self.backup_lines(&volumes).map(|it| &it.repository));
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
            if self.transfer_of(slot).is_some_and(|it| it.1.is_restore()) {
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
        for user in self
            .partners(slot)
            .iter()
            .chain([slot])
            .chain(policies.keys())
        {
            let wish = self
                .goal(&user.service)
                .and_then(|it| it.backup.as_deref())
                .map(count);
            for volume in self.wanted_volumes(user) {
                let most = keeps.entry(volume.id()).or_insert(None);
                *most = wish.max(*most);
            }
        }
        let mut claims = self
            .claims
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
            secret: self
                .secrets
                .get(&slot.service.namespace, &policy.secret)
                .map(|it| it.value.clone()),
            request: volumes
                .iter()
                .flat_map(|it| self.records_of(it))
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

    /// The role and the secret of the mover that restores from the backups of this order.
    pub(crate) fn restore_role(
        &self,
        order: Option<BackupOrder>,
        snapshot: &str,
    ) -> (Role, Option<Value>) {
        let context = order.as_ref().map(|order| {
            let lines = Vec::from_iter(self.backup_lines(&order.volumes));
            let is_ordered = |it: &str| order.repositories().any(|own| own == it);
            // A host's report must not lead a mover out of the application's repositories.
            let is_sibling = |it: &&String| {
                let (parts, own) = (it.rsplitn(3, '/'), order.policy.repository.rsplitn(3, '/'));
                let parts = Vec::from_iter(parts);
                matches!(parts[..], [number, service, base] if number.parse::<u32>().is_ok()
                    && service.parse::<Name>().is_ok()
                    && own.last() == Some(base))
            };
            let left = lines.iter().flat_map(|it| [&it.repository, &it.former]);
            let left = left.filter(is_sibling).filter(|it| !is_ordered(it));
            let others = BTreeSet::from_iter(left.chain(&order.other_repositories).cloned());
            let own = lines.iter().min_by_key(|it| !is_ordered(&it.repository));
            Box::new(RestoreContext {
                line: own.copied().cloned().unwrap_or_default(),
                other_repositories: others.into_iter().collect(),
                claims: order.claims.clone(),
                request: order.request,
            })
        });
        let (repository, secret) = order
            .map(|it| (it.policy.repository, it.secret))
            .unwrap_or_default();
        let role = Role::Restore {
            repository,
            snapshot: snapshot.to_owned(),
            context,
        };
        (role, secret)
    }

    pub(crate) fn makes_backups(&self, slot: &Slot) -> bool {
        self.goal(&slot.service)
            .is_some_and(|it| it.backup.is_some())
            && self.backup_owner(slot).is_some_and(|it| it.0 == *slot)
    }

    pub(super) fn request_backup(&mut self, slot: &Slot) -> Outcome {
        self.wanted(
            slot,
            self.applications
                .get(&slot.service.app())
                .map_or(0, |it| it.generation),
        )?;
        let refuse = |problem: &str| Refusal::WrongEvent {
            slot: slot.clone(),
            problem: problem.to_owned(),
        };
        let (owner, _) = self
            .backup_owner(slot)
            .ok_or_else(|| refuse("has no backup in its goal file: add one"))?;
        let node = self
            .live(&owner)
            .filter(|(_, it)| self.is_ready(it))
            .and_then(|(_, it)| self.clusters.get(&it.cluster)?.nodes.get(&it.node));
        if !node.is_some_and(|it| it.report.host.is_current_host()) || self.data_of(slot).is_none()
        {
            return Err(refuse(
                "is backed up only while it is ready with a volume, on a plain host of 0.3.0 or later: see weft get bindings",
            ));
        }
        let request = self.take_epoch();
        self.edit_records(self.group_volumes(slot), |records, volumes| {
            let own = records.iter_mut().filter(|it| {
                it.is_home()
                    && it.host_path.is_none()
                    && volumes.iter().any(|volume| it.is_of(volume))
            });
            own.for_each(|it| it.backup_request = request);
        });
        Ok(Applied::Changed)
    }

    /// The slots of a cluster whose last backup has failed, or is two periods old.
    #[must_use]
    pub fn overdue_backups(&self, cluster: &Name, now_ms: u64) -> Vec<(Slot, BackupStatus)> {
        let index = self.index();
        let services = index.within(cluster).into_iter();
        let slots = services
            .filter(|it| self.goal(it).is_some_and(|it| it.backup.is_some()))
            .flat_map(|it| self.slots.range(it.slots()).map(|(slot, _)| slot));
        let overdue = slots
            .filter(|it| self.makes_backups(it))
            .filter_map(|slot| {
                // Only a ready slot is backed up, and one that is not has a condition of its own.
                let (_, live) = self
                    .live(slot)
                    .filter(|(_, it)| it.cluster == *cluster && self.is_ready(it))?;
                let BackupOrder {
                    policy, volumes, ..
                } = self.backup_order(slot)?;
                let mut records = volumes
                    .iter()
                    .flat_map(|it| self.records_of(it))
                    .filter(|it| it.is_home());
                let mut status = records.find_map(|it| it.backup.clone()).unwrap_or_default();
                if self
                    .clusters
                    .get(cluster)?
                    .nodes
                    .get(&live.node)
                    .is_some_and(|it| it.report.ready && !it.report.host.is_current_host())
                {
                    status.failure =
                        Some("only plain hosts of 0.3.0 or later make backups".to_owned());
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
}
