//! A lead's Prometheus metrics, listed in `docs/metrics.md`.
//!
//! Everything but the counters and histograms is read at scrape time.

mod families;
mod fleets;
mod paths;
mod usage;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use control_model::report::Phase;
use control_raft::{DiskReserve, GroupStatus};
use control_state::{
    base::KnowledgeBase, bindings::SlotBindings, clusters::ClusterState, query::offline,
};
use netmanager_api::metrics::Text;
use tokio::time::timeout;
use weft_identity::Credentials;

use self::{fleets::FleetGauges, paths::PathGauges, usage::UsageMetrics};
pub use crate::counters::Area;
use crate::{
    counters::{Counters, Fate},
    lead::Lead,
};

/// Timeout for Raft's status, which blocks while Raft waits for the disk.
const RAFT_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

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
    fleets: FleetGauges,
    paths: PathGauges,
}

impl Census {
    fn of(base: &KnowledgeBase) -> Self {
        let states = ["ready", "lost", "offline"];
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
            fleets: FleetGauges::of(base),
            paths: PathGauges::of(base),
        };
        for (name, cluster) in base.clusters().iter() {
            let state = match cluster.state {
                ClusterState::Ready => "ready",
                _ if offline::site_since_ms(base, name).is_some() => "offline",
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
        let usage = UsageMetrics {
            booked: lead.usage.booked(),
            live: lead.usage.live(None),
        };
        let (observed, now_ms) = (lead.observations(), lead.log_now_ms());
        let (replica, live) = (lead.replica.clone(), usage.live.clone());
        let counted = lead.workers.work(move || {
            let mut conditions = BTreeMap::new();
            for it in crate::health::judge(&replica, None, &observed.evidence(Some(&live)), now_ms)
            {
                let labels = [it.condition.code.name(), it.condition.severity.name()];
                *conditions.entry(labels).or_default() += 1;
            }
            (replica.read(Census::of), conditions)
        });
        let Some((census, conditions)) = counted.await else {
            return String::new();
        };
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
    known.census.fleets.render(&mut text);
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
