//! The records that belong to one copy of a volume and never travel with it: its stamp and its mark.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::Path,
};

use control_model::{
    copy::{CopyFacts, Mark, Stamp},
    mover::RECORDS,
    volume::VolumeId,
};

use super::disk;
use crate::linux::durable;

pub(super) const STAMP: &str = "stamp";
/// The mark is the target of a symbolic link, which a full disk still takes.
pub(super) const MARK: &str = "move";

/// The facts of the copy below `root`; `None` if there is none. A stamp that cannot be read counts as missing.
pub(super) fn read(root: &Path, volume: &VolumeId) -> Option<CopyFacts> {
    root.join(volume.path()).is_dir().then(|| CopyFacts {
        stamp: read_stamp(root, volume),
        mark: read_mark(root, volume),
        ..CopyFacts::default()
    })
}

pub(super) fn read_stamp(root: &Path, volume: &VolumeId) -> Option<Stamp> {
    durable::read(&root.join(volume.record_path(STAMP))).ok()?
}

pub(super) fn write_stamp(root: &Path, volume: &VolumeId, stamp: &Stamp) -> io::Result<()> {
    durable::write(&root.join(volume.record_path(STAMP)), stamp)
}

pub(crate) fn read_mark(root: &Path, volume: &VolumeId) -> Option<Mark> {
    let text = fs::read_link(root.join(volume.record_path(MARK))).ok()?;
    let (state, number) = text.to_str()?.split_once('-')?;
    number.parse().ok().map(match state {
        "open" => Mark::Open,
        "locked" => Mark::Locked,
        _ => Mark::Replaced,
    })
}

pub(super) fn write_mark(root: &Path, volume: &VolumeId, mark: Mark) -> io::Result<()> {
    let path = root.join(volume.record_path(MARK));
    let new = path.with_added_extension("new");
    let _ = fs::remove_file(&new);
    let state = match mark {
        Mark::Open(_) => "open",
        Mark::Locked(_) => "locked",
        Mark::Replaced(_) => "replaced",
    };
    symlink(format!("{state}-{}", mark.number()), &new)?;
    fs::rename(new, path)?;
    File::open(root.join(volume.slot_dir()))?.sync_all()
}

/// Removes all records of a copy that is gone.
pub(super) fn forget(root: &Path, volume: &VolumeId) {
    disk::forget(&root.join(volume.path()));
    for kind in RECORDS.into_iter().chain([MARK, STAMP]) {
        let _ = fs::remove_file(root.join(volume.record_path(kind)));
    }
}
