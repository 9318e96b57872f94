//! Describes and repairs trees that another program copies, such as restic. Nothing else may write to them meanwhile.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
};

use rustix::{
    fs::{self, AtFlags, FallocateFlags, FileType, OFlags, Stat},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use crate::{
    blocks::{self, BLOCK_BYTES, EXTENT_BYTES},
    metadata::Metadata,
    scanner::{MAX_DEPTH, names, open},
    wire::Size,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    pub size: Size,
    /// The space that it takes with its holes filled.
    pub filled_bytes: u64,
    /// Covers the names, owners, modes, lengths, extended attributes and link targets, but no content.
    pub digest: String,
}

type Visitor<'a> = dyn FnMut(BorrowedFd<'_>, &[u8], &Stat) -> io::Result<()> + 'a;

/// Visits an entry and all below it, by name. It follows no link.
fn walk(
    parent: BorrowedFd<'_>,
    name: &[u8],
    depth: usize,
    visit: &mut Visitor<'_>,
) -> io::Result<()> {
    let stat = fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    visit(parent, name, &stat)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
        return Ok(());
    }
    if depth >= MAX_DEPTH {
        return Err(Errno::LOOP.into());
    }
    let dir = open(parent, name, OFlags::DIRECTORY)?;
    names(&dir)?
        .iter()
        .try_for_each(|it| walk(dir.as_fd(), it, depth + 1, visit))
}

pub fn survey(dir: &Path) -> io::Result<Survey> {
    let (mut survey, mut hasher) = (Survey::default(), blake3::Hasher::new());
    let mut linked = std::collections::BTreeSet::new();
    walk(
        File::open(dir)?.as_fd(),
        b".",
        0,
        &mut |parent, name, stat| {
            let kind = FileType::from_raw_mode(stat.st_mode);
            let (mut length, mut target, mut xattrs) = (0, Vec::new(), Vec::new());
            match kind {
                FileType::Symlink => {
                    target = fs::readlinkat(parent, name, Vec::new())?.into_bytes()
                }
                FileType::RegularFile => length = stat.st_size as u64,
                _ => {}
            }
            if matches!(kind, FileType::RegularFile | FileType::Directory) {
                xattrs = Metadata::read(parent, name, stat)?.xattrs;
            }
            let entry = (
                name,
                stat.st_mode,
                stat.st_uid,
                stat.st_gid,
                length,
                target,
                xattrs,
            );
            rmp_serde::encode::write(&mut hasher, &entry).map_err(io::Error::other)?;
            if stat.st_nlink == 1 || linked.insert(stat.st_ino) {
                let bytes = stat.st_blocks as u64 * 512;
                survey.size = survey.size.plus(Size { bytes, files: 1 });
                survey.filled_bytes = survey.filled_bytes.saturating_add(bytes.max(length));
            }
            Ok(())
        },
    )?;
    survey.digest = hasher.finalize().to_hex().to_string();
    Ok(survey)
}

/// Turns the blocks of zeros into holes, as a copy by this crate does.
pub fn dig_holes(dir: &Path) -> io::Result<()> {
    let mut buffer = vec![0; EXTENT_BYTES];
    walk(
        File::open(dir)?.as_fd(),
        b".",
        0,
        &mut |parent, name, stat| {
            let size = stat.st_size as u64;
            if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile
                || size < BLOCK_BYTES as u64
            {
                return Ok(());
            }
            // A hole changes the file's time, and clears its capabilities.
            let metadata = Metadata::read(parent, name, stat)?;
            let (file, mut has_changed) = (open(parent, name, OFlags::RDWR)?, false);
            for mut offset in (0..size).step_by(EXTENT_BYTES) {
                let data = &mut buffer[..(size - offset).min(EXTENT_BYTES as u64) as usize];
                blocks::read(&file, offset, data)?;
                let zeros =
                    Vec::from_iter(data.chunks(BLOCK_BYTES).map(|it| it == [0; BLOCK_BYTES]));
                for run in zeros.chunk_by(PartialEq::eq) {
                    let length = (run.len() * BLOCK_BYTES) as u64;
                    if run[0] {
                        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                        match fs::fallocate(&file, hole, offset, length) {
                            Err(Errno::NOTSUP) => return Ok(()),
                            punched => punched?,
                        }
                        has_changed = true;
                    }
                    offset += length;
                }
            }
            match has_changed {
                true => metadata.write(parent, name),
                false => Ok(()),
            }
        },
    )
}

#[cfg(test)]
mod tests {
    use std::{
        ffi::OsStr,
        fs,
        os::unix::{
            ffi::OsStrExt,
            fs::{PermissionsExt, symlink},
        },
        time::UNIX_EPOCH,
    };

    use super::*;

    #[test]
    fn filled_holes_come_back_and_nothing_else_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut content) = (dir.path().join("file"), vec![0; 4 << 20]);
        content[EXTENT_BYTES + 1] = 1;
        content.push(2);
        fs::write(&path, &content).unwrap();
        File::open(&path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        let before = survey(dir.path()).unwrap();
        dig_holes(dir.path()).unwrap();
        let after = survey(dir.path()).unwrap();
        assert!(
            after.size.bytes < 1 << 20 && after.filled_bytes > 4 << 20,
            "{after:?}"
        );
        assert_eq!(after.digest, before.digest);
        assert_eq!(path.metadata().unwrap().modified().unwrap(), UNIX_EPOCH);
        assert!(fs::read(path).unwrap() == content);
    }

    #[test]
    fn the_digest_shows_a_changed_mode_or_link_target() {
        let digest = |mode, target: &[u8]| {
            let dir = tempfile::tempdir().unwrap();
            symlink(OsStr::from_bytes(target), dir.path().join("link")).unwrap();
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
            survey(dir.path()).unwrap().digest
        };
        assert_eq!(digest(0o700, b"\xff"), digest(0o700, b"\xff"));
        assert_ne!(digest(0o700, b"\xff"), digest(0o750, b"\xff"));
        assert_ne!(digest(0o700, b"\xff"), digest(0o700, "\u{fffd}".as_bytes()));
    }
}
