//! Stores the inputs ("grounds") of placement decisions outside the log. Decisions refer to them by hash, and every
//! lead keeps the recent ones.
//!
//! ```text
//!  a part of the plan --name--> its decisions --> log
//!       '-- queue --> own store --> the other leads' stores       weft explain --> own store, else another's
//! ```
//!
//! Storage is best effort: a decision stands even if a queue, a disk or a peer drops its grounds.

mod entry;
mod store;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
};

use control_model::placement::Grounds;
use control_planner::plan::Part;
use control_raft::Storage;
use serde_json::Value;
use tokio::sync::{self, mpsc, oneshot};

pub use self::entry::Entry;
pub(crate) use self::entry::HashedGrounds;
use self::store::GroundsFiles;

const QUEUE: usize = 16;

pub(crate) type Queue = mpsc::Receiver<Arc<HashedGrounds>>;

#[derive(Debug)]
pub(crate) struct GroundsStore {
    /// The last grounds, so that equal ones are hashed once.
    named: Mutex<Option<(Arc<Grounds>, String)>>,
    queue: mpsc::Sender<Arc<HashedGrounds>>,
    storage: Arc<dyn Storage>,
    /// `None` without a data directory. The mutex is async, so that waiters hold no thread that log writes need.
    store: Option<Arc<sync::Mutex<GroundsFiles>>>,
}

impl GroundsStore {
    /// Stores grounds next to the database. The queue is for [`crate::input_sync::run`].
    pub(crate) fn new(storage: Arc<dyn Storage>) -> (Self, Queue) {
        let (queue, waiting) = mpsc::channel(QUEUE);
        let folder = storage.folder().map(|folder| folder.join("grounds"));
        let keeper = Self {
            named: Mutex::default(),
            queue,
            storage,
            store: folder.map(|folder| Arc::new(sync::Mutex::new(GroundsFiles::new(folder)))),
        };
        (keeper, waiting)
    }

    /// Stamps the decisions of `part` with the hash of their grounds, and queues those for storage.
    pub(crate) fn name(&self, part: &mut Part) {
        let Some(grounds) = part.grounds.take() else {
            return;
        };
        let mut named = self.named.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, hash)) = named.as_ref().filter(|(last, _)| *last == grounds) {
            return part.name_grounds(hash);
        }
        let Ok(known) = serde_json::to_value(&*grounds).map(HashedGrounds::of) else {
            return;
        };
        part.name_grounds(&known.hash);
        *named = Some((grounds, known.hash.clone()));
        if self.store.is_some() && self.queue.try_send(Arc::new(known)).is_err() {
            tracing::debug!(
                "not saving the inputs of a placement decision: the write queue is full"
            );
        }
    }

    /// Runs `work` on a storage thread; `None` if it fails or there is no store.
    async fn with_store<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut GroundsFiles) -> io::Result<Option<R>> + Send + 'static,
    ) -> Option<R> {
        let mut store = self.store.clone()?.lock_owned().await;
        let (reply, result) = oneshot::channel();
        let work = Box::new(move || {
            let _ = reply.send(work(&mut store));
        });
        self.storage.run(work).await;
        result.await.ok()?.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to access the stored inputs of placement decisions");
            None
        })
    }

    pub(crate) async fn keep(&self, known: &Arc<HashedGrounds>, now_ms: u64) -> Option<Entry> {
        let known = known.clone();
        self.with_store(move |store| store.keep(&known, now_ms))
            .await
    }

    /// Stores a peer's entry. On `false` the peer resends it in full.
    pub(crate) async fn hear(&self, entry: Entry, now_ms: u64) -> bool {
        let kept = self.with_store(move |store| {
            let Some(known) = entry.read(store.last()) else {
                return Ok(None);
            };
            store.keep(&Arc::new(known), now_ms)?;
            Ok(Some(()))
        });
        kept.await.is_some()
    }

    pub(crate) async fn find(&self, hash: String) -> Option<Value> {
        let found = self.with_store(move |store| store.find(&hash)).await;
        found.map(|known| known.value)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fmt,
        future::pending,
        path::Path,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use control_raft::{Boxed, DiskError};
    use futures::{FutureExt, future::join_all};
    use redb::{Builder, Database};

    use super::*;

    /// A disk that ends nothing, and counts what it is given.
    #[derive(Debug, Default)]
    struct Stuck(AtomicUsize);

    impl fmt::Display for Stuck {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a stuck disk")
        }
    }

    impl Storage for Stuck {
        fn open(&self, _: &Builder) -> Result<Database, DiskError> {
            unreachable!("grounds lie beside the database")
        }

        fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
            self.0.fetch_add(1, Relaxed);
            Box::pin(async {
                pending::<()>().await;
                work();
            })
        }

        fn folder(&self) -> Option<&Path> {
            Some(Path::new("nowhere"))
        }
    }

    #[test]
    fn of_those_that_look_for_grounds_one_at_a_time_holds_a_thread() {
        let disk = Arc::new(Stuck::default());
        let (keeper, _queue) = GroundsStore::new(disk.clone());
        let asked = (0..3).map(|_| keeper.find("a hash".to_owned()));
        assert!(join_all(asked).now_or_never().is_none());
        assert_eq!(disk.0.load(Relaxed), 1);
    }
}
