//! The agent's persistent state: one JSON file per subject in the state directory.
//!
//! One task replaces files atomically and in order (write, sync, rename, sync the directory), so the engine never waits
//! for the disk. Without storage nothing persists. A damaged file is set aside, unless it may hold secrets.
//! Orders, ledger and roster are dropped together, because the last two say what must *not* run.
//! The lease is rewritten several times per period: it lives in the run directory, is not synced,
//! waits for no other file and needs no new disk space. The roster of workers is acknowledged once it is on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::stream::Assignments;
use control_api::worker::WorkerOrders;
use control_model::assignment::{Assignment, Want};
use futures::future::BoxFuture;
use netmanager_api::table::Table;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::{mpsc, watch};
use weft_agent_driver::lease::{self, BootClock, Lease, LeaseRecord, now};
use weft_atomic_file::{AtomicFile, Fsync, Mode};

use crate::{
    cluster::{LeadSession, RestoredState},
    nodes::LastNodeState,
    reconcile::Ledger,
    remote_hosts::Roster,
};

#[cfg(feature = "kubernetes")]
pub(crate) mod config_map;

const ROSTER: &str = "workers.json";
const LEAD_SESSION: &str = "charge.json";
const LEDGER: &str = "ledger.json";
/// The content of a file that counts as missing.
const NOTHING: &[u8] = b"null";
pub(crate) const WORKER: &str = "worker.json";
/// The files with orders, which hold the values of secrets. No copy of them is kept.
const WITH_SECRETS: [&str; 2] = [LEAD_SESSION, WORKER];
/// The folders of a state directory for a host's other role: an agent's as a worker, and a worker's terms as the agent.
pub(crate) const AS_WORKER: &str = "worker";
pub(crate) const AS_AGENT: &str = "agent";
/// The pause before the roster is written again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("failed to access the saved state at {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The run directory changed since the last start.
    #[error(
        "driver.local.run_dir = {own} was {found}, where instances may still run: set it back, or drain the cluster, \
         then remove {path}"
    )]
    Moved {
        /// The file that records the previous run directory.
        path: PathBuf,
        found: String,
        own: String,
    },
    /// The directory belongs to another agent.
    #[error(
        "{path} holds the state of {found}, and this is {own}: give each agent a directory of its own"
    )]
    Foreign {
        path: PathBuf,
        found: String,
        own: String,
    },
}

/// Blocking disk work.
pub type Work = Box<dyn FnOnce() + Send>;

/// Storage for state files, named `file` or `folder/file`. `Display` prints its location.
pub trait StateStorage: fmt::Debug + fmt::Display + Send + Sync {
    /// Reads a file; `None` if it does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// The names of the files in a folder.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Replaces a file atomically: the old content stays until the new content is on disk.
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Makes all replacements so far durable, except the lease.
    fn sync(&self) -> io::Result<()>;

    /// Runs blocking disk work.
    fn run(&self, work: Work) -> BoxFuture<'static, ()>;

    /// The boot ID and the time since boot, including suspension; `None` if unknown.
    fn boot_clock(&self) -> Option<BootClock>;

    /// Removes the copies of orders that a crash or an earlier release has left.
    fn remove_stale_copies(&self) {}
}

/// Storage in local directories.
#[derive(Clone, Debug)]
pub struct Folder {
    /// The directory that survives a reboot; without it only the lease is stored.
    pub state: Option<PathBuf>,
    /// The run directory, where the lease is.
    pub run: PathBuf,
}

impl Folder {
    fn path(&self, name: &str) -> Option<PathBuf> {
        let dir = if name == lease::FILE {
            Some(&self.run)
        } else {
            self.state.as_ref()
        };
        dir.map(|dir| dir.join(name))
    }

    /// Binds the state to the run directory, the only record of running instances that must not start twice.
    ///
    /// # Errors
    /// If the state belongs to another run directory or is unusable.
    pub fn hold_run_dir(&self) -> Result<(), StoreError> {
        const NAME: &str = "run_dir.json";
        if let Some(reserve) = self.path(RESERVE).filter(|it| !it.exists()) {
            // The disk may be full already.
            let _ =
                fs::write(&reserve, vec![1; RESERVE_BYTES]).or_else(|_| fs::remove_file(&reserve));
        }
        let own = std::path::absolute(&self.run).map_err(|source| at(self, NAME, source))?;
        let own = own.to_string_lossy().into_owned();
        match load::<String>(self, NAME)? {
            Some(found) if found != own => Err(StoreError::Moved {
                path: path(self, NAME),
                found,
                own,
            }),
            Some(_) => Ok(()),
            None => {
                let written = self.replace(NAME, &encode(&own));
                written.map_err(|source| at(self, NAME, source))
            }
        }
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.as_ref().unwrap_or(&self.run).display().fmt(f)
    }
}

/// Given up when the disk is full: an agent that cannot save its state starts nothing, on any host.
const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 2 << 20;

impl StateStorage for Folder {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(path) = self.path(name) else {
            return Ok(None);
        };
        match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let Some(dir) = self.path(folder) else {
            return Ok(Vec::new());
        };
        fs::create_dir_all(&dir)?;
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
        let names: io::Result<Vec<_>> = names.collect();
        Ok(names?.into_iter().flatten().collect())
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let Some(path) = self.path(name) else {
            return Ok(());
        };
        if name == lease::FILE {
            return lease::replace(&path, bytes);
        }
        // Orders may contain secrets.
        let write = || {
            AtomicFile::new(&path, Fsync::Content)
                .staged_at(path.with_extension("new"))
                .mode(Mode::Exact(0o600))
                .write(bytes)
        };
        let frees_room = || {
            self.path(RESERVE)
                .is_some_and(|it| fs::remove_file(it).is_ok())
        };
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull && frees_room() => write(),
            written => written,
        }
    }

    fn sync(&self) -> io::Result<()> {
        let Some(state) = &self.state else {
            return Ok(());
        };
        // A rename is durable only once its directory is synced: fsync(2).
        for folder in [state.clone(), state.join("tables"), state.join("nodes")] {
            match fs::File::open(folder) {
                Ok(folder) => folder.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn run(&self, work: Work) -> BoxFuture<'static, ()> {
        Box::pin(async {
            if tokio::task::spawn_blocking(work).await.is_err() {
                tracing::error!(
                    help = "this is a bug: restart the daemon, and report it (diagnose.md)",
                    "the task that writes the state directory panicked"
                );
            }
        })
    }

    fn boot_clock(&self) -> Option<BootClock> {
        Some((lease::boot().ok()?, lease::since_boot()))
    }

    fn remove_stale_copies(&self) {
        let files = WITH_SECRETS.iter().filter_map(|it| self.path(it));
        for copy in files.flat_map(|it| ["new", "json.damaged"].map(|end| it.with_extension(end))) {
            if let Err(error) = fs::remove_file(&copy)
                && copy.exists()
            {
                tracing::warn!(path = %copy.display(), %error, "failed to remove a file that may hold secrets");
            }
        }
    }
}

/// The engine's handle for queueing writes.
#[derive(Debug)]
pub struct Store(Option<StoreQueues>, watch::Sender<u64>);

#[derive(Debug)]
struct StoreQueues {
    storage: Arc<dyn StateStorage>,
    writes: mpsc::UnboundedSender<File>,
    leases: mpsc::UnboundedSender<File>,
    /// The newest roster, with its number of starts.
    roster: watch::Sender<(Vec<u8>, u64)>,
}

/// A file's name and content.
type File = (String, Vec<u8>);

/// Writes what the [`Store`] was given.
#[derive(Debug)]
pub struct Writer {
    storage: Option<Arc<dyn StateStorage>>,
    writes: mpsc::UnboundedReceiver<File>,
    leases: mpsc::UnboundedReceiver<File>,
    roster: watch::Receiver<(Vec<u8>, u64)>,
    stored: watch::Sender<u64>,
}

impl Store {
    /// Opens `storage` for the agent `owner`; `None` keeps nothing.
    ///
    /// # Errors
    /// If a file on it cannot be used, or it belongs to another agent.
    pub fn open(
        storage: Option<Arc<dyn StateStorage>>,
        owner: &str,
        now: Instant,
    ) -> Result<(Self, Writer, RestoredState), StoreError> {
        let (write, writes) = mpsc::unbounded_channel();
        let (renew, leases) = mpsc::unbounded_channel();
        let mut kept = RestoredState::default();
        if let Some(storage) = storage.as_deref() {
            // Listed first, which makes the folders.
            let tables = load_all(storage, "tables")?;
            let known = load_all(storage, "nodes")?;
            claim(storage, owner)?;
            storage.remove_stale_copies();
            let lease = storage.read(lease::FILE);
            let lease = lease.map_err(|source| at(storage, lease::FILE, source))?;
            // The lease is not synced, so a power cut may corrupt it; a reboot invalidates it anyway.
            let lease = lease.and_then(|bytes| serde_json::from_slice::<LeaseRecord>(&bytes).ok());
            let lease = lease.zip(storage.boot_clock());
            let is_damaged = [
                is_damaged::<LeadSession>(storage, LEAD_SESSION),
                is_damaged::<Ledger>(storage, LEDGER),
                is_damaged::<Roster>(storage, ROSTER),
            ];
            if is_damaged.contains(&true) {
                // First, or a crash would leave the orders without the others.
                if !is_damaged[0] {
                    save(storage, LEAD_SESSION, &())?;
                }
                load::<LeadSession>(storage, LEAD_SESSION)?;
                load::<Ledger>(storage, LEDGER)?;
                load::<Roster>(storage, ROSTER)?;
                forget_orders(storage)?;
            }
            let lead_session: LeadSession = load(storage, LEAD_SESSION)?.unwrap_or_default();
            kept = RestoredState {
                ledger: load(storage, LEDGER)?.unwrap_or_default(),
                roster: load(storage, ROSTER)?.unwrap_or_default(),
                tables,
                known,
                lease_ends: lease
                    .as_ref()
                    .and_then(|(lease, clock)| lease.still_to_come(now, clock)),
                away: lease
                    .zip(lead_session.lease)
                    .map(|((lease, clock), length)| lease.away(length, now, &clock))
                    .unwrap_or_default(),
                lead_session,
            };
        }
        let (rosters, roster) = watch::channel(Default::default());
        let stored = watch::Sender::new(kept.roster.starts);
        let keeping = storage.clone().map(|storage| StoreQueues {
            storage,
            writes: write,
            leases: renew,
            roster: rosters,
        });
        let writer = Writer {
            storage,
            writes,
            leases,
            roster,
            stored: stored.clone(),
        };
        Ok((Self(keeping, stored), writer, kept))
    }

    /// Reads a worker's state. At its first start the state is made and stored at once, because it identifies the host.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn worker_state(
        storage: &dyn StateStorage,
        new_id: impl FnOnce() -> String,
    ) -> Result<WorkerState, StoreError> {
        if let Some(state) = load(storage, WORKER)? {
            return Ok(state);
        }
        let state = WorkerState {
            id: new_id(),
            ..WorkerState::default()
        };
        save(storage, WORKER, &state)?;
        Ok(state)
    }

    pub fn keep_worker(&self, state: &WorkerState) {
        self.put(WORKER, state);
    }

    pub fn keep_roster(&self, roster: &Roster) {
        match &self.0 {
            Some(keeping) => _ = keeping.roster.send_replace((encode(roster), roster.starts)),
            None => _ = self.1.send_replace(roster.starts),
        }
    }

    /// The [`Roster::starts`] of the roster on disk.
    #[must_use]
    pub fn stored_starts(&self) -> watch::Receiver<u64> {
        self.1.subscribe()
    }

    pub fn keep_session(&self, lead_session: &LeadSession) {
        self.put(LEAD_SESSION, lead_session);
    }

    pub fn keep_ledger(&self, ledger: &Ledger) {
        self.put(LEDGER, ledger);
    }

    pub fn keep_tables(&self, tables: Vec<(String, Arc<Table>)>) {
        (tables.iter()).for_each(|(node, table)| self.keep_table(node, table));
    }

    pub fn keep_table(&self, node: &str, table: &Table) {
        self.put(&format!("tables/{node}.json"), table);
    }

    pub fn keep_known(&self, node: &str, known: &LastNodeState) {
        self.put(&format!("nodes/{node}.json"), known);
    }

    pub fn keep_lease(&self, lease: &Lease) {
        let Some(keeping) = &self.0 else {
            return;
        };
        // Read the boot clock first, so that a delay can only shorten the lease.
        let clock = keeping.storage.boot_clock();
        let written = clock.and_then(|clock| LeaseRecord::new(lease, now(), clock));
        if let Some(written) = written {
            let write = (lease::FILE.to_owned(), encode(&written));
            // As below.
            let _ = keeping.leases.send(write);
        }
    }

    fn put(&self, name: &str, value: &impl Serialize) {
        if let Some(keeping) = &self.0 {
            // The writer ends only after the engine, which owns this.
            let _ = keeping.writes.send((name.to_owned(), encode(value)));
        }
    }
}

impl Writer {
    /// Writes until the store is dropped.
    pub async fn run(self) {
        if let Some(storage) = self.storage {
            tokio::join!(
                write(&storage, self.writes),
                write(&storage, self.leases),
                write_roster(&storage, self.roster, self.stored),
            );
        }
    }
}

/// Writes the newest roster until that succeeds, and acknowledges it.
async fn write_roster(
    storage: &Arc<dyn StateStorage>,
    mut roster: watch::Receiver<(Vec<u8>, u64)>,
    stored: watch::Sender<u64>,
) {
    while roster.changed().await.is_ok() {
        let (bytes, starts) = roster.borrow_and_update().clone();
        let (disk, (done, mut outcome)) = (storage.clone(), tokio::sync::oneshot::channel());
        let work = move || _ = done.send(disk.replace(ROSTER, &bytes).and_then(|()| disk.sync()));
        storage.run(Box::new(work)).await;
        match outcome.try_recv() {
            Ok(Ok(())) => weft_agent_driver::update(&stored, starts),
            // The store is dropped when nobody listens.
            Ok(Err(error)) if !stored.is_closed() => {
                tracing::error!(
                    %storage,
                    %error,
                    help = "free space in the agent's state directory, or repair its disk",
                    "failed to save the agent's list of worker nodes: no instance starts on them until a retry succeeds"
                );
                tokio::time::sleep(RETRY_DELAY).await;
                roster.mark_changed();
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// Writes queued files, skipping all but the newest version of each.
async fn write(storage: &Arc<dyn StateStorage>, mut writes: mpsc::UnboundedReceiver<File>) {
    let mut waiting = BTreeMap::new();
    while let Some((name, bytes)) = writes.recv().await {
        waiting.insert(name, bytes);
        while let Ok((name, bytes)) = writes.try_recv() {
            waiting.insert(name, bytes);
        }
        let (batch, disk) = (std::mem::take(&mut waiting), storage.clone());
        let writing = storage.run(Box::new(move || {
            let has_state = batch.keys().any(|name| name != lease::FILE);
            for (name, bytes) in batch {
                if let Err(error) = disk.replace(&name, &bytes) {
                    tracing::error!(
                        storage = %disk,
                        name,
                        %error,
                        help = "free space in the state directory, or repair its disk; until then a restart goes by older state",
                        "failed to save the agent's state"
                    );
                }
            }
            if has_state && let Err(error) = disk.sync() {
                tracing::error!(
                    storage = %disk,
                    %error,
                    help = "free space in the state directory, or repair its disk; until then a reboot goes by older state",
                    "failed to flush the agent's state to storage"
                );
            }
        }));
        writing.await;
    }
}

/// Claims the storage for `owner`; fails if another agent owns it.
fn claim(storage: &dyn StateStorage, owner: &str) -> Result<(), StoreError> {
    const NAME: &str = "owner.json";
    match load::<String>(storage, NAME)? {
        Some(found) if found != owner => Err(StoreError::Foreign {
            path: storage.to_string().into(),
            found,
            own: owner.to_owned(),
        }),
        Some(_) => Ok(()),
        None => {
            let written = storage.replace(NAME, &encode(&owner));
            written.map_err(|source| at(storage, NAME, source))
        }
    }
}

fn at(storage: &dyn StateStorage, name: &str, source: io::Error) -> StoreError {
    StoreError::Io {
        path: path(storage, name),
        source,
    }
}

fn path(storage: &dyn StateStorage, name: &str) -> PathBuf {
    Path::new(&storage.to_string()).join(name)
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("state types have string keys and no failing serializer")
}

/// A damaged file counts as missing.
pub(crate) fn load<T: DeserializeOwned>(
    storage: &dyn StateStorage,
    name: &str,
) -> Result<Option<T>, StoreError> {
    let Some(bytes) = storage
        .read(name)
        .map_err(|source| at(storage, name, source))?
    else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes).or_else(|error| {
        let (path, aside) = (path(storage, name), format!("{name}.damaged"));
        if WITH_SECRETS.contains(&name) {
            // The parser's message could quote a secret.
            let (line, column) = (error.line(), error.column());
            tracing::warn!(
                path = %path.display(),
                line,
                column,
                help = "if it repeats, check the disk",
                "a state file is damaged: it is rebuilt"
            );
        } else {
            tracing::warn!(
                path = %path.display(),
                %error,
                aside,
                help = "if it repeats, check the disk",
                "a state file is damaged: it is set aside and rebuilt"
            );
            // The copy is for people, and a full disk must not stop the start.
            let _ = storage.replace(&aside, &bytes);
        }
        let _ = storage.replace(name, NOTHING);
        Ok(None)
    })
}

/// Writes a file, and waits until it is on disk.
pub(crate) fn save(
    storage: &dyn StateStorage,
    name: &str,
    value: &impl Serialize,
) -> Result<(), StoreError> {
    let written = storage.replace(name, &encode(value));
    written
        .and_then(|()| storage.sync())
        .map_err(|source| at(storage, name, source))
}

/// Makes the agent start without its orders and records, as one that waits until it knows what runs.
pub(crate) fn forget_orders(storage: &dyn StateStorage) -> Result<(), StoreError> {
    storage.remove_stale_copies();
    [LEAD_SESSION, LEDGER, ROSTER]
        .iter()
        .try_for_each(|name| save(storage, name, &()))
}

/// Drops the orders in a state directory that no process uses, in all its roles. Hosts keep their IDs.
///
/// # Errors
/// If a file cannot be read or written.
pub fn forget_secrets(state: &Path) -> Result<(), StoreError> {
    let folder = Folder {
        state: Some(state.to_owned()),
        run: state.to_owned(),
    };
    folder.remove_stale_copies();
    if load::<LeadSession>(&folder, LEAD_SESSION)?.is_some() {
        forget_orders(&folder)?;
    }
    if let Some(mut worker) = load::<WorkerState>(&folder, WORKER)?
        && !std::mem::take(&mut worker.orders.instances).is_empty()
    {
        save(&folder, WORKER, &worker)?;
    }
    let terms = fs::read_dir(state.join(AS_AGENT)).into_iter().flatten();
    let roles = terms.flatten().map(|it| it.path());
    let mut roles = roles
        .chain([state.join(AS_WORKER)])
        .filter(|it| it.is_dir());
    roles.try_for_each(|it| forget_secrets(&it))
}

/// True if the stored lease has not ended.
pub(crate) fn holds_lease(storage: &dyn StateStorage) -> bool {
    let bytes = storage.read(lease::FILE).ok().flatten().unwrap_or_default();
    let lease = serde_json::from_slice::<LeaseRecord>(&bytes)
        .ok()
        .zip(storage.boot_clock());
    lease.is_some_and(|(lease, clock)| lease.still_to_come(now(), &clock).is_some())
}

/// The stored orders. Those that the agent has given up are stops.
pub(crate) fn standing_orders(
    storage: &dyn StateStorage,
) -> Result<Option<Assignments>, StoreError> {
    let lead_session: LeadSession = load(storage, LEAD_SESSION)?.unwrap_or_default();
    let mut ledger: Ledger = load(storage, LEDGER)?.unwrap_or_default();
    ledger.verdicts.extend(lead_session.verdicts);
    let stand = |order: Assignment| match ledger.verdicts.contains_key(&order.id) {
        true => Assignment {
            want: Want::Stop,
            ..order
        },
        false => order,
    };
    Ok(lead_session.orders.map(|it| Assignments {
        list: it.list.into_iter().map(stand).collect(),
        ..it
    }))
}

/// True if the file is there and cannot be parsed.
fn is_damaged<T: DeserializeOwned>(storage: &dyn StateStorage, name: &str) -> bool {
    storage
        .read(name)
        .ok()
        .flatten()
        .is_some_and(|bytes| serde_json::from_slice::<Option<T>>(&bytes).is_err())
}

fn load_all<T: DeserializeOwned>(
    storage: &dyn StateStorage,
    folder: &str,
) -> Result<BTreeMap<String, T>, StoreError> {
    let mut all = BTreeMap::new();
    let names = storage.list(folder);
    for name in names.map_err(|source| at(storage, folder, source))? {
        if let Some(stem) = name.strip_suffix(".json") {
            let value = load(storage, &format!("{folder}/{name}"))?;
            all.extend(value.map(|value| (stem.to_owned(), value)));
        }
    }
    Ok(all)
}

/// The worker's state on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerState {
    /// Random; drawn at the first start.
    pub id: String,
    pub orders: WorkerOrders,
    pub last_attempt: u64,
    /// The attempts that must not run any more.
    pub ended: BTreeSet<u64>,
}

#[cfg(test)]
mod tests;
