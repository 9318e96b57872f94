//! Compares the records with what the copies' own disks say, and derives the orders that name a copy.

use std::collections::BTreeSet;

use control_model::{
    copy::{Aside, CopyFacts, Mark, Stamp},
    copy_order::{CopyOrder, Expected, Retirement},
    name::{Name, Slot},
    volume::VolumeId,
};

use super::{
    Volumes,
    record::{Mounted, VolumeRecord, VolumeState},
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

    pub(crate) fn retirement(&self, slot: &Slot) -> Option<Retirement> {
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

impl Volumes {
    /// Drops the parts of a backup's records that older leads would not read.
    pub(crate) fn clear_stamps(&mut self) {
        for records in self.volumes.values_mut() {
            records.retain(|it| !it.is_aside());
            for it in records {
                (it.stamp, it.confirmed, it.copy, it.beside) =
                    (None, 0, CopyFacts::default(), BTreeSet::new());
            }
        }
        self.marks.reindex();
        self.volumes.retain(|_, it| !it.is_empty());
    }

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

    pub(crate) fn orders_for(&self, volumes: impl Iterator<Item = VolumeId>) -> Vec<CopyOrder> {
        let order = |id: VolumeId| {
            self.records_of(&id)
                .find(|it| it.is_home())?
                .order(id.clone())
        };
        volumes.filter_map(order).collect()
    }
}
