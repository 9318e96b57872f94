//! Disk failures that stop a lead: the disk is full, or the data are damaged.

use std::{fmt, io, sync::Arc};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::disk::{
    Disk, DiskError, ODD, put,
    space::rounded,
    storage::{FILE, Storage},
};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk is full: {dir} had {} left when {} were to be written; free space on its file system, or move the folder to a larger one (--data), and restart the lead: it resumes where it stopped",
    rounded(*.free),
    rounded(*.bytes)
)]
pub struct Full {
    pub dir: String,
    /// Size of the failed write.
    pub bytes: u64,
    /// Free space in bytes.
    pub free: u64,
}

impl Full {
    /// Returns `None` unless `error` means a full disk or an exceeded quota. `bytes` is the size of the attempted
    /// write.
    pub(crate) fn of(error: &DiskError, storage: &dyn Storage, bytes: usize) -> Option<Self> {
        let error = match error {
            DiskError::Folder(error) => error,
            DiskError::Database(error) => match &**error {
                redb::Error::Io(error) => error,
                _ => return None,
            },
            _ => return None,
        };
        let kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        kinds.contains(&error.kind()).then(|| Self {
            dir: storage.to_string(),
            bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
            free: storage.space().map_or(0, |space| space.free),
        })
    }
}

/// A record that differs from what was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{record}: expected {expected}, found {found}")]
pub struct Flaw {
    pub record: String,
    /// The written value, as far as it is known.
    pub expected: String,
    pub found: String,
}

impl Flaw {
    pub(crate) fn new(
        record: impl fmt::Display,
        expected: impl fmt::Display,
        found: impl fmt::Display,
    ) -> Self {
        Self {
            record: record.to_string(),
            expected: expected.to_string(),
            found: found.to_string(),
        }
    }

    /// A flaw in the database as a whole.
    pub fn database(found: impl fmt::Display) -> Self {
        Self::new("the database", "intact data", found)
    }
}

/// A [`Flaw`] and the data directory that has it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{dir}/{FILE} is damaged: {flaw}; the file was not modified")]
pub struct Damaged {
    pub dir: String,
    pub flaw: Flaw,
}

/// The disk failure that stops a lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Full(Full),
    Damaged(Damaged),
}

impl Cause {
    /// Returns `None` unless `error` means a full or damaged disk. `bytes` is the size of the attempted write.
    pub(crate) fn of(error: &DiskError, storage: &dyn Storage, bytes: usize) -> Option<Self> {
        match error {
            DiskError::Damaged(flaw) => Some(Self::Damaged(Damaged {
                dir: storage.to_string(),
                flaw: flaw.clone(),
            })),
            error => Full::of(error, storage, bytes).map(Self::Full),
        }
    }
}

/// Holds the first disk failure, because openraft keeps only the text of an error.
#[derive(Clone, Debug, Default)]
pub struct FailureSignal(Arc<watch::Sender<Option<Cause>>>);

impl FailureSignal {
    pub fn cause(&self) -> Option<Cause> {
        self.0.borrow().clone()
    }

    /// Waits for the first failure.
    pub async fn comes(&self) -> Cause {
        let mut cause = self.0.subscribe();
        let came = cause.wait_for(Option::is_some).await;
        let came = came.map(|cause| cause.clone());
        came.ok().flatten().expect("its sender is held here")
    }

    pub(crate) fn note(&self, cause: Cause) {
        self.0.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(cause);
            is_first
        });
    }
}

/// Marks a lead's data as unfit for further use.
#[derive(Clone, Debug)]
pub struct Quarantine(Disk);

impl Quarantine {
    pub(crate) fn new(disk: Disk) -> Self {
        Self(disk)
    }

    /// Stores the flaw and stops this lead, which then refuses to start on these data.
    pub async fn note(&self, flaw: Flaw) {
        // The lead is already stopping, and the first cause stands.
        if self.0.trouble().cause().is_some() {
            return;
        }
        let written = match put(ODD, &flaw) {
            Ok(flaw) => self.0.write(vec![flaw]).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            tracing::error!(%error, "failed to mark this lead's data as damaged");
        }
        // Stops the lead even if the flaw could not be stored.
        let _ = self.0.check(|| Err(flaw.into()));
    }
}
