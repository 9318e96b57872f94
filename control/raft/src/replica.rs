//! This lead's copy of the Knowledge Base, and who waits for it to change.
//!
//! One writer (the state machine) and many readers, none of which holds it across an await.

use std::{
    fmt,
    sync::{PoisonError, RwLock},
    time::Duration,
};

use control_core::base::KnowledgeBase;
use tokio::sync::watch;

use crate::log_time::LogTime;

/// How far a lead's time of day may be ahead of the log's before the log follows: an entry's way to the disks, and more.
const APART_MS: u64 = 100;

/// The Knowledge Base as far as this lead has applied its log.
pub struct Replica {
    base: RwLock<KnowledgeBase>,
    applied: watch::Sender<u64>,
    /// What time it is in the log.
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
            time: LogTime::default(),
            observer: Box::new(observer),
        }
    }

    /// Reads the Knowledge Base; writers wait meanwhile, so `read` is short.
    pub fn read<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        // `apply` is total, so a poisoned lock can only come from a reader, which changes nothing.
        read(&self.base.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the Knowledge Base; the readers hear of it by [`Replica::advance`].
    pub fn write<R>(&self, write: impl FnOnce(&mut KnowledgeBase) -> R) -> R {
        let mut base = self.base.write().unwrap_or_else(PoisonError::into_inner);
        let written = write(&mut base);
        base.settle();
        self.time.see(base.log_time_ms);
        (self.observer)(&base);
        written
    }

    /// The time for the next entry, where the time of day is `wall_ms`. The log follows a clock that was set forward where no fence
    /// is waited for; only who `knows_all` that was proposed before can say so.
    pub fn stamp_ms(&self, wall_ms: u64, knows_all: bool) -> u64 {
        let now_ms = self.time.now_ms(wall_ms);
        let follows = knows_all
            && wall_ms > now_ms.saturating_add(APART_MS)
            && self.read(|base| base.fenced_ms() <= now_ms);
        if follows { wall_ms } else { now_ms }
    }

    /// Tells the readers that the log is applied up to `index`.
    pub fn advance(&self, index: u64) {
        self.applied.send_replace(index);
    }

    /// Index of the last entry that is applied.
    pub fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Sees each new applied index, the newest only.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Waits until the log is applied up to `index`; false when `limit` passes before.
    pub async fn reach(&self, index: u64, limit: Duration) -> bool {
        let mut applied = self.applied.subscribe();
        let reached = applied.wait_for(|applied| *applied >= index);
        matches!(tokio::time::timeout(limit, reached).await, Ok(Ok(_)))
    }
}
