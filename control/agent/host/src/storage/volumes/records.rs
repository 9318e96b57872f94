//! The records that travel with a volume.

use std::{fs, io, path::Path};

use control_model::{
    mover::RECORDS,
    volume::{BackupStatus, VolumeId},
};
use serde::{Deserialize, Serialize};
use weft_volume::Root;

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

/// The same for the receiving end, whose directories may be new.
pub(crate) fn make_roots(dir: &Path, volumes: &[VolumeId]) -> io::Result<Vec<Root>> {
    volumes
        .iter()
        .try_for_each(|it| fs::create_dir_all(dir.join(it.path())))?;
    Ok(roots(dir, volumes))
}

/// The state of a volume's backups.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupRecord {
    /// Random. It keeps a slot that has started empty from displacing the backups of its lost data.
    pub(crate) lineage: String,
    /// Raised by each restore, so that a host that was given up adds no more backups.
    pub(crate) generation: u64,
    pub(crate) status: BackupStatus,
}

impl BackupRecord {
    pub(crate) fn read(root: &Path, volume: &VolumeId) -> Option<Self> {
        durable::read(&root.join(volume.record_path("backup"))).ok()?
    }

    pub(crate) fn of(root: &Path, volumes: &[VolumeId]) -> Self {
        volumes
            .iter()
            .find_map(|it| Self::read(root, it))
            .unwrap_or_default()
    }

    pub(crate) fn write(&self, root: &Path, volumes: &[VolumeId]) -> io::Result<()> {
        let mut existing = volumes.iter().filter(|it| root.join(it.path()).is_dir());
        existing.try_for_each(|it| durable::write(&root.join(it.record_path("backup")), self))
    }
}
