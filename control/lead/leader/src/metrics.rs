//! A lead's Prometheus metrics, listed in `docs/metrics.md`.
//!
//! Counters and histograms are updated as events happen; everything else is read at scrape time.

mod families;
mod paths;
mod usage;

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::StatusCode;
use control_model::report::Phase;
use control_planner::health::Judge;
use control_raft::{Boxed, DiskError, DiskReserve, GroupStatus, Log, ProposeError, Space, Storage};
use control_state::{
    base::KnowledgeBase, bindings::SlotBindings, clusters::ClusterState, command::Batch,
    outcome::Outcome,
};
use netmanager_api::metrics::{Histogram, LATENCY_BUCKETS, Text};
use redb::{Builder, Database};
use tokio::time::{Instant, timeout};
use weft_identity::Credentials;

use self::{paths::PathGauges, usage::UsageMetrics};
use crate::Lead;

/// Timeout for Raft's status, which blocks while Raft waits for the disk.
const RAFT_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    Users,
    Agents,
    Leads,
    Others,
}

impl Area {
    const ALL: [(Self, &'static str); 4] = [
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
enum Fate {
    Applied,
    Refused,
    Failed,
}

#[derive(Debug)]
pub struct Counters {
    /// Indexed by [`Fate`].
    commands: [AtomicU64; 3],
    entry_commands: Histogram,
    commit_seconds: Histogram,
    write_seconds: Histogram,
    planning_seconds: Histogram,
    /// Indexed by [`Area`] and the first digit of the status.
    requests: [[AtomicU64; 6]; 4],
    streams: AtomicU64,
    elections: AtomicU64,
    snapshot: Mutex<Snapshots>,
}

#[derive(Debug, Default)]
struct Snapshots {
    last: Option<u64>,
    at: Option<Instant>,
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

#[derive(Debug, Default)]
struct Gauges {
    leads: bool,
    term: u64,
    /// The last log index in each state.
    log: Vec<(&'static str, u64)>,
    /// Entries that the others have yet to write.
    lag: BTreeMap<String, u64>,
    database_bytes: Option<u64>,
    room: Option<DiskReserve>,
    census: Census,
    /// The numbers of services by code and severity.
    conditions: BTreeMap<[&'static str; 2], u64>,
    usage: UsageMetrics,
    certificate_left: Option<Duration>,
}

/// Clusters, instances and pairs of nodes by state.
#[derive(Debug, Default, PartialEq, Eq)]
struct Census {
    clusters: BTreeMap<&'static str, u64>,
    instances: BTreeMap<&'static str, u64>,
    paths: PathGauges,
}

impl Census {
    fn of(base: &KnowledgeBase) -> Self {
        let states = ["ready", "lost"];
        let phases = [
            "pending",
            "starting",
            "ready",
            "not_ready",
            "refused",
            "stopped",
            "completed",
            "unknown",
        ];
        let mut census = Self {
            clusters: states.map(|state| (state, 0)).into(),
            instances: phases.map(|phase| (phase, 0)).into(),
            paths: PathGauges::of(base),
        };
        for cluster in base.clusters().values() {
            let state = match cluster.state {
                ClusterState::Ready => "ready",
                ClusterState::Lost { .. } => "lost",
            };
            *census.clusters.entry(state).or_default() += 1;
        }
        for binding in base.bindings().values().flat_map(SlotBindings::values) {
            let phase = match binding.phase {
                _ if base.clusters().is_lost(&binding.cluster) && !binding.has_ended() => "unknown",
                Phase::Starting => "starting",
                Phase::Ready => "ready",
                Phase::NotReady => "not_ready",
                Phase::Refused => "refused",
                Phase::Completed => "completed",
                Phase::Stopped => "stopped",
            };
            *census.instances.entry(phase).or_default() += 1;
        }
        let goals = base.applications().values();
        let goals = goals.flat_map(|state| state.spec.services.values());
        let wanted: u64 = goals.map(|goal| u64::from(goal.replicas)).sum();
        let bound = base.bindings().keys().filter(|slot| {
            base.bindings().live(slot).is_some() && base.applications().completion(slot).is_none()
        });
        let completed: usize = base
            .applications()
            .services()
            .values()
            .map(|it| it.completed.len())
            .sum();
        let pending = wanted.saturating_sub((bound.count() + completed) as u64);
        census.instances.insert("pending", pending);
        census
    }
}

pub struct Exporter {
    pub lead: Arc<Lead>,
    pub credentials: Arc<Credentials>,
    /// The database's file.
    pub database: PathBuf,
}

impl Exporter {
    pub async fn scrape(&self) -> String {
        let lead = &self.lead;
        let committed = timeout(RAFT_STATUS_TIMEOUT, lead.group.committed()).await;
        let committed = committed.ok().flatten();
        let database = tokio::fs::metadata(&self.database).await;
        // Read outside `see`: that blocks Raft, and this may wait for the replica.
        let census = lead.replica.read(Census::of);
        let usage = UsageMetrics {
            booked: lead.usage.booked(),
            live: lead.usage.live(None),
        };
        let (observed, now_ms) = (lead.observations(), lead.log_now_ms());
        let evidence = observed.evidence(Some(&usage.live));
        let mut conditions = BTreeMap::new();
        for it in lead
            .replica
            .read(|base| Judge::of_mesh(base, evidence, now_ms).services())
        {
            let labels = [it.condition.code.name(), it.condition.severity.name()];
            *conditions.entry(labels).or_default() += 1;
        }
        let known = lead.group.see(|standing| Gauges {
            leads: standing.leads(),
            term: standing.term(),
            log: log(standing, committed),
            lag: standing.lag(),
            database_bytes: database.ok().map(|file| file.len()),
            room: lead.rooms.borrow().own,
            census,
            conditions,
            usage,
            certificate_left: Some(self.credentials.shown().expires_in()),
        });
        render(&lead.name, &known, &lead.counters)
    }
}

fn log(standing: GroupStatus<'_>, committed: Option<u64>) -> Vec<(&'static str, u64)> {
    vec![
        ("written", standing.written()),
        // Applied entries are committed.
        ("committed", committed.unwrap_or(standing.applied())),
        ("applied", standing.applied()),
        ("snapshot", standing.snapshot()),
        ("purged", standing.purged()),
    ]
}

fn render(lead: &str, known: &Gauges, counters: &Counters) -> String {
    let load = |count: &AtomicU64| count.load(Relaxed);
    let by_state = |states: &BTreeMap<&'static str, u64>| -> Vec<_> {
        let states = states.iter();
        states
            .map(|(state, count)| ([(*state).to_owned()], *count))
            .collect()
    };
    let mut text = Text::of("lead", lead);
    text.single(&families::IS_LEADER, u32::from(known.leads));
    text.single(&families::TERM, known.term);
    text.single(&families::ELECTIONS, load(&counters.elections));
    let log = known.log.iter();
    text.family(
        &families::LOG_INDEX,
        log.map(|(state, index)| ([(*state).to_owned()], *index)),
    );
    text.maybe(&families::DATABASE, known.database_bytes);
    let disk = known.room.iter();
    let disk = disk.flat_map(|room| [("free", room.free), ("reserve", room.reserve)]);
    text.family(
        &families::DISK,
        disk.map(|(part, bytes)| ([part.to_owned()], bytes)),
    );
    let snapshot = counters.snapshot.lock();
    let snapshot = snapshot.unwrap_or_else(PoisonError::into_inner).at;
    text.maybe(
        &families::SNAPSHOT_AGE,
        snapshot.map(|at| at.elapsed().as_secs_f64()),
    );
    let lag = known.lag.iter();
    text.family(
        &families::LAG,
        lag.map(|(name, entries)| ([name.clone()], *entries)),
    );
    let fates = [
        ("applied", Fate::Applied),
        ("refused", Fate::Refused),
        ("failed", Fate::Failed),
    ];
    text.family(
        &families::COMMANDS,
        fates.map(|(name, fate)| ([name.to_owned()], load(&counters.commands[fate as usize]))),
    );
    text.histogram(&families::ENTRY_COMMANDS, &counters.entry_commands);
    text.histogram(&families::COMMIT, &counters.commit_seconds);
    text.histogram(&families::WRITE, &counters.write_seconds);
    text.histogram(&families::PLANNING, &counters.planning_seconds);
    let requests = Area::ALL.into_iter().flat_map(|(area, name)| {
        let classes = counters.requests[area as usize].iter().enumerate();
        let answered = classes.filter(|(_, count)| load(count) > 0);
        answered.map(move |(class, count)| ([name.to_owned(), format!("{class}xx")], load(count)))
    });
    text.family(&families::REQUESTS, requests);
    text.single(&families::STREAMS, load(&counters.streams));
    text.family(&families::CLUSTERS, by_state(&known.census.clusters));
    text.family(&families::INSTANCES, by_state(&known.census.instances));
    let conditions = known.conditions.iter();
    text.family(
        &families::SERVICES,
        conditions.map(|(labels, count)| (labels.map(str::to_owned), *count)),
    );
    known.census.paths.render(&mut text);
    known.usage.render(&mut text);
    text.maybe(
        &families::CERTIFICATE,
        known.certificate_left.map(|left| left.as_secs()),
    );
    text.end()
}

#[cfg(test)]
mod tests;
