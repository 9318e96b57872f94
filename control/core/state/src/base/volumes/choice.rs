//! A user gives a slot's data up, and has it start on another copy or empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    copy::{Aside, CopyName},
    feature::Feature,
    host::NodePath,
    name::{Atom, Name, Slot},
    placement::Reservation,
    text::listed,
};

use super::{
    designate, keep_moved,
    records::{settle_in, unused},
    stamps::Seed,
};
use crate::{
    base::{KnowledgeBase, admission::Origin},
    command::{Applied, Outcome, Reason, Refusal, StartMigration},
    eligibility::Unfit,
    transfer::Host,
    volume::{Mounted, VolumeRecord, VolumeState},
};

/// The fate of a volume that has no copy at the chosen place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::base) enum IfMissing {
    StartEmpty,
    Refuse,
}

impl KnowledgeBase {
    pub(in crate::base) fn move_without_data(&mut self, slot: &Slot, to: &Name) -> Outcome {
        if self.supports(Feature::Generations) {
            let (cluster, node, aside) = (to.clone(), None, None);
            return self.choose_copy(
                slot,
                &CopyName {
                    cluster,
                    node,
                    aside,
                },
                IfMissing::StartEmpty,
            );
        }
        self.settle();
        let mut slots = self.partners(slot);
        let place = |it: &Slot| self.data_of(it).map(|it| it.cluster.clone());
        slots.retain(|it| place(it) == place(slot));
        slots.push(slot.clone());
        self.start_again(&slots, to, |kb| {
            for slot in &slots {
                kb.edit_records(kb.wanted_volumes(slot), |records, volumes| {
                    for volume in volumes {
                        let record = settle_in(records, volume, to);
                        // A directory that has gone missing is made anew.
                        record.is_used &= record.bytes.is_some();
                        if record.bytes.is_none() && record.host_path.is_none() {
                            (record.node, record.transfer) = (Atom::default(), None);
                        }
                    }
                });
            }
        })
    }

    /// Starts the slot, and those that share its volumes, on the copies at `place`. All others become old copies.
    pub(in crate::base) fn choose_copy(
        &mut self,
        slot: &Slot,
        place: &CopyName,
        if_missing: IfMissing,
    ) -> Outcome {
        self.settle();
        self.check_move(slot, &place.cluster)?;
        let mut volumes = self.group_volumes(slot);
        let place = self.resolve_place(slot, &volumes, place)?;
        let chosen = Vec::from_iter(volumes.iter().map(|it| self.copy_at(it, &place)));
        self.check_choice(slot, &place, volumes.iter().zip(&chosen), if_missing)?;
        let is_in_use = |(volume, at): (&Mounted, &Option<usize>)| {
            let copy = at.map(|at| &self.volumes_of(&volume.holder)[at]);
            volume.host_path.is_some() || copy.is_some_and(|it| it.state == VolumeState::Current)
        };
        if self.supports(Feature::DataChecks)
            && if_missing == IfMissing::Refuse
            && volumes.iter().zip(&chosen).all(is_in_use)
            && self.data_problem(slot).is_none()
            && self.live(slot).is_some_and(|(_, it)| !it.has_ended())
        {
            return Ok(Applied::Unchanged);
        }
        let slots = [self.partners(slot), vec![slot.clone()]].concat();
        let unmounted = self.unmounted_volumes(slot).into_iter();
        volumes.extend(unmounted.filter(|it| self.copy_at(it, &place).is_some()));
        let mut seed = self.stamp_seed().unwrap_or_default();
        // It is the number of the first migration, and so above those of all earlier transfers.
        seed.epoch = self.next_epoch;
        self.start_again(&slots, &place.cluster, |kb| {
            // Each step may drop records, and with that shift those of the holder's next volume.
            for volume in &volumes {
                let at = kb.copy_at(volume, &place);
                kb.edit_records(vec![volume.clone()], |records, _| {
                    take_copy(records, volume, (&place, at), seed);
                });
            }
            if !kb.is_kubernetes(&place.cluster) {
                kb.abandon_empty_volumes(slot, &Host::from(&place));
            }
        })
    }

    /// Completes a place that names only a cluster with the one host there that has a copy.
    fn resolve_place(
        &self,
        slot: &Slot,
        volumes: &[Mounted],
        place: &CopyName,
    ) -> Result<CopyName, Refusal> {
        let refuse = |problem| {
            Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem,
            })
        };
        let cluster = &place.cluster;
        if let Some(node) = &place.node {
            let known = self.clusters.get(cluster).and_then(|it| it.nodes.get(node));
            let path = NodePath {
                cluster: cluster.clone(),
                node: node.clone(),
            };
            return match known {
                None => Err(Refusal::UnknownNode(path)),
                Some(_) if self.is_kubernetes(cluster) => refuse(format!(
                    "cannot choose a node of Kubernetes: name {cluster} alone"
                )),
                Some(it) if !it.report.ready => refuse(format!(
                    "cannot start on {path}, which is not ready: see weft get nodes"
                )),
                Some(_) => Ok(place.clone()),
            };
        }
        let copies = volumes.iter().flat_map(|volume| {
            self.volumes_of(&volume.holder).iter().filter(move |it| {
                it.is_of(volume)
                    && it.cluster == *cluster
                    && it.bytes > Some(0)
                    && self.is_reachable(it)
            })
        });
        let hosts = BTreeSet::from_iter(copies.map(|it| self.copy_name(it)));
        match Vec::from_iter(&hosts)[..] {
            [] => Ok(place.clone()),
            [host] => Ok(CopyName {
                aside: place.aside,
                ..host.clone()
            }),
            _ => {
                let names = Vec::from_iter(hosts.iter().map(ToString::to_string));
                refuse(format!(
                    "has copies on {}: see weft get volumes, and name one of these hosts",
                    listed(names.iter().map(String::as_str))
                ))
            }
        }
    }

    /// The position of the volume's copy at `place` among its holder's records.
    fn copy_at(&self, volume: &Mounted, place: &CopyName) -> Option<usize> {
        let host = Host::from(place);
        let records = self.volumes_of(&volume.holder).iter().enumerate();
        let copies = records.filter(|(_, it)| {
            (&it.name, &it.host_path) == (&volume.name, &volume.host_path)
                && it.bytes.is_some()
                && !it.is_gone()
                && it.state != VolumeState::Deleting
                && !matches!(it.copy.aside, Some(Aside::Incoming(_)))
                && self.is_on(it, &host)
        });
        let fitting = copies.filter(|(_, it)| self.copy_name(it).aside == place.aside);
        let best = fitting.max_by_key(|(_, it)| it.is_home());
        best.map(|it| it.0)
    }

    fn check_choice<'a>(
        &self,
        slot: &Slot,
        place: &CopyName,
        chosen: impl Iterator<Item = (&'a Mounted, &'a Option<usize>)>,
        if_missing: IfMissing,
    ) -> Result<(), Refusal> {
        let (mut is_there, mut lacking) = (false, None);
        for (volume, at) in chosen.filter(|it| it.0.host_path.is_none()) {
            match at {
                Some(_) => is_there = true,
                None if self.data_copy(volume).is_some_and(|it| it.is_used) => {
                    lacking = Some(&volume.name)
                }
                None => {}
            }
        }
        let is_drained = place
            .node
            .as_ref()
            .is_some_and(|it| self.node_drain(&place.cluster, it).is_some());
        let problem = match (if_missing, is_there, lacking) {
            (IfMissing::Refuse, false, _) => format!("has no copy {place}: see weft get volumes"),
            (IfMissing::Refuse, true, Some(name)) if place.aside.is_none() => format!(
                "has no copy of its volume {name} on {place}: weft migrate {} --to {place} --abandon-data takes the others, and starts that one empty",
                slot.path()
            ),
            (IfMissing::Refuse, true, Some(name)) => format!(
                "has no copy {place} of its volume {name}: choose again with a goal file that lacks that volume"
            ),
            (IfMissing::StartEmpty, false, _) if is_drained => {
                format!("cannot start on {place}, which is drained")
            }
            _ => return Ok(()),
        };
        Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem,
        })
    }

    /// Stops the slots and starts them in `to`, with the records that `edit` makes. The last slot is the one that was named.
    fn start_again(&mut self, slots: &[Slot], to: &Name, edit: impl FnOnce(&mut Self)) -> Outcome {
        let mut services = BTreeMap::new();
        let mut records = BTreeMap::new();
        let mut starts = Vec::new();
        for slot in slots {
            // A job that has run is not repeated for its partner's sake.
            match self.check_move(slot, to) {
                Err(_) if self.completion(slot).is_some() && Some(slot) != slots.last() => {}
                start => starts.push(start?),
            }
            services.extend(
                self.services
                    .get(&slot.service)
                    .map(|it| (slot.service.clone(), it.clone())),
            );
            for volume in [self.wanted_volumes(slot), self.unmounted_volumes(slot)].concat() {
                records.insert(
                    volume.holder.clone(),
                    self.volumes_of(&volume.holder).to_vec(),
                );
            }
        }
        edit(self);
        for slot in slots {
            if let Some(service) = self.services.get_mut(&slot.service) {
                Arc::make_mut(service).refused_by.remove(to);
            }
        }
        let mut admissions = Vec::new();
        for (start, _) in &starts {
            let held = match self.live(&start.slot) {
                Some((_, it)) if it.cluster == *to && !it.has_ended() => Reservation::Already,
                _ => Reservation::New,
            };
            match self.admit(&start.slot, to, Origin::Placement(held)) {
                Ok(admission) => admissions.push(admission),
                Err(refusal) => {
                    self.services.extend(services);
                    for (holder, before) in records {
                        self.put_volumes(&holder, before);
                    }
                    return Err(refusal);
                }
            }
        }
        let begun = starts.into_iter().zip(admissions);
        // No check comes first: the copies in use have been given up, so the instances must stop now.
        let begun = begun
            .map(|((start, from), admission)| self.begin_migration(&start, from, admission, false));
        Ok(begun.fold(Applied::Unchanged, |_, last| last))
    }

    /// The migration that starts a slot in `to` without its data, and the cluster that it leaves.
    fn check_move(&self, slot: &Slot, to: &Name) -> Result<(StartMigration, Name), Refusal> {
        let app = self.applications.get(&slot.service.app());
        let generation = app.map_or(0, |app| app.generation);
        self.wanted(slot, generation)?;
        let cluster = self.clusters.get(to);
        let cluster = cluster.ok_or_else(|| Refusal::UnknownCluster(to.clone()))?;
        if cluster.drained_since_ms.is_some() && !self.is_tied(slot, to) {
            return Err(Refusal::Ineligible {
                slot: slot.clone(),
                cluster: to.clone(),
                reasons: [format!(
                    "{}; run weft cluster undrain {to} first",
                    Unfit::Drained
                )]
                .into(),
            });
        }
        self.check_incomplete(slot)?;
        self.check_repeatable(slot)?;
        self.check_idle(slot)?;
        let records = self.volumes_of(slot);
        if let Some(it) = records
            .iter()
            .find(|it| it.cluster == *to && it.state == VolumeState::Deleting)
            // A chosen copy has an identity of its own, and the deletion may wait for a dead host.
            .filter(|_| !self.supports(Feature::Generations))
        {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!(
                    "its volume {} is being deleted in {to}: wait for that",
                    it.name
                ),
            });
        }
        let home = records
            .iter()
            .find(|it| it.is_home())
            .map_or(to, |it| &it.cluster);
        // No binding has epoch 0.
        let (source, from) = self
            .live(slot)
            .map_or((0, home), |(epoch, it)| (epoch, &it.cluster));
        let start = StartMigration {
            slot: slot.clone(),
            source,
            to: to.clone(),
            session: cluster.session,
            generation,
            reason: Reason::User,
            decision: None,
            stops_first: true,
        };
        Ok((start, from.clone()))
    }
}

/// Makes the record at position `at` the volume's home, or else a new one at `place`.
fn take_copy(
    records: &mut Vec<VolumeRecord>,
    volume: &Mounted,
    (place, at): (&CopyName, Option<usize>),
    seed: Seed,
) {
    if volume.host_path.is_some() {
        let home = settle_in(records, volume, &place.cluster);
        home.is_used = false;
        home.node = place.node.clone().unwrap_or(home.node.clone());
        return;
    }
    let request = records
        .iter()
        .filter(|it| it.is_of(volume))
        .map(|it| it.backup_request)
        .max();
    for record in records
        .iter_mut()
        .filter(|it| it.is_of(volume) && it.state != VolumeState::Deleting)
    {
        record.state = VolumeState::Abandoned;
    }
    let at = at.unwrap_or_else(|| {
        records.push(unused(volume, &place.cluster));
        records.len() - 1
    });
    let home = &mut records[at];
    (home.state, home.backup_request) = (VolumeState::Current, request.unwrap_or(0));
    home.node = place.node.clone().unwrap_or(home.node.clone());
    if home.bytes.is_some() {
        home.transfer = Some(seed.epoch.max(home.next_mark()));
    }
    designate(records, volume, seed);
    keep_moved(records, volume);
    records.retain(|it| {
        !it.is_of(volume) || it.is_home() || it.bytes.is_some() || it.is_used && it.confirmed == 0
    });
}
