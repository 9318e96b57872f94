//! Takes the clusters' usage to the leader, and the leader's findings to every lead. Only replica counts enter the log.
//!
//! ```text
//!  agent --> any lead's inbox --in batches--> the leader's inbox --> monitor --+--> Command::Autoscale
//!                                                                              +--> Live, on request
//!                        files <-- records of each lead <--copy-- records <----'
//! ```

mod files;
mod monitor;

use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

use control_model::{
    name::{AppName, Name},
    paths::ClusterPairs,
    placement::Measurements,
    usage::Usage,
};
use control_planner::{
    events::EventLog,
    health::Evidence,
    ledger::{Report, SeriesQuery, Span, Step},
    measured::CallSeries,
};
use control_raft::{Member, Storage};
use futures::future::join_all;
use netmanager_api::beat;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

pub(crate) use crate::records::Have;
use crate::{
    ask::AskError,
    lead::Lead,
    records::Scope,
    usage_state::{Batch, Inbox, Live, lock},
};

pub(crate) const FORWARD: &str = "/raft/v1/usage";
pub(crate) const LIVE: &str = "/raft/v1/usage/live";
pub(crate) const NOTABLE: &str = "/raft/v1/usage/notable";
pub(crate) const REPORT: &str = "/raft/v1/usage/report";
pub(crate) const SERIES: &str = "/raft/v1/usage/series";
pub(crate) const TRAFFIC: &str = "/raft/v1/usage/traffic";
pub(crate) const FETCH: &str = "/raft/v1/usage/records";
/// Reports that arrive within this time are forwarded together, however many clusters there are.
const GATHER: Duration = Duration::from_millis(500);
/// A batch is closed at this many rows, which keeps it within a lead's largest message.
const BATCH_ROWS: usize = 20_000;
/// Timeout of a request to another lead.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than the lag of [`Lead::planning_measurements`].
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Polls per copy of the ledger, which changes all the time.
const POLLS_PER_LEDGER: u64 = 10;

/// Timeout of a follower's request, which nobody waits for.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(20);

/// The facts outside the log that every lead has, for the judge of health.
#[derive(Debug)]
pub struct Observations {
    events: Arc<EventLog>,
    pub measurements: Arc<Measurements>,
}

impl Observations {
    pub fn evidence<'a>(&'a self, live: Option<&'a Live>) -> Evidence<'a> {
        Evidence {
            history: self.events.history(),
            measurements: &self.measurements,
            calls: live.map(|it| &it.calls),
        }
    }
}

fn batches(reports: Batch) -> Vec<Batch> {
    let (mut batches, mut rows) = (Vec::<Batch>::new(), 0);
    for (cluster, usage) in reports {
        let size = usage.rows();
        match batches.last_mut() {
            Some(open) if rows < BATCH_ROWS => {
                open.push((cluster, usage));
                rows += size;
            }
            _ => {
                batches.push(vec![(cluster, usage)]);
                rows = size;
            }
        }
    }
    batches
}

impl Lead {
    /// Takes a cluster's usage. The leader validates it when it next measures.
    pub fn note_usage(&self, cluster: Name, usage: Usage) {
        let report = (Arc::new(usage.bounded()), Instant::now());
        lock(&self.usage.inbox).0.insert(cluster, report);
        self.usage.arrived.notify_one();
    }

    /// The latest measurements. A follower's copy is a few seconds old.
    pub fn measurements(&self) -> Arc<Measurements> {
        lock(&self.usage.records).learnt.measurements.clone()
    }

    /// A follower's copy is a few seconds old.
    pub fn events(&self) -> Arc<EventLog> {
        lock(&self.usage.records).events.clone()
    }

    pub fn observations(&self) -> Observations {
        Observations {
            events: self.events(),
            measurements: self.measurements(),
        }
    }

    /// A follower's copy is a few seconds old.
    pub fn call_series(&self) -> CallSeries {
        lock(&self.usage.records).calls.clone()
    }

    /// The measurements to plan by. They lag by one interval, so that the other leads have them before they cause a move.
    ///
    /// `None` while a new leader collects those of its predecessors: it must start no optimising move until then.
    pub fn planning_measurements(&self) -> Option<Arc<Measurements>> {
        lock(&self.usage.planning).clone()
    }

    /// The leader's view of one application, or of all.
    pub async fn live(&self, app: Option<AppName>) -> Result<Arc<Live>, AskError> {
        self.ask_monitor(LIVE, &app, || self.usage.live(app.as_ref()))
            .await
    }

    /// The leader's view as far as findings need it. That of a small mesh is whole.
    pub async fn notable(&self) -> Result<Arc<Live>, AskError> {
        if !self.is_large() {
            return self.live(None).await;
        }
        let own = || Arc::new(self.usage.live(None).notable());
        self.ask_monitor(NOTABLE, &(), own).await
    }

    /// The measured bytes per second among some clusters.
    pub async fn traffic(&self, clusters: &BTreeSet<Name>) -> Result<ClusterPairs<u64>, AskError> {
        self.ask_monitor(TRAFFIC, clusters, || self.usage.traffic(clusters))
            .await
    }

    /// Posts to the leader, or calls `own` if this lead leads.
    async fn ask_monitor<Q: Serialize + Sync, T: DeserializeOwned>(
        &self,
        path: &'static str,
        query: &Q,
        own: impl FnOnce() -> T,
    ) -> Result<T, AskError> {
        let no_leader = || AskError::NoLeader(self.member_list());
        let (id, leader) = self.leader().ok_or_else(no_leader)?;
        if id == self.id {
            return Ok(own());
        }
        let answer = self.network.post(&leader, path, query, TIMEOUT).await;
        answer.map_err(|error| {
            tracing::debug!(%error, "failed to fetch the loads from the leader");
            no_leader()
        })
    }

    /// The ledger's sums between two Unix times: the leader's, or without one those of this lead's copy.
    pub async fn report(&self, from_ms: u64, to_ms: u64) -> Report {
        let period = Span { from_ms, to_ms };
        if let Some((_, leader)) = self.leader().filter(|(id, _)| *id != self.id) {
            match self.network.post(&leader, REPORT, &period, TIMEOUT).await {
                Ok(report) => return report,
                Err(error) => tracing::debug!(%error, "failed to fetch a report from the leader"),
            }
        }
        self.own_report(period).await
    }

    /// The ledger's sums over time, from the same source as [`Self::report`].
    pub async fn series(&self, query: SeriesQuery) -> Vec<Step> {
        if let Some((_, leader)) = self.leader().filter(|(id, _)| *id != self.id) {
            match self.network.post(&leader, SERIES, &query, TIMEOUT).await {
                Ok(steps) => return steps,
                Err(error) => {
                    tracing::debug!(%error, "failed to fetch a report's time series from the leader")
                }
            }
        }
        self.own_series(query).await
    }

    pub(crate) async fn own_series(&self, query: SeriesQuery) -> Vec<Step> {
        let ledger = lock(&self.usage.records).ledger.clone();
        let steps = self.workers.work(move || ledger.series(&query));
        steps.await.unwrap_or_default()
    }

    pub(crate) async fn own_report(&self, period: Span) -> Report {
        let (ledger, now_ms) = (
            lock(&self.usage.records).ledger.clone(),
            self.clock.now_ms(),
        );
        let summed = self
            .workers
            .work(move || ledger.report(period, now_ms))
            .await;
        summed.unwrap_or_else(|| Report {
            from_ms: period.from_ms,
            to_ms: period.to_ms,
            gaps: vec![period],
            ..Report::default()
        })
    }
}

/// Monitors while this lead leads and follows otherwise, with its records on `storage`.
pub(crate) async fn run(lead: Arc<Lead>, storage: Arc<dyn Storage>) {
    let stored = files::load(&storage).await;
    *lock(&lead.usage.records) = stored.clone();
    tokio::select! {
        biased;
        () = take_roles(&lead) => {}
        () = files::keep(&lead, &storage, stored) => {}
    }
}

async fn take_roles(lead: &Lead) {
    let mut standings = lead.group.watch();
    loop {
        let (leader, term) = lead.group.see(|it| (it.leader(), it.term()));
        let id = leader.as_ref().map(|(id, _)| *id);
        let work = async {
            match &leader {
                Some((id, member)) if *id != lead.id => {
                    futures::join!(forward(lead, member), follow(lead, member));
                }
                Some(_) => monitor::run(lead).await,
                None => std::future::pending().await,
            }
        };
        let replaced = standings
            .find(|it| ((it.leader().map(|(id, _)| id), it.term()) != (id, term)).then_some(()));
        tokio::select! {
            biased;
            replaced = replaced => if replaced.is_err() {
                return;
            },
            () = work => {}
        }
        if id == Some(lead.id) {
            *lock(&lead.usage.planning) = None;
            *lock(&lead.usage.live) = Arc::default();
            *lock(&lead.usage.inbox) = Inbox::default();
        }
    }
}

/// Sends the inbox to the leader. A lost batch is not repeated: newer reports follow.
async fn forward(lead: &Lead, leader: &Member) {
    loop {
        lead.usage.arrived.notified().await;
        sleep(GATHER).await;
        let mut inbox = mem::take(&mut *lock(&lead.usage.inbox));
        let reports = inbox.current(lead.slowdown());
        for batch in batches(reports) {
            let posted = lead.network.post::<_, ()>(leader, FORWARD, &batch, TIMEOUT);
            if let Err(error) = posted.await {
                tracing::debug!(%error, "failed to forward usage measurements to the leader");
            }
        }
    }
}

/// Fetches what `peer` has to add, page by page.
async fn fetch(lead: &Lead, peer: &Member, scope: Scope, limit: Duration) {
    lock(&lead.usage.records).calls.expire(lead.clock.now_ms());
    loop {
        let have = lock(&lead.usage.records).have(scope);
        let missing = match lead.network.post(peer, FETCH, &have, limit).await {
            Ok(missing) => missing,
            Err(error) => {
                tracing::debug!(%error, peer = peer.name, "failed to fetch measurements and the cost ledger");
                return;
            }
        };
        if !lock(&lead.usage.records).take(missing) {
            return;
        }
    }
}

/// Copies the leader's records for as long as it leads.
async fn follow(lead: &Lead, leader: &Member) {
    for poll in 0_u64.. {
        let scope = match poll % POLLS_PER_LEDGER {
            0 => Scope::All,
            _ => Scope::Learnt,
        };
        fetch(lead, leader, scope, FOLLOW_TIMEOUT).await;
        beat::sleep(POLL_INTERVAL).await;
    }
}

/// Takes the best records of all other leads that answer.
async fn collect(lead: &Lead) {
    let members = lead.members_by_id();
    let peers = members.iter().filter(|(id, _)| *id != lead.id);
    let fetches: Vec<_> = peers
        .map(|(_, peer)| fetch(lead, peer, Scope::All, TIMEOUT))
        .collect();
    join_all(fetches).await;
}

#[cfg(test)]
mod tests {
    use control_model::usage::{EnteringUsage, Rate};
    use control_planner::measured::ServiceLoad;

    use super::*;
    use crate::{fixture::edge, usage_state::STALE};

    #[tokio::test(start_paused = true)]
    async fn a_report_stands_until_the_third_one_after_it_is_due() {
        let mut inbox = Inbox::default();
        inbox.0.insert(edge(), (Arc::default(), Instant::now()));
        tokio::time::advance(STALE - Duration::from_millis(1)).await;
        assert_eq!(inbox.current(1).len(), 1);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(inbox.current(1).is_empty() && inbox.0.is_empty());
    }

    #[test]
    fn a_thousand_small_reports_are_one_batch_and_large_ones_are_split() {
        let sizes = |clusters: usize, rows: usize| -> Vec<usize> {
            let row = EnteringUsage {
                service: "a/b/c".parse().unwrap(),
                policy: "closest".to_owned().try_into().unwrap(),
                rate: Rate::default(),
            };
            let usage = Arc::new(Usage {
                entering: vec![row; rows],
                ..Usage::default()
            });
            batches(vec![(edge(), usage); clusters])
                .iter()
                .map(Vec::len)
                .collect()
        };
        assert_eq!(sizes(1_000, 20), [1_000]);
        assert_eq!(sizes(5, BATCH_ROWS / 2), [2, 2, 1]);
        assert!(sizes(0, 0).is_empty());
    }

    #[test]
    fn an_applications_view_has_only_its_own_services() {
        let mut live = Live::default();
        for service in ["a/shop/web", "a/blog/web", "b/shop/web"] {
            live.loads
                .services
                .insert(service.parse().unwrap(), ServiceLoad::default());
        }
        let own = live.of(&"a/shop".parse().unwrap()).loads.services;
        let own: Vec<_> = own.keys().map(ToString::to_string).collect();
        assert_eq!(own, ["a/shop/web"]);
    }
}
