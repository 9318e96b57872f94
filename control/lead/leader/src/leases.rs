//! Cluster leases, timed by the leader's monotonic clock.
//!
//! A cluster that the leader has not heard of yet gets one whole lease: a new leader therefore waits one lease
//! before it calls anybody lost, and so does one that was itself stopped for a while. Deadlines are not
//! replicated; that a cluster *is* lost is a command.
//!
//! The silence of a cluster on a slow line counts from later on. Its agent's own lease does not grow, so single writers are
//! fenced no later, and replaced no sooner.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use control_model::{name::Name, placement::SMALL_MESH};
use control_planner::plan::{Deadlines, Failover, stationary_clusters};
use control_state::{base::KnowledgeBase, clusters::ClusterState};
use netmanager_api::round_trip::{MAX_ALLOWANCE, allowance};
use tokio::time::Instant;

/// The time in which agents find a new leader and report to it, unless the lease is shorter.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// A new leader waits this much longer for each cluster. Thousands of agents may have to reconnect, and take their turns.
const RECONNECT_TIME_PER_CLUSTER: Duration = Duration::from_millis(2);
/// While agents wait for a lead, a silent cluster is given up to this much more for each cluster.
const CROWD_TIME_PER_CLUSTER: Duration = Duration::from_millis(10);
/// The least time between two checks of all leases, and its upper bound.
const CHECK_PAUSE_PER_CLUSTER: Duration = Duration::from_micros(100);
const MAX_CHECK_PAUSE: Duration = Duration::from_millis(450);

/// The deadlines of the clusters.
#[derive(Debug, Default)]
pub struct Leases {
    term: u64,
    checked: Option<Instant>,
    /// The end of the time in which this leader may lack the clusters' reports.
    informed_at: Option<Instant>,
    /// When agents last had to [wait](Self::note_crowd).
    crowded_at: Option<Instant>,
    renewed: BTreeMap<(Name, u64), Instant>,
    allowances: BTreeMap<(Name, u64), Duration>,
}

impl Leases {
    /// Applies to the session's next renewals.
    pub(crate) fn set_round_trip(&mut self, session: (Name, u64), round_trip: Duration) {
        self.allowances.insert(session, allowance(round_trip));
    }

    /// The agent of `cluster` was heard at `now`.
    pub fn renew(&mut self, cluster: Name, session: u64, now: Instant) {
        let session = (cluster, session);
        let allowance = self.allowances.get(&session).copied().unwrap_or_default();
        self.renewed.insert(session, now + allowance);
    }

    /// A lead has failed, or turned an agent away. Any silent agent may be waiting for its turn.
    pub(crate) fn note_crowd(&mut self, now: Instant) {
        self.crowded_at = Some(now);
    }

    /// The time for which this lead has heard nothing of a session as the leader of `term`.
    pub(crate) fn silence(&self, term: u64, session: &(Name, u64), now: Instant) -> Duration {
        let renewed = self.renewed.get(session).filter(|_| term == self.term);
        // Up to the last check: a leader that has stalled since then has listened to nobody.
        let listened = self.checked.unwrap_or(now).min(now);
        renewed.map_or(Duration::ZERO, |at| listened.saturating_duration_since(*at))
    }

    pub(crate) fn instance_deadlines(&self, now: Instant) -> Deadlines {
        match self.informed_at.is_some_and(|it| it <= now) {
            true => Deadlines::Run,
            false => Deadlines::Paused,
        }
    }

    pub(crate) fn longest_silence(&self, now: Instant) -> Duration {
        let oldest = self.renewed.values().min();
        oldest.map_or(Duration::ZERO, |at| now.saturating_duration_since(*at))
    }

    /// True if it is time to look for [expired](Self::expired) leases, which reads them all.
    pub(crate) fn are_due(&self, term: u64, now: Instant) -> bool {
        let pause = (CHECK_PAUSE_PER_CLUSTER * self.renewed.len() as u32).min(MAX_CHECK_PAUSE);
        term != self.term || self.checked.is_none_or(|it| now >= it + pause)
    }

    /// The clusters of `ready` that were silent for a whole lease, as the leader of `term`.
    pub(crate) fn expired(
        &mut self,
        term: u64,
        ready: Vec<(Name, u64)>,
        lease: Duration,
        now: Instant,
    ) -> Vec<(Name, u64)> {
        let slept = self.checked.is_none_or(|last| now - last > lease / 2);
        let mut start = now;
        // A few agents need no turns.
        let crowd = ready.len().saturating_sub(SMALL_MESH) as u32;
        let turns = RECONNECT_TIME_PER_CLUSTER * crowd;
        if slept || term != self.term {
            self.renewed.clear();
            start += turns;
            self.informed_at = Some(start + lease.min(RECONNECT_TIME));
        }
        self.term = term;
        self.checked = Some(now);
        let ready = BTreeSet::from_iter(ready);
        self.renewed.retain(|key, _| ready.contains(key));
        self.allowances
            .retain(|key, _| self.renewed.contains_key(key));
        for key in &ready {
            self.renewed.entry(key.clone()).or_insert(start);
        }
        let is_crowded = self.crowded_at.is_some_and(|it| now < it + lease + turns);
        let limit = lease + CROWD_TIME_PER_CLUSTER * crowd * u32::from(is_crowded);
        self.renewed
            .iter()
            .filter(|(_, renewed)| now.saturating_duration_since(**renewed) >= limit)
            .map(|(key, _)| key.clone())
            .collect()
    }
}

/// The clusters whose agents should be renewing.
pub(crate) fn ready(base: &KnowledgeBase) -> Vec<(Name, u64)> {
    base.clusters()
        .iter()
        .filter(|(_, cluster)| cluster.state == ClusterState::Ready)
        .map(|(name, cluster)| (name.clone(), cluster.session))
        .collect()
}

/// Whether lost clusters' instances are bound elsewhere: not those of more than a third of the clusters (and not merely one)
/// that vanished within one lease and are still gone. Then it is more likely that the leads are cut off than that all of them died.
pub fn failover(base: &KnowledgeBase, lease_ms: u64) -> Failover {
    let lost = base
        .clusters()
        .lost()
        .map(|(name, since_ms)| (since_ms, name));
    let stationary = LazyCell::new(|| stationary_clusters(base));
    let is_stationary = |name: &Name| stationary.contains(name);
    let others = LazyCell::new(|| {
        base.clusters()
            .keys()
            .filter(|it| !is_stationary(it))
            .count()
    });
    pause(
        lost.collect(),
        (base.clusters().len(), || *others),
        is_stationary,
        lease_ms,
    )
}

/// A carrier's outage takes many sites at once, of which nothing could move. So those count only if over two thirds of `all` are gone.
fn pause(
    mut lost: Vec<(u64, &Name)>,
    (all, not_stationary): (usize, impl Fn() -> usize),
    is_stationary: impl Fn(&Name) -> bool,
    lease_ms: u64,
) -> Failover {
    lost.sort_unstable();
    let is_many = |count: usize, of: usize| count >= 2 && count * 3 > of;
    // The number of clusters that are not stationary before each.
    let movable_before = LazyCell::new(|| {
        let counts = lost.iter().scan(0, |count, it| {
            *count += usize::from(!is_stationary(it.1));
            Some(*count)
        });
        Vec::from_iter([0].into_iter().chain(counts))
    });
    let last = (0..lost.len()).rev().find(|end| {
        let begin = lost.partition_point(|it| it.0 < lost[*end].0.saturating_sub(lease_ms));
        let together = &lost[begin..=*end];
        let movable = || movable_before[*end + 1] - movable_before[begin];
        is_many(together.len(), all)
            && (together.len() * 3 > all * 2 || is_many(movable(), not_stationary()))
    });
    // The pause is extended, because a cut shows later on a slow line.
    last.map_or(Failover::Run, |end| Failover::Paused {
        until_ms: lost[end].0 + MAX_ALLOWANCE.as_millis() as u64,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use control_model::{
        facts::ClusterFacts,
        goal::{Tier, runtime::STOP_GRACE_MS},
    };
    use control_raft::Replica;
    use control_state::clusters::Cluster;
    use tokio::time::advance;

    use super::*;

    const LEASE: Duration = Duration::from_secs(10);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn two() -> Vec<(Name, u64)> {
        vec![("cloud".parse().unwrap(), 7), ("edge".parse().unwrap(), 8)]
    }

    /// Looks every second from 0 to `until`; what is expired at the end.
    fn watch(leases: &mut Leases, term: u64, from: Instant, until: u64) -> Vec<(Name, u64)> {
        let mut expired = Vec::new();
        for second in 0..=until {
            expired = leases.expired(term, two(), LEASE, from + ms(second * 1000));
        }
        expired
    }

    #[test]
    fn a_new_leader_waits_one_lease() {
        let start = Instant::now();
        let mut leases = Leases::default();
        assert_eq!(watch(&mut leases, 1, start, 9), []);
        assert_eq!(watch(&mut leases, 2, start + ms(9_500), 9), []);
        let late = leases.expired(2, two(), LEASE, start + ms(19_500));
        assert_eq!(late, two());
    }

    #[test]
    fn a_renewal_counts_for_its_session_only() {
        let start = Instant::now();
        let mut leases = Leases::default();
        watch(&mut leases, 1, start, 8);
        leases.renew("edge".parse().unwrap(), 8, start + ms(8_000));
        leases.renew("cloud".parse().unwrap(), 6, start + ms(8_000));
        let late = leases.expired(1, two(), LEASE, start + ms(10_000));
        assert_eq!(late, [("cloud".parse().unwrap(), 7)]);
    }

    #[test]
    fn a_cluster_on_a_slow_line_is_lost_later_but_not_at_will() {
        for (round_trip_ms, lost_after) in [(30, 10), (3_250, 28), (u64::from(u32::MAX), 40)] {
            let (start, mut leases) = (Instant::now(), Leases::default());
            let [cloud, edge] = two().try_into().unwrap();
            watch(&mut leases, 1, start, 0);
            leases.set_round_trip(edge.clone(), ms(round_trip_ms));
            leases.renew(edge.0.clone(), edge.1, start);
            let early = watch(&mut leases, 1, start, lost_after - 1);
            assert!(!early.contains(&edge), "{round_trip_ms}");
            let late = leases.expired(1, two(), LEASE, start + ms(lost_after * 1_000));
            assert_eq!(late, [cloud, edge]);
        }
    }

    #[test]
    fn silence_is_no_loss_while_agents_are_turned_away_but_not_for_ever() {
        let name = |it| (format!("c{it}").parse().unwrap(), 1);
        let all = Vec::from_iter((0..SMALL_MESH + 5_000).map(name));
        for (crowded_until, lost_after) in [(None, 10), (Some(8), 28), (Some(1_000), 60)] {
            let (start, mut leases) = (Instant::now(), Leases::default());
            leases.expired(1, all.clone(), LEASE, start);
            leases.renew(all[0].0.clone(), 1, start);
            let is_lost = |second: &u64| {
                let now = start + ms(second * 1_000);
                if crowded_until >= Some(*second) {
                    leases.note_crowd(now);
                }
                leases.expired(1, all.clone(), LEASE, now).contains(&all[0])
            };
            assert_eq!((2..100).step_by(2).find(is_lost), Some(lost_after));
        }
    }

    #[test]
    fn a_leader_that_slept_blames_nobody() {
        let start = Instant::now();
        let mut leases = Leases::default();
        watch(&mut leases, 1, start, 1);
        assert_eq!(leases.expired(1, two(), LEASE, start + ms(60_000)), []);
    }

    pub(crate) fn base(states: &[ClusterState]) -> KnowledgeBase {
        let facts = ClusterFacts::new(Tier::Edge, "de");
        let cluster = |(number, state): (usize, &ClusterState)| {
            let cluster = Cluster {
                overridden: None,
                fact_change: None,
                ruled_out: Default::default(),
                facts: facts.clone(),
                session: 1,
                state: *state,
                without_ipv4: None,
                reported_ms: 0,
                drained_since_ms: None,
                leaving_since_ms: None,
                reported_index: 0,
                certificate_ends_ms: None,
                first_epoch: 0,
                owed_grace_ms: 0,
                replaced: Vec::new(),
                successor: None,
                downtime: control_state::clusters::Downtime::default(),
                drained_nodes: BTreeMap::new(),
                nodes: BTreeMap::new(),
                kind: None,
            };
            (format!("c{number}").parse().unwrap(), cluster)
        };
        let mut base = KnowledgeBase::default();
        *base.raw().clusters = states.iter().enumerate().map(cluster).collect();
        base
    }

    #[test]
    fn failover_pauses_when_more_than_a_third_vanish_within_one_lease() {
        let lost = |since_ms| ClusterState::Lost { since_ms };
        let ready = ClusterState::Ready;
        let cases: [(&[ClusterState], Failover); 7] = [
            (&[], Failover::Run),
            (&[lost(5), ready, ready], Failover::Run),
            (&[lost(5), ready], Failover::Run),
            (
                &[lost(5), lost(9_000), ready],
                Failover::Paused { until_ms: 39_000 },
            ),
            (&[lost(5), lost(90_000), ready], Failover::Run),
            (
                &[lost(5), lost(6), ready, ready, ready, ready],
                Failover::Run,
            ),
            (
                &[lost(5), lost(6), ready, ready, ready],
                Failover::Paused { until_ms: 30_006 },
            ),
        ];
        for (states, want) in cases {
            assert_eq!(failover(&base(states), 10_000), want, "{states:?}");
        }
    }

    #[test]
    fn sites_of_which_nothing_could_move_pause_failover_only_if_nearly_all_clusters_are_gone() {
        let [shop, cloud] = ["shop", "cloud"].map(|it| it.parse::<Name>().unwrap());
        // Of eight shops and three clouds.
        for (shops, clouds, is_paused) in [
            (4, 0, false),
            (6, 1, false),
            (7, 1, true),
            (2, 2, true),
            (0, 2, false),
        ] {
            let lost = [vec![(5, &shop); shops], vec![(9, &cloud); clouds]].concat();
            let failover = pause(lost, (11, || 3), |it| *it == shop, 10_000);
            assert_eq!(failover != Failover::Run, is_paused, "{shops} and {clouds}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_follows_a_clock_that_was_set_forward_once_no_fence_is_waited_for() {
        let replica = Replica::default();
        let apply = |log_time_ms, state| {
            replica.write(|now| {
                *now = base(&[state]);
                *now.raw().log_time_ms = log_time_ms;
            });
        };
        apply(1_000, ClusterState::Ready);
        assert_eq!(replica.stamp_ms(1_050, true), 1_000);
        assert_eq!(replica.stamp_ms(90_000, false), 1_000);
        assert_eq!(replica.stamp_ms(90_000, true), 90_000);

        let fenced_ms = 1_000 + STOP_GRACE_MS;
        apply(1_000, ClusterState::Lost { since_ms: 1_000 });
        for now_ms in [1_000, fenced_ms - 1] {
            advance(Duration::from_millis(
                now_ms - replica.stamp_ms(90_000, true),
            ))
            .await;
            assert_eq!(replica.stamp_ms(90_000, true), now_ms);
        }
        advance(Duration::from_millis(1)).await;
        assert_eq!(replica.stamp_ms(90_000, true), 90_000);
    }
}
