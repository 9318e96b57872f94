//! Remembers the volumes that are mount points. After a reboot without its disk, such a volume is an empty directory,
//! in which a database would initialise itself.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::linux::durable;

#[derive(Debug, thiserror::Error)]
pub(super) enum DiskError {
    #[error(
        "{dir} was a mount point and is empty now: mount its disk, or remove {record} to start without its data"
    )]
    NotMounted { dir: PathBuf, record: PathBuf },
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn record_path(own: &Path) -> PathBuf {
    let name = own.file_name().unwrap_or_default().to_string_lossy();
    own.with_file_name(format!(".{name}.disk"))
}

/// Returns whether `dir` is a mount point, if its record says otherwise.
fn change(dir: &Path, own: &Path) -> Result<Option<bool>, DiskError> {
    if !dir.is_dir() {
        return Ok(None);
    }
    let record = record_path(own);
    let was_mounted = durable::read::<PathBuf>(&record)?.is_some_and(|it| it == dir);
    let is_mounted = fs::metadata(dir)?.dev() != fs::metadata(dir.join(".."))?.dev();
    if was_mounted && !is_mounted && fs::read_dir(dir)?.next().is_none() {
        let dir = dir.to_owned();
        return Err(DiskError::NotMounted { dir, record });
    }
    Ok((was_mounted != is_mounted).then_some(is_mounted))
}

/// Checks `dir` against its record. `own` is the volume's path in the data directory, which differs from `dir` for a `hostPath`.
pub(super) fn examine(dir: &Path, own: &Path) -> Result<(), DiskError> {
    change(dir, own).map(drop)
}

/// Checks `dir` as [`examine`] does, and updates the record.
pub(super) fn check(dir: &Path, own: &Path) -> Result<(), DiskError> {
    match change(dir, own)? {
        Some(true) => {
            fs::create_dir_all(own.with_file_name(""))?;
            durable::write(&record_path(own), &dir)?;
        }
        // The data was copied off the disk.
        Some(false) => forget(own),
        None => {}
    }
    Ok(())
}

pub(super) fn forget(own: &Path) {
    // Most volumes have no record.
    let _ = fs::remove_file(record_path(own));
}
