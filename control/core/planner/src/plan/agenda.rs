//! The applications that the planner must look at, so that a pass does not read those at rest.
//!
//! An application leaves the agenda once its cached result holds, and returns when that may have ended.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    name::{AppName, ServiceName},
    placement::{AppMeasurements, Measurements},
};
use control_state::{base::KnowledgeBase, marks::ObjectKey};

use super::{Failover, Inputs, Optimisation, backlog::rank, cache::FEW};

/// The pause after reading so many records that no change has pointed to. It keeps such reads to a small share of the time.
pub(crate) const fn pause_ms(records: usize) -> u64 {
    match records {
        0..=256 => 0,
        _ => records as u64 / 10,
    }
}

#[derive(Debug, Default)]
pub(super) struct Agenda {
    /// In the order of planning.
    open: BTreeSet<(Reverse<i32>, AppName)>,
    /// The ends of cached results, in log time.
    timers: BTreeSet<(u64, AppName)>,
    /// The state up to which `open` is complete.
    seen: Option<Seen>,
    measured: BTreeMap<AppName, Arc<AppMeasurements>>,
    /// The time to compare the measurements again.
    measured_until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    index: u64,
    settings: (Failover, Optimisation),
}

impl Agenda {
    /// Adds the applications whose inputs may have changed since the last call.
    pub(super) fn refresh(
        &mut self,
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
    ) {
        let (index, settings) = (kb.meta().index(), (inputs.failover, inputs.optimisation));
        let before = self.seen.replace(Seen { index, settings });
        let before = before.filter(|it| {
            it.settings == settings
                && (kb.rebuilt_index()..=index).contains(&it.index)
                && kb.applications().len() > FEW
        });
        let mut due: BTreeSet<AppName> = match before.and_then(|it| kb.changed_since(it.index)) {
            Some(keys) => keys.filter_map(ObjectKey::application).collect(),
            None => kb.applications().keys().cloned().collect(),
        };
        if before.is_some_and(|it| kb.standing_index() > it.index) {
            let index = kb.index();
            due.extend(index.unsited().values().flatten().map(ServiceName::app));
        }
        while self.timers.first().is_some_and(|it| it.0 <= now_ms) {
            due.extend(self.timers.pop_first().map(|it| it.1));
        }
        if now_ms >= self.measured_until_ms {
            let new = &measurements.applications;
            if self.measured != *new {
                let old = std::mem::replace(&mut self.measured, new.clone());
                let names = old.keys().chain(new.keys());
                due.extend(names.filter(|it| old.get(it) != new.get(it)).cloned());
            }
            self.measured_until_ms = now_ms + pause_ms(new.len());
        }
        (self.open).extend(due.into_iter().map(|it| (rank(kb, &it).0, it)));
    }

    /// The applications from `first` on, each with the priority that it had when it was added.
    pub(super) fn from(
        &self,
        kb: &KnowledgeBase,
        first: Option<&AppName>,
    ) -> impl Iterator<Item = &(Reverse<i32>, AppName)> + use<'_> {
        match first {
            Some(it) => self.open.range((rank(kb, it).0, it.clone())..),
            None => self.open.range(..),
        }
    }

    /// Takes an application off the agenda until `until_ms`, barring changes.
    pub(super) fn close(&mut self, key: (Reverse<i32>, AppName), until_ms: u64) {
        self.open.remove(&key);
        if until_ms < u64::MAX {
            self.timers.insert((until_ms, key.1));
        }
    }
}
