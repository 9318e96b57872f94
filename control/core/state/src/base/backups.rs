//! The backups of volumes, which hosts make by themselves: their orders, and those that are overdue.

use control_model::{
    goal::Backup,
    name::{Name, Slot},
    volume::{BackupOrder, BackupStatus},
};

use super::KnowledgeBase;
use crate::command::{Applied, Outcome, Refusal};

impl KnowledgeBase {
    /// Of the slots that share volumes, the first with a `backup` makes it for all.
    #[must_use]
    pub fn backup_owner(&self, slot: &Slot) -> Option<(Slot, &Backup)> {
        let slots = self.partners(slot).into_iter().chain([slot.clone()]);
        slots
            .filter_map(|it| Some((it.clone(), self.goal(&it.service)?.backup.as_deref()?)))
            .min_by(|a, b| a.0.cmp(&b.0))
    }

    /// The order that covers the slot's volumes.
    #[must_use]
    pub fn backup_order(&self, slot: &Slot) -> Option<BackupOrder> {
        let (owner, policy) = self.backup_owner(slot)?;
        let volumes = Vec::from_iter(
            self.group_volumes(slot)
                .iter()
                .filter(|it| it.host_path.is_none())
                .map(|it| it.id()),
        );
        Some(BackupOrder {
            policy: Backup {
                repository: policy.repository_of(&owner),
                ..policy.clone()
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
            volumes,
        })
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
        let services = index
            .within(cluster)
            .into_iter()
            .filter_map(|it| Some((it, self.goal(it)?.backup.as_ref()?)));
        let slots = services.flat_map(|(service, policy)| {
            self.slots
                .range(service.slots())
                .map(move |(slot, _)| (slot, policy))
        });
        let overdue = slots
            .filter(|it| self.makes_backups(it.0))
            .filter_map(|(slot, policy)| {
                let (_, live) = self.live(slot).filter(|(_, it)| it.cluster == *cluster)?;
                let volumes = self.backup_order(slot)?.volumes;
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
                    .taken_s
                    .map_or(live.since_ms, |it| it.saturating_mul(1_000));
                (status.failure.is_some()
                    || now_ms.saturating_sub(since_ms) > u64::from(policy.every_s) * 2_000)
                    .then(|| (slot.clone(), status))
            });
        overdue.collect()
    }
}
