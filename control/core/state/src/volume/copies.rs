//! Compares the records with what the copies' own disks say, and derives the orders that name a copy.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    copy::{Aside, CopyName, Mark, Stamp},
    copy_order::{CopyOrder, Expected, Retirement},
    feature::Feature,
    name::{Name, Slot},
    volume::VolumeId,
};

use super::{Mounted, Objection, VolumeRecord, VolumeState};
use crate::{
    base::{Binding, KnowledgeBase},
    transfer::Host,
};

impl VolumeRecord {
    /// True for a copy that no instance can mount. The slot's data is put in its place before the next start.
    #[must_use]
    pub fn is_aside(&self) -> bool {
        self.copy.aside.is_some() && !self.is_home()
    }

    /// The volume's name, or for a copy that lies aside its alias.
    #[must_use]
    pub fn listed_name(&self) -> Name {
        let aside = self.copy.aside.as_ref().filter(|_| !self.is_home());
        aside.map_or_else(|| self.name.clone(), Aside::alias)
    }

    /// True for the staging directory of this transfer. A host of 0.3.0 lists it as a volume.
    #[must_use]
    pub fn is_staging(&self, transfer: u64) -> bool {
        !self.is_home() && self.name == Aside::Incoming(transfer).alias()
    }

    /// True if its host no longer lists it, or soon will not.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.copy.is_terminating || self.confirmed > 0 && self.is_used && self.bytes.is_none()
    }

    pub(crate) fn is_deleted_by_name(&self) -> bool {
        self.state == VolumeState::Deleting && !self.is_aside()
    }

    pub(crate) fn host(&self) -> Host {
        Host {
            cluster: self.cluster.clone(),
            node: self.node.clone(),
        }
    }

    /// The most that its disk can have: what it has shown, or has been ordered to.
    pub(crate) fn highest_stamp(&self) -> Option<Stamp> {
        let stamps = [&self.copy.stamp, &self.stamp].into_iter().flatten();
        stamps.max_by_key(|it| it.generation).cloned()
    }

    /// A number above all that have opened it.
    pub(crate) fn next_mark(&self) -> u64 {
        let last = self.copy.mark.map(Mark::number).max(self.transfer);
        last.map_or(0, |it| it.saturating_add(1))
    }

    fn order(&self, volume: VolumeId) -> Option<CopyOrder> {
        let expected = match self.confirmed {
            _ if !self.is_used => Expected::New,
            0 if self.bytes.is_none() && self.transfer.is_some() => Expected::Staged,
            0 => Expected::Unstamped,
            generation => Expected::Generation(generation),
        };
        Some(CopyOrder {
            volume,
            stamp: self.stamp.clone()?,
            expected,
            transfer: self.transfer,
        })
    }

    fn retirement(&self, slot: &Slot) -> Option<Retirement> {
        let volume = VolumeId::of(slot, &self.name);
        let is_open = matches!(self.copy.mark, None | Some(Mark::Open(_)));
        match (self.state, &self.copy.aside) {
            (VolumeState::Deleting, &Some(Aside::Incoming(number))) => {
                Some(Retirement::DeleteIncoming { volume, number })
            }
            (VolumeState::Deleting, &Some(Aside::Before { number, .. })) => {
                Some(Retirement::DeleteBefore { volume, number })
            }
            (VolumeState::Abandoned, None) if is_open && self.bytes > Some(0) => {
                Some(Retirement::Mark {
                    volume,
                    id: self.copy.stamp_or_default().id,
                    number: self.next_mark(),
                })
            }
            _ => None,
        }
    }
}

impl KnowledgeBase {
    /// The copy that an instance would start on: the slot's data, or else the only one that was found.
    pub(crate) fn data_copy(&self, volume: &Mounted) -> Option<&VolumeRecord> {
        let copies = || {
            self.volumes_of(&volume.holder)
                .iter()
                .filter(|it| it.is_of(volume))
        };
        copies().find(|it| it.is_home()).or_else(|| {
            let mut found = copies().filter(|it| it.is_kept_data());
            found.next().filter(|_| found.next().is_none())
        })
    }

    /// The copies with data that no user has given up, which an instance with these volumes needs.
    fn needed_copies<'a>(
        &'a self,
        volumes: &'a [Mounted],
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        let copies = volumes.iter().filter_map(|it| self.data_copy(it));
        copies.filter(|it| it.is_used && it.is_kept_data())
    }

    /// True if the host of the copy answers.
    pub(crate) fn is_reachable(&self, record: &VolumeRecord) -> bool {
        let worker = self.worker(&record.cluster, &record.node);
        !self.is_lost(&record.cluster) && worker.is_none_or(|it| it.report.ready)
    }

    /// True if a host that answers lists the slot's data as the leads know it.
    #[must_use]
    pub fn is_confirmed(&self, slot: &Slot, home: &VolumeRecord) -> bool {
        home.bytes.is_some() && self.is_reachable(home) && self.copy_problem(slot, home).is_none()
    }

    /// The way in which the disk differs from the record of a slot's data.
    #[must_use]
    pub fn copy_problem(&self, slot: &Slot, home: &VolumeRecord) -> Option<&'static str> {
        let is_barred = |mark: Mark| {
            let own = self.transfers.get(&mark.number());
            let is_moving = own.is_some_and(|it| it.moves(&VolumeId::of(slot, &home.name)));
            mark.bars(home.transfer) && !is_moving
        };
        let stamp = home.copy.stamp.as_ref();
        if !home.is_home() {
            None
        } else if home.copy.is_terminating {
            Some("is being deleted by Kubernetes")
        } else if home.is_gone() {
            Some("is missing")
        } else if stamp.is_none() && home.confirmed > 0 && home.is_used {
            Some("has lost its stamp, as if it had been made anew")
        } else if stamp.is_some_and(|it| it.generation < home.confirmed) {
            Some("is older than when it last ran, as after a restore of its disk")
        } else {
            let is_barred = home.copy.mark.is_some_and(is_barred);
            is_barred.then_some("has been replaced by a copy that no host has reported yet")
        }
    }

    /// True for a copy that was started without the slot's data having taken its place since.
    #[must_use]
    pub fn is_diverged(&self, slot: &Slot, record: &VolumeRecord) -> bool {
        record.state == VolumeState::Found
            && record.copy.stamp.is_some()
            && record.may_hold_data()
            && !record.is_aside()
            && self.volumes_of(slot).iter().any(|it| {
                it.state == VolumeState::Current && it.name == record.name && it.stamp.is_some()
            })
    }

    fn divergence(&self, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
        volumes.iter().find_map(|volume| {
            let mut records = self.volumes_of(&volume.holder).iter();
            let other =
                records.find(|it| it.is_of(volume) && self.is_diverged(&volume.holder, it))?;
            // Without it there is no rival, and its host refuses to start.
            let own = self.data_copy(volume).filter(|it| !it.is_gone())?;
            Some(Objection::Diverged {
                slot: slot.path(),
                volume: volume.name.clone(),
                own: self.copy_name(own).to_string(),
                other: self.copy_name(other).to_string(),
            })
        })
    }

    /// The same, if it keeps instances from starting. Only leads that were restored have reason to doubt their records:
    /// any cluster could otherwise stop a service by claiming a copy.
    pub(crate) fn blocking_divergence(
        &self,
        slot: &Slot,
        volumes: &[Mounted],
    ) -> Option<Objection> {
        let is_restored = self.mesh.as_ref().is_some_and(|it| it.incarnation > 0);
        is_restored
            .then(|| self.divergence(slot, volumes))
            .flatten()
    }

    /// The reason why an instance with these volumes can start nowhere.
    pub(super) fn conflict(&self, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
        let is_supported = self.supports(Feature::Generations);
        let find = || {
            self.blocking_divergence(slot, volumes)
                .or_else(|| self.split(slot, volumes))
        };
        is_supported.then(find).flatten()
    }

    fn split(&self, slot: &Slot, volumes: &[Mounted]) -> Option<Objection> {
        let mut copies = self.needed_copies(volumes);
        let first = copies.next()?;
        let other = copies.find(|it| !self.are_on_one_host(first, it))?;
        Some(Objection::Split {
            slot: slot.path(),
            volume: first.name.clone(),
            host: self.copy_name(first).to_string(),
            other: other.name.clone(),
            other_host: self.copy_name(other).to_string(),
        })
    }

    /// True if the volumes of the slot's next instance are on two hosts.
    #[must_use]
    pub fn is_split(&self, slot: &Slot) -> bool {
        self.supports(Feature::Generations)
            && self.split(slot, &self.wanted_volumes(slot)).is_some()
    }

    /// The reason why an instance on `host` does not run on the slot's data.
    pub(crate) fn host_objection(&self, slot: &Slot, host: &Host) -> Option<Objection> {
        let volumes = self.wanted_volumes(slot);
        self.volume_objection(slot, &host.cluster).or_else(|| {
            let mut copies = self.needed_copies(&volumes);
            let other = copies.find(|it| !it.node.is_empty() && !self.is_on(it, host))?;
            Some(Objection::Elsewhere {
                volume: other.name.clone(),
                cluster: other.cluster.clone(),
            })
        })
    }

    /// The reason why the slot may not have all of its data, with the way out.
    #[must_use]
    pub fn data_problem(&self, slot: &Slot) -> Option<String> {
        let volumes = self.wanted_volumes(slot);
        volumes
            .first()
            .filter(|_| self.supports(Feature::Generations))?;
        let conflict = self
            .divergence(slot, &volumes)
            .or_else(|| self.split(slot, &volumes));
        let conflict = conflict.map(|it| it.to_string());
        // The list of a host that does not answer is its agent's memory, and the slot waits for that host anyway.
        let is_listed = |it: &&Mounted| self.data_copy(it).is_some_and(|it| self.is_reachable(it));
        conflict.or_else(|| {
            volumes
                .iter()
                .filter(is_listed)
                .find_map(|it| self.home_problem(slot, it))
        })
    }

    /// The same of one volume's own copy.
    pub(crate) fn home_problem(&self, slot: &Slot, volume: &Mounted) -> Option<String> {
        let path = slot.path();
        let home = self.data_copy(volume)?;
        let problem = self.copy_problem(&volume.holder, home)?;
        let records = self.volumes_of(&volume.holder).iter();
        let copies = records.filter(|it| {
            it.name == home.name
                && it.bytes > Some(0)
                && !it.is_gone()
                && self.is_reachable(it)
                && it.state != VolumeState::Deleting
        });
        // A directory that was made anew has none of the data.
        let is_new = |it: &VolumeRecord| it.confirmed > 0 && it.copy.stamp.is_none();
        let way_out = match copies.max_by_key(|it| (!is_new(it), it.is_home(), it.copy.used_s)) {
            Some(it) => format!(
                "see weft get volumes; weft volume use {path} --copy {} starts it on that copy as it is",
                self.copy_name(it)
            ),
            None if self.backup_order(slot).is_none() => format!(
                "weft migrate {path} --to CLUSTER --abandon-data starts it without its data"
            ),
            None => format!(
                "weft volume restore {path} starts it from a backup, and weft migrate {path} --to CLUSTER --abandon-data without its data"
            ),
        };
        let (name, place) = (&home.name, self.copy_name(home));
        Some(format!("its volume {name} on {place} {problem}: {way_out}"))
    }

    /// The copy's place on its disk. A chosen copy keeps its number until its host has put it in place of the former.
    #[must_use]
    pub fn copy_name(&self, record: &VolumeRecord) -> CopyName {
        let aside = record.copy.aside.as_ref();
        let node = match &*record.node {
            _ if self.is_kubernetes(&record.cluster) => None,
            // The agent's own host lists its copies without a name.
            "" => self.clusters.get(&record.cluster).and_then(|cluster| {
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
    pub(crate) fn copy_orders(&self, slot: &Slot, binding: &Binding) -> Vec<CopyOrder> {
        let mut volumes = self.mounted(slot, &binding.template);
        let Some(data) = volumes.iter().find_map(|it| self.data_copy(it)) else {
            return Vec::new();
        };
        // A backup or a move reads them, so they must not stay staged: those of a job that has completed, for one.
        let own = BTreeSet::from_iter(volumes.iter().map(Mounted::id));
        let others = [self.group_volumes(slot), self.unmounted_volumes(slot)].concat();
        volumes.extend(others.into_iter().filter(|volume| {
            let copy = self
                .data_copy(volume)
                .filter(|_| !own.contains(&volume.id()));
            copy.is_some_and(|it| it.is_used && self.is_on(it, &data.host()))
        }));
        self.orders_for(
            volumes
                .iter()
                .filter(|it| it.host_path.is_none())
                .map(Mounted::id),
        )
    }

    pub(crate) fn orders_for(&self, volumes: impl Iterator<Item = VolumeId>) -> Vec<CopyOrder> {
        let order = |id: VolumeId| {
            self.records_of(&id)
                .find(|it| it.is_home())?
                .order(id.clone())
        };
        volumes.filter_map(order).collect()
    }

    /// The orders for the copies in a cluster that are no slot's data, by node. The empty name is the agent's own host.
    #[must_use]
    pub fn retirements(&self, cluster: &Name) -> BTreeMap<String, Vec<Retirement>> {
        let mut orders = BTreeMap::<_, Vec<_>>::new();
        let records = self.volumes_in(cluster);
        for (slot, record) in records.take_while(|_| self.supports(Feature::Generations)) {
            if let Some(order) = record.retirement(slot) {
                let node = if self.is_kubernetes(cluster) {
                    ""
                } else {
                    &record.node
                };
                orders.entry(node.to_owned()).or_default().push(order);
            }
        }
        orders
    }
}
