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
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use control_model::placement::{Explanation, Grounds};
use control_planner::plan::Part;
use control_raft::{Member, Storage};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use serde_json::Value;
use tokio::{
    sync::{self, mpsc, oneshot},
    time::Instant,
};

pub use self::entry::Entry;
use self::{entry::HashedGrounds, store::GroundsFiles};
use crate::Lead;

pub(crate) const TELL: &str = "/raft/v1/grounds";
pub(crate) const FIND: &str = "/raft/v1/grounds/find";
const QUEUE: usize = 16;
/// Timeout of a request to a peer.
const LIMIT: Duration = Duration::from_secs(1);
/// Time for which an unresponsive peer is skipped.
const SILENCE: Duration = Duration::from_secs(10);

/// Maximum lookups per request; each may read every file.
const SHOWN: usize = 16;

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
    /// Stores grounds next to the database. The queue is for [`run`].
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

    async fn keep(&self, known: &Arc<HashedGrounds>, now_ms: u64) -> Option<Entry> {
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

/// Stores queued grounds and sends them to the peers.
pub async fn run(lead: Arc<Lead>, mut queue: Queue) {
    let mut silent: BTreeMap<u64, Instant> = BTreeMap::new();
    while let Some(known) = queue.recv().await {
        let Some(entry) = lead.grounds.keep(&known, lead.clock.now_ms()).await else {
            continue;
        };
        silent.retain(|_, since| since.elapsed() < SILENCE);
        let others = lead.members_by_id().into_iter();
        let others = others.filter(|(id, _)| *id != lead.id && !silent.contains_key(id));
        let told = others.map(|(id, member)| {
            let (lead, entry, known) = (&lead, &entry, &known);
            async move { (!tell(lead, &member, entry, known).await).then_some(id) }
        });
        let now = Instant::now();
        let failed = join_all(told).await.into_iter().flatten();
        silent.extend(failed.map(|id| (id, now)));
    }
}

/// Sends a delta, or the full grounds if the peer lacks its base. Returns whether the peer answered.
async fn tell(lead: &Lead, member: &Member, entry: &Entry, known: &HashedGrounds) -> bool {
    let tell = async |entry: &Entry| {
        lead.network
            .post::<_, bool>(member, TELL, entry, LIMIT)
            .await
    };
    let told = match tell(entry).await {
        Ok(false) => tell(&Entry::whole(known)).await,
        told => told,
    };
    told.is_ok()
}

impl Lead {
    /// The grounds that decisions name, by their hash; nothing where no lead has them. Of many the first [`SHOWN`].
    pub async fn grounds_of(&self, slots: &[Explanation]) -> BTreeMap<String, Option<Grounds>> {
        let decisions = slots.iter().flat_map(|slot| &slot.decision);
        let named: BTreeSet<_> = decisions.flat_map(|it| &it.grounds).collect();
        let found = named.into_iter().take(SHOWN).map(|hash| async {
            let grounds = self.find_grounds(hash).await;
            (hash.to_string(), grounds)
        });
        join_all(found).await.into_iter().collect()
    }

    /// The grounds with `hash`, wherever they are kept.
    async fn find_grounds(&self, hash: &str) -> Option<Grounds> {
        if let Some(value) = self.grounds.find(hash.to_owned()).await {
            return serde_json::from_value(value).ok();
        }
        let others = self.members_by_id().into_iter();
        let others = others.filter(|(id, _)| *id != self.id);
        let mut asked: FuturesUnordered<_> = others
            .map(|(_, member)| async move {
                let found = self.network.post(&member, FIND, &hash, LIMIT);
                found.await.ok().flatten()
            })
            .collect();
        while let Some(found) = asked.next().await {
            let known = found
                .map(HashedGrounds::of)
                .filter(|known| known.hash == hash);
            if let Some(known) = known {
                return serde_json::from_value(known.value).ok();
            }
        }
        None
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
    use futures::FutureExt;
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
