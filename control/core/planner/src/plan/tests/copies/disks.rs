//! The hosts' disks beside a [`World`]. They decide by the drivers' own rules, and a copy's content is a counter.

use std::collections::BTreeMap;

use control_model::{
    assignment::{Run, Want},
    copy::{Aside, CopyFacts, Mark},
    copy_order::{CopyOrder, Retirement, Verdict},
    mover::{MoverPhase, MoverStatus, Role},
    name::{Name, Slot},
    volume::{VolumeId, VolumeReport},
};
use control_state::{
    apply, assignment,
    command::Command,
    query::{copies, data},
    volumes::Stage,
};

use crate::world::World;

#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// Each with the number of its [`Aside::Before`].
    pub(super) copies: BTreeMap<(VolumeId, Option<u64>), (CopyFacts, u64)>,
    pub(super) staged: BTreeMap<u64, (VolumeId, BTreeMap<VolumeId, u64>)>,
}

/// By cluster and node.
#[derive(Debug, Default)]
pub(super) struct Disks {
    pub(super) of: BTreeMap<(Name, String), Disk>,
    /// The counter in the backup of each volume.
    pub(super) backup: u64,
    /// Keeps the movers from reporting.
    pub(super) is_slow: bool,
    pub(super) starting: BTreeMap<Slot, Run>,
}

impl Disk {
    fn exchange(&mut self, volume: &VolumeId, number: u64, new: (CopyFacts, u64)) {
        if let Some(old) = self.copies.insert((volume.clone(), None), new)
            && !matches!(old.0.mark, Some(Mark::Locked(_)))
        {
            self.copies.insert((volume.clone(), Some(number)), old);
        }
    }

    /// The counter of the ordered copy; `None` if the host refuses.
    fn open(&mut self, order: &CopyOrder) -> Option<&mut u64> {
        let (volume, key) = (&order.volume, (order.volume.clone(), None));
        let number = order.transfer.unwrap_or(order.stamp.generation);
        let new = CopyFacts {
            stamp: Some(order.stamp.clone()),
            ..CopyFacts::default()
        };
        if let Some(count) = self
            .staged
            .get_mut(&number)
            .and_then(|it| it.1.remove(volume))
        {
            self.exchange(volume, number, (new.clone(), count));
            self.staged
                .retain(|at, it| *at != number || !it.1.is_empty());
        }
        let is_covered = self
            .copies
            .get(&key)
            .is_some_and(|it| order.stamp.covers(&it.0.stamp_or_default()));
        let aside = self.copies.iter().find(|(at, it)| {
            at.0 == *volume && at.1.is_some() && it.0.stamp_or_default().id == order.stamp.id
        });
        if let Some(copy) = aside
            .map(|it| it.0.clone())
            .filter(|_| is_covered)
            .and_then(|it| self.copies.remove(&it))
        {
            self.exchange(volume, number, copy);
        }
        if order.judge(self.copies.get(&key).map(|it| &it.0)).ok()? != Verdict::Use {
            self.exchange(volume, number, (new, 0));
        }
        let (facts, count) = self.copies.get_mut(&key)?;
        facts.stamp = order.restamp(facts.stamp.as_ref()).or(facts.stamp.take());
        facts.mark = Mark::opened(facts.mark, order.transfer).or(facts.mark);
        Some(count)
    }

    fn retire(&mut self, order: &Retirement) {
        let find = |it: &VolumeId| Some(self.copies.get(&(it.clone(), None))?.0.clone());
        match (order, order.mark(find)) {
            (_, Some((volume, mark))) => {
                self.copies.get_mut(&(volume.clone(), None)).unwrap().0.mark = Some(mark)
            }
            (Retirement::DeleteIncoming { number, .. }, _) => _ = self.staged.remove(number),
            (Retirement::DeleteBefore { volume, number }, _) => {
                _ = self.copies.remove(&(volume.clone(), Some(*number)))
            }
            (Retirement::Mark { .. }, None) => {}
        }
    }

    fn list(&self, node: &str) -> Vec<VolumeReport> {
        let copies = self
            .copies
            .iter()
            .map(|((volume, number), (facts, count))| {
                let aside = number.map(|number| Aside::Before {
                    name: volume.name.clone(),
                    number,
                });
                (
                    volume,
                    CopyFacts {
                        aside,
                        ..facts.clone()
                    },
                    *count,
                )
            });
        let staged = self.staged.iter().map(|(number, (first, _))| {
            (
                first,
                CopyFacts {
                    aside: Some(Aside::Incoming(*number)),
                    ..CopyFacts::default()
                },
                1,
            )
        });
        let report = |(volume, copy, count): (&VolumeId, CopyFacts, u64)| {
            let name = copy
                .aside
                .as_ref()
                .map_or(volume.name.clone(), Aside::alias);
            let listed = VolumeReport::new(
                VolumeId {
                    name,
                    ..volume.clone()
                },
                4_096 * count,
            );
            VolumeReport {
                node: node.to_owned(),
                copy,
                ..listed
            }
        };
        copies.chain(staged).map(report).collect()
    }
}

/// The orders of a cluster's instances, each with its slot and its node, which may be empty.
fn runs(world: &World, cluster: &Name) -> Vec<(Slot, String, Run)> {
    let placed = assignment::project(&world.kb, cluster)
        .into_iter()
        .filter_map(|order| {
            let (slot, Want::Run(run)) = (Slot::of(&order.id).ok()?, order.want) else {
                return None;
            };
            let node = world.kb.bindings()[&slot][&order.id.epoch].node.to_string();
            Some((slot, node, *run))
        });
    placed.collect()
}

impl Disks {
    /// The counter that the slot's live instance has in a volume; `None` if it has none, or its host refuses.
    pub(super) fn counter(&mut self, world: &World, slot: &Slot, volume: &str) -> Option<&mut u64> {
        let cluster = &world.kb.bindings().live(slot)?.1.cluster;
        let (_, node, run) = runs(world, cluster)
            .into_iter()
            .find(|it| it.0 == *slot && !it.1.is_empty())?;
        let order = run
            .copies
            .iter()
            .find(|it| it.volume.name.as_str() == volume)?;
        self.of
            .entry((cluster.clone(), node))
            .or_default()
            .open(order)
    }

    /// Carries out the orders of all clusters that are not lost, and reports.
    pub(super) fn step(&mut self, world: &mut World) {
        for cluster in Vec::from_iter(
            world
                .kb
                .clusters()
                .keys()
                .filter(|it| !world.kb.clusters().is_lost(it))
                .cloned(),
        ) {
            for (slot, node, run) in runs(world, &cluster) {
                // The world's agents report a node and readiness at once, so the start was by the order before.
                if node.is_empty() {
                    self.starting.insert(slot, run);
                    continue;
                }
                let run = self.starting.remove(&slot).unwrap_or(run);
                let disk = self.of.entry((cluster.clone(), node)).or_default();
                run.copies.iter().for_each(|it| _ = disk.open(it));
                if let Some(mover) = run
                    .own_mover()
                    .filter(|it| !matches!(it.role, Role::Send { .. }))
                {
                    disk.staged
                        .entry(mover.transfer)
                        .or_insert((mover.volumes[0].id.clone(), BTreeMap::new()));
                }
            }
            let (retirements, deletions) = (
                copies::retirements(&world.kb, &cluster),
                data::copies_to_delete(&world.kb, &cluster),
            );
            let (everywhere, mut volumes) =
                (world.kb.volumes().volumes_to_delete(&cluster), Vec::new());
            for ((_, node), disk) in self.of.iter_mut().filter(|it| it.0.0 == cluster) {
                retirements
                    .get(node)
                    .into_iter()
                    .flatten()
                    .for_each(|it| disk.retire(it));
                for volume in deletions.get(node).into_iter().flatten().chain(&everywhere) {
                    disk.copies.remove(&(volume.clone(), None));
                }
                volumes.extend(disk.list(node));
            }
            world.report_volumes(cluster.as_str(), volumes.clone());
            assert!(
                !apply::volumes::would_change_volumes(&world.kb, &cluster, &volumes),
                "a list is logged once"
            );
        }
        if !self.is_slow {
            self.copy(world);
        }
    }

    fn copy(&mut self, world: &mut World) {
        for (number, transfer) in world.kb.volumes().transfers().clone() {
            let phase = match transfer.stage {
                Stage::Copying => MoverPhase::CaughtUp,
                Stage::Finishing => MoverPhase::Finished,
                _ => continue,
            };
            let [from, to] =
                [&transfer.from, &transfer.to].map(|it| (it.cluster.clone(), it.node.to_string()));
            for volume in transfer
                .volumes
                .iter()
                .filter(|_| phase == MoverPhase::Finished)
            {
                let mut count = self.backup;
                if !transfer.is_restore() {
                    let source = self
                        .of
                        .get_mut(&from)
                        .unwrap()
                        .copies
                        .get_mut(&(volume.id.clone(), None))
                        .unwrap();
                    (count, source.0.mark) = (source.1, Some(Mark::Locked(number)));
                }
                self.of
                    .get_mut(&to)
                    .unwrap()
                    .staged
                    .get_mut(&number)
                    .unwrap()
                    .1
                    .insert(volume.id.clone(), count);
            }
            let status = MoverStatus {
                phase,
                message: String::new(),
            };
            world
                .one(Command::ReportTransfer {
                    transfer: number,
                    status,
                })
                .unwrap();
        }
    }
}
