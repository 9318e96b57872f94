//! A machine's copies of volumes, by the rules of the host driver. A copy's content is the number of its writes.

use std::collections::BTreeMap;

use control_model::{
    assignment::Run,
    host::HostFacts,
    mover::{Mover, Role},
    name::InstanceId,
    volume::{VolumeId, VolumeReport},
};
use tokio::sync::watch;

use super::{Inner, Plant};

#[derive(Debug, Default)]
pub(super) struct Copies {
    writes: BTreeMap<VolumeId, u64>,
    locks: BTreeMap<VolumeId, u64>,
    /// By transfer.
    staged: BTreeMap<u64, (VolumeId, u64)>,
    opened: BTreeMap<VolumeId, u64>,
}

fn volume(id: &InstanceId, run: &Run) -> Option<VolumeId> {
    Some(run.volume_id(id, &run.runtime.volumes.first()?.name))
}

impl Inner {
    /// Prepares the volume of an instance that starts.
    pub(super) fn open_volume(&mut self, id: &InstanceId, run: &Run) -> Result<(), String> {
        let copies = &mut self.copies;
        if let Some(number) = run.transfer
            && let Some((volume, writes)) = copies.staged.remove(&number)
            && copies.opened.insert(volume.clone(), number) != Some(number)
        {
            copies.locks.remove(&volume);
            copies.writes.insert(volume, writes);
        }
        let Some(volume) = volume(id, run) else {
            return Ok(());
        };
        if copies.locks.get(&volume) > run.transfer.as_ref() {
            return Err("its volume has moved away".to_owned());
        }
        copies.opened.extend(copies.locks.remove_entry(&volume));
        copies.writes.entry(volume).or_default();
        if self.volumes.borrow().is_some() {
            let list = copies.writes.keys().map(|id| VolumeReport {
                id: id.clone(),
                bytes: 4_096,
                node: String::new(),
                backup: None,
            });
            self.volumes.send_replace(Some(list.collect()));
        }
        Ok(())
    }
}

impl Plant {
    /// Makes its nodes report a driver that has movers.
    pub(crate) fn offer_movers(&self) {
        let inner = &mut *self.inner();
        let hosts = inner.nodes.keys().map(|it| {
            (
                it.clone(),
                HostFacts {
                    knows_options: true,
                    ..HostFacts::default()
                },
            )
        });
        inner.hosts = Some(watch::Sender::new(hosts.collect()));
    }

    /// Lets each process write to its volume. Returns the writes that each has found there.
    pub(crate) fn write(&self) -> Vec<(VolumeId, u64)> {
        let Inner {
            instances, copies, ..
        } = &mut *self.inner();
        let volumes = instances
            .iter()
            .filter_map(|(id, it)| it.process.and(volume(id, &it.run)));
        volumes
            .map(|volume| {
                let writes = copies.writes.entry(volume.clone()).or_default();
                *writes += 1;
                (volume, *writes - 1)
            })
            .collect()
    }

    pub(crate) fn movers(&self) -> Vec<Mover> {
        self.inner()
            .instances
            .values()
            .filter_map(|it| it.process.and(it.run.own_mover().cloned()))
            .collect()
    }

    /// The content of a sender's volume, and true once that is locked for it.
    pub(crate) fn read(&self, mover: &Mover) -> (u64, bool) {
        let (
            Inner {
                instances,
                copies,
                is_kept,
                ..
            },
            own,
        ) = (&mut *self.inner(), &mover.volumes[0].id);
        let is_used = instances
            .iter()
            .any(|(id, it)| it.process.and(volume(id, &it.run)).as_ref() == Some(own));
        if *is_kept
            && mover.role == (Role::Send { is_final: true })
            && !is_used
            && copies.opened.get(own) != Some(&mover.transfer)
        {
            copies.locks.insert(own.clone(), mover.transfer);
        }
        (
            copies.writes.get(own).copied().unwrap_or(0),
            copies.locks.get(own) == Some(&mover.transfer),
        )
    }

    pub(crate) fn stage(&self, mover: &Mover, writes: u64) {
        self.inner()
            .copies
            .staged
            .insert(mover.transfer, (mover.volumes[0].id.clone(), writes));
    }
}
