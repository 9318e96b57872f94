//! This lead's copy of the Knowledge Base, with change notification.
//!
//! It has one writer, the state machine, and many readers. None holds the lock across an await.

use std::{
    fmt,
    panic::Location,
    sync::{PoisonError, RwLock},
    time::{Duration, Instant},
};

use control_state::{base::KnowledgeBase, query::fencing};
use tokio::sync::watch;

use crate::log_time::LogTime;

/// Log time jumps to the wall clock only if that is ahead by more than this, which exceeds an entry's time to reach the
/// disks.
const APART_MS: u64 = 100;
/// A hold of the lock this long is logged: a waiting writer stops all other readers, and with them the async threads.
const LONG_HOLD: Duration = Duration::from_millis(30);

/// The writer lets [long reads](Replica::read_long) go first for at most this time.
const MAX_WAIT_FOR_READS: Duration = Duration::from_secs(2);

/// Counts a long read for as long as it lives.
struct LongRead<'a>(&'a watch::Sender<usize>);

impl Drop for LongRead<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Runs `work`, for which the caller holds the lock.
#[track_caller]
fn held<R>(work: impl FnOnce() -> R) -> R {
    let since = Instant::now();
    let result = work();
    let took = since.elapsed();
    if took >= LONG_HOLD {
        log_hold(Location::caller(), took);
    }
    result
}

#[cold]
fn log_hold(by: &Location<'_>, took: Duration) {
    tracing::debug!(%by, ms = took.as_millis(), "the replica was locked for long");
}

/// The Knowledge Base as far as this lead has applied its log.
pub struct Replica {
    base: RwLock<KnowledgeBase>,
    applied: watch::Sender<u64>,
    long_reads: watch::Sender<usize>,
    pub time: LogTime,
    observer: Box<dyn Fn(&KnowledgeBase) + Send + Sync>,
}

impl Default for Replica {
    fn default() -> Self {
        Self::new(|_| {})
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.applied()).finish()
    }
}

impl Replica {
    /// `observer` sees every state under the write lock, so it misses none and must be quick.
    pub fn new(observer: impl Fn(&KnowledgeBase) + Send + Sync + 'static) -> Self {
        Self {
            base: RwLock::default(),
            applied: watch::Sender::new(0),
            long_reads: watch::Sender::new(0),
            time: LogTime::default(),
            observer: Box::new(observer),
        }
    }

    /// Reads the Knowledge Base. `read` blocks the writer, so it must be short.
    #[track_caller]
    pub fn read<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        // Ignoring poison is safe because `apply` is total and readers change nothing.
        let base = self.base.read().unwrap_or_else(PoisonError::into_inner);
        held(|| read(&base))
    }

    /// Reads the whole mesh, on a worker thread. The writer waits for its end outside the lock, where it stops no other reader.
    pub fn read_long<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        self.long_reads.send_modify(|count| *count += 1);
        let _counted = LongRead(&self.long_reads);
        read(&self.base.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) async fn await_long_reads(&self) {
        let mut count = self.long_reads.subscribe();
        if *count.borrow() > 0 {
            let _ = tokio::time::timeout(MAX_WAIT_FOR_READS, count.wait_for(|it| *it == 0)).await;
        }
    }

    /// Changes the Knowledge Base. [`Replica::advance`] notifies the readers.
    #[track_caller]
    pub fn write<R>(&self, write: impl FnOnce(&mut KnowledgeBase) -> R) -> R {
        let mut base = self.base.write().unwrap_or_else(PoisonError::into_inner);
        held(|| {
            let written = write(&mut base);
            base.settle();
            self.time.see(base.meta().log_time_ms());
            (self.observer)(&base);
            written
        })
    }

    /// The timestamp of the next entry. Log time jumps forward to `wall_ms` only if no fence is pending, which is
    /// certain only if all earlier proposals are applied (`knows_all`).
    pub fn stamp_ms(&self, wall_ms: u64, knows_all: bool) -> u64 {
        let now_ms = self.time.now_ms(wall_ms);
        let follows = knows_all
            && wall_ms > now_ms.saturating_add(APART_MS)
            && self.read(|base| fencing::fenced_ms(base) <= now_ms);
        if follows { wall_ms } else { now_ms }
    }

    /// Tells the readers that the log is applied up to `index`.
    pub fn advance(&self, index: u64) {
        self.applied.send_replace(index);
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Watches the applied index. A slow receiver sees only the newest.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Waits until the log is applied up to `index`. Returns `false` if `limit` passes first.
    pub async fn reach(&self, index: u64, limit: Duration) -> bool {
        let mut applied = self.applied.subscribe();
        let reached = applied.wait_for(|applied| *applied >= index);
        matches!(tokio::time::timeout(limit, reached).await, Ok(Ok(_)))
    }
}
