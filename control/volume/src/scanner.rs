//! Compares trees on disk with a model of the other end's, and sends the differences.
//!
//! A service may change a tree meanwhile. Each entry is therefore opened relative to its directory's descriptor.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsStr,
    fs::File,
    io, mem,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::UNIX_EPOCH,
};

use rustix::{
    fs::{self, AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Stat},
    io::Errno,
};

use crate::{
    blocks::{self, BLOCK_BYTES, EXTENT_BYTES, Extent, ZEROS},
    error::CopyError,
    metadata::Metadata,
    wire::{Channel, Kind, Message, Size},
};

/// ext4, XFS and Btrfs, which change a file's ctime at the first store to a clean mapped page.
const TRUSTED_FILE_SYSTEMS: [i64; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
/// A younger ctime may be shared by a later write.
const SETTLED_S: u64 = 2;
/// Bounds the stack and the open descriptors.
pub(crate) const MAX_DEPTH: usize = 256;

/// One of the trees of a copy. Both ends list theirs in the same order.
#[derive(Clone, Debug)]
pub enum Root {
    /// A directory, which must exist on both ends.
    Volume(PathBuf),
    /// A regular file, which need not exist.
    Record(PathBuf),
}

impl Root {
    #[must_use]
    pub fn path(&self) -> &Path {
        let (Self::Volume(path) | Self::Record(path)) = self;
        path
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Files may change and vanish.
    Live,
    /// Nothing writes. No pass follows it.
    Final,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Copy(Pass),
    /// Sends hashes instead of content.
    List,
    Measure,
}

/// The counters of the current pass, for another thread to read.
#[derive(Debug, Default)]
pub struct Progress {
    pub total_bytes: AtomicU64,
    pub checked_bytes: AtomicU64,
}

/// An entry as the other end has it.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// `None` if it does not exist.
    pub(crate) kind: Option<Kind>,
    /// The inode, size and ctime at which it was read, if every later write changes them.
    stamp: Option<[u64; 4]>,
    pub(crate) extents: Vec<Extent>,
    pub(crate) children: BTreeMap<Vec<u8>, Node>,
}

/// Measures trees, and checks that they can be copied.
pub fn measure(roots: &[Root]) -> Result<Size, CopyError> {
    let (mut nowhere, progress) = (Channel::new(io::empty(), b""), Progress::default());
    Scanner::new(Task::Measure, &mut nowhere, &progress).scan(roots, &mut Vec::new())
}

/// Opens a path below `parent` that leads through no symbolic link and no mount point.
pub(crate) fn open(parent: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> io::Result<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match fs::openat2(
        parent,
        path,
        flags | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY,
        Mode::empty(),
        resolve,
    ) {
        Err(Errno::XDEV) => Err(io::Error::other("it is a mount point: unmount it")),
        opened => Ok(opened?.into()),
    }
}

/// The entries of a directory, in order.
pub(crate) fn names(dir: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(dir)? {
        match entry?.file_name().to_bytes() {
            b"." | b".." => {}
            name => names.push(name.to_vec()),
        }
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// A root's directory, and its name there.
pub(crate) fn locate(root: &Root) -> io::Result<(File, &[u8])> {
    Ok(match root {
        Root::Volume(path) => (File::open(path)?, b"."),
        Root::Record(path) => (
            File::open(path.with_file_name(""))?,
            path.file_name().unwrap_or_default().as_bytes(),
        ),
    })
}

pub(crate) struct Scanner<'a> {
    task: Task,
    channel: &'a mut Channel,
    progress: &'a Progress,
    root: usize,
    path: Vec<Vec<u8>>,
    is_selected: bool,
    messages: u64,
    /// A ctime before this second can be trusted.
    settled_s: i64,
    /// The first path of each file that has several, and true if the other end has just created it.
    links: HashMap<(u64, u64), (Vec<u8>, bool)>,
    size: Size,
    buffer: Vec<u8>,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(task: Task, channel: &'a mut Channel, progress: &'a Progress) -> Self {
        progress.checked_bytes.store(0, Relaxed);
        Self {
            task,
            channel,
            progress,
            root: 0,
            path: Vec::new(),
            is_selected: false,
            messages: 0,
            settled_s: i64::MIN,
            links: HashMap::new(),
            size: Size::default(),
            buffer: vec![0; EXTENT_BYTES],
        }
    }

    /// After an error, `nodes` no longer describes the other end.
    pub(crate) fn scan(mut self, roots: &[Root], nodes: &mut Vec<Node>) -> Result<Size, CopyError> {
        nodes.resize_with(roots.len(), Node::default);
        for (number, (root, node)) in roots.iter().zip(nodes).enumerate() {
            (self.root, self.is_selected, self.settled_s) = (number, false, i64::MIN);
            self.links.clear();
            let scanned = self.scan_root(root, node);
            scanned.map_err(|error| {
                error.at(|| root.path().join(OsStr::from_bytes(&self.path.join(&b'/'))))
            })?;
        }
        Ok(self.size)
    }

    fn scan_root(&mut self, root: &Root, node: &mut Node) -> Result<(), CopyError> {
        let (parent, name) = locate(root)?;
        match root {
            Root::Record(path) if !path.try_exists()? => return self.remove(node),
            Root::Volume(_)
                if self.task == Task::Copy(Pass::Live)
                    && TRUSTED_FILE_SYSTEMS.contains(&fs::fstatfs(&parent)?.f_type) =>
            {
                self.settled_s = UNIX_EPOCH
                    .elapsed()
                    .unwrap_or_default()
                    .as_secs()
                    .saturating_sub(SETTLED_S) as i64;
                // A store to a mapped page that is dirty already changes no ctime.
                fs::syncfs(&parent)?;
            }
            _ => {}
        }
        self.entry(parent.as_fd(), name, node)
    }

    fn emit(&mut self, message: &Message, payload: &[u8]) -> Result<(), CopyError> {
        if self.task == Task::Measure {
            return Ok(());
        }
        if !mem::replace(&mut self.is_selected, true) {
            self.channel
                .queue(&Message::Select { root: self.root }, &self.path.join(&b'/'))?;
        }
        self.messages += 1;
        self.channel.queue(message, payload)
    }

    fn remove(&mut self, node: &mut Node) -> Result<(), CopyError> {
        mem::take(node)
            .kind
            .map_or(Ok(()), |_| self.emit(&Message::Remove, &[]))
    }

    fn entry(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        node: &mut Node,
    ) -> Result<(), CopyError> {
        let stat = fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let (inode, messages) = ((stat.st_dev, stat.st_ino), self.messages);
        let first = self.links.get(&inode).filter(|_| stat.st_nlink > 1);
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => Kind::Directory,
            FileType::RegularFile => first.map_or(Kind::File, |(path, _)| Kind::Link(path.clone())),
            FileType::Symlink => {
                Kind::Symlink(fs::readlinkat(parent, name, Vec::new())?.into_bytes())
            }
            FileType::Fifo => Kind::Fifo,
            FileType::Socket => return self.remove(node),
            _ => return Err(io::Error::other("it is a device: remove it").into()),
        };
        let is_new = node.kind.as_ref() != Some(&kind) || first.is_some_and(|(_, is_new)| *is_new);
        if is_new {
            self.emit(&Message::Create(kind.clone()), &[])?;
            *node = Node {
                kind: Some(kind.clone()),
                ..Node::default()
            };
        }
        let stamp = Some([
            stat.st_ino,
            stat.st_size as u64,
            stat.st_ctime as u64,
            stat.st_ctime_nsec,
        ]);
        let has_changed = node.stamp != stamp;
        match kind {
            Kind::Link(_) => return Ok(()),
            Kind::Directory => self.directory(&open(parent, name, OFlags::DIRECTORY)?, node)?,
            Kind::File if has_changed && self.task != Task::Measure => {
                self.file(&open(parent, name, OFlags::RDONLY)?, &stat, node)?
            }
            _ => {}
        }
        if matches!(self.task, Task::Copy(_)) && (has_changed || self.messages != messages) {
            self.emit(
                &Message::Metadata(Metadata::read(parent, name, &stat)?),
                &[],
            )?;
            node.stamp = stamp.filter(|_| stat.st_ctime < self.settled_s);
        }
        if kind == Kind::File && stat.st_nlink > 1 {
            self.links.insert(inode, (self.path.join(&b'/'), is_new));
        }
        self.size.bytes += stat.st_blocks as u64 * 512;
        self.size.files += 1;
        self.progress.checked_bytes.store(self.size.bytes, Relaxed);
        Ok(())
    }

    fn directory(&mut self, dir: &File, node: &mut Node) -> Result<(), CopyError> {
        if self.path.len() >= MAX_DEPTH {
            return Err(
                io::Error::other(format!("it is more than {MAX_DEPTH} directories deep")).into(),
            );
        }
        let mut names = names(dir)?;
        names.retain(|it| it != b"lost+found" || !self.path.is_empty());
        for (name, mut gone) in node
            .children
            .extract_if(.., |name, _| names.binary_search(name).is_err())
        {
            self.below(&name, |this| this.remove(&mut gone))?;
        }
        for name in names {
            let mut forgotten = Node::default();
            let child = match self.task {
                Task::Copy(_) => node.children.entry(name.clone()).or_default(),
                Task::List | Task::Measure => &mut forgotten,
            };
            self.below(&name, |this| match this.entry(dir.as_fd(), &name, child) {
                Err(CopyError::File { error, .. }) if this.is_race(&error) => {
                    let below = [&this.path.join(&b'/')[..], b"/"].concat();
                    this.links.retain(|_, (path, _)| !path.starts_with(&below));
                    this.remove(child)
                }
                scanned => scanned,
            })?;
        }
        Ok(())
    }

    /// An error leaves the path at its entry.
    fn below(
        &mut self,
        name: &[u8],
        visit: impl FnOnce(&mut Self) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        self.path.push(name.to_vec());
        self.is_selected = false;
        visit(self)?;
        self.path.pop();
        self.is_selected = false;
        Ok(())
    }

    /// True if the entry was removed or replaced while it was read, and a later pass will see that.
    fn is_race(&self, error: &io::Error) -> bool {
        matches!(self.task, Task::Copy(Pass::Live) | Task::Measure)
            && matches!(
                Errno::from_io_error(error),
                Some(
                    Errno::NOENT
                        | Errno::NOTDIR
                        | Errno::LOOP
                        | Errno::INVAL
                        | Errno::NODATA
                        | Errno::NXIO
                        | Errno::STALE
                )
            )
    }

    fn file(&mut self, file: &File, stat: &Stat, node: &mut Node) -> Result<(), CopyError> {
        if !file.metadata()?.is_file() {
            return Err(Errno::STALE.into());
        }
        let (size, mut buffer) = (stat.st_size as u64, mem::take(&mut self.buffer));
        buffer.resize(EXTENT_BYTES, 0);
        if self.task != Task::List {
            self.emit(&Message::Resize(size), &[])?;
        }
        let (mut known, mut from) = (mem::take(&mut node.extents).into_iter().peekable(), 0);
        // An extent that has become a hole is read as zeros.
        while from < size
            && let Some(offset) = blocks::next_data(file, from)
                .into_iter()
                .chain(known.peek().map(|it| it.offset))
                .min()
            && offset < size
        {
            let data = &mut buffer[..(size - offset).min(EXTENT_BYTES as u64) as usize];
            blocks::read(file, offset, data)?;
            let extent = Extent {
                offset,
                hashes: data.chunks(BLOCK_BYTES).map(blocks::hash).collect(),
            };
            if self.task == Task::List {
                self.emit(&Message::Hashes { offset }, extent.hashes.as_flattened())?;
            } else {
                self.differences(known.next_if(|it| it.offset == offset), &extent, data)?;
                node.extents.push(extent);
            }
            self.progress
                .checked_bytes
                .fetch_add(data.len() as u64, Relaxed);
            from = offset + EXTENT_BYTES as u64;
        }
        node.extents.shrink_to_fit();
        self.buffer = buffer;
        Ok(())
    }

    /// Sends each run of changed blocks.
    fn differences(
        &mut self,
        old: Option<Extent>,
        new: &Extent,
        data: &[u8],
    ) -> Result<(), CopyError> {
        let old = old.map(|it| it.hashes).unwrap_or_default();
        let changes =
            new.hashes.iter().enumerate().map(|(at, hash)| {
                (old.get(at).unwrap_or(&ZEROS) != hash).then_some(*hash == ZEROS)
            });
        let mut start = 0;
        for run in changes.collect::<Vec<_>>().chunk_by(PartialEq::eq) {
            let bytes = &data[start..data.len().min(start + run.len() * BLOCK_BYTES)];
            let (offset, length) = (new.offset + start as u64, bytes.len() as u64);
            match run[0] {
                Some(true) => self.emit(&Message::Zero { offset, length }, &[])?,
                Some(false) => self.emit(&Message::Write { offset }, bytes)?,
                None => {}
            }
            start += bytes.len();
        }
        Ok(())
    }
}
