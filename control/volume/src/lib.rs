//! Copies directory trees that are in use, in passes that send only changed blocks.
//!
//! ```text
//!  Sender                                Receiver
//!    Hello ------------------------------->
//!    <-- the hashes of its own files, Sync       so a new connection resumes
//!    the differences, Sync --------------->      one pass; the sender remembers each block as sent
//!    <------------------------------- Sync       all is on disk
//! ```
//!
//! A copy is whole only after a [`Pass::Final`], during which nothing may write. It has the numeric owners, modes, modification
//! times, extended attributes, ACLs, links, holes and FIFOs. Sockets are left out; devices and inner mounts are errors.

#![forbid(unsafe_code)]

mod blocks;
mod metadata;
mod receiver;
mod scanner;
mod sender;
mod space;
mod survey;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    io,
    path::{Path, PathBuf},
};

pub use self::{
    receiver::{Receiver, apply_messages},
    scanner::{Pass, Progress, Size, measure},
    sender::{Sender, copy_locally},
    space::Space,
    survey::{Survey, dig_holes, survey},
    wire::Channel,
};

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

#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// A new connection may succeed.
    #[error("the connection broke: {0}")]
    Connection(io::Error),
    #[error("{path:?}: {error}")]
    File { path: PathBuf, error: io::Error },
    #[error("{0}")]
    Refused(String),
}

impl CopyError {
    fn unexpected() -> Self {
        Self::Refused(
            "received an unexpected message: upgrade both hosts to the same version".to_owned(),
        )
    }

    /// Names the file of an error that has none yet.
    fn at(mut self, file: impl FnOnce() -> PathBuf) -> Self {
        if let Self::File { path, .. } = &mut self
            && path.as_os_str().is_empty()
        {
            *path = file();
        }
        self
    }
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        Self::File {
            path: PathBuf::new(),
            error,
        }
    }
}

impl From<rustix::io::Errno> for CopyError {
    fn from(errno: rustix::io::Errno) -> Self {
        io::Error::from(errno).into()
    }
}
