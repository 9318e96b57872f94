//! Failures of a pull or a load. They cross from the pull's process to the agent, so they are plain data.

use std::{fmt::Display, io, path::Path};

use control_model::text::{printable, shortened};
use serde::{Deserialize, Serialize};

/// Messages quote registries and layers, and end up in the leads' log.
const MAX_MESSAGE_BYTES: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    /// One printable line of bounded length.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The image has no platform for this host.
    Platform,
    /// The reference, a manifest, a layer or an archive is malformed or unsafe.
    Invalid,
    /// The registry sent other bytes than the digest names.
    Corrupt,
    /// The login is missing, malformed or refused.
    Denied,
    NotFound,
    Unreachable,
    RateLimited,
    DiskFull,
    /// Any other fault of this host.
    Io,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        let message = message.to_string();
        let message = shortened(&printable(&message), MAX_MESSAGE_BYTES).into_owned();
        Self { kind, message }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn io(error: io::Error, path: &Path) -> Self {
        let path = path.display();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::new(
                ErrorKind::DiskFull,
                format!("the disk is full: no room for {path}"),
            ),
            io::ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => {
                Self::new(ErrorKind::Io, format!("{path}: {error}: run it as root"))
            }
            _ => Self::new(ErrorKind::Io, format!("{path}: {error}")),
        }
    }

    /// Classifies a failure to read a layer or an archive. Decoders' errors have no OS code.
    pub(crate) fn unreadable(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(_) => Self::new(ErrorKind::Io, format_args!("failed to read: {error}")),
            None => Self::invalid(error),
        }
    }

    pub(crate) fn context(self, subject: impl Display) -> Self {
        Self::new(self.kind, format_args!("{subject}: {self}"))
    }

    /// True if another attempt on this host would fail in the same way.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(self.kind, ErrorKind::Platform | ErrorKind::Invalid)
    }
}

/// Names the file of a failed system call.
pub(crate) trait PathContext<T> {
    fn at(self, path: &Path) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> PathContext<T> for Result<T, E> {
    fn at(self, path: &Path) -> Result<T, Error> {
        self.map_err(|error| Error::io(error.into(), path))
    }
}
