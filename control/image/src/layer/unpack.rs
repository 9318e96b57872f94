//! Writes a layer into an empty directory, in the form that overlayfs expects of a lower directory.
//!
//! | In the layer | On disk |
//! |---|---|
//! | `.wh.NAME` | a character device 0/0 called `NAME` |
//! | `.wh..wh..opq` | `trusted.overlay.opaque` on its directory |
//! | a device | nothing |
//!
//! No write leaves the directory: the kernel resolves each entry's parent beneath it (`RESOLVE_BENEATH`), and no call
//! follows a link in the last component.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Component, Path, PathBuf},
};

use rustix::{
    fs::{
        AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
        chmodat, chownat, fchmod, fchown, fsetxattr, fstat, futimens, linkat, mkdirat, mknodat,
        openat, openat2, statat, symlinkat, unlinkat, utimensat,
    },
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{
    decompress,
    tar_reader::{Entry, EntryKind, MAX_TRAILER_BYTES, TarReader},
};
use crate::{
    digest::{Digest, DigestReader},
    disk::{BUFFER_BYTES, Disk},
    error::{Error, PathContext},
};

const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// AUFS's own files. Only the opaque marker has a meaning.
const META_PREFIX: &[u8] = b".wh..wh.";
const OPAQUE_MARKER: &str = ".wh..wh..opq";
/// Deleting a tree takes one file descriptor per level.
const MAX_DEPTH: usize = 256;
/// Bounds the work at each start of a container. Further unlisted directories stay root's.
const MAX_UNLISTED: usize = 1_000;
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayerInfo {
    pub(crate) diff_id: Digest,
    /// The sum of its files' sizes.
    pub(crate) bytes: u64,
    /// True if it hides all lower layers. Overlayfs ignores that attribute on a layer's root.
    pub(crate) is_opaque: bool,
    /// The directories that it has only as the parents of its entries.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unlisted: BTreeSet<PathBuf>,
}

/// Creates `dir` and fills it. After an error the caller deletes it.
pub(crate) fn unpack(blob: impl Read, dir: &Path, disk: &Disk) -> Result<LayerInfo, Error> {
    fs::create_dir(dir).at(dir)?;
    let root = rustix::fs::open(dir, DIRECTORY, Mode::empty()).at(dir)?;
    fchmod(&root, DIRECTORY_MODE).at(dir)?;
    let mut unpacker = Unpacker {
        root_depth: depth(&root).at(dir)?,
        root,
        disk,
        buffer: vec![0; BUFFER_BYTES],
        bytes: 0,
        is_opaque: false,
        unlisted: BTreeSet::new(),
    };
    let mut plain = DigestReader::new(decompress(blob).map_err(Error::unreadable)?);
    let mut tar = TarReader::new(&mut plain);
    while let Some(entry) = tar.next_entry().map_err(Error::unreadable)? {
        let added = unpacker.add(&entry, &mut tar);
        added.map_err(|fault| fault.into_error(as_path(&entry.path)))?;
    }
    Ok(LayerInfo {
        diff_id: plain.finish(MAX_TRAILER_BYTES).map_err(Error::unreadable)?,
        bytes: unpacker.bytes,
        is_opaque: unpacker.is_opaque,
        unlisted: unpacker.unlisted,
    })
}

/// The failure of one entry.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("{0}")]
    Refused(&'static str),
    #[error(transparent)]
    System(#[from] Errno),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Described(#[from] Error),
}

impl Fault {
    fn into_error(self, path: &Path) -> Error {
        let problem = match self {
            Self::Described(error) => return error,
            Self::Refused(problem) => problem.to_owned(),
            Self::System(Errno::XDEV) => "leads out of the layer through a link".to_owned(),
            Self::System(Errno::NOENT) => "needs a link's target that is not in the layer".into(),
            Self::System(
                errno @ (Errno::LOOP | Errno::NOTDIR | Errno::NAMETOOLONG | Errno::INVAL),
            ) => format!("cannot be created: {errno}"),
            Self::System(errno) => return Self::Io(errno.into()).into_error(path),
            Self::Io(error) => return Error::io(error, path),
        };
        Error::invalid(format_args!("`{}` {problem}", path.display()))
    }
}

struct Unpacker<'a> {
    root: OwnedFd,
    root_depth: usize,
    disk: &'a Disk,
    buffer: Vec<u8>,
    bytes: u64,
    is_opaque: bool,
    unlisted: BTreeSet<PathBuf>,
}

impl Unpacker<'_> {
    fn add(&mut self, entry: &Entry, content: &mut impl Read) -> Result<(), Fault> {
        let path = relative(&entry.path).ok_or(Fault::Refused("leads out of the layer by `..`"))?;
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            // The container's root has the mode and owner of the upper directory.
            return Ok(());
        };
        if path == Path::new(OPAQUE_MARKER) {
            self.is_opaque = true;
            return Ok(());
        }
        let is_meta = |part: &OsStr| part.as_bytes().starts_with(META_PREFIX);
        if entry.kind == EntryKind::Device || (name != OPAQUE_MARKER && path.iter().any(is_meta)) {
            return Ok(());
        }
        self.disk.require(entry.size)?;
        let dir = self.create_parents(parent)?;
        self.unlisted.remove(&path);
        let before = fstat(&dir)?;
        match name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            Some(_) if name == OPAQUE_MARKER => make_opaque(&dir)?,
            Some(b"" | b"." | b"..") => {
                return Err(Fault::Refused("is a whiteout without a file name"));
            }
            Some(hidden) => whiteout(&dir, OsStr::from_bytes(hidden))?,
            None => self.create(&dir, name, entry, content)?,
        }
        // The directory's own entry came earlier, and its time must outlast its children's creation.
        let nanoseconds = u32::try_from(before.st_mtime_nsec).unwrap_or(0);
        Ok(futimens(&dir, &times((before.st_mtime, nanoseconds)))?)
    }

    fn create(
        &mut self,
        dir: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
        content: &mut impl Read,
    ) -> Result<(), Fault> {
        let (uid, gid) = owner(entry)?;
        match entry.kind {
            EntryKind::Directory => return set_metadata(&self.create_dir(dir, name)?, entry),
            EntryKind::HardLink => return self.hard_link(dir, name, entry),
            EntryKind::File => {
                remove(dir, name)?;
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = File::from(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?);
                let path = as_path(&entry.path);
                self.disk.copy(content, &file, path, &mut self.buffer)?;
                self.bytes += entry.size;
                return set_metadata(&file.into(), entry);
            }
            EntryKind::Symlink => {
                remove(dir, name)?;
                symlinkat(as_path(&entry.link), dir, name)?;
            }
            EntryKind::Fifo => {
                remove(dir, name)?;
                mknodat(dir, name, FileType::Fifo, Mode::empty(), 0)?;
                chmodat(dir, name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?;
            }
            EntryKind::Device => return Ok(()),
        }
        let no_follow = AtFlags::SYMLINK_NOFOLLOW;
        chownat(dir, name, Some(uid), Some(gid), no_follow)?;
        Ok(utimensat(dir, name, &times(entry.mtime), no_follow)?)
    }

    fn hard_link(&self, dir: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<(), Fault> {
        let target = relative(&entry.link).ok_or(Errno::XDEV)?;
        // GNU tar writes such a link for a file that it was given twice.
        if relative(&entry.path).as_ref() == Some(&target) {
            return Ok(());
        }
        let (parent, target_name) = target
            .parent()
            .zip(target.file_name())
            .ok_or(Errno::INVAL)?;
        let target_dir = self.open_dir(parent)?;
        if file_type(&target_dir, target_name)? == Some(FileType::Directory) {
            return Err(Fault::Refused("is a hard link to a directory"));
        }
        remove(dir, name)?;
        Ok(linkat(
            target_dir,
            target_name,
            dir,
            name,
            AtFlags::empty(),
        )?)
    }

    fn open_dir(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let path = Path::new(".").join(path);
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        loop {
            match openat2(&self.root, &path, DIRECTORY, Mode::empty(), resolve) {
                // A rename anywhere on the host interrupts the resolution of `..` in a link.
                Err(Errno::AGAIN) => {}
                opened => return opened,
            }
        }
    }

    /// Opens a directory, and creates those on its path that the layer does not list.
    fn create_parents(&mut self, path: &Path) -> Result<OwnedFd, Fault> {
        match self.open_dir(path) {
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            opened => return Ok(opened?),
        }
        let mut walked = PathBuf::new();
        let mut dir = self.open_dir(&walked)?;
        for name in path {
            walked.push(name);
            dir = match file_type(&dir, name)? {
                None => {
                    if self.unlisted.len() < MAX_UNLISTED && walked.to_str().is_some() {
                        self.unlisted.insert(walked.clone());
                    }
                    self.create_dir(&dir, name)?
                }
                Some(FileType::CharacterDevice) => self.create_dir(&dir, name)?,
                Some(_) => self.open_dir(&walked)?,
            };
        }
        Ok(dir)
    }

    fn create_dir(&self, parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Fault> {
        let existing = file_type(parent, name)?;
        if existing == Some(FileType::Directory) {
            return Ok(open_child(parent, name)?);
        }
        if depth(parent)? >= self.root_depth + MAX_DEPTH {
            return Err(Fault::Refused("is more than 256 directories deep"));
        }
        self.disk.require(0)?;
        remove(parent, name)?;
        mkdirat(parent, name, DIRECTORY_MODE)?;
        let dir = open_child(parent, name)?;
        fchmod(&dir, DIRECTORY_MODE)?;
        // The whiteout or file that it replaces hid the lower layers' directory.
        if existing.is_some() {
            make_opaque(&dir)?;
        }
        Ok(dir)
    }
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// The path below the layer's root, where an absolute one begins too; `None` if it has `..`.
fn relative(path: &[u8]) -> Option<PathBuf> {
    let parts = as_path(path).components();
    parts
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
        .map(|part| matches!(part, Component::Normal(_)).then_some(part))
        .collect()
}

fn proc_path(dir: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

/// The real depth, which links can make greater than that of any entry's path.
fn depth(dir: &OwnedFd) -> Result<usize, Errno> {
    let path = rustix::fs::readlink(proc_path(dir), Vec::new())?;
    Ok(as_path(path.as_bytes()).components().count())
}

fn open_child(dir: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    openat(dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())
}

fn file_type(dir: &OwnedFd, name: &OsStr) -> Result<Option<FileType>, Errno> {
    match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Makes room for an entry: the later of two with one path wins.
fn remove(dir: &OwnedFd, name: &OsStr) -> Result<(), Fault> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => Ok(fs::remove_dir_all(proc_path(dir).join(name))?),
        Err(errno) => Err(errno.into()),
    }
}

/// Hides a file of the lower layers. One of this layer stays (OCI image specification, "Whiteouts").
fn whiteout(dir: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
    match file_type(dir, name)? {
        None => mknodat(dir, name, FileType::CharacterDevice, Mode::empty(), 0),
        Some(FileType::Directory) => make_opaque(&open_child(dir, name)?),
        Some(_) => Ok(()),
    }
}

fn make_opaque(dir: &OwnedFd) -> Result<(), Errno> {
    fsetxattr(dir, "trusted.overlay.opaque", b"y", XattrFlags::empty())
}

fn owner(entry: &Entry) -> Result<(Uid, Gid), Fault> {
    let id = |id: u64| {
        let id = u32::try_from(id).ok().filter(|id| *id != u32::MAX);
        id.ok_or(Fault::Refused("has an owner that is out of range"))
    };
    Ok((Uid::from_raw(id(entry.uid)?), Gid::from_raw(id(entry.gid)?)))
}

fn times((seconds, nanoseconds): (i64, u32)) -> Timestamps {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

/// The owner comes first, because a change of it clears the set-ID bits and capabilities.
fn set_metadata(file: &OwnedFd, entry: &Entry) -> Result<(), Fault> {
    let (uid, gid) = owner(entry)?;
    fchown(file, Some(uid), Some(gid))?;
    fchmod(file, Mode::from_raw_mode(entry.mode))?;
    for (name, value) in entry.xattrs() {
        let set = || fsetxattr(file, OsStr::from_bytes(name), value, XattrFlags::empty());
        // All others stay out: overlayfs's own could redirect a look-up, and security labels are the host's.
        let is_optional = name.starts_with(b"system.posix_acl_")
            || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."));
        if name == b"security.capability" {
            set()?;
        } else if is_optional {
            match set() {
                Err(Errno::NOTSUP) => {}
                result => result?,
            }
        }
    }
    Ok(futimens(file, &times(entry.mtime))?)
}
