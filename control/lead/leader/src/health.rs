//! Judges many applications, and locks the replica for only a few at a time.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
};

use control_model::name::AppName;
use control_planner::health::{Code, Evidence, Judge, ServiceHealth, Severity};
use control_raft::Replica;
use control_state::{base::KnowledgeBase, marks::ObjectKey};

use crate::usage_state::{Live, Unwell};

/// The slots that are judged under one hold of the lock: a few milliseconds.
const SLOTS_AT_ONCE: usize = 400;
/// A mesh with no more slots is judged as a whole each time.
const SLOTS_IN_TURN: usize = 5_000;

/// The first of `names` that have so many slots together, or all.
fn first<'a>(
    base: &KnowledgeBase,
    names: impl Iterator<Item = &'a AppName>,
    mut slots: usize,
) -> Vec<AppName> {
    let taken = names.take_while(|name| {
        let state = base.applications().get(*name).into_iter();
        let services = state.flat_map(|it| it.spec.services.values());
        let own: usize = services.map(|it| it.replicas.max(1) as usize).sum();
        let left = slots.saturating_sub(own.max(1));
        std::mem::replace(&mut slots, left) > 0
    });
    taken.cloned().collect()
}

/// The services of these applications, or of all. It takes long, and belongs on the worker pool.
pub fn judge(
    replica: &Replica,
    names: Option<Vec<AppName>>,
    evidence: &Evidence<'_>,
    now_ms: u64,
) -> Vec<ServiceHealth> {
    let all = || replica.read(|base| base.applications().keys().cloned().collect());
    let names = names.unwrap_or_else(all);
    let (mut left, mut services, mut explained) = (&names[..], Vec::new(), 0);
    while !left.is_empty() {
        replica.read(|base| {
            let part = first(base, left.iter(), SLOTS_AT_ONCE);
            left = &left[part.len()..];
            let judge = Judge::of_part(base, evidence, now_ms, (part, explained));
            services.extend(judge.services());
            explained = judge.explained();
        });
    }
    services
}

/// Judges again and again: the applications that have changed or were not well, and the others in turn.
#[derive(Debug)]
pub struct Rota {
    /// The slots that it judges each time without a cause.
    turns: usize,
    seen: Option<u64>,
    unwell: BTreeSet<AppName>,
    /// The last one that has had its turn.
    last: Option<AppName>,
}

impl Default for Rota {
    fn default() -> Self {
        Self::with_turns(SLOTS_IN_TURN)
    }
}

impl Rota {
    #[must_use]
    pub const fn with_turns(turns: usize) -> Self {
        Self {
            turns,
            seen: None,
            unwell: BTreeSet::new(),
            last: None,
        }
    }

    /// Goes on from the leader's last judgement.
    #[must_use]
    pub fn after(live: &Live) -> Self {
        let known = live.unwell.clone();
        Self {
            seen: known.as_ref().map(|it| it.index),
            unwell: known.map(|it| it.applications).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// The summary of the `services` that it has just judged.
    pub(crate) fn unwell(&self, services: &[ServiceHealth]) -> Option<Unwell> {
        let unwell = services.iter().filter(|it| {
            it.condition.severity > Severity::Ok && it.condition.code != Code::Offline
        });
        Some(Unwell {
            index: self.seen?,
            applications: unwell.map(|it| it.name.app()).collect(),
        })
    }

    pub fn judge(
        &mut self,
        replica: &Replica,
        evidence: &Evidence<'_>,
        now_ms: u64,
    ) -> Vec<ServiceHealth> {
        let due = replica.read(|base| {
            let seen = self.seen.replace(base.meta().index());
            let changed = base.changed_since(seen.filter(|it| *it >= base.rebuilt_index())?)?;
            let mut due = std::mem::take(&mut self.unwell);
            due.extend(changed.filter_map(ObjectKey::application));
            due.extend(evidence.suspects());
            let (all, last) = (base.applications(), self.last.as_ref());
            let later = all.range((last.map_or(Unbounded, Excluded), Unbounded));
            let earlier = last.into_iter().flat_map(|it| all.range(..=it));
            let turns = first(base, later.chain(earlier).map(|it| it.0), self.turns);
            self.last = turns.last().cloned();
            due.extend(turns);
            Some(Vec::from_iter(due))
        });
        let services = judge(replica, due, evidence, now_ms);
        let unwell = (services.iter()).filter(|it| it.condition.severity > Severity::Ok);
        self.unwell = unwell.map(|it| it.name.app()).collect();
        services
    }
}
