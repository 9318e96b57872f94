//! An agent's simulated state directory. Files are replaced atomically; a power cut may undo unsynced replacements.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::time::sleep;
use weft_agent::store::{StateStorage, Work};

use crate::{random::Random, time::HostClock};

/// Milliseconds in which a power cut may undo a rename: file systems write their directories every few seconds.
const DIRECTORY: u64 = 5_000;

#[derive(Clone, Debug)]
struct File {
    bytes: Vec<u8>,
    /// The previous content.
    before: Option<Vec<u8>>,
    /// Time of the replacement; `None` once the directory is synced.
    replaced: Option<u64>,
}

#[derive(Debug)]
struct Inner {
    random: Random,
    files: BTreeMap<String, File>,
    boot: u64,
    /// Rises whenever a file changes, other than the lease.
    changes: u64,
    /// The lease that was kept last, as fences read it.
    lease: Option<serde_json::Value>,
    /// The longest that work waits for the disk, milliseconds.
    slowness: u64,
}

/// The files of a state directory at one moment.
#[derive(Debug)]
pub(crate) struct StateImage(BTreeMap<String, File>);

/// The state directory of one machine.
#[derive(Clone, Debug)]
pub(crate) struct SimStateDir {
    inner: Arc<Mutex<Inner>>,
    /// The machine's own clock since its first boot.
    clock: HostClock,
    /// The folder within it, with its slash.
    prefix: String,
    /// False if the folder has a lease of its own, which no fence reads.
    shares_lease: bool,
}

impl SimStateDir {
    pub(crate) fn new(mut random: Random, clock: HostClock) -> Self {
        let inner = Inner {
            slowness: *random.pick(&[1, 10, 80]),
            random,
            files: BTreeMap::new(),
            boot: 0,
            changes: 0,
            lease: None,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            clock,
            prefix: String::new(),
            shares_lease: true,
        }
    }

    pub(crate) fn folder(&self, name: &str, shares_lease: bool) -> Self {
        Self {
            prefix: format!("{name}/"),
            shares_lease,
            ..self.clone()
        }
    }

    fn path(&self, name: &str) -> String {
        match name == "lease.json" && self.shares_lease {
            true => name.to_owned(),
            false => format!("{}{name}", self.prefix),
        }
    }

    /// True until the lease of the machine's `node` ends.
    pub(crate) fn holds_lease(&self, node: &str) -> bool {
        self.fence_at(node)
            .is_some_and(|ends| self.clock.now() < ends)
    }

    /// Deletes the files whose paths `is_gone` picks.
    pub(crate) fn remove(&self, is_gone: impl Fn(&str) -> bool) {
        let mut inner = self.inner();
        inner.changes += 1;
        inner
            .files
            .retain(|name, _| name == "lease.json" || !is_gone(name));
    }

    pub(crate) fn changes(&self) -> u64 {
        self.inner().changes
    }

    pub(crate) fn image(&self) -> StateImage {
        StateImage(self.inner().files.clone())
    }

    pub(crate) fn revert(&self, image: &StateImage) {
        let mut inner = self.inner();
        inner.changes += 1;
        inner.files.clone_from(&image.0);
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fence deadline of single-writer instances on `node` under the last stored lease, milliseconds since the first
    /// boot.
    pub(crate) fn fence_at(&self, node: &str) -> Option<u64> {
        let inner = self.inner();
        let lease = inner.lease.as_ref()?;
        let cut_off = lease["cut_off_ms"][node].as_u64();
        Some(lease["ends_ms"].as_u64()?.min(cut_off.unwrap_or(u64::MAX)))
    }

    /// Deletes everything but the lease, which is in the run directory.
    pub(crate) fn clear(&self) {
        self.remove(|_| true);
    }

    /// The power goes at `now` by the machine's clock.
    pub(crate) fn cut_power(&self, now: u64) {
        let mut inner = self.inner();
        let Inner { random, files, .. } = &mut *inner;
        files.retain(|_, file| {
            let may_go = file.replaced.is_some_and(|at| now < at + DIRECTORY);
            if may_go && random.chance(300) {
                match file.before.take() {
                    Some(before) => file.bytes = before,
                    None => return false,
                }
            }
            true
        });
        inner.boot += 1;
        inner.changes += 1;
    }
}

impl fmt::Display for SimStateDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated shelf")
    }
}

impl StateStorage for SimStateDir {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .inner()
            .files
            .get(&self.path(name))
            .map(|file| file.bytes.clone()))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let inner = self.inner();
        let (names, folder) = (inner.files.keys(), &*self.path(folder));
        let within = names.filter_map(|name| name.strip_prefix(folder)?.strip_prefix('/'));
        Ok(within.map(str::to_owned).collect())
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let (replaced, name) = (self.clock.now(), &*self.path(name));
        let mut inner = self.inner();
        if name == "lease.json" {
            inner.lease = serde_json::from_slice(bytes).ok();
        } else {
            inner.changes += 1;
        }
        let before = inner.files.remove(name).map(|file| file.bytes);
        let file = File {
            bytes: bytes.to_vec(),
            before,
            replaced: Some(replaced),
        };
        inner.files.insert(name.to_owned(), file);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.inner();
        let kept = inner
            .files
            .iter_mut()
            .filter(|(name, _)| !name.ends_with("lease.json"));
        for (_, file) in kept {
            file.replaced = None;
        }
        Ok(())
    }

    fn run(&self, work: Work) -> BoxFuture<'static, ()> {
        let mut inner = self.inner();
        let slowness = inner.slowness;
        let wait = inner.random.within(0, slowness);
        Box::pin(async move {
            sleep(Duration::from_millis(wait)).await;
            work();
        })
    }

    fn boot_clock(&self) -> Option<(String, Duration)> {
        let since = Duration::from_millis(self.clock.now());
        Some((format!("boot {}", self.inner().boot), since))
    }
}
