//! Requests for backups of volumes.

use control_model::{feature::Feature, name::Slot, volume::BackupStatus};

use super::volumes;
use crate::{
    base::KnowledgeBase,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    query::data,
};

/// Bounds the texts of a reported line: two repositories of the longest, and two names.
const MAX_LINE_BYTES: usize = 10_000;

/// Drops the line of a reported status if older leads would, or if it is too long.
pub(super) fn admit_backup_line(meta: &Meta, mut status: BackupStatus) -> BackupStatus {
    status.line = status.line.filter(|it| {
        let texts = [&it.name, &it.repository, &it.former, &it.previous];
        meta.supports(Feature::BackupLines)
            && texts.map(String::len).iter().sum::<usize>() <= MAX_LINE_BYTES
    });
    status
}

pub(super) fn request_backup(kb: &mut KnowledgeBase, slot: &Slot) -> Outcome {
    kb.applications.wanted(
        slot,
        kb.applications
            .get(&slot.service.app())
            .map_or(0, |it| it.generation),
    )?;
    let refuse = |problem: &str| Refusal::WrongEvent {
        slot: slot.clone(),
        problem: problem.to_owned(),
    };
    let (owner, _) = kb
        .applications
        .backup_owner(slot)
        .ok_or_else(|| refuse("has no backup in its goal file: add one"))?;
    if crate::query::offline::service_since_ms(kb, &owner.service).is_some() {
        return Err(refuse(
            "is in a site that is offline, where its backups go on by their schedule: repeat this when it is back",
        ));
    }
    let node = kb
        .bindings
        .live(&owner)
        .filter(|(_, it)| kb.clusters.is_ready(it))
        .and_then(|(_, it)| kb.clusters.get(&it.cluster)?.nodes.get(&it.node));
    if !node.is_some_and(|it| it.report.host.is_current_host()) || data::data_of(kb, slot).is_none()
    {
        return Err(refuse(
            "is backed up only while it is ready with a volume, on a plain host of 0.3.0 or later: see weft get bindings",
        ));
    }
    let request = kb.meta.take_epoch();
    volumes::edit_records(kb, data::group_volumes(kb, slot), |records, volumes| {
        let own = records.iter_mut().filter(|it| {
            it.is_home() && it.host_path.is_none() && volumes.iter().any(|volume| it.is_of(volume))
        });
        own.for_each(|it| it.backup_request = request);
    });
    Ok(Applied::Changed)
}
