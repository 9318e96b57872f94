//! The voter's side of the lease: accepts the leader's messages and keeps the promises they ask for ([`crate::lease`]).
//!
//! Accepting a message and giving its promise are one atomic step. So are checking for a promise and voting.
//! Interleaving the two could cast a vote against a promise.
//!
//! A voter also supports no candidate, itself included, that lacks an entry which a leader has called committed. Raft's own rule
//! compares only with the voter's log, and that goes back when its disk is restored from an image. While no disk has gone back,
//! every majority has a member with those entries, so this prevents no election.

use std::{sync::Arc, time::Duration};

use openraft::{
    error::{Fatal, RaftError},
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse},
};
use tokio::{
    sync::{Mutex, RwLock},
    time::Instant,
};

use crate::{
    disk::{Disk, DiskError, put},
    lease::Promise,
    log::writer::UnflushedLog,
    type_config::{LogId, Raft, Types},
};

/// Key of the upper bound on a promise's duration, in milliseconds.
pub(crate) const PROMISE: &str = "promise";

#[derive(Clone)]
pub(crate) struct Voter {
    raft: Raft,
    disk: Disk,
    unflushed: UnflushedLog,
    /// The minimum lease, also used if the leader names none.
    least: Duration,
    promise: Arc<Mutex<Promise>>,
    /// The last entry that a leader has called committed since this lead started.
    committed: Arc<Mutex<Option<LogId>>>,
    /// Appends hold it shared, votes exclusively.
    turn: Arc<RwLock<()>>,
}

impl Voter {
    /// Restores the promise from `disk`. `is_fresh` means that this lead has never voted.
    pub(crate) fn new(
        raft: Raft,
        (disk, unflushed): (Disk, UnflushedLog),
        least: Duration,
        is_fresh: bool,
    ) -> Result<Self, DiskError> {
        let stored = disk.get(PROMISE)?.map_or(least, Duration::from_millis);
        let promise = match is_fresh {
            true => Promise::first(least),
            false => Promise::again(stored.max(least), Instant::now()),
        };
        Ok(Self {
            raft,
            disk,
            unflushed,
            least,
            promise: Arc::new(Mutex::new(promise)),
            committed: Arc::default(),
            turn: Arc::default(),
        })
    }

    /// Remaining time in which this lead grants no vote.
    pub(crate) async fn is_bound_for(&self) -> Duration {
        self.promise.lock().await.left(Instant::now())
    }

    /// True if a log that ends at `last` has all entries that are known to be committed.
    pub(crate) async fn is_complete(&self, last: Option<LogId>) -> bool {
        let committed = *self.committed.lock().await;
        if last < committed {
            let [last, committed] = [last, committed].map(|it| it.map(|it| it.index));
            tracing::warn!(
                last,
                committed,
                "not supporting a candidate that lacks committed log entries: start a lead that has them, or use weft lead recover"
            );
        }
        last >= committed
    }

    /// Promises to vote for nobody for `lease`.
    async fn give(&self, lease: Duration) -> Result<(), DiskError> {
        let mut promise = self.promise.lock().await;
        if promise.must_write(lease, Instant::now()) {
            let ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
            self.disk.write(vec![put(PROMISE, &ms)?]).await?;
            promise.written(lease);
        }
        promise.give(lease, Instant::now());
        Ok(())
    }

    /// Handles entries or a heartbeat, and promises the lease `asked`. Reports success only once the entries are on
    /// disk.
    pub(crate) async fn append(
        &self,
        message: AppendEntriesRequest<Types>,
        asked: Option<Duration>,
    ) -> Result<Result<AppendEntriesResponse<u64>, RaftError<u64>>, DiskError> {
        let lease = asked.unwrap_or(self.least).max(self.least);
        let _turn = self.turn.read().await;
        // A leader of a past term gets no promise: that would keep this lead from electing the next one.
        let known = self.raft.metrics().borrow().vote;
        if message.vote >= known
            && let Err(error) = self.give(lease).await
        {
            // Stop as Raft does on a failed write: the database accepts no more writes until it is reopened.
            tracing::error!(
                %error,
                help = "free space or repair the disk, and restart the lead; if the disk is bad, replace the lead (operations/recovery.md)",
                "failed to persist the leader's lease; stopping raft"
            );
            let _ = self.raft.shutdown().await;
            return Err(error);
        }
        if message.vote >= known {
            let mut committed = self.committed.lock().await;
            *committed = message.leader_commit.max(*committed);
        }
        let answer = self.raft.append_entries(message).await;
        if matches!(answer, Ok(AppendEntriesResponse::Success)) {
            self.unflushed
                .settle()
                .await
                .map_err(|_| DiskError::Earlier)?;
        }
        Ok(answer)
    }

    /// Handles a vote request, and refuses it while a promise runs or if the candidate lacks committed entries.
    pub(crate) async fn vote(
        &self,
        request: VoteRequest<u64>,
    ) -> Result<VoteResponse<u64>, RaftError<u64>> {
        let _turn = self.turn.write().await;
        if self.is_bound_for().await.is_zero() && self.is_complete(request.last_log_id).await {
            return self.raft.vote(request).await;
        }
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        Ok(VoteResponse::new(own, None, false))
    }

    /// Stands as an heir, unless the term is past `term`: the election timer may just have stood, and standing again
    /// would discard its votes. Returns the term of the running election.
    pub(crate) async fn elect_after(&self, term: u64) -> Result<u64, Fatal<u64>> {
        let _turn = self.turn.write().await;
        let current = self
            .raft
            .with_raft_state(|state| state.vote_ref().leader_id().get_term())
            .await?;
        if current > term {
            return Ok(current);
        }
        self.raft.trigger().elect().await?;
        Ok(current + 1)
    }

    /// Stands for election if `may` holds and no promise runs, since a candidate votes for itself.
    pub(crate) async fn elect(&self, may: impl Future<Output = bool>) -> Result<bool, Fatal<u64>> {
        let _turn = self.turn.write().await;
        let may = self.is_bound_for().await.is_zero() && may.await;
        if may {
            self.raft.trigger().elect().await?;
        }
        Ok(may)
    }
}
