//! The counters and histograms of a lead's metrics, updated as events happen.

use std::{
    fmt,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::StatusCode;
use control_raft::{Boxed, DiskError, Log, ProposeError, Space, Storage};
use control_state::{command::Batch, outcome::Outcome};
use netmanager_api::metrics::{Histogram, LATENCY_BUCKETS};
use redb::{Builder, Database};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    Users,
    Agents,
    Leads,
    Others,
}

impl Area {
    pub(crate) const ALL: [(Self, &'static str); 4] = [
        (Self::Users, "users"),
        (Self::Agents, "agents"),
        (Self::Leads, "leads"),
        (Self::Others, "others"),
    ];

    pub fn of(path: &str) -> Self {
        match path.split('/').nth(1).unwrap_or_default() {
            "v1" | "openapi.json" => Self::Users,
            "raft" => Self::Leads,
            service if service.starts_with("weft.agent.") => Self::Agents,
            _ => Self::Others,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Fate {
    Applied,
    Refused,
    Failed,
}

#[derive(Debug)]
pub struct Counters {
    /// Indexed by [`Fate`].
    pub(crate) commands: [AtomicU64; 3],
    pub(crate) entry_commands: Histogram,
    pub(crate) commit_seconds: Histogram,
    pub(crate) write_seconds: Histogram,
    pub(crate) planning_seconds: Histogram,
    /// Indexed by [`Area`] and the first digit of the status.
    pub(crate) requests: [[AtomicU64; 6]; 4],
    pub(crate) streams: AtomicU64,
    pub(crate) elections: AtomicU64,
    pub(crate) snapshot: Mutex<Snapshots>,
}

#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    last: Option<u64>,
    pub(crate) at: Option<Instant>,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            commands: Default::default(),
            entry_commands: Histogram::new([1_u32, 2, 4, 8, 16, 32, 64, 128, 256].map(f64::from)),
            commit_seconds: Histogram::new(LATENCY_BUCKETS),
            write_seconds: Histogram::new(LATENCY_BUCKETS),
            planning_seconds: Histogram::new(LATENCY_BUCKETS),
            requests: Default::default(),
            streams: AtomicU64::default(),
            elections: AtomicU64::default(),
            snapshot: Mutex::default(),
        }
    }
}

impl Counters {
    fn count(&self, fate: Fate, commands: usize) {
        self.commands[fate as usize].fetch_add(commands as u64, Relaxed);
    }

    /// A request was answered.
    pub fn answered(&self, area: Area, status: StatusCode) {
        let class = usize::from(status.as_u16() / 100);
        if let Some(count) = self.requests[area as usize].get(class) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// A part of a plan was made.
    pub(crate) fn planned(&self, took: Duration) {
        self.planning_seconds.observe(took.as_secs_f64());
    }

    /// A leader was elected.
    pub(crate) fn elected(&self) {
        self.elections.fetch_add(1, Relaxed);
    }

    /// An agent is connected until this is dropped.
    pub fn stream(self: &Arc<Self>) -> StreamGuard {
        self.streams.fetch_add(1, Relaxed);
        StreamGuard(self.clone())
    }

    /// Notes when a snapshot came.
    pub fn see(&self, snapshot: u64) {
        let mut known = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let last = known.last.replace(snapshot);
        if last.is_some_and(|last| last != snapshot) {
            known.at = Some(Instant::now());
        }
    }
}

/// An agent's stream.
pub struct StreamGuard(Arc<Counters>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

/// A log whose entries are counted.
pub(crate) struct CountedLog<L> {
    pub(crate) log: L,
    pub(crate) counters: Arc<Counters>,
}

/// Counts commands as failed if the commit fails or is cancelled.
struct PendingCommands<'a>(&'a Counters, usize);

impl Drop for PendingCommands<'_> {
    fn drop(&mut self) {
        self.0.count(Fate::Failed, self.1);
    }
}

impl<L: Log> Log for CountedLog<L> {
    async fn commit(&self, batch: Batch) -> Result<(u64, Vec<Outcome>), ProposeError> {
        let (counters, began) = (&*self.counters, Instant::now());
        counters.entry_commands.observe(batch.commands.len() as f64);
        let mut open = PendingCommands(counters, batch.commands.len());
        let answer = self.log.commit(batch).await;
        if let Ok((_, outcomes)) = &answer {
            open.1 = 0;
            let applied = outcomes.iter().filter(|it| it.is_ok()).count();
            counters.count(Fate::Applied, applied);
            counters.count(Fate::Refused, outcomes.len() - applied);
            counters
                .commit_seconds
                .observe(began.elapsed().as_secs_f64());
        }
        answer
    }
}

/// A disk whose writes are timed.
#[derive(Debug)]
pub(crate) struct TimedStorage {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) counters: Arc<Counters>,
}

impl fmt::Display for TimedStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.storage.fmt(f)
    }
}

impl Storage for TimedStorage {
    fn open(&self, builder: &Builder) -> Result<Database, DiskError> {
        self.storage.open(builder)
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
        let counters = self.counters.clone();
        self.storage.run(Box::new(move || {
            let began = Instant::now();
            work();
            counters
                .write_seconds
                .observe(began.elapsed().as_secs_f64());
        }))
    }

    fn folder(&self) -> Option<&Path> {
        self.storage.folder()
    }

    fn space(&self) -> std::io::Result<Space> {
        self.storage.space()
    }
}
