//! The end that writes the copy. It must be the only writer, and writes nothing outside its roots whatever it is sent.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::AsFd,
        unix::{ffi::OsStrExt, fs::FileExt},
    },
    path::PathBuf,
};

use rustix::{
    fs::{self, AtFlags, FallocateFlags, FileType, Mode, OFlags},
    io::Errno,
};

use crate::{
    blocks::EXTENT_BYTES,
    error::CopyError,
    metadata::path_at,
    scanner::{Progress, Root, Scanner, Task, locate, open},
    space::Space,
    wire::{Channel, Kind, Message, decode},
};

/// The bytes that are written between two looks at the free space.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;

/// A connection whose sender has the key.
pub struct Receiver(Channel);

impl Receiver {
    pub fn accept(mut channel: Channel) -> Result<Self, CopyError> {
        channel.receive()?;
        Ok(Self(channel))
    }

    /// Tells the sender why an earlier connection failed.
    pub fn refuse(mut self, reason: String) -> Result<(), CopyError> {
        self.0.receive()?;
        self.0.send(&Message::Failed(reason))
    }

    /// Takes passes up to the final one. `finish` may adjust the copy before that is acknowledged.
    pub fn run(
        mut self,
        roots: &[Root],
        platform: &str,
        finish: impl Fn() -> io::Result<()>,
    ) -> Result<(), CopyError> {
        let Message::Hello {
            size,
            platform: theirs,
        } = self.0.receive()?.0
        else {
            return Err(CopyError::unexpected());
        };
        if theirs != platform {
            return Err(CopyError::Refused(format!(
                "it is {platform} and the source is {theirs}, which can corrupt a database's indexes: --any-platform moves it anyway"
            )));
        }
        let present = Scanner::new(Task::List, &mut self.0, &Progress::default())
            .scan(roots, &mut Vec::new())?;
        let space = Space::of(roots)?;
        space.admit(size, present)?;
        self.0.send(&Message::Sync { is_final: false })?;
        let (mut selected, mut unchecked) = (None, 0);
        loop {
            match self.0.receive()? {
                (Message::Sync { is_final }, _) => {
                    if is_final {
                        finish()?;
                    }
                    space.sync()?;
                    self.0.send(&Message::Sync { is_final })?;
                    if is_final {
                        return Ok(());
                    }
                }
                message => {
                    unchecked += message.1.len();
                    if unchecked >= CHECK_INTERVAL_BYTES {
                        unchecked = 0;
                        space.check_reserve()?;
                    }
                    apply(roots, &mut selected, message)?;
                }
            }
        }
    }
}

/// Applies the messages of one frame, as a sender with the key could; for fuzzing.
pub fn apply_messages(roots: &[Root], mut bytes: &[u8]) -> Result<(), CopyError> {
    let mut selected = None;
    while !bytes.is_empty() {
        apply(roots, &mut selected, decode(&mut bytes)?)?;
    }
    Ok(())
}

fn apply<'a>(
    roots: &'a [Root],
    selected: &mut Option<Entry<'a>>,
    (message, payload): (Message, &[u8]),
) -> Result<(), CopyError> {
    if let Message::Select { root } = message {
        let root = roots.get(root).ok_or_else(CopyError::unexpected)?;
        *selected = Some(
            Entry::find(root, payload)
                .map_err(|it| it.at(|| root.path().join(OsStr::from_bytes(payload))))?,
        );
        return Ok(());
    }
    let entry = selected.as_mut().ok_or_else(CopyError::unexpected)?;
    entry
        .apply(message, payload)
        .map_err(|it| it.at(|| entry.root.path().join(&entry.path)))
}

struct Entry<'a> {
    root: &'a Root,
    path: PathBuf,
    parent: File,
    name: Vec<u8>,
    file: Option<File>,
}

impl<'a> Entry<'a> {
    fn find(root: &'a Root, path: &[u8]) -> Result<Self, CopyError> {
        let (mut parent, mut name) = locate(root)?;
        if !path.is_empty() {
            let mut names = path.rsplitn(2, |it| *it == b'/');
            name = names.next().unwrap_or_default();
            if matches!(root, Root::Record(_)) || matches!(name, b"" | b"." | b"..") {
                return Err(CopyError::unexpected());
            }
            if let Some(dir) = names.next() {
                parent = open(parent.as_fd(), dir, OFlags::DIRECTORY)?;
            }
        }
        Ok(Self {
            root,
            path: OsStr::from_bytes(path).into(),
            parent,
            name: name.to_vec(),
            file: None,
        })
    }

    fn file(&mut self) -> io::Result<&File> {
        let file = self
            .file
            .take()
            .map_or_else(|| open(self.parent.as_fd(), &self.name, OFlags::WRONLY), Ok)?;
        Ok(self.file.insert(file))
    }

    fn apply(&mut self, message: Message, payload: &[u8]) -> Result<(), CopyError> {
        match message {
            Message::Metadata(metadata) => metadata.write(self.parent.as_fd(), &self.name)?,
            _ if self.name == b"." => return Err(CopyError::unexpected()),
            Message::Remove => self.remove()?,
            Message::Create(kind) if kind == Kind::File || matches!(self.root, Root::Volume(_)) => {
                self.create(&kind)?
            }
            Message::Resize(size) => self.file()?.set_len(size)?,
            Message::Write { offset } => self.file()?.write_all_at(payload, offset)?,
            Message::Zero { offset, length } if length <= EXTENT_BYTES as u64 => {
                match fs::fallocate(
                    self.file()?,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    offset,
                    length,
                ) {
                    Err(Errno::NOTSUP) => self
                        .file()?
                        .write_all_at(&vec![0; length as usize], offset)?,
                    punched => punched?,
                }
            }
            _ => return Err(CopyError::unexpected()),
        }
        Ok(())
    }

    fn remove(&mut self) -> io::Result<()> {
        self.file = None;
        match fs::unlinkat(&self.parent, &self.name[..], AtFlags::empty()) {
            Err(Errno::ISDIR) => std::fs::remove_dir_all(path_at(self.parent.as_fd(), &self.name)),
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed?),
        }
    }

    fn create(&mut self, kind: &Kind) -> Result<(), CopyError> {
        self.remove()?;
        let (parent, name) = (&self.parent, &self.name[..]);
        Ok(match kind {
            Kind::Directory => fs::mkdirat(parent, name, Mode::RWXU),
            Kind::File => fs::mknodat(parent, name, FileType::RegularFile, Mode::RWXU, 0),
            Kind::Fifo => fs::mknodat(parent, name, FileType::Fifo, Mode::RWXU, 0),
            Kind::Symlink(target) => fs::symlinkat(&target[..], parent, name),
            Kind::Link(first) => {
                let first = Self::find(self.root, first)?;
                fs::linkat(
                    &first.parent,
                    &first.name[..],
                    parent,
                    name,
                    AtFlags::empty(),
                )
            }
        }?)
    }
}
