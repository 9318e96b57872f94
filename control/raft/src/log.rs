//! openraft's storage for the log and the vote, on [`Disk`]. An append may complete before it is durable
//! ([`crate::log::writer`]).

pub(crate) mod cache;
pub(crate) mod compact;
pub(crate) mod reader;
pub(crate) mod writer;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader, StorageError, StorageIOError,
    storage::{LogFlushed, RaftLogStorage},
};
use tokio::sync::watch;

use crate::{
    codec::encode,
    disk::{ByteBudget, Disk, DiskError, Write, put},
    log::{
        cache::EntryCache,
        compact::LogSize,
        reader::ProbingReader,
        writer::{LogWriter, Quorums, UnflushedLog},
    },
    machine::Machine,
    snapshot::StoredSnapshot,
    type_config::{Entry, LogId, Types, Vote},
};

/// Maximum bytes of entries in one message, unless a single entry is larger. This takes a few milliseconds to send on a
/// LAN, and to decode on one core.
const MESSAGE: usize = 1 << 20;

type Result<T> = std::result::Result<T, StorageError<u64>>;

#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    disk: Disk,
    writer: LogWriter,
    unflushed: UnflushedLog,
    /// The tail of the log. Only the unflushed entries are not also on disk.
    recent: Arc<Mutex<EntryCache>>,
    /// This lead's id.
    own: u64,
    /// Decides whether an append may complete before it is durable.
    leader_state: Arc<Mutex<LeaderState>>,
    /// The last committed entry, written with the next append. Losing it is safe, and a separate write would cost as
    /// much as the entry itself.
    committed: Arc<Mutex<Option<LogId>>>,
    stored: watch::Receiver<StoredSnapshot>,
    weight: watch::Sender<LogSize>,
}

/// The vote and the memberships, as the log knows them.
#[derive(Debug, Default)]
struct LeaderState {
    vote: Vote,
    quorums: Quorums,
}

/// The lead that owns a log, and the log's initial state.
#[derive(Debug, Default)]
pub(crate) struct LogOwner {
    pub(crate) id: u64,
    pub(crate) unflushed: UnflushedLog,
    /// If no membership is known, a leader flushes every entry before sending it.
    pub(crate) quorums: Quorums,
    pub(crate) weight: LogSize,
}

impl LogStore {
    pub(crate) fn new(disk: Disk, machine: &Machine, owner: LogOwner) -> Self {
        let LogOwner {
            id,
            unflushed,
            quorums,
            weight,
        } = owner;
        let (writer, writing) = LogWriter::new(disk.clone(), unflushed.clone());
        // The task ends when the last clone of the store is dropped.
        tokio::spawn(writing);
        let stored = machine.watch_stored();
        Self {
            disk,
            writer,
            unflushed,
            recent: Arc::default(),
            own: id,
            leader_state: Arc::new(Mutex::new(LeaderState {
                quorums,
                ..LeaderState::default()
            })),
            committed: Arc::default(),
            stored,
            weight: watch::Sender::new(weight),
        }
    }

    /// Watches the log's size. The channel closes when the log is dropped.
    pub(crate) fn watch_weight(&self) -> watch::Receiver<LogSize> {
        self.weight.subscribe()
    }

    fn committed(&self) -> MutexGuard<'_, Option<LogId>> {
        self.committed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn recent(&self) -> MutexGuard<'_, EntryCache> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leader_state(&self) -> MutexGuard<'_, LeaderState> {
        self.leader_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn read(
        &self,
        range: impl RangeBounds<u64>,
        room: ByteBudget,
    ) -> std::result::Result<Vec<Entry>, DiskError> {
        let recent = self.recent().range(&range, room);
        if let Some(entries) = recent {
            return Ok(entries);
        }
        // Wait for the flush, or the read from disk would miss unflushed entries.
        let last = match range.end_bound() {
            Bound::Included(last) => Some(*last),
            Bound::Excluded(end) => end.checked_sub(1),
            Bound::Unbounded => None,
        };
        let written = match last {
            Some(last) => self.unflushed.reach(last).await,
            None => self.unflushed.settle().await,
        };
        written.map_err(|_| DiskError::Earlier)?;
        self.disk.entries_within(range, room)
    }

    /// Whether Raft may proceed before `entries` are on this disk. They must come from the current leader in its
    /// current term, and this lead must be a follower or a leader that cannot commit alone. A membership entry is
    /// always flushed first, so that the disk shows which membership governs the log.
    fn may_be_ahead(&self, entries: &[Entry]) -> bool {
        let leader_state = self.leader_state();
        let vote = leader_state.vote;
        let leads = vote.leader_id().voted_for() == Some(self.own);
        let is_of_term = |entry: &Entry| {
            let is_membership = matches!(entry.payload, EntryPayload::Membership(_));
            !is_membership && entry.log_id.leader_id == *vote.leader_id()
        };
        vote.is_committed()
            && (!leads || leader_state.quorums.need_others())
            && entries.iter().all(is_of_term)
    }

    /// Waits until the snapshot that replaces the entries up to `last` is on disk. openraft 0.9 purges them while a
    /// received snapshot is still being installed, and a crash in between would leave neither. Raft answers no requests
    /// during the wait.
    async fn is_replaceable(&mut self, last: LogId) -> std::result::Result<(), DiskError> {
        let known = |it: &StoredSnapshot| {
            !it.is_incoming || it.has_failed || it.last.is_some_and(|at| at >= last)
        };
        let stored = self.stored.wait_for(known).await;
        match stored.is_ok_and(|it| !it.has_failed) {
            true => Ok(()),
            false => Err(DiskError::Task),
        }
    }

    /// Whether the state up to `committed` can be rebuilt: that entry is in the log or the snapshot. The commit index
    /// may have been saved for a snapshot that never reached the disk.
    fn is_at_hand(&self, committed: LogId) -> std::result::Result<bool, DiskError> {
        let at = committed.index;
        let entry: Vec<Entry> = self.disk.entries(at..=at)?;
        let is_snapshot = self.stored.borrow().last >= Some(committed);
        Ok(is_snapshot || entry.iter().any(|entry| entry.log_id == committed))
    }
}

fn read_failed(error: DiskError) -> StorageError<u64> {
    StorageIOError::read_logs(&error).into()
}

fn write_failed(error: DiskError) -> StorageError<u64> {
    StorageIOError::write_logs(&error).into()
}

fn vote_failed(error: DiskError) -> StorageError<u64> {
    StorageIOError::write_vote(&error).into()
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>> {
        let entries = self.read(range, ByteBudget::unlimited()).await;
        entries.map_err(read_failed)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>> {
        let entries = self.read(start..end, ByteBudget::new(MESSAGE)).await;
        entries.map_err(read_failed)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = ProbingReader;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        let purged: Option<LogId> = self.disk.get("purged").map_err(read_failed)?;
        let last: Option<Entry> = self.disk.last_entry().map_err(read_failed)?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.map(|entry| entry.log_id).or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> ProbingReader {
        ProbingReader::new(self.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<()> {
        self.leader_state().vote = *vote;
        let vote = put("vote", vote).map_err(vote_failed)?;
        self.writer.write(vec![vote]).await.map_err(vote_failed)
    }

    /// Returns a former leader's vote as uncommitted unless it is the only voter. It must not resume its term, because
    /// followers may hold entries that it sent but never flushed.
    async fn read_vote(&mut self) -> Result<Option<Vote>> {
        let vote: Option<Vote> = self
            .disk
            .get("vote")
            .map_err(|error| StorageIOError::read_vote(&error))?;
        let needs_others = self.leader_state().quorums.need_others();
        let once = |vote: Vote| match vote.leader_id().voted_for() == Some(self.own) {
            true if needs_others => Vote::new(vote.leader_id().term, self.own),
            _ => vote,
        };
        let vote = vote.map(once);
        self.leader_state().vote = vote.unwrap_or_default();
        Ok(vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<()> {
        *self.committed() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>> {
        let on_disk: Option<Option<LogId>> = self.disk.get("committed").map_err(read_failed)?;
        let waits = *self.committed();
        match waits.or(on_disk.flatten()) {
            Some(committed) if self.is_at_hand(committed).map_err(read_failed)? => {
                Ok(Some(committed))
            }
            // The leader will send the commit index again.
            _ => Ok(None),
        }
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let rows: std::result::Result<Vec<_>, _> = entries
            .iter()
            .map(|entry| Ok((entry.log_id.index, encode(entry)?)))
            .collect();
        let rows = rows.map_err(write_failed)?;
        let sizes: Vec<_> = rows.iter().map(|(_, row)| row.len()).collect();
        self.weight.send_modify(|weight| {
            for (entry, size) in entries.iter().zip(&sizes) {
                weight.push(entry.log_id.index, *size);
            }
        });
        let mut writes = vec![Write::Append(rows)];
        let committed = *self.committed();
        if committed.is_some() {
            writes.push(put("committed", &committed).map_err(write_failed)?);
        }
        let first = entries.first().map(|entry| entry.log_id.index);
        let written = match first.filter(|_| self.may_be_ahead(&entries)) {
            Some(first) => self
                .writer
                .write_in_background(&self.unflushed, first, writes),
            None => self.writer.write(writes).await,
        };
        if written.is_ok() {
            for entry in &entries {
                if let EntryPayload::Membership(membership) = &entry.payload {
                    let quorums = &mut self.leader_state().quorums;
                    quorums.note(entry.log_id.index, membership, self.own);
                }
            }
            let mut recent = self.recent();
            for (entry, size) in entries.into_iter().zip(sizes) {
                recent.push(entry, size);
            }
            recent.shrink(self.unflushed.first());
        }
        callback.log_io_completed(written.map_err(io::Error::other));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<()> {
        self.recent().truncate_from(log_id.index);
        self.leader_state().quorums.truncate_from(log_id.index);
        self.weight
            .send_modify(|weight| weight.truncate_from(log_id.index));
        self.writer
            .write(vec![Write::TruncateFrom(log_id.index)])
            .await
            .map_err(write_failed)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<()> {
        self.is_replaceable(log_id).await.map_err(write_failed)?;
        self.recent().purge_to(log_id.index);
        self.weight
            .send_modify(|weight| weight.purge_to(log_id.index));
        let purged = put("purged", &log_id).map_err(write_failed)?;
        self.writer
            .write(vec![purged, Write::PurgeTo(log_id.index)])
            .await
            .map_err(write_failed)
    }
}
