//! Decides from a list of snapshots where a backup goes, which ones expire, and which one a restore takes. It does no
//! I/O and reads no clock.
//!
//! ```text
//!  line L.0        1 -- 2 -- 3 ------- 6      the first copy of the data
//!  line L.1483920        `------ 4 -- 5       a restore of 2, here or in another mesh
//! ```
//!
//! A *lineage* is the data that began with one empty volume, and a repository takes only one. A *line* is the backups
//! of one copy of it; restic shows it as the host. A copy deletes only in its own line, and starts a new one when it
//! finds that another copy has written there. Sequence numbers run through all lines.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::Name,
    volume::{BackupLine, VolumeId},
};

use crate::storage::volumes::BackupRecord;

/// The lower digits of a generation are random, because two restores may start from the same list.
const GENERATION_STEP: u64 = 1_000_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) repository: String,
    pub(crate) id: String,
    /// `LINEAGE.GENERATION`.
    pub(crate) line: String,
    /// By its host's clock, Unix time.
    pub(crate) taken_s: u64,
    /// `None` if 0.3.0 wrote it.
    pub(crate) sequence: Option<u64>,
    /// The latest time among the snapshots without a sequence number that were there before it.
    pub(crate) after_s: Option<u64>,
    pub(crate) is_complete: bool,
    /// Empty if they are not known.
    pub(crate) volumes: BTreeSet<VolumeId>,
    pub(crate) claims: BTreeMap<Name, VolumeId>,
}

impl Snapshot {
    pub(crate) fn lineage(&self) -> &str {
        self.line.rsplit_once('.').unwrap_or_default().0
    }

    fn generation(&self) -> u64 {
        let (_, generation) = self.line.rsplit_once('.').unwrap_or_default();
        generation.parse().unwrap_or(0)
    }

    /// The directory in which it has a volume. A new mesh may give a claim another one.
    pub(crate) fn source<'a>(
        &'a self,
        volume: &'a VolumeId,
        claims: &BTreeMap<Name, VolumeId>,
    ) -> Option<&'a VolumeId> {
        let mut names = claims.iter().filter(|it| it.1 == volume);
        let is_listed = self.volumes.is_empty() || self.volumes.contains(volume);
        names
            .find_map(|it| self.claims.get(it.0))
            .or(is_listed.then_some(volume))
    }
}

/// The snapshots of one or more repositories, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Vec<Snapshot>);

impl History {
    pub(crate) fn new(mut snapshots: Vec<Snapshot>) -> Self {
        let numbered = Vec::from_iter(
            snapshots
                .iter()
                .filter_map(|it| Some((it.repository.clone(), it.after_s, it.sequence?))),
        );
        snapshots.sort_by_cached_key(|it| {
            // An agent of 0.3.0 may also write after a newer one.
            let unaware = numbered.iter().filter(|(repository, after_s, _)| {
                *repository == it.repository && *after_s < Some(it.taken_s)
            });
            let place = it.sequence.or_else(|| unaware.map(|it| it.2).max());
            let by_time = it.sequence.is_none().then(|| (it.generation(), it.taken_s));
            (place, by_time, it.id.clone())
        });
        Self(snapshots)
    }

    /// The backups that can be restored, newest first.
    pub(crate) fn complete(&self) -> impl Iterator<Item = &Snapshot> {
        self.0.iter().rev().filter(|it| it.is_complete)
    }

    pub(crate) fn latest_of(&self, line: &str) -> Option<&Snapshot> {
        self.complete().find(|it| it.line == line)
    }

    /// The last backup that a slot with this line has made, also before its last restore.
    pub(crate) fn latest_for(&self, own: &BackupLine) -> Option<&Snapshot> {
        self.latest_of(&own.name)
            .or_else(|| self.complete().find(|it| it.id == own.previous))
    }

    /// The last backup of each line, newest first.
    pub(crate) fn ends(&self) -> Vec<&Snapshot> {
        let mut seen = BTreeSet::new();
        self.complete().filter(|it| seen.insert(&it.line)).collect()
    }

    pub(crate) fn has_lineage(&self, lineage: &str) -> bool {
        self.complete().any(|it| it.lineage() == lineage)
    }

    /// The [`Snapshot::after_s`] of the next backup.
    pub(crate) fn after_s(&self) -> Option<u64> {
        let unnumbered = self.0.iter().filter(|it| it.sequence.is_none());
        unnumbered.map(|it| it.taken_s).max()
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.0
            .iter()
            .filter_map(|it| it.sequence)
            .max()
            .unwrap_or(0)
    }

    /// The generation of a new line. Agents of 0.3.0 write only with the highest.
    pub(crate) fn new_generation(&self, own: u64, random: u64) -> u64 {
        let highest = self.0.iter().map(Snapshot::generation).fold(own, u64::max);
        (highest / GENERATION_STEP + 1)
            .saturating_mul(GENERATION_STEP)
            .saturating_add(random % GENERATION_STEP)
    }

    /// The record with the line and sequence number of these volumes' next backup.
    ///
    /// # Errors
    /// The last backup of another lineage. A slot that has started empty must not become the latest of its lost data.
    pub(crate) fn next_record(
        &self,
        records: &[(VolumeId, BackupRecord)],
        random: u128,
    ) -> Result<BackupRecord, &Snapshot> {
        let mut known = records
            .iter()
            .map(|it| &it.1)
            .filter(|it| !it.lineage.is_empty());
        let own = known
            .clone()
            .max_by_key(|it| (self.has_lineage(&it.lineage), it.generation, it.sequence));
        let mut next = own.cloned().unwrap_or_else(|| BackupRecord {
            lineage: format!("{random:032x}"),
            ..BackupRecord::default()
        });
        if let Some(last) = self
            .complete()
            .next()
            .filter(|_| !self.has_lineage(&next.lineage))
        {
            return Err(last);
        }
        let line = next.line_name();
        let is_of_other_copy = |snapshot: &Snapshot| {
            snapshot.sequence > Some(next.sequence)
                || records
                    .iter()
                    .any(|(volume, it)| it.lineage.is_empty() && snapshot.volumes.contains(volume))
        };
        if self
            .0
            .iter()
            .any(|it| it.line == line && is_of_other_copy(it))
            || known.any(|it| it.line_name() != line)
        {
            next.generation = self.new_generation(next.generation, random as u64);
        }
        next.sequence = next.sequence.max(self.last_sequence().saturating_add(1));
        Ok(next)
    }

    /// The IDs of a line's snapshots that no volume needs. `keep` has the number that stay for each volume of the last
    /// backup; any other volume keeps all of its own.
    pub(crate) fn expired(&self, line: &str, keep: &BTreeMap<VolumeId, u32>) -> Vec<&str> {
        let (mut counts, mut expired) = (BTreeMap::new(), Vec::new());
        let own = self.0.iter().rev().filter(|it| it.line == line);
        for snapshot in own.skip_while(|it| !it.is_complete) {
            let mut is_needed = snapshot.is_complete && snapshot.volumes.is_empty();
            for volume in snapshot.volumes.iter().filter(|_| snapshot.is_complete) {
                let newer = counts.entry(volume).or_insert(0);
                is_needed |= *newer == 0 || keep.get(volume).is_none_or(|it| *newer < *it);
                *newer += 1;
            }
            if !is_needed {
                expired.push(snapshot.id.as_str());
            }
        }
        expired
    }

    /// The backup for a volume that was not mounted during `latest`: its last one, if possible of the same line.
    pub(crate) fn last_with(
        &self,
        latest: &Snapshot,
        holds: impl Fn(&Snapshot) -> bool,
    ) -> Option<&Snapshot> {
        let holders = self.complete().filter(|it| holds(it));
        holders.min_by_key(|it| (it.id != latest.id, it.line != latest.line))
    }
}
