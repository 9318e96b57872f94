//! The free space of the store's file system, and the reserve that images leave on it.

use std::{
    fs::File,
    io::{Read, Write},
    path::{Path, PathBuf},
};

use rustix::fs::statvfs;

use crate::{
    error::{Error, ErrorKind, PathContext},
    settings::Settings,
};

pub(crate) const BUFFER_BYTES: usize = 128 << 10;

/// A size as Docker prints it, in decimal units.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{} kB", bytes.div_ceil(1_000)),
        1_000_000..10_000_000_000 => format!("{} MB", bytes / 1_000_000),
        _ => format!("{} GB", bytes / 1_000_000_000),
    }
}

/// Bytes or inodes, counted as `df` does: root's own reserve is neither used nor free.
#[derive(Clone, Copy)]
struct Usage {
    used: u64,
    free: u64,
}

impl Usage {
    /// A file system without a fixed number of inodes reports none, which gives 0.
    fn percent(self, percent: u8) -> u64 {
        let total = u128::from(self.used) + u128::from(self.free);
        u64::try_from(total * u128::from(percent) / 100).unwrap_or(u64::MAX)
    }
}

pub(crate) struct Disk {
    path: PathBuf,
    reserve_percent: u8,
}

impl Disk {
    pub(crate) fn new(path: &Path, settings: &Settings) -> Self {
        Self {
            path: path.to_owned(),
            reserve_percent: settings.reserve_percent,
        }
    }

    /// Bytes and inodes.
    fn usage(&self) -> Result<[Usage; 2], Error> {
        let stat = statvfs(&self.path).at(&self.path)?;
        let in_bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let bytes = Usage {
            used: in_bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
            free: in_bytes(stat.f_bavail),
        };
        let inodes = Usage {
            used: stat.f_files.saturating_sub(stat.f_ffree),
            free: stat.f_ffree,
        };
        Ok([bytes, inodes])
    }

    pub(crate) fn is_above(&self, percent: u8) -> Result<bool, Error> {
        let usage = self.usage()?;
        Ok(usage.iter().any(|it| it.used > it.percent(percent)))
    }

    /// Fails unless `wanted` further bytes leave the reserve free. It asks anew each time, since others write too.
    pub(crate) fn require(&self, wanted: u64) -> Result<(), Error> {
        let [bytes, inodes] = self.usage()?;
        let percent = self.reserve_percent;
        let shortage = if bytes.free < bytes.percent(percent).saturating_add(wanted) {
            let (wanted, free) = (format_size(wanted), format_size(bytes.free));
            format!("{wanted} more are needed, {free} are free")
        } else if inodes.free < inodes.percent(percent) {
            format!("{} inodes are free", inodes.free)
        } else {
            return Ok(());
        };
        let message = format!(
            "the disk of {} is full: {shortage}, and images leave {percent}% of it (images.reserve_percent)",
            self.path.display()
        );
        Err(Error::new(ErrorKind::DiskFull, message))
    }

    /// Copies `source` to its end into the file that errors call `path`.
    pub(crate) fn copy(
        &self,
        source: &mut impl Read,
        mut file: &File,
        path: &Path,
        buffer: &mut [u8],
    ) -> Result<(), Error> {
        loop {
            let count = source.read(buffer).map_err(Error::unreadable)?;
            if count == 0 {
                return Ok(());
            }
            self.require(count as u64)?;
            file.write_all(&buffer[..count]).at(path)?;
        }
    }
}
