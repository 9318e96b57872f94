//! Change feeds for watches: computed once per applied entry, and read by each watcher at its own pace.
//!
//! ```text
//!  Replica::write --names of what changed--> Feed of each kind that is watched --steps--> Watcher ... Watcher
//! ```
//!
//! Without watchers an entry costs one flag check. Watchers have no queues: one that falls behind the retained steps is
//! cut off, and resumes from the keys of the changed objects.

pub(crate) mod feed;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use control_api::watch::{Kind, Revision};
use control_state::base::KnowledgeBase;
use tokio::sync::watch;

use self::feed::Feed;
pub(crate) use self::feed::{Line, write};

/// The revision of a state, as watches count.
pub(crate) fn revision(base: &KnowledgeBase) -> Revision {
    Revision {
        incarnation: base.meta().incarnation(),
        index: base.meta().index(),
    }
}

/// Bytes retained per kind: about a second of changes on a busy lead.
const UNREAD: usize = 1 << 20;

#[derive(Debug)]
pub struct Watches {
    /// Bytes that a watcher may leave unread.
    unread: usize,
    /// Whether there is any feed; changed only while the Knowledge Base is locked, or when it does no harm to be late.
    is_watched: AtomicBool,
    feeds: Mutex<BTreeMap<Kind, WatchedFeed>>,
    /// The number of the next watcher: nobody gets one that another had.
    next: AtomicU64,
}

impl Default for Watches {
    fn default() -> Self {
        Self {
            unread: UNREAD,
            is_watched: AtomicBool::new(false),
            feeds: Mutex::default(),
            next: AtomicU64::default(),
        }
    }
}

#[derive(Debug)]
struct WatchedFeed {
    feed: Feed,
    /// The log index that each watcher has consumed.
    watchers: BTreeMap<u64, u64>,
    /// Told of every step, and closed with the feed.
    news: watch::Sender<()>,
}

/// The changes after the requested revision are no longer known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Compacted;

/// A watcher is no more: it was too slow, or the mesh has another incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CutOff;

impl Watches {
    /// Records the changes of the last entry. The caller still holds the replica's lock.
    pub fn record_changes(&self, base: &KnowledgeBase) {
        if !self.is_watched.load(Ordering::Relaxed) {
            return;
        }
        let mut feeds = self.feeds();
        feeds.retain(|_, watched| watched.record_changes(base));
        self.is_watched.store(!feeds.is_empty(), Ordering::Relaxed);
    }

    /// Starts a watch at entry `from`, or with a full listing, and returns its initial events. Call it under the
    /// replica's lock.
    pub(crate) fn watch(
        self: &Arc<Self>,
        base: &KnowledgeBase,
        kind: Kind,
        from: Option<u64>,
    ) -> Result<(Watcher, Vec<Line>), Compacted> {
        let mut feeds = self.feeds();
        // Also where the feed reaches further back: to a lead that was sent a snapshot, all up to there is one step.
        if from.is_some_and(|from| base.changed_since(from).is_none()) {
            return Err(Compacted);
        }
        let watched = feeds.entry(kind).or_insert_with(|| WatchedFeed {
            feed: Feed::new(kind, base, self.unread),
            watchers: BTreeMap::new(),
            news: watch::Sender::default(),
        });
        let feed = &watched.feed;
        let (at, first) = match from {
            Some(from) if feed.reaches_back_to(from) => (from, Vec::new()),
            Some(from) => (
                from.max(base.meta().index()),
                feed.changed_since(base, from),
            ),
            None => (base.meta().index(), feed.all()),
        };
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        watched.watchers.insert(number, at);
        self.is_watched.store(true, Ordering::Relaxed);
        let watcher = Watcher {
            watches: self.clone(),
            kind,
            number,
            at: Revision {
                index: at,
                ..revision(base)
            },
            news: watched.news.subscribe(),
        };
        Ok((watcher, first))
    }

    fn feeds(&self) -> MutexGuard<'_, BTreeMap<Kind, WatchedFeed>> {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WatchedFeed {
    /// Updates the feed, and returns whether any watcher is left.
    fn record_changes(&mut self, base: &KnowledgeBase) -> bool {
        if !self.feed.is_of(base) {
            return false;
        }
        if self.feed.look(base) {
            let feed = &self.feed;
            self.watchers.retain(|_, at| feed.reaches_back_to(*at));
            self.news.send_replace(());
        }
        !self.watchers.is_empty()
    }
}

#[derive(Debug)]
pub(crate) struct Watcher {
    watches: Arc<Watches>,
    kind: Kind,
    number: u64,
    at: Revision,
    news: watch::Receiver<()>,
}

impl Watcher {
    /// Everything up to there was taken.
    pub(crate) fn at(&self) -> Revision {
        self.at
    }

    /// The next step that nobody took for it yet, as lines that end with a bookmark.
    pub(crate) fn take(&mut self) -> Result<Option<Bytes>, CutOff> {
        let mut feeds = self.watches.feeds();
        let watched = feeds.get_mut(&self.kind).ok_or(CutOff)?;
        let at = watched.watchers.get_mut(&self.number).ok_or(CutOff)?;
        let (now, lines) = watched.feed.after(*at);
        *at = now;
        self.at.index = now;
        Ok(lines)
    }

    /// Returns when there may be something to take.
    pub(crate) async fn news(&mut self) {
        // A closed channel is reported by `take`.
        let _ = self.news.changed().await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut feeds = self.watches.feeds();
        let Some(watched) = feeds.get_mut(&self.kind) else {
            return;
        };
        watched.watchers.remove(&self.number);
        if watched.watchers.is_empty() {
            feeds.remove(&self.kind);
        }
    }
}

#[cfg(test)]
mod tests;
