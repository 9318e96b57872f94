//! The lead's database: one redb file, `lead.redb`.
//!
//! | table | key | value |
//! |---|---|---|
//! | log | index | entry |
//! | snapshot | number | a part of it ([`crate::snapshot`]) |
//! | values | `vote`, `promise`, `purged`, `end`, `committed`, `identity`, `snapshot_meta`, `snapshot_parts`, `odd` | itself |
//!
//! Every value carries a checksum ([`seal`]), verified on each read. `end` marks the end of the log and is written in
//! the same transaction as the entries.
//!
//! A write returns once it is durable. Only `committed` may be lost: it is written with the next entries, and the
//! leader knows it. A corrupt database is refused and left untouched ([`header`]).

pub(crate) mod failure;
pub(crate) mod header;
pub(crate) mod space;
pub(crate) mod storage;

mod layout;
mod seal;

use std::{
    io,
    ops::{Range, RangeBounds},
    sync::Arc,
};

use redb::{Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, Table};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

use crate::{
    codec::{decode, encode},
    disk::{
        failure::{Cause, FailureSignal, Flaw},
        layout::{LOG, SNAPSHOT, VALUES},
        seal::RecordKey,
        storage::Storage,
    },
};

/// Key of the index after the last entry that was written and not truncated.
pub(crate) const END: &str = "end";
/// Key of the quarantine mark: the [`Flaw`] found by comparing this lead's state with its peers'.
pub(crate) const ODD: &str = "odd";

/// Size of redb's page cache in bytes. Old entries are read only for followers that were away.
const CACHE: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("failed to create the data directory")]
    Folder(#[source] io::Error),
    #[error("a Raft database operation failed")]
    Database(#[source] Box<redb::Error>),
    #[error("failed to encode a record for the Raft database")]
    Encode(#[from] rmp_serde::encode::Error),
    #[error("failed to decode a record of the Raft database")]
    Decode(#[from] rmp_serde::decode::Error),
    #[error("failed to compress a Raft snapshot")]
    Pack(#[source] io::Error),
    /// The data read differ from the data written.
    #[error(transparent)]
    Damaged(#[from] Flaw),
    /// A newer program wrote it.
    #[error(
        "the lead's data has storage format {found}, which a newer weft wrote: run that version"
    )]
    Newer { found: u32 },
    #[error("the Raft database accepts no more writes because an earlier write failed")]
    Earlier,
    /// The writing task died.
    #[error("the task that writes the Raft database exited unexpectedly")]
    Task,
}

impl DiskError {
    fn of(error: redb::Error) -> Self {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        match error {
            redb::Error::Corrupted(found) => Flaw::database(found).into(),
            redb::Error::Io(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => {
                Flaw::database(error).into()
            }
            redb::Error::TableDoesNotExist(_) | redb::Error::TableTypeMismatch { .. } => {
                Flaw::database(error).into()
            }
            error => Self::Database(Box::new(error)),
        }
    }
}

macro_rules! from_redb {
    ($($error:ty),*) => {$(
        impl From<$error> for DiskError {
            fn from(error: $error) -> Self {
                Self::of(error.into())
            }
        }
    )*};
}
from_redb!(
    redb::CommitError,
    redb::DatabaseError,
    redb::StorageError,
    redb::TableError,
    redb::TransactionError
);

/// The database, shared by the log, its readers and the state machine.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    database: Arc<Database>,
    storage: Arc<dyn Storage>,
    trouble: FailureSignal,
}

/// One change of the database.
pub(crate) enum Write {
    Put {
        key: &'static str,
        value: Vec<u8>,
    },
    Append(Vec<(u64, Vec<u8>)>),
    /// Removes this entry and all after it.
    TruncateFrom(u64),
    /// Removes this entry and all before it.
    PurgeTo(u64),
    /// One part of a snapshot, by number.
    Part(u64, Vec<u8>),
    /// Removes all snapshot parts outside the range.
    KeepParts(Range<u64>),
}

impl Write {
    /// Payload size in bytes.
    fn size(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.len(),
            Self::Append(entries) => entries.iter().map(|(_, entry)| entry.len()).sum(),
            Self::Part(_, part) => part.len(),
            Self::TruncateFrom(_) | Self::PurgeTo(_) | Self::KeepParts(_) => 0,
        }
    }
}

impl Disk {
    /// Opens the database in `storage`, creating it if it is missing.
    pub(crate) fn open(storage: Arc<dyn Storage>) -> Result<Self, DiskError> {
        // By default redb skips the integrity check after a clean shutdown.
        let mut builder = Builder::new();
        builder
            .set_cache_size(CACHE)
            .set_check_integrity_on_open(true);
        let database = storage.open(&builder)?;
        layout::prepare(&database, layout::MIGRATIONS)?;
        Ok(Self {
            database: Arc::new(database),
            storage,
            trouble: FailureSignal::default(),
        })
    }

    /// The signal for disk failures that stop this lead.
    pub(crate) fn trouble(&self) -> FailureSignal {
        self.trouble.clone()
    }

    /// Raises the failure signal if `result` means a full or damaged disk. `bytes` is the size of the attempted write.
    fn noted<R>(&self, result: Result<R, DiskError>, bytes: usize) -> Result<R, DiskError> {
        if let Err(error) = &result
            && let Some(cause) = Cause::of(error, &*self.storage, bytes)
        {
            self.trouble.note(cause);
        }
        result
    }

    /// Runs a check of the data. Any damage that it finds stops this lead.
    pub(crate) fn check(
        &self,
        look: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.noted(look(), 0)
    }

    /// Commits `writes` in one transaction and returns once it is durable.
    pub(crate) async fn write(&self, writes: Vec<Write>) -> Result<(), DiskError> {
        let disk = self.clone();
        self.beside(move || disk.write_once(writes)).await
    }

    /// Runs slow work off the async runtime, in the same way as writes.
    pub(crate) async fn beside<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<R, DiskError> + Send + 'static,
    ) -> Result<R, DiskError> {
        let (reply, done) = oneshot::channel();
        let work = move || {
            // The caller may have stopped waiting.
            let _ = reply.send(work());
        };
        self.storage.run(Box::new(work)).await;
        done.await.map_err(|_| DiskError::Task)?
    }

    /// The blocking form of [`Disk::write`].
    pub(crate) fn write_once(&self, writes: Vec<Write>) -> Result<(), DiskError> {
        let bytes = writes.iter().map(Write::size).sum();
        self.noted(self.transact(writes), bytes)
    }

    fn transact(&self, writes: Vec<Write>) -> Result<(), DiskError> {
        let mut transaction = self.database.begin_write()?;
        // With one phase, redb treats a commit with bad checksums as torn by a crash and rolls back to the previous
        // one. A damaged page would then silently lose an acknowledged vote or entry.
        transaction.set_two_phase_commit(true);
        {
            let mut log = transaction.open_table(LOG)?;
            let mut values = transaction.open_table(VALUES)?;
            let mut end = None;
            for write in writes {
                match write {
                    Write::Put { key, value } => insert(&mut values, key, value)?,
                    Write::Append(entries) => {
                        for (index, entry) in entries {
                            let entry = RecordKey::Entry(index).seal(entry);
                            log.insert(index, entry.as_slice())?;
                            end = Some(index + 1);
                        }
                    }
                    Write::TruncateFrom(index) => {
                        log.retain_in(index.., |_, _| false)?;
                        end = Some(index);
                    }
                    Write::PurgeTo(index) => log.retain_in(..=index, |_, _| false)?,
                    Write::Part(number, part) => {
                        let part = RecordKey::Part(number).seal(part);
                        let mut parts = transaction.open_table(SNAPSHOT)?;
                        parts.insert(number, part.as_slice())?;
                    }
                    Write::KeepParts(Range { start, end }) => {
                        let mut parts = transaction.open_table(SNAPSHOT)?;
                        parts.retain_in(..start, |_, _| false)?;
                        parts.retain_in(end.., |_, _| false)?;
                    }
                }
            }
            if let Some(end) = end {
                insert(&mut values, END, encode(&end)?)?;
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Runs `read` in one read transaction, isolated from concurrent writes.
    pub(crate) fn at_once<R>(
        &self,
        read: impl FnOnce(&ReadView) -> Result<R, DiskError>,
    ) -> Result<R, DiskError> {
        let begin = || Ok(ReadView(self.database.begin_read()?));
        self.noted(begin().and_then(|view| read(&view)), 0)
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        self.at_once(|view| view.get(key))
    }

    pub(crate) fn entries<T: DeserializeOwned>(
        &self,
        range: impl RangeBounds<u64>,
    ) -> Result<Vec<T>, DiskError> {
        self.entries_within(range, ByteBudget::unlimited())
    }

    /// Returns the longest prefix of `range` that the budget admits.
    pub(crate) fn entries_within<T: DeserializeOwned>(
        &self,
        range: impl RangeBounds<u64>,
        mut room: ByteBudget,
    ) -> Result<Vec<T>, DiskError> {
        let mut entries = Vec::new();
        self.each_entry(range, |_, entry| {
            let takes = room.takes(entry.len());
            if takes {
                entries.push(decode(entry)?);
            }
            Ok(takes)
        })?;
        Ok(entries)
    }

    /// Passes each encoded entry in `range` to `see`, until that returns `false`.
    pub(crate) fn each_entry(
        &self,
        range: impl RangeBounds<u64>,
        mut see: impl FnMut(u64, &[u8]) -> Result<bool, DiskError>,
    ) -> Result<(), DiskError> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let mut read = || {
            let table = self.database.begin_read()?.open_table(LOG)?;
            for row in table.range(range)? {
                let (index, sealed) = row?;
                let index = index.value();
                if !see(index, RecordKey::Entry(index).open(sealed.value())?)? {
                    break;
                }
            }
            Ok(())
        };
        self.noted(read(), 0)
    }

    pub(crate) fn last_entry<T: DeserializeOwned>(&self) -> Result<Option<T>, DiskError> {
        let read = || {
            let table = self.database.begin_read()?.open_table(LOG)?;
            let Some((index, sealed)) = table.last()? else {
                return Ok(None);
            };
            let entry = RecordKey::Entry(index.value()).open(sealed.value())?;
            Ok(Some(decode(entry)?))
        };
        self.noted(read(), 0)
    }

    /// The id and name of the lead that owns the data.
    pub(crate) fn read_identity(&self) -> Result<Option<(u64, String)>, DiskError> {
        self.get("identity")
    }

    /// Marks the data as this lead's.
    pub(crate) fn write_identity(&self, id: u64, name: &str) -> Result<(), DiskError> {
        let put = put("identity", &(id, name))?;
        self.write_once(vec![put])
    }
}

/// Limits the encoded bytes of one read. The first entry is always admitted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteBudget {
    left: usize,
    is_empty: bool,
}

impl ByteBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            left: bytes,
            is_empty: true,
        }
    }

    pub(crate) fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    /// Charges an entry of `size` bytes and returns whether it is admitted.
    pub(crate) fn takes(&mut self, size: usize) -> bool {
        let fits = self.left.checked_sub(size);
        let is_first = std::mem::take(&mut self.is_empty);
        self.left = fits.unwrap_or(0);
        fits.is_some() || is_first
    }
}

/// A consistent view of the database.
pub(crate) struct ReadView(ReadTransaction);

impl ReadView {
    pub(crate) fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        let value = self.get_bytes(key)?;
        value.map(|value| Ok(decode(&value)?)).transpose()
    }

    fn get_bytes(&self, key: &str) -> Result<Option<Vec<u8>>, DiskError> {
        let table = self.0.open_table(VALUES)?;
        let Some(sealed) = table.get(key)? else {
            return Ok(None);
        };
        Ok(Some(RecordKey::Value(key).open(sealed.value())?.to_vec()))
    }

    /// Concatenates the snapshot parts `numbers`.
    pub(crate) fn parts(&self, numbers: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let table = self.0.open_table(SNAPSHOT)?;
        let mut all = Vec::new();
        for number in numbers {
            let place = RecordKey::Part(number);
            let Some(sealed) = table.get(number)? else {
                return Err(Flaw::new(place, "there", "missing").into());
            };
            all.extend_from_slice(place.open(sealed.value())?);
        }
        Ok(all)
    }
}

fn insert(values: &mut Table<'_, &str, &[u8]>, key: &str, value: Vec<u8>) -> Result<(), DiskError> {
    let value = RecordKey::Value(key).seal(value);
    values.insert(key, value.as_slice())?;
    Ok(())
}

pub(crate) fn put<T: Serialize>(key: &'static str, value: &T) -> Result<Write, DiskError> {
    Ok(Write::Put {
        key,
        value: encode(value)?,
    })
}

#[cfg(test)]
mod tests;
