//! The errors of a copy.

use std::{io, path::PathBuf};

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
    pub(crate) fn unexpected() -> Self {
        Self::Refused(
            "received an unexpected message: upgrade both hosts to the same version".to_owned(),
        )
    }

    /// Names the file of an error that has none yet.
    pub(crate) fn at(mut self, file: impl FnOnce() -> PathBuf) -> Self {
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
