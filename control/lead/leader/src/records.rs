//! The findings that outlive a leader, and the parts of them that another lead lacks.
//!
//! Followers fetch them from the leader, and a new leader from everybody. A lead takes only what is newer or covers more
//! than its own, so a leader that starts empty erases no history.

use std::sync::Arc;

use control_model::placement::Measurements;
use control_planner::{
    autoscale::Patterns,
    events::EventLog,
    fleets::Waves,
    ledger::{Coverage, Hours, Ledger, Origins},
    measured::{CallSeries, Regressions},
};
use serde::{Deserialize, Serialize};

/// The accounts in one answer: about 2 MB.
const PAGE_ACCOUNTS: usize = 15_000;
/// A fleet's tallies take about 900 bytes per site and service or link, so they are renewed only this often between waves.
const BASELINES_INTERVAL_MS: u64 = 300_000;
/// Older baselines are no standard for present calls. They remain after a leader that keeps none.
const BASELINES_LIFETIME_MS: u64 = 3 * BASELINES_INTERVAL_MS;

/// The state that is replaced as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Learnt {
    /// Unix time of the last change, and above that of the state that it came from.
    pub(crate) changed_ms: u64,
    pub(crate) measurements: Arc<Measurements>,
    pub(crate) patterns: Patterns,
    pub(crate) origins: Origins,
}

/// The calls before moves and waves, by which the next leader goes on judging them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Baselines {
    /// Ordered like [`Learnt::changed_ms`].
    version: u64,
    /// Unix time.
    taken_ms: u64,
    moves: Regressions,
    waves: Waves,
}

impl Baselines {
    pub(crate) fn resume(&self, now_ms: u64) -> (Regressions, Waves) {
        match now_ms.abs_diff(self.taken_ms) < BASELINES_LIFETIME_MS {
            true => (self.moves.clone(), self.waves.clone()),
            false => Default::default(),
        }
    }

    /// New ones, if these are due or a trial of moves or a wave has begun or ended.
    pub(crate) fn next(&self, moves: &Regressions, waves: &Waves, now_ms: u64) -> Option<Self> {
        let moves = moves.on_trial();
        let is_current = now_ms.abs_diff(self.taken_ms) < BASELINES_INTERVAL_MS
            && moves == self.moves
            && waves.watched().eq(self.waves.watched());
        (!is_current).then(|| Self {
            version: now_ms.max(self.version.saturating_add(1)),
            taken_ms: now_ms,
            moves,
            waves: waves.clone(),
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Records {
    pub(crate) learnt: Arc<Learnt>,
    pub(crate) ledger: Ledger,
    pub(crate) events: Arc<EventLog>,
    /// Not stored on disk, like the next.
    pub(crate) calls: CallSeries,
    pub(crate) baselines: Arc<Baselines>,
}

/// A summary of the asking lead's records.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Have {
    changed_ms: u64,
    /// `None` asks for no hours.
    coverage: Option<Coverage>,
    /// The version of its events, and the time of its last step of calls.
    recent: (u64, u64),
    /// The version of its baselines. Leads of 0.5.0 keep none.
    #[serde(default)]
    baselines: Option<u64>,
}

/// The records that the asking lead lacks, or a first page of them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Missing {
    learnt: Option<Arc<Learnt>>,
    hours: Hours,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    events: Option<EventLog>,
    #[serde(default, skip_serializing_if = "CallSeries::is_empty")]
    calls: CallSeries,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    baselines: Option<Arc<Baselines>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Learnt,
    All,
}

impl Records {
    pub(crate) fn have(&self, scope: Scope) -> Have {
        Have {
            changed_ms: self.learnt.changed_ms,
            coverage: (scope == Scope::All).then(|| self.ledger.coverage()),
            recent: (self.events.version(), self.calls.last_ms()),
            baselines: Some(self.baselines.version),
        }
    }

    pub(crate) fn missing(&self, have: &Have) -> Missing {
        let hours = have
            .coverage
            .as_ref()
            .map(|it| self.ledger.better_than(it, PAGE_ACCOUNTS));
        Missing {
            learnt: (self.learnt.changed_ms > have.changed_ms).then(|| self.learnt.clone()),
            hours: hours.unwrap_or_default(),
            events: self.events.after(have.recent.0),
            calls: self.calls.after(have.recent.1),
            baselines: have
                .baselines
                .is_some_and(|it| it < self.baselines.version)
                .then(|| self.baselines.clone()),
        }
    }

    /// Returns whether another page may follow.
    pub(crate) fn take(&mut self, missing: Missing) -> bool {
        if let Some(learnt) = missing
            .learnt
            .filter(|it| it.changed_ms > self.learnt.changed_ms)
        {
            self.learnt = learnt;
        }
        if let Some(events) = missing.events {
            self.events = Arc::new(self.events.merged(events));
        }
        self.calls.merge(missing.calls);
        if let Some(baselines) = missing
            .baselines
            .filter(|it| it.version > self.baselines.version)
        {
            self.baselines = baselines;
        }
        // The last page is the one that ran out of hours before it was full.
        let is_full = missing
            .hours
            .values()
            .map(|it| it.account_count())
            .sum::<usize>()
            >= PAGE_ACCOUNTS;
        self.ledger.merge(missing.hours) && is_full
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use control_planner::ledger::{HOUR_MS, Rates};
    use serde_json::{from_value, json};

    use super::*;

    /// Records with an entry in each of `hours`.
    pub(crate) fn records(changed_ms: u64, hours: &[u64]) -> Records {
        let mut ledger = Ledger::default();
        for hour in hours {
            ledger.book(&Rates::default(), hour * HOUR_MS + 5);
        }
        let learnt = Arc::new(Learnt {
            changed_ms,
            ..Learnt::default()
        });
        Records {
            learnt,
            ledger,
            ..Records::default()
        }
    }

    fn copy(from: &Records, mut to: Records, scope: Scope) -> Records {
        let sent = control_raft::encode(&from.missing(&to.have(scope))).unwrap();
        assert!(!to.take(control_raft::decode(&sent).unwrap()));
        to
    }

    #[test]
    fn a_lead_takes_what_it_lacks_and_loses_nothing_to_an_empty_leader() {
        let (leader, own) = (records(9, &[2, 3]), records(5, &[1, 2]));
        assert_eq!(
            copy(&leader, own.clone(), Scope::Learnt),
            records(9, &[1, 2])
        );
        assert_eq!(
            copy(&leader, own.clone(), Scope::All),
            records(9, &[1, 2, 3])
        );
        assert_eq!(copy(&Records::default(), own.clone(), Scope::All), own);
    }

    #[test]
    fn the_next_leader_resumes_the_baselines_unless_they_are_old() {
        let moves: Regressions =
            from_value(json!({ "trials": { "a/b": { "since_ms": 5 } } })).unwrap();
        let waves: Waves = from_value(json!({ "a/shop": {
            "judge": { "windows": {}, "worse_samples": 0 },
            "sites": {}, "wave": [2, 0], "samples": 1, "ready_samples": 0,
        } }))
        .unwrap();
        let first = Baselines::default().next(&moves, &waves, 1_000).unwrap();
        assert_eq!(first.next(&moves, &waves, 6_000), None);
        assert!(first.next(&Regressions::default(), &waves, 6_000).is_some());
        assert!(first.next(&moves, &Waves::default(), 6_000).is_some());
        assert!(
            first
                .next(&moves, &waves, 1_000 + BASELINES_INTERVAL_MS)
                .is_some()
        );

        let leader = Records {
            baselines: Arc::new(first),
            ..Records::default()
        };
        let follower = copy(&leader, Records::default(), Scope::Learnt);
        assert!(
            leader
                .missing(&follower.have(Scope::All))
                .baselines
                .is_none()
        );
        let kept = copy(&Records::default(), follower, Scope::All).baselines;
        assert_eq!(kept.resume(9_000), (moves, waves));
        assert_eq!(
            kept.resume(1_000 + BASELINES_LIFETIME_MS).1,
            Waves::default()
        );

        let older: Have = from_value(json!({ "changed_ms": 0, "recent": [0, 0] })).unwrap();
        assert!(leader.missing(&older).baselines.is_none());
    }

    #[test]
    fn nothing_is_sent_to_a_lead_that_is_up_to_date() {
        let own = records(5, &[1, 2]);
        let missing = own.missing(&own.have(Scope::All));
        assert!(missing.learnt.is_none() && missing.hours.is_empty());
    }
}
