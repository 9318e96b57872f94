//! A machine's copies of volumes, by the rules of the host driver. A copy's content is the number of its writes.

use std::collections::BTreeMap;

use control_model::{
    assignment::Run,
    copy::{CopyFacts, Mark},
    copy_order::Verdict,
    host::HostFacts,
    mover::{Mover, Role},
    name::InstanceId,
    volume::{VolumeId, VolumeReport},
};
use tokio::sync::watch;

use super::{Inner, Plant};

#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Each with its writes.
    present: BTreeMap<VolumeId, (CopyFacts, u64)>,
    /// By transfer.
    staged: BTreeMap<u64, (VolumeId, u64)>,
}

fn volume(id: &InstanceId, run: &Run) -> Option<VolumeId> {
    Some(run.volume_id(id, &run.runtime.volumes.first()?.name))
}

impl Inner {
    /// Prepares the volume of an instance that starts.
    pub(super) fn open_volume(&mut self, id: &InstanceId, run: &Run) -> Result<(), String> {
        let copies = &mut self.copies;
        let sent = run.own_mover().map(|it| it.volumes[0].id.clone());
        let Some(volume) = volume(id, run).or(sent) else {
            return Ok(());
        };
        let order = run.copy_order(&volume);
        if let Some(mover) = run.own_mover() {
            let own = copies.present.get(&volume).and_then(|it| it.0.mark);
            if order.is_none() || own == Some(Mark::Locked(mover.transfer)) {
                return Ok(());
            }
        }
        let transfer = order.map_or(run.transfer, |it| it.transfer);
        let open = transfer.map(Mark::Open);
        if let Some((_, writes)) = transfer.and_then(|it| copies.staged.remove(&it))
            && copies
                .present
                .get(&volume)
                .is_none_or(|it| it.0.mark != open)
        {
            let (stamp, mark) = (order.map(|it| it.stamp.clone()), open);
            copies.present.insert(
                volume.clone(),
                (
                    CopyFacts {
                        stamp,
                        mark,
                        ..CopyFacts::default()
                    },
                    writes,
                ),
            );
        }
        let found = copies.present.get(&volume).map(|it| &it.0);
        match order.map(|it| it.judge(found)) {
            Some(Err(why)) => return Err(format!("its volume {why}")),
            Some(Ok(Verdict::Replace)) => _ = copies.present.remove(&volume),
            None if found
                .and_then(|it| it.mark)
                .is_some_and(|it| it.bars(transfer)) =>
            {
                return Err("its volume has moved away".to_owned());
            }
            _ => {}
        }
        let (facts, _) = copies.present.entry(volume).or_default();
        facts.stamp = order
            .and_then(|it| it.restamp(facts.stamp.as_ref()))
            .or(facts.stamp.take());
        facts.mark = Mark::opened(facts.mark, transfer).or(facts.mark);
        self.list_volumes();
        Ok(())
    }

    /// The leads take these machines for nodes of Kubernetes, where an incoming copy has its volume's name.
    fn list_volumes(&self) {
        let staged = self
            .copies
            .staged
            .values()
            .map(|it| (&it.0, CopyFacts::default()));
        let present = self
            .copies
            .present
            .iter()
            .map(|(id, it)| (id, it.0.clone()));
        let list = BTreeMap::from_iter(present.chain(staged))
            .into_iter()
            .map(|(id, copy)| VolumeReport {
                copy,
                ..VolumeReport::new(id.clone(), 4_096)
            });
        if self.volumes.borrow().is_some() {
            self.volumes.send_replace(Some(list.collect()));
        }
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
        inner.volumes.send_replace(Some([].into()));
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
                let (_, writes) = copies.present.entry(volume.clone()).or_default();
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
        let Some((facts, writes)) = copies.present.get_mut(own) else {
            return (0, false);
        };
        if *is_kept
            && mover.role == (Role::Send { is_final: true })
            && !is_used
            && facts.mark != Some(Mark::Open(mover.transfer))
        {
            facts.mark = Some(Mark::Locked(mover.transfer));
        }
        (*writes, facts.mark == Some(Mark::Locked(mover.transfer)))
    }

    pub(crate) fn stage(&self, mover: &Mover, writes: u64) {
        let inner = &mut *self.inner();
        inner
            .copies
            .staged
            .insert(mover.transfer, (mover.volumes[0].id.clone(), writes));
        inner.list_volumes();
    }
}
