//! The event log of `weft events`. Users see it, and no decision reads it; [health](crate::health) counts its restarts.
//!
//! The leader derives events from the Knowledge Base and the measurements, outside the Raft log. The [`Baseline`] that it
//! compares them with is copied along with the events, so the next leader repeats none and adds those of the election.

mod observe;
#[cfg(test)]
mod tests;

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use control_model::text::shortened;
use serde::{Deserialize, Serialize};

pub use self::observe::Baseline;
use crate::health::{History, Restarts};

pub const MAX_EVENTS: usize = 2_000;
/// Keeps one service, node or cluster from displacing the events of all others.
const MAX_PER_OBJECT: usize = 100;
const MAX_MESSAGE_BYTES: usize = 300;
/// A repetition within this time is counted instead of listed. It is twice the kubelet's longest back-off.
const REPEAT_MS: u64 = 600_000;
/// The [`Event::reason`] of a restart.
const RESTARTED: &str = "restarted";
/// That of an agent's change of its cluster's facts.
pub const FACTS_CHANGED: &str = "facts_changed";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Cluster,
    Node,
    /// A service, or one of its slots.
    Service,
    Fleet,
    /// A kind that a later version added.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub kind: Kind,
    pub object: String,
    /// One word in snake case.
    pub reason: String,
    pub message: String,
    pub is_warning: bool,
    pub count: u64,
    pub first_ms: u64,
    pub last_ms: u64,
}

impl Event {
    fn new(kind: Kind, object: impl ToString, at_ms: u64, reason: &str, message: &str) -> Self {
        Self {
            kind,
            object: object.to_string(),
            reason: reason.to_owned(),
            message: shortened(message, MAX_MESSAGE_BYTES).into_owned(),
            is_warning: false,
            count: 1,
            first_ms: at_ms,
            last_ms: at_ms,
        }
    }

    fn warning(self) -> Self {
        Self {
            is_warning: true,
            ..self
        }
    }

    fn subject(&self) -> (&str, &str, &str) {
        (&self.object, &self.reason, &self.message)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLog {
    /// Rises with every change. It starts from Unix time, so a leader that lacks the log still overtakes its followers.
    version: u64,
    /// By the version that last changed them.
    events: BTreeMap<u64, Arc<Event>>,
    baseline: Baseline,
}

impl EventLog {
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    #[must_use]
    pub const fn baseline(&self) -> &Baseline {
        &self.baseline
    }

    /// The events with their versions, in the order of their last change.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.events.iter().map(|(version, it)| (*version, &**it))
    }

    /// The part that the judge of health reads.
    #[must_use]
    pub fn history(&self) -> History<'_> {
        let mut history = History::default();
        for (_, it) in self.events() {
            if it.reason == RESTARTED
                && let Ok(slot) = it.object.parse()
            {
                let (count, last_ms) = (it.count, it.last_ms);
                let restarts = history.restarts.entry(slot).or_default();
                restarts.push((Restarts { count, last_ms }, &it.message));
            } else if it.is_warning && self.baseline.holds(it) {
                history
                    .began_ms
                    .insert((&it.object, &it.reason), it.last_ms);
            }
        }
        history
    }

    /// The log with the result of [`Baseline::observe`]; `None` if that has nothing new.
    #[must_use]
    pub fn with(&self, (baseline, mut found): (Baseline, Vec<Event>), now_ms: u64) -> Option<Self> {
        let mut latest: BTreeMap<_, _> = self
            .events()
            .map(|(_, it)| (it.subject(), (it.first_ms, it.last_ms, it.count)))
            .collect();
        found.sort_by_key(|it| it.last_ms);
        let mut news = Self {
            version: now_ms.max(self.version + 1),
            events: BTreeMap::new(),
            baseline,
        };
        for new in &found {
            let mut event = new.clone();
            match latest.get(&new.subject()) {
                // Two observations overlap by a millisecond of log time. Restarts come from a counter, and may share a time.
                Some(&(_, last_ms, _)) if last_ms == new.last_ms && new.reason != RESTARTED => {
                    continue;
                }
                Some(&(first_ms, last_ms, count)) if last_ms.abs_diff(new.last_ms) < REPEAT_MS => {
                    (event.first_ms, event.count) = (first_ms, count.saturating_add(new.count));
                }
                _ => {}
            }
            latest.insert(new.subject(), (event.first_ms, event.last_ms, event.count));
            news.version += 1;
            news.events.insert(news.version, Arc::new(event));
        }
        (!news.events.is_empty() || news.baseline.supersedes(&self.baseline))
            .then(|| self.merged(news))
    }

    /// The part that a copy at `version` lacks.
    #[must_use]
    pub fn after(&self, version: u64) -> Option<Self> {
        (self.version > version).then(|| Self {
            version: self.version,
            events: self
                .events
                .range(version + 1..)
                .map(|(at, it)| (*at, it.clone()))
                .collect(),
            baseline: self.baseline.clone(),
        })
    }

    /// The union of two copies, within the limits.
    #[must_use]
    pub fn merged(&self, mut other: Self) -> Self {
        if self.version > other.version {
            (other.version, other.baseline) = (self.version, self.baseline.clone());
        }
        other.events.extend(self.events.clone());
        let mut kept = BTreeMap::<_, Vec<_>>::new();
        let newest = other.events.iter().rev().filter(|(_, it)| {
            let others = kept
                .entry((it.kind, it.object.split('#').next()))
                .or_default();
            let key = (it.subject(), it.first_ms);
            let stays = others.len() < MAX_PER_OBJECT && !others.contains(&key);
            others.extend(stays.then_some(key));
            stays
        });
        let mut newest = Vec::from_iter(newest);
        // The older half is shared evenly among the reasons, so that a mass outage displaces only events like its own.
        let mut counts = BTreeMap::<_, usize>::new();
        let older = newest.split_off(newest.len().min(MAX_EVENTS / 2));
        let mut older = Vec::from_iter(older.into_iter().map(|(at, it)| {
            let count = counts.entry((it.kind, &it.reason)).or_default();
            *count += 1;
            (*count, (at, it))
        }));
        older.sort_by_key(|(count, (at, _))| (*count, Reverse(**at)));
        let all = newest
            .into_iter()
            .chain(older.into_iter().map(|(_, it)| it));
        let events = all
            .take(MAX_EVENTS)
            .map(|(at, it)| (*at, it.clone()))
            .collect();
        Self { events, ..other }
    }
}
