//! The repository's side of one backup: opens the right one, saves the staging copy, and deletes what has expired.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
};

use control_model::volume::{BackupLine, BackupOrder, VolumeId};
use weft_volume::survey;

use super::{
    history::{History, Snapshot},
    random,
    restic::Restic,
    restore::{MANIFEST, describe, retain_volumes},
};
use crate::storage::volumes::BackupRecord;

pub(super) struct Writer<'a> {
    restic: Restic<'a>,
    order: &'a BackupOrder,
    /// It must be on disk before [`Writer::save`], or the copy would take its own snapshot for another's.
    pub(super) record: BackupRecord,
    new: Snapshot,
}

impl<'a> Writer<'a> {
    /// Opens the repository of these volumes. It creates one only in a place that has not had their backups.
    pub(super) fn open(
        restic: &Restic<'a>,
        order: &'a BackupOrder,
        records: &[(VolumeId, BackupRecord)],
    ) -> io::Result<Self> {
        let recorded = order.repositories().find_map(|path| {
            let record = records
                .iter()
                .map(|it| &it.1)
                .find(|it| it.repository() == path)?;
            Some((path, record))
        });
        let (restic, history) = match recorded {
            Some((path, record)) if !record.repository_id.is_empty() => {
                let restic = restic.at(path);
                let snapshots = restic.snapshots().map_err(|it| vanished(path, &it))?;
                (restic, History::new(snapshots))
            }
            _ => search(restic, order, records, recorded.map(|it| it.0))?,
        };
        let (path, id) = (restic.repository, restic.id()?);
        if let Some((_, known)) = recorded
            && ![&id, ""].contains(&known.repository_id.as_str())
            && history.complete().next().is_some()
            && history
                .latest_of(&known.line_name())
                .and_then(|it| it.sequence)
                != Some(known.sequence)
        {
            return Err(vanished(
                path,
                &io::Error::other("another one is in its place"),
            ));
        }
        let mut record = history.next_record(records, random()).map_err(|last| {
            io::Error::other(format!(
                "{path} holds other data, last {}: get that back with weft volume restore, or choose another backup.repository",
                describe(last)
            ))
        })?;
        let left = records
            .iter()
            .map(|it| it.1.repository())
            .find(|it| !["", path].contains(it));
        let before = record.status.line.take().unwrap_or_default();
        // A restore compares the numbers of both repositories.
        record.sequence = record.sequence.saturating_add(left.is_some().into());
        record.repository_id = id;
        record.status.line = Some(Box::new(BackupLine {
            name: record.line_name(),
            repository: path.to_owned(),
            former: left.map_or(before.former.clone(), str::to_owned),
            ..*before
        }));
        let volumes = BTreeSet::from_iter(records.iter().map(|it| it.0.clone()));
        let mut claims = order.claims.clone();
        claims.retain(|_, it| volumes.contains(it));
        let new = Snapshot {
            line: record.line_name(),
            sequence: Some(record.sequence),
            after_s: history.after_s(),
            volumes,
            claims,
            ..Snapshot::default()
        };
        Ok(Self {
            restic,
            order,
            record,
            new,
        })
    }

    /// Backs the staging directory up, and returns the history that ends with it.
    pub(super) fn save(&self) -> io::Result<History> {
        let (dir, volumes) = (
            self.restic.dir,
            Vec::from_iter(self.new.volumes.iter().cloned()),
        );
        // It may hold a volume that is no longer mounted.
        retain_volumes(dir, &volumes)?;
        let surveys = volumes
            .iter()
            .map(|it| Ok((it, survey(&dir.join(it.path()))?)));
        let manifest = serde_json::to_vec(&surveys.collect::<io::Result<Vec<_>>>()?)?;
        fs::write(dir.join(MANIFEST), manifest)?;
        self.restic.save(&self.new)
    }

    pub(super) fn prune(&self, history: &History) -> io::Result<()> {
        let volumes = self.new.volumes.iter();
        let keep = BTreeMap::from_iter(volumes.map(|it| (it.clone(), self.order.keep(it))));
        self.restic
            .forget(&history.expired(&self.new.line, &keep), &self.new)
    }
}

/// Finds the repository of volumes that know no ID of one. Any service that shares them may have begun it.
fn search<'a>(
    restic: &Restic<'a>,
    order: &'a BackupOrder,
    records: &[(VolumeId, BackupRecord)],
    expected: Option<&str>,
) -> io::Result<(Restic<'a>, History)> {
    let is_own = |history: &History| records.iter().any(|it| history.has_lineage(&it.1.lineage));
    let is_new = records.iter().all(|it| it.1.status.taken_s.is_none());
    let first = restic.snapshots().map(History::new);
    if !first.as_ref().is_ok_and(is_own) {
        for other in order.other_repositories.iter().map(|it| restic.at(it)) {
            let history = History::new(other.snapshots().unwrap_or_default());
            if is_own(&history) || is_new && history.complete().next().is_some() {
                return Ok((other, history));
            }
        }
    }
    let history = match (first, expected) {
        (Ok(history), _) => history,
        (Err(error), Some(path)) => return Err(vanished(path, &error)),
        (Err(error), None) => restic.init(error).map(|()| History::default())?,
    };
    Ok((restic.clone(), history))
}

fn vanished(path: &str, cause: &io::Error) -> io::Error {
    io::Error::other(format!(
        "failed to open the repository that has the earlier backups, {path}: give backup.secret the password that they have, mount it, or if it is lost, make an empty one there with restic init: {cause}"
    ))
}
