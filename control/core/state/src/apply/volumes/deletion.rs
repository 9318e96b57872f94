//! Deletes copies of volumes on a user's word.

use control_model::{
    copy::{Aside, CopyName},
    feature::Feature,
    name::{Name, Slot},
};

use super::put_volumes;
use crate::{
    base::KnowledgeBase,
    outcome::{Applied, Outcome, Refusal},
    query::{copies, data},
    volumes::{Stage, VolumeRecord, VolumeState},
};

pub(in crate::apply) fn delete_volume(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    name: Option<&Name>,
    cluster: Option<&Name>,
    copy: Option<&CopyName>,
) -> Outcome {
    let meant = select_copies(kb, slot, (name, cluster, copy)).and_then(|meant| {
        check_deletion(kb, slot, &meant, copy.is_some())?;
        Ok(Vec::from_iter(meant.into_iter().cloned()))
    });
    let meant = meant.map_err(|problem| Refusal::WrongEvent {
        slot: slot.clone(),
        problem,
    })?;
    // Weft deletes no directory of the host's, and cannot in a cluster that has left.
    let is_deletable =
        |it: &VolumeRecord| it.host_path.is_none() && kb.clusters.contains_key(&it.cluster);
    let mut records = kb.volumes.volumes_of(slot).to_vec();
    records.retain(|it| !meant.contains(it) || is_deletable(it));
    for record in records.iter_mut().filter(|it| meant.contains(it)) {
        record.state = VolumeState::Deleting;
    }
    put_volumes(kb, slot, records);
    Ok(Applied::Changed)
}

/// The records that a user's options mean, or the reason why that is not clear.
fn select_copies<'a>(
    kb: &'a KnowledgeBase,
    slot: &Slot,
    (name, cluster, copy): (Option<&Name>, Option<&Name>, Option<&CopyName>),
) -> Result<Vec<&'a VolumeRecord>, String> {
    let mut transfers = kb
        .volumes
        .transfers()
        .values()
        .filter(|it| it.stage <= Stage::Committed);
    if transfers.any(|it| {
        it.volumes
            .iter()
            .any(|it| it.id.slot().as_ref() == Some(slot))
    }) {
        return Err(
            "is moving with its data: wait for that, or end it with weft migrate --cancel"
                .to_owned(),
        );
    }
    let records = kb.volumes.volumes_of(slot);
    let mut named = Vec::from_iter(records.iter().filter(|it| {
        name.is_none_or(|name| it.listed_name() == *name || copy.is_some() && it.name == *name)
            && cluster.is_none_or(|cluster| it.cluster == *cluster)
            && copy.is_none_or(|copy| copies::copy_name(kb, it) == *copy)
    }));
    let holds_data = |staged: &VolumeRecord| {
        let mut waiting = records
            .iter()
            .filter(|it| it.is_home() && it.bytes.is_none());
        waiting.any(|home| {
            home.transfer
                .is_some_and(|it| Aside::Incoming(it).alias() == staged.name)
        })
    };
    let staged = named
        .iter()
        .find(|it| holds_data(it))
        .map(|it| it.name.clone());
    if let Some(name) = name.filter(|_| copy.is_none())
        && named.iter().any(|it| it.is_aside())
        && named.iter().any(|it| !it.is_aside() && it.bytes.is_some())
    {
        return Err(format!(
            "has a volume and an old copy named {name}: choose with --copy"
        ));
    }
    // A cluster does not tell its hosts apart, so beside a copy in use only the abandoned ones are meant.
    let is_old = |it: &&VolumeRecord| it.state == VolumeState::Abandoned && !it.is_aside();
    if let Some(cluster) = cluster.filter(|_| copy.is_none() && named.iter().any(is_old)) {
        let mut homes = named.iter().filter(|it| it.is_home());
        if kb.meta.supports(Feature::Transfers)
            && homes.clone().any(|it| data::is_volume_in_use(kb, slot, it))
        {
            named.retain(is_old);
        } else if homes.any(|it| it.transfer.is_some()) {
            return Err(format!(
                "has its latest data beside an old copy in {cluster}: leave out --cluster to delete both, or name one with --copy"
            ));
        }
    }
    if let Some(staged) = staged.filter(|_| name.is_some() || copy.is_some()) {
        return Err(format!(
            "has its data in {staged} until it has started once: see weft explain"
        ));
    }
    let first = named
        .first()
        .ok_or("has no such volume: see weft get volumes")?;
    match named.iter().find(|it| it.cluster != first.cluster) {
        Some(other) => Err(format!(
            "has volumes in {} and {}: choose with --cluster",
            first.cluster, other.cluster
        )),
        None => Ok(named),
    }
}

/// Refuses to delete a copy that is in use, or an old one that may be all that is left of the data.
fn check_deletion(
    kb: &KnowledgeBase,
    slot: &Slot,
    meant: &[&VolumeRecord],
    is_by_copy: bool,
) -> Result<(), String> {
    if let Some(it) = meant.iter().find(|it| data::is_volume_in_use(kb, slot, it)) {
        return Err(format!(
            "uses its volume {} in {}: delete the application, scale it down or remove the volume from the goal file, and wait until the instance has stopped",
            it.name, it.cluster
        ));
    }
    let old = meant
        .iter()
        .filter(|it| !it.is_home() && it.state != VolumeState::Deleting && it.host_path.is_none());
    for old in old.take_while(|_| kb.meta.supports(Feature::Generations)) {
        let (name, place) = (&old.name, copies::copy_name(kb, old));
        // One staging directory has the volumes of all slots that move together.
        let app = slot.service.app();
        let mut staged = kb.volumes.volumes_of_app(&app).filter(|(_, it)| {
            it.is_home() && it.bytes.is_none() && it.transfer.is_some_and(|it| old.is_staging(it))
        });
        if let Some((holder, it)) =
            staged.find(|(holder, it)| *holder != slot || !meant.contains(it))
        {
            return Err(format!(
                "has volume {} of {holder} in {place} until that has started once: see weft explain",
                it.name
            ));
        }
        let mut homes = kb
            .volumes
            .volumes_of(slot)
            .iter()
            .filter(|it| it.is_home() && it.host_path.is_none());
        let Some(home) = homes.find(|it| it.name == *name && !meant.contains(it)) else {
            continue;
        };
        let current = copies::copy_name(kb, home);
        if kb.volumes.is_diverged(slot, old) && !is_by_copy {
            return Err(format!(
                "has a copy of volume {name} on {place} that may have writes which {current} lacks: to delete it all the same, name it with --copy"
            ));
        }
        if let Some(doubt) = last_copy_doubt(kb, slot, old, home) {
            return Err(doubt);
        }
        // The host deletes by name, and is about to put the slot's data there.
        if !old.is_aside() && data::is_on(kb, old, &home.host()) && !home.node.is_empty() {
            return Err(format!(
                "is about to replace its volume {name} on {place}: wait until it has started"
            ));
        }
    }
    Ok(())
}

/// The reason why `old` may be all that is left of the data in `home`, with the way out.
fn last_copy_doubt(
    kb: &KnowledgeBase,
    slot: &Slot,
    old: &VolumeRecord,
    home: &VolumeRecord,
) -> Option<String> {
    let (name, path) = (&old.name, slot.path());
    let (place, current) = (copies::copy_name(kb, old), copies::copy_name(kb, home));
    let state = kb
        .volumes
        .copy_problem(slot, home)
        .unwrap_or("is not confirmed to be there");
    (old.may_hold_data() && home.is_used && !copies::is_confirmed(kb, slot, home)).then(|| format!(
        "its volume {name} on {current} {state}, so {place} may be the last copy: wait until the slot runs, or go back to that copy with weft volume use {path} --copy {place}"
    ))
}

/// The [`last_copy_doubt`] of the first doubtful one among `copies`, which are about to leave the mesh.
pub(in crate::apply) fn last_copy_among<'a>(
    kb: &KnowledgeBase,
    copies: impl Iterator<Item = (&'a Slot, &'a VolumeRecord)>,
) -> Option<String> {
    let mut old = copies.filter(|(_, it)| {
        kb.meta.supports(Feature::DataChecks)
            && matches!(it.state, VolumeState::Abandoned | VolumeState::Found)
            && it.host_path.is_none()
    });
    old.find_map(|(slot, old)| {
        let home = kb.volumes.volumes_of(slot).iter().find(|it| {
            it.state == VolumeState::Current && it.name == old.name && it.host_path.is_none()
        })?;
        Some(format!("{slot}: {}", last_copy_doubt(kb, slot, old, home)?))
    })
}
