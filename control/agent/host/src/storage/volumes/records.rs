//! The records that travel with a volume.

use std::{fs, io, path::Path};

use control_model::{
    mover::RECORDS,
    volume::{BackupStatus, VolumeId},
};
use serde::{Deserialize, Serialize};
use weft_volume::Root;

use super::{disk, parse_slot};
use crate::linux::durable;

/// The volumes below `dir`, each with its records.
pub(crate) fn roots(dir: &Path, volumes: &[VolumeId]) -> Vec<Root> {
    let of = |it: &VolumeId| {
        RECORDS
            .map(|kind| Root::Record(dir.join(it.record_path(kind))))
            .into_iter()
            .chain([Root::Volume(dir.join(it.path()))])
    };
    volumes.iter().flat_map(of).collect()
}

/// Creates the volumes' directories at the receiving end, and returns their [`roots`].
pub(crate) fn make_roots(dir: &Path, volumes: &[VolumeId]) -> io::Result<Vec<Root>> {
    volumes
        .iter()
        .try_for_each(|it| fs::create_dir_all(dir.join(it.path())))?;
    Ok(roots(dir, volumes))
}

/// The inverse of [`VolumeId::path`].
pub(crate) fn volume_at(path: &str) -> Option<VolumeId> {
    let (slot, name) = path.split_once('/')?;
    Some(VolumeId::of(&parse_slot(slot)?, &name.parse().ok()?))
}

/// Refuses the empty directory that a volume is while its disk is not mounted.
pub(crate) fn check_mounted(root: &Path, volume: &VolumeId) -> io::Result<()> {
    let dir = root.join(volume.path());
    disk::check(&dir, &dir).map_err(io::Error::other)
}

/// The state of a volume's backups (`backup/history.rs`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupRecord {
    /// Random, and empty until a repository has admitted the volume.
    pub(crate) lineage: String,
    /// Tells this copy's line from the others of its lineage.
    pub(crate) generation: u64,
    /// The number of the last backup that this copy has begun.
    #[serde(default)]
    pub(crate) sequence: u64,
    /// restic's ID of the line's repository; empty if 0.3.0 wrote the record.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) repository_id: String,
    pub(crate) status: BackupStatus,
}

impl BackupRecord {
    pub(crate) fn read(root: &Path, volume: &VolumeId) -> Option<Self> {
        durable::read(&root.join(volume.record_path("backup"))).ok()?
    }

    pub(crate) fn line_name(&self) -> String {
        format!("{}.{}", self.lineage, self.generation)
    }

    /// Empty if it has none.
    pub(crate) fn repository(&self) -> &str {
        self.status.line.as_ref().map_or("", |it| &it.repository)
    }

    pub(crate) fn write(&self, root: &Path, volumes: &[VolumeId]) -> io::Result<()> {
        let mut existing = volumes.iter().filter(|it| root.join(it.path()).is_dir());
        existing.try_for_each(|it| durable::write(&root.join(it.record_path("backup")), self))
    }
}
