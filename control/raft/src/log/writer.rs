//! The log's write queue, which lets Raft proceed while this lead's disk still writes. A leader replicates entries in
//! parallel with its own write (D. Ongaro, "Consensus: Bridging Theory and Practice", 10.2.1), so a change waits for
//! the slowest disk that it needs, not for each in turn. A follower applies committed entries meanwhile.
//!
//! openraft 0.9 waits for each append to be flushed, so the log reports the flush early and this module holds back the
//! responses instead. The flush callbacks of openraft 0.10.2 can replace that gating, but not the write queue.
//!
//! ```text
//!  append --> in memory, Raft goes on --> to the others --> on their disks --> answered --.
//!        `--> one write after the other -------------------> on this disk ----------------+--> counts
//! ```
//!
//! openraft treats an appended entry as durable. Four rules make that safe:
//!
//! - A follower's response to entries, or to a heartbeat after them, counts only once they are on the leader's disk
//!   ([`UnflushedLog::reach`]). Nothing commits earlier, because a quorum needs such a response. A leader that is a
//!   quorum by itself flushes first ([`Quorums::need_others`]).
//! - A follower acknowledges entries only once they are on its disk ([`UnflushedLog::settle`]).
//! - A leader whose disk hangs can commit nothing, so it stops sending and another takes over
//!   ([`UnflushedLog::is_late`]).
//! - A restarted leader may have sent more than it finds on its disk. It does not resume its term, in which it would
//!   reuse those log ids for different entries ([`crate::log`]).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use crate::{
    disk::{Disk, DiskError, Write},
    type_config::Membership,
};

#[derive(Clone, Debug, Default)]
struct PendingWrites {
    /// First index and queueing time of each background write, oldest first.
    first: VecDeque<(u64, Instant)>,
    /// After a failed write, the pending ones never reach the disk.
    has_failed: bool,
}

impl PendingWrites {
    fn first(&self) -> Option<u64> {
        self.first.front().map(|(first, _)| *first)
    }
}

/// Tracks the entries that are appended but not yet durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnflushedLog(watch::Sender<PendingWrites>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a disk write on this lead takes longer than the leader lease; use a faster disk, or raise --election"
)]
pub(crate) struct DiskStallError;

/// A log write failed, and so do all later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to write the Raft log")]
pub(crate) struct LogWriteError;

impl UnflushedLog {
    /// Index of the first unflushed entry, if any.
    pub(crate) fn first(&self) -> Option<u64> {
        self.0.borrow().first()
    }

    /// Whether a background write has been pending for longer than `limit`.
    pub(crate) fn is_late(&self, limit: Duration) -> bool {
        let waiting = self.0.borrow();
        let oldest = waiting.first.front();
        oldest.is_some_and(|(_, since)| since.elapsed() > limit)
    }

    /// Waits until entry `index` and all before it are on this disk.
    pub(crate) async fn reach(&self, index: u64) -> Result<(), LogWriteError> {
        self.until(|first| first.is_none_or(|first| first > index))
            .await
    }

    /// Waits until every entry is on this disk.
    pub(crate) async fn settle(&self) -> Result<(), LogWriteError> {
        self.until(|first| first.is_none()).await
    }

    async fn until(&self, is: impl Fn(Option<u64>) -> bool) -> Result<(), LogWriteError> {
        let mut waiting = self.0.subscribe();
        let known = |it: &PendingWrites| is(it.first()) || it.has_failed;
        let known = waiting.wait_for(known).await.map_err(|_| LogWriteError)?;
        match is(known.first()) {
            true => Ok(()),
            false => Err(LogWriteError),
        }
    }

    /// Waits until a background write has failed.
    pub(crate) async fn fail(&self) -> LogWriteError {
        let mut waiting = self.0.subscribe();
        let failed = waiting.wait_for(|it| it.has_failed && !it.first.is_empty());
        // Cannot fail: `self` holds the sender.
        let _ = failed.await;
        LogWriteError
    }
}

struct WriteJob {
    writes: Vec<Write>,
    /// `None` for a background write, which [`PendingWrites`] tracks instead.
    written: Option<oneshot::Sender<Result<(), DiskError>>>,
}

/// Performs the log's writes in the order of submission.
#[derive(Clone, Debug)]
pub(crate) struct LogWriter(mpsc::UnboundedSender<WriteJob>);

impl LogWriter {
    /// Returns the writer and the task to spawn for it. The task ends once all writers are dropped and the queue is
    /// empty.
    pub(crate) fn new(
        disk: Disk,
        unflushed: UnflushedLog,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (jobs, queue) = mpsc::unbounded_channel();
        (Self(jobs), run(disk, unflushed, queue))
    }

    /// Commits `writes` in one transaction and returns once it is durable.
    pub(crate) async fn write(&self, writes: Vec<Write>) -> Result<(), DiskError> {
        let (done, written) = oneshot::channel();
        let job = WriteJob {
            writes,
            written: Some(done),
        };
        self.0.send(job).map_err(|_| DiskError::Task)?;
        written.await.map_err(|_| DiskError::Task)?
    }

    /// Queues a background write of the entries from `first` on.
    pub(crate) fn write_in_background(
        &self,
        unflushed: &UnflushedLog,
        first: u64,
        writes: Vec<Write>,
    ) -> Result<(), DiskError> {
        if unflushed.0.borrow().has_failed {
            return Err(DiskError::Earlier);
        }
        let since = Instant::now();
        unflushed
            .0
            .send_modify(|it| it.first.push_back((first, since)));
        let job = WriteJob {
            writes,
            written: None,
        };
        self.0.send(job).map_err(|_| DiskError::Task)
    }
}

async fn run(disk: Disk, unflushed: UnflushedLog, mut queue: mpsc::UnboundedReceiver<WriteJob>) {
    while let Some(WriteJob { writes, written }) = queue.recv().await {
        let has_failed = unflushed.0.borrow().has_failed;
        let result = match has_failed {
            // Writing after a failed write would leave a gap.
            true => Err(DiskError::Earlier),
            false => disk.write(writes).await,
        };
        if let Err(error) = &result
            && !has_failed
        {
            tracing::error!(
                %error,
                help = "free space or repair the disk, and restart the lead; if the disk is bad, replace the lead (operations/recovery.md)",
                "failed to write the Raft log"
            );
        }
        let failed = result.is_err();
        unflushed.0.send_if_modified(|it| {
            let is_left = written.is_none();
            if is_left && !failed {
                it.first.pop_front();
            }
            it.has_failed |= failed;
            is_left || failed
        });
        if let Some(written) = written {
            // The caller may have stopped waiting.
            let _ = written.send(result);
        }
    }
}

/// Records for each membership, by entry index, whether this lead needs other voters to commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Quorums(BTreeMap<u64, bool>);

impl Quorums {
    /// Records the membership that applies from entry `index` on. `own` is this lead's id.
    pub(crate) fn note(&mut self, index: u64, membership: &Membership, own: u64) {
        let mut sets = membership.get_joint_config().iter();
        let needs_others = sets.any(|voters| voters.iter().any(|id| *id != own));
        self.0.insert(index, needs_others);
    }

    /// Forgets the memberships from entry `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        self.0.split_off(&index);
    }

    /// Whether the latest membership has a voter other than this lead. `false` if none is known.
    pub(crate) fn need_others(&self) -> bool {
        self.0.values().next_back().is_some_and(|it| *it)
    }
}

#[cfg(test)]
mod tests;
