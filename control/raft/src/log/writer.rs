//! Entries with which Raft goes on while this lead's disk still writes them. A leader sends them to the others (D. Ongaro,
//! "Consensus: Bridging Theory and Practice", 10.2.1), so that a change waits for the slowest of the disks that it needs, and not
//! for one after the other; who follows applies meanwhile what is committed.
//!
//! ```text
//!  append --> in memory, Raft goes on --> to the others --> on their disks --> answered --.
//!        `--> one write after the other -------------------> on this disk ----------------+--> counts
//! ```
//!
//! openraft takes what was appended for written. So that this is true of all that follows from it:
//!
//! - an answer to entries, or to a heartbeat behind them, counts once they are on this disk ([`UnflushedLog::reach`]): nothing is
//!   committed before, because a quorum needs such an answer; a leader that is one by itself writes first
//!   ([`Quorums::need_others`]);
//! - who follows says that it has them when it has ([`UnflushedLog::settle`]);
//! - a leader whose disk hangs falls silent ([`UnflushedLog::is_late`]), so that another leads: nothing is committed without it;
//! - a leader that is started again may have sent more than it finds: it does not go on in its term, in which it would give
//!   the same place to something else ([`crate::log`]).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use crate::{
    Membership,
    disk::{Disk, DiskError, Write},
};

/// What is on its way to the disk.
#[derive(Clone, Debug, Default)]
struct Waiting {
    /// The first entry of each write that nobody waited for, and since when it waits, oldest first.
    first: VecDeque<(u64, Instant)>,
    /// Whether a write failed: what waits then never gets there.
    has_failed: bool,
}

impl Waiting {
    fn first(&self) -> Option<u64> {
        self.first.front().map(|(first, _)| *first)
    }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnflushedLog(watch::Sender<Waiting>);

/// This leader's disk hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this lead's own disk takes longer than a lease")]
pub(crate) struct Late;

/// A write of the log failed, and with it all that were to follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log could not be written")]
pub(crate) struct Failed;

impl UnflushedLog {
    /// The first entry that is not on this disk; `None` when all are.
    pub(crate) fn first(&self) -> Option<u64> {
        self.0.borrow().first()
    }

    /// Whether something waits for the disk longer than `limit`.
    pub(crate) fn is_late(&self, limit: Duration) -> bool {
        let waiting = self.0.borrow();
        let oldest = waiting.first.front();
        oldest.is_some_and(|(_, since)| since.elapsed() > limit)
    }

    /// Waits until entry `index` and all before it are on this disk.
    pub(crate) async fn reach(&self, index: u64) -> Result<(), Failed> {
        self.until(|first| first.is_none_or(|first| first > index))
            .await
    }

    /// Waits until every entry is on this disk.
    pub(crate) async fn settle(&self) -> Result<(), Failed> {
        self.until(|first| first.is_none()).await
    }

    async fn until(&self, is: impl Fn(Option<u64>) -> bool) -> Result<(), Failed> {
        let mut waiting = self.0.subscribe();
        let known = |it: &Waiting| is(it.first()) || it.has_failed;
        let known = waiting.wait_for(known).await.map_err(|_| Failed)?;
        match is(known.first()) {
            true => Ok(()),
            false => Err(Failed),
        }
    }

    /// Waits until a write that nobody waited for has failed.
    pub(crate) async fn fail(&self) -> Failed {
        let mut waiting = self.0.subscribe();
        let failed = waiting.wait_for(|it| it.has_failed && !it.first.is_empty());
        // The sender is this.
        let _ = failed.await;
        Failed
    }
}

struct Job {
    writes: Vec<Write>,
    /// Who waits for it; of what nobody waits for, the first entry is in [`Waiting`].
    written: Option<oneshot::Sender<Result<(), DiskError>>>,
}

/// The log's writes, in the order in which they were asked for.
#[derive(Clone, Debug)]
pub(crate) struct LogWriter(mpsc::UnboundedSender<Job>);

impl LogWriter {
    /// A writer on `disk`, and the task that it needs, which ends behind the last write when nobody has the writer any more.
    pub(crate) fn new(
        disk: Disk,
        unflushed: UnflushedLog,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (jobs, queue) = mpsc::unbounded_channel();
        (Self(jobs), run(disk, unflushed, queue))
    }

    /// Carries out `writes` in one transaction; on disk when it returns.
    pub(crate) async fn write(&self, writes: Vec<Write>) -> Result<(), DiskError> {
        let (done, written) = oneshot::channel();
        let job = Job {
            writes,
            written: Some(done),
        };
        self.0.send(job).map_err(|_| DiskError::Task)?;
        written.await.map_err(|_| DiskError::Task)?
    }

    /// Leaves `writes`, of entries from `first` on, to themselves.
    pub(crate) fn leave(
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
        let job = Job {
            writes,
            written: None,
        };
        self.0.send(job).map_err(|_| DiskError::Task)
    }
}

async fn run(disk: Disk, unflushed: UnflushedLog, mut queue: mpsc::UnboundedReceiver<Job>) {
    while let Some(Job { writes, written }) = queue.recv().await {
        let has_failed = unflushed.0.borrow().has_failed;
        let result = match has_failed {
            // Behind what is missing there must be nothing.
            true => Err(DiskError::Earlier),
            false => disk.write(writes).await,
        };
        if let Err(error) = &result
            && !has_failed
        {
            tracing::error!(%error, "a write of the log failed");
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
            // Who waited may be gone.
            let _ = written.send(result);
        }
    }
}

/// By what memberships the log goes, from which entry on: whether a leader needs others to commit anything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Quorums(BTreeMap<u64, bool>);

impl Quorums {
    /// From entry `index` on this is the membership, as lead `own` sees it.
    pub(crate) fn note(&mut self, index: u64, membership: &Membership, own: u64) {
        let mut sets = membership.get_joint_config().iter();
        let needs_others = sets.any(|voters| voters.iter().any(|id| *id != own));
        self.0.insert(index, needs_others);
    }

    /// This entry and all after it are gone.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        self.0.split_off(&index);
    }

    /// Whether a leader's own voice commits nothing; not where that is not known.
    pub(crate) fn need_others(&self) -> bool {
        self.0.values().next_back().is_some_and(|it| *it)
    }
}

#[cfg(test)]
mod tests;
