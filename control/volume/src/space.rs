//! The free space of the disks that a copy is written to. Services use them too, so a copy leaves a reserve.

use std::{collections::BTreeMap, fs::File, io};

use rustix::fs;

use crate::{error::CopyError, scanner::Root, wire::Size};

/// The space that a copy leaves free, unless that is more than a twentieth of the disk.
const RESERVE_BYTES: u64 = 256 << 20;

#[derive(Debug)]
pub struct Space(Vec<Disk>);

#[derive(Debug)]
struct Disk {
    /// It is opened before the writes, because `syncfs` reports only later errors.
    dir: File,
    /// The free space and inodes at the start, without the reserve.
    room: Size,
    /// The free space at which a copy gives up.
    floor_bytes: u64,
}

fn free_bytes(stats: &fs::StatVfs) -> u64 {
    stats.f_bavail.saturating_mul(stats.f_frsize)
}

impl Space {
    /// Reads the file systems of these volumes.
    pub fn of(roots: &[Root]) -> io::Result<Self> {
        let mut disks = BTreeMap::new();
        for root in roots.iter().filter(|it| matches!(it, Root::Volume(_))) {
            let dir = File::open(root.path())?;
            let stats = fs::fstatvfs(&dir)?;
            let reserve = RESERVE_BYTES.min(stats.f_blocks.saturating_mul(stats.f_frsize) / 20);
            let room = Size {
                bytes: free_bytes(&stats).saturating_sub(reserve),
                // Btrfs counts no inodes.
                files: match stats.f_files {
                    0 => u64::MAX,
                    _ => stats.f_ffree,
                },
            };
            let floor_bytes = reserve.min(free_bytes(&stats)) / 2;
            disks.insert(
                fs::fstat(&dir)?.st_dev,
                Disk {
                    dir,
                    room,
                    floor_bytes,
                },
            );
        }
        Ok(Self(disks.into_values().collect()))
    }

    /// Refuses a copy that does not fit, given the part of it that is `present` already.
    pub fn admit(&self, needed: Size, present: Size) -> Result<(), CopyError> {
        let room = self.0.iter().fold(present, |sum, it| sum.plus(it.room));
        let amounts = [
            ("MiB", needed.bytes >> 20, room.bytes >> 20),
            ("inodes", needed.files, room.files),
        ];
        match amounts.into_iter().find(|(_, needed, room)| needed > room) {
            Some((unit, needed, room)) => Err(CopyError::Refused(format!(
                "the copy needs {needed} {unit}, and the disk has room for {room}: free some"
            ))),
            None => Ok(()),
        }
    }

    /// Fails once half of the reserve is gone: the data has grown, or another copy is written beside this one.
    pub fn check_reserve(&self) -> Result<(), CopyError> {
        for disk in &self.0 {
            let free = free_bytes(&fs::fstatvfs(&disk.dir)?);
            if free < disk.floor_bytes {
                return Err(CopyError::Refused(format!(
                    "the copy would fill the disk, which has {} MiB left: free some",
                    free >> 20
                )));
            }
        }
        Ok(())
    }

    pub fn sync(&self) -> io::Result<()> {
        Ok(self.0.iter().try_for_each(|it| fs::syncfs(&it.dir))?)
    }
}

impl Size {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_refused_before_it_takes_the_reserve_and_stopped_when_it_has() {
        let size = |mib: u64| Size {
            bytes: mib << 20,
            files: 1,
        };
        let space = |floor_bytes| {
            Space(vec![Disk {
                dir: File::open(std::env::temp_dir()).unwrap(),
                room: size(17),
                floor_bytes,
            }])
        };
        assert!(space(0).admit(size(30), Size::default()).is_err());
        assert!(space(0).admit(size(30), size(20)).is_ok());
        assert!(space(0).check_reserve().is_ok());
        assert!(space(u64::MAX).check_reserve().is_err());
    }
}
