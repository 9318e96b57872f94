//! A user gives a slot's data up, and has it start on another copy or empty.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    copy::{Aside, CopyName},
    feature::Feature,
    host::NodePath,
    name::{Atom, Name, Slot},
    placement::Reservation,
    text::listed,
};

use super::{
    abandon_empty_volumes, edit_records, put_volumes,
    records::{settle_in, unused},
    stamps::{self, Seed, designate, keep_moved},
};
use crate::{
    apply::{
        admission::{self, Origin},
        slots,
    },
    base::KnowledgeBase,
    bindings::migration::Reason,
    command::StartMigration,
    eligibility::Unfit,
    outcome::{Applied, Outcome, Refusal},
    query::{copies, data},
    volumes::{Host, Mounted, VolumeRecord, VolumeState},
};

/// The fate of a volume that has no copy at the chosen place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::apply) enum IfMissing {
    StartEmpty,
    Refuse,
}

pub(in crate::apply) fn move_without_data(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    to: &Name,
) -> Outcome {
    if kb.meta.supports(Feature::Generations) {
        let (cluster, node, aside) = (to.clone(), None, None);
        return choose_copy(
            kb,
            slot,
            &CopyName {
                cluster,
                node,
                aside,
            },
            IfMissing::StartEmpty,
        );
    }
    kb.settle();
    let mut slots = kb.applications.partners(slot);
    let place = |it: &Slot| data::data_of(kb, it).map(|it| it.cluster.clone());
    slots.retain(|it| place(it) == place(slot));
    slots.push(slot.clone());
    start_again(kb, &slots, to, |kb| {
        for slot in &slots {
            edit_records(kb, data::wanted_volumes(kb, slot), |records, volumes| {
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
pub(in crate::apply) fn choose_copy(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    place: &CopyName,
    if_missing: IfMissing,
) -> Outcome {
    kb.settle();
    check_move(kb, slot, &place.cluster)?;
    let mut volumes = data::group_volumes(kb, slot);
    let place = resolve_place(kb, slot, &volumes, place)?;
    let chosen = Vec::from_iter(volumes.iter().map(|it| copy_at(kb, it, &place)));
    check_choice(kb, slot, &place, volumes.iter().zip(&chosen), if_missing)?;
    let is_in_use = |(volume, at): (&Mounted, &Option<usize>)| {
        let copy = at.map(|at| &kb.volumes.volumes_of(&volume.holder)[at]);
        volume.host_path.is_some() || copy.is_some_and(|it| it.state == VolumeState::Current)
    };
    if kb.meta.supports(Feature::DataChecks)
        && if_missing == IfMissing::Refuse
        && volumes.iter().zip(&chosen).all(is_in_use)
        && copies::data_problem(kb, slot).is_none()
        && kb
            .bindings
            .live(slot)
            .is_some_and(|(_, it)| !it.has_ended())
    {
        return Ok(Applied::Unchanged);
    }
    let slots = [kb.applications.partners(slot), vec![slot.clone()]].concat();
    let unmounted = data::unmounted_volumes(kb, slot).into_iter();
    volumes.extend(unmounted.filter(|it| copy_at(kb, it, &place).is_some()));
    let mut seed = stamps::stamp_seed(&kb.meta).unwrap_or_default();
    // It is the number of the first migration, and so above those of all earlier transfers.
    seed.epoch = kb.meta.next_epoch();
    start_again(kb, &slots, &place.cluster, |kb| {
        // Each step may drop records, and with that shift those of the holder's next volume.
        for volume in &volumes {
            let at = copy_at(kb, volume, &place);
            edit_records(kb, vec![volume.clone()], |records, _| {
                take_copy(records, volume, (&place, at), seed);
            });
        }
        if !kb.clusters.is_kubernetes(&kb.meta, &place.cluster) {
            abandon_empty_volumes(kb, slot, &Host::from(&place));
        }
    })
}

/// Completes a place that names only a cluster with the one host there that has a copy.
fn resolve_place(
    kb: &KnowledgeBase,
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
        let known = kb.clusters.get(cluster).and_then(|it| it.nodes.get(node));
        let path = NodePath {
            cluster: cluster.clone(),
            node: node.clone(),
        };
        return match known {
            None => Err(Refusal::UnknownNode(path)),
            Some(_) if kb.clusters.is_kubernetes(&kb.meta, cluster) => refuse(format!(
                "cannot choose a node of Kubernetes: name {cluster} alone"
            )),
            Some(it) if !it.report.ready => refuse(format!(
                "cannot start on {path}, which is not ready: see weft get nodes"
            )),
            Some(_) => Ok(place.clone()),
        };
    }
    let copies = volumes.iter().flat_map(|volume| {
        kb.volumes
            .volumes_of(&volume.holder)
            .iter()
            .filter(move |it| {
                it.is_of(volume)
                    && it.cluster == *cluster
                    && it.bytes > Some(0)
                    && copies::is_reachable(&kb.clusters, it)
            })
    });
    let hosts = BTreeSet::from_iter(copies.map(|it| copies::copy_name(kb, it)));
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
fn copy_at(kb: &KnowledgeBase, volume: &Mounted, place: &CopyName) -> Option<usize> {
    let host = Host::from(place);
    let records = kb.volumes.volumes_of(&volume.holder).iter().enumerate();
    let copies = records.filter(|(_, it)| {
        (&it.name, &it.host_path) == (&volume.name, &volume.host_path)
            && it.bytes.is_some()
            && !it.is_gone()
            && it.state != VolumeState::Deleting
            && !matches!(it.copy.aside, Some(Aside::Incoming(_)))
            && data::is_on(kb, it, &host)
    });
    let fitting = copies.filter(|(_, it)| copies::copy_name(kb, it).aside == place.aside);
    let best = fitting.max_by_key(|(_, it)| it.is_home());
    best.map(|it| it.0)
}

fn check_choice<'a>(
    kb: &KnowledgeBase,
    slot: &Slot,
    place: &CopyName,
    chosen: impl Iterator<Item = (&'a Mounted, &'a Option<usize>)>,
    if_missing: IfMissing,
) -> Result<(), Refusal> {
    let (mut is_there, mut lacking) = (false, None);
    for (volume, at) in chosen.filter(|it| it.0.host_path.is_none()) {
        match at {
            Some(_) => is_there = true,
            None if kb.volumes.data_copy(volume).is_some_and(|it| it.is_used) => {
                lacking = Some(&volume.name)
            }
            None => {}
        }
    }
    let is_drained = place
        .node
        .as_ref()
        .is_some_and(|it| kb.clusters.node_drain(&place.cluster, it).is_some());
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
fn start_again(
    kb: &mut KnowledgeBase,
    slots: &[Slot],
    to: &Name,
    edit: impl FnOnce(&mut KnowledgeBase),
) -> Outcome {
    let mut services = BTreeMap::new();
    let mut records = BTreeMap::new();
    let mut starts = Vec::new();
    for slot in slots {
        // A job that has run is not repeated for its partner's sake.
        match check_move(kb, slot, to) {
            Err(_) if kb.applications.completion(slot).is_some() && Some(slot) != slots.last() => {}
            start => starts.push(start?),
        }
        services.extend(
            kb.applications
                .service(&slot.service)
                .map(|it| (slot.service.clone(), it.clone())),
        );
        for volume in [
            data::wanted_volumes(kb, slot),
            data::unmounted_volumes(kb, slot),
        ]
        .concat()
        {
            records.insert(
                volume.holder.clone(),
                kb.volumes.volumes_of(&volume.holder).to_vec(),
            );
        }
    }
    edit(kb);
    for slot in slots {
        kb.applications.forgive_refusal(&slot.service, to);
    }
    let mut admissions = Vec::new();
    for (start, _) in &starts {
        let held = match kb.bindings.live(&start.slot) {
            Some((_, it)) if it.cluster == *to && !it.has_ended() => Reservation::Already,
            _ => Reservation::New,
        };
        match admission::admit(kb, &start.slot, to, Origin::Placement(held)) {
            Ok(admission) => admissions.push(admission),
            Err(refusal) => {
                kb.applications.put_back_services(services);
                for (holder, before) in records {
                    put_volumes(kb, &holder, before);
                }
                return Err(refusal);
            }
        }
    }
    let begun = starts.into_iter().zip(admissions);
    // No check comes first: the copies in use have been given up, so the instances must stop now.
    let begun = begun.map(|((start, from), admission)| {
        slots::begin_migration(kb, &start, from, admission, false)
    });
    Ok(begun.fold(Applied::Unchanged, |_, last| last))
}

/// The migration that starts a slot in `to` without its data, and the cluster that it leaves.
fn check_move(
    kb: &KnowledgeBase,
    slot: &Slot,
    to: &Name,
) -> Result<(StartMigration, Name), Refusal> {
    let app = kb.applications.get(&slot.service.app());
    let generation = app.map_or(0, |app| app.generation);
    kb.applications.wanted(slot, generation)?;
    let cluster = kb.clusters.get(to);
    let cluster = cluster.ok_or_else(|| Refusal::UnknownCluster(to.clone()))?;
    if cluster.drained_since_ms.is_some() && !data::is_tied(kb, slot, to) {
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
    kb.applications.check_incomplete(slot)?;
    kb.bindings.check_repeatable(slot)?;
    crate::query::slots::check_idle(kb, slot)?;
    let records = kb.volumes.volumes_of(slot);
    if let Some(it) = records
        .iter()
        .find(|it| it.cluster == *to && it.state == VolumeState::Deleting)
        // A chosen copy has an identity of its own, and the deletion may wait for a dead host.
        .filter(|_| !kb.meta.supports(Feature::Generations))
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
    let (source, from) = kb
        .bindings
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
