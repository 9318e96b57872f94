//! Fills a new volume with the image's directory that it covers, as Docker does.
//!
//! The copy follows no symbolic link. It keeps owners, modes and times, and leaves out devices, pipes and sockets.

use std::{
    ffi::CStr,
    fs::{self, File, FileTimes, Metadata},
    io::{self, Read},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::Path,
};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, RenameFlags, Uid, chownat, mkdirat, openat,
    readlinkat, renameat_with, statat, symlinkat, syncfs,
};
use weft_volume::{Root, Size, Space};

use super::{Owner, tree};
use crate::{error::with_path, linux::removal::remove_all, storage::mounts::existing_part};

/// The kind of error of a copy that would take its disk's reserve.
pub(crate) const NO_ROOM: io::ErrorKind = io::ErrorKind::FileTooLarge;
/// The bytes between two looks at the free space, which others take too.
const CHUNK_BYTES: u64 = 1 << 20;

/// The image's part in a volume.
#[derive(Debug)]
pub(crate) struct Seed {
    /// The image's directory at the mount path, if it has one.
    pub(crate) dir: Option<File>,
    /// The user that the image runs as. It owns a volume that covers no directory.
    pub(crate) user: Owner,
    /// True if the volume starts like an `emptyDir`: empty, and writable by any user.
    pub(crate) is_hidden: bool,
}

impl Seed {
    pub(crate) fn new(dir: Option<File>, user: Owner) -> Self {
        Self {
            dir,
            user,
            is_hidden: false,
        }
    }

    /// Creates the directory `path`, which appears only when it is complete and on disk.
    pub(crate) fn create(&self, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let new = path.with_file_name(format!(".{name}.new"));
        remove_all(&new)?;
        let created = self.copy_to(&new).and_then(|()| {
            let dir = open_dir(&new)?;
            // Every directory lists itself and its parent.
            if Dir::read_from(&dir)?.nth(2).is_some() {
                syncfs(&dir)?;
            }
            fs::rename(&new, path)?;
            // Were the rename lost with the power, the next start would remove the volume under its old name.
            File::open(path.with_file_name(""))?.sync_all()
        });
        created.inspect_err(|_| _ = remove_all(&new))
    }

    /// Moves a copy of the image's content into an empty directory, which others may have mounted. It finishes an
    /// interrupted move, and replaces nothing.
    pub(super) fn fill(&self, path: &Path, user: Option<Owner>) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let (new, target) = (
            path.with_file_name(format!(".{name}.fill")),
            File::open(path)?,
        );
        if !new.is_dir() {
            if fs::read_dir(path)?.next().is_some() {
                return Ok(());
            }
            if self.dir.is_some() {
                self.create(&new)?;
            }
        }
        if new.is_dir() {
            for entry in fs::read_dir(&new)? {
                let entry = entry?;
                match renameat_with(
                    CWD,
                    entry.path(),
                    &target,
                    entry.file_name(),
                    RenameFlags::NOREPLACE,
                ) {
                    Err(rustix::io::Errno::EXIST) => {}
                    moved => moved?,
                }
            }
            copy_metadata(&fs::metadata(&new)?, &target)?;
            remove_all(&new)?;
        }
        match user
            .or(Some(self.user))
            .filter(|it| it.uid != 0 && (self.dir.is_none() || user.is_some()))
        {
            Some(owner) if target.metadata()?.uid() == 0 => {
                fchown(&target, Some(owner.uid), Some(owner.gid))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a copy at `path` that does not fit.
    pub(super) fn admit(&self, path: &Path) -> io::Result<Space> {
        let mut lengths = Vec::new();
        if let Some(dir) = self.dir.as_ref().filter(|_| !self.is_hidden) {
            tree::walk(dir, |_, entry| {
                lengths.push(entry.metadata.len());
                Ok(())
            })?;
        }
        admit_files(path, &lengths)
    }

    /// Creates the directory `path` with the image's content.
    pub(crate) fn copy_to(&self, path: &Path) -> io::Result<()> {
        let space = self.admit(path)?;
        let copy = || {
            fs::create_dir_all(path)?;
            let target = open_dir(path)?;
            if self.is_hidden {
                target.set_permissions(fs::Permissions::from_mode(0o777))?;
            }
            match self.dir.as_ref().filter(|_| !self.is_hidden) {
                Some(source) => copy_tree(source.try_clone()?, target, &space),
                None => fchown(target, Some(self.user.uid), Some(self.user.gid)),
            }
        };
        copy().map_err(with_path("copy the image's files to", path))
    }
}

/// Refuses files of these lengths if they would take the reserve of the disk of `path`, as a move does.
pub(crate) fn admit_files(path: &Path, lengths: &[u64]) -> io::Result<Space> {
    let space = Space::of(&[Root::Volume(existing_part(path).to_owned())])?;
    let needed = Size {
        bytes: lengths.iter().map(|it| it.next_multiple_of(4096)).sum(),
        files: lengths.len() as u64,
    };
    let admitted = space.admit(needed, Size::default());
    admitted.map_err(|error| io::Error::new(NO_ROOM, error))?;
    Ok(space)
}

/// Opens a directory whose parent an instance may have mounted.
fn open_dir(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(CWD, path, flags, Mode::empty())?.into())
}

fn copy_tree(source: File, target: File, space: &Space) -> io::Result<()> {
    let mut stack = vec![(Dir::read_from(&source)?, source, target)];
    while let Some((entries, source, target)) = stack.last_mut() {
        let Some(entry) = entries.read().transpose()? else {
            copy_metadata(&source.metadata()?, target)?;
            stack.pop();
            continue;
        };
        let name = entry.file_name();
        if ![c".", c".."].contains(&name)
            && let Some((source, target)) = copy_entry((source, name), (target, name), space)?
        {
            stack.push((Dir::read_from(&source)?, source, target));
        }
    }
    Ok(())
}

/// Copies one entry. For a directory it returns both sides, whose content is still to copy.
pub(super) fn copy_entry(
    (source, name): (&File, &CStr),
    (target, new): (&File, &CStr),
    space: &Space,
) -> io::Result<Option<(File, File)>> {
    let open = |dir: &File, name, flags: OFlags| {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(dir, name, flags, Mode::RUSR).map(File::from)
    };
    let stat = match statat(source, name, AtFlags::SYMLINK_NOFOLLOW) {
        // Overlayfs lists the whiteouts of a directory that only one layer has.
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        stat => stat?,
    };
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => {
            mkdirat(target, new, Mode::RWXU)?;
            return Ok(Some((
                open(source, name, OFlags::DIRECTORY)?,
                open(target, new, OFlags::DIRECTORY)?,
            )));
        }
        FileType::RegularFile => {
            let from = open(source, name, OFlags::RDONLY)?;
            let mut to = open(target, new, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
            while io::copy(&mut (&from).take(CHUNK_BYTES), &mut to)? > 0 {
                (space.check_reserve()).map_err(|error| io::Error::new(NO_ROOM, error))?;
            }
            copy_metadata(&from.metadata()?, &to)?;
        }
        FileType::Symlink => {
            symlinkat(readlinkat(source, name, Vec::new())?, target, new)?;
            let (uid, gid) = (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid));
            chownat(target, new, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        _ => {}
    }
    Ok(None)
}

pub(super) fn copy_metadata(from: &Metadata, to: &File) -> io::Result<()> {
    // The owner comes first, because a change of it clears the setuid bit.
    fchown(to, Some(from.uid()), Some(from.gid()))?;
    to.set_permissions(from.permissions())?;
    to.set_times(FileTimes::new().set_modified(from.modified()?))
}
