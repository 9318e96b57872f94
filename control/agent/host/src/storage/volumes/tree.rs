//! Walks a volume's files without leaving it: no symbolic link is followed and no mount point crossed.
//!
//! The volume's user may change the tree meanwhile. Each entry is therefore opened relative to its directory's
//! descriptor, and the kernel enforces both rules (openat2(2)); a walk by paths could be redirected.

use std::{
    collections::BTreeSet,
    ffi::{CStr, CString},
    fs::{File, Metadata},
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::Path,
};

use rustix::{
    fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat2, unlinkat},
    io::Errno,
};

/// The unit of `st_blocks`, bytes.
const BLOCK: u64 = 512;

#[derive(Debug)]
pub(super) struct Entry {
    name: CString,
    /// An `O_PATH` descriptor.
    pub(super) file: File,
    pub(super) metadata: Metadata,
}

impl Entry {
    fn open(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<Self> {
        let file = File::from(open(parent, name, OFlags::PATH)?);
        Ok(Self {
            name: name.to_owned(),
            metadata: file.metadata()?,
            file,
        })
    }

    fn unlink(&self, parent: BorrowedFd<'_>) -> io::Result<()> {
        let flags = match self.metadata.is_dir() {
            true => AtFlags::REMOVEDIR,
            false => AtFlags::empty(),
        };
        Ok(unlinkat(parent, &self.name, flags)?)
    }
}

fn open(parent: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
    openat2(parent, name, flags, Mode::empty(), resolve)
}

fn list(dir: &File) -> io::Result<Dir> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    Ok(Dir::new(open(dir.as_fd(), c".", flags)?)?)
}

/// Visits everything below `root` with its directory, and a directory after its content. Skips mount points.
pub(super) fn walk(
    root: &File,
    mut visit: impl FnMut(BorrowedFd<'_>, &Entry) -> io::Result<()>,
) -> io::Result<()> {
    let mut stack = vec![(list(root)?, None)];
    while let Some((dir, _)) = stack.last_mut() {
        let Some(next) = dir.read().transpose()? else {
            if let (Some((_, Some(done))), Some((parent, _))) = (stack.pop(), stack.last()) {
                visit(parent.fd()?, &done)?;
            }
            continue;
        };
        if [c".", c".."].contains(&next.file_name()) {
            continue;
        }
        match Entry::open(dir.fd()?, next.file_name()) {
            Ok(entry) if entry.metadata.is_dir() => stack.push((list(&entry.file)?, Some(entry))),
            Ok(entry) => visit(dir.fd()?, &entry)?,
            Err(error) if is_skipped(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// True if the entry has just been removed, or is a mount point.
fn is_skipped(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, NotFound};
    matches!(error.kind(), NotFound | CrossesDevices)
}

/// The space on disk of everything below `dir` in bytes, and the Unix time of its last change up to `now_s`.
pub(super) fn survey(dir: &Path, now_s: u64) -> io::Result<(u64, u64)> {
    let mut linked = BTreeSet::new();
    let (mut bytes, mut written_s) = (0, 0);
    walk(&File::open(dir)?, |_, Entry { metadata, .. }| {
        if metadata.is_dir() || metadata.nlink() < 2 || linked.insert(metadata.ino()) {
            bytes += metadata.blocks() * BLOCK;
        }
        let own_s = u64::try_from(metadata.mtime()).ok();
        written_s = written_s.max(own_s.filter(|it| *it <= now_s).unwrap_or(0));
        Ok(())
    })?;
    Ok((bytes, written_s))
}

/// Removes `root/slot/name` with its content. Of a symbolic link only the link goes; a mount point is an error.
pub(super) fn remove(root: &Path, slot: &str, name: &str) -> io::Result<()> {
    let (root, slot, name) = (File::open(root)?, CString::new(slot)?, CString::new(name)?);
    let remove = || {
        let slot = Entry::open(root.as_fd(), &slot)?;
        let volume = Entry::open(slot.file.as_fd(), &name)?;
        if volume.metadata.is_dir() {
            walk(&volume.file, |parent, entry| entry.unlink(parent))?;
        }
        volume.unlink(slot.file.as_fd())
    };
    remove().map_err(|error| {
        use io::ErrorKind::{CrossesDevices, DirectoryNotEmpty, NotADirectory};
        match error.kind() {
            CrossesDevices | DirectoryNotEmpty | NotADirectory => io::Error::other(format!(
                "{error}: a mount point or symbolic link is in the way: unmount or remove it"
            )),
            _ => error,
        }
    })
}
