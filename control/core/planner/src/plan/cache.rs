//! Caches each application's last planning result until its inputs may have changed.
//!
//! Without the cache, every change would rescan all applications and retry all that fit nowhere. It is local to the
//! leader and decides nothing: losing it costs time, and a stale entry delays a decision by a second.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    name::AppName,
    placement::{AppMeasurements, Measurements},
};
use control_state::{applications::AppState, base::KnowledgeBase};

use super::{Failover, Inputs, Optimisation, wants::PlacementNeeds};

/// The retry interval with unchanged inputs. It bounds the delay for effects of time alone, and for changes that
/// [`KnowledgeBase::facts_index`] misses.
const AGAIN_MS: u64 = 1_000;
/// Up to this many applications are reoptimised after every change.
pub(super) const FEW: usize = 10;
/// With more, one is reoptimised per interval. The mesh always changes a little, and rare gains must not take all of
/// the leader's time.
const ONE_EACH_MS: u64 = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanCache {
    looks: BTreeMap<AppName, PlanCacheEntry>,
    lasts_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlanCacheEntry {
    when: InputVersions,
    found: PlanResult,
}

/// The versions of the inputs that an application was planned with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InputVersions {
    now_ms: u64,
    failover: Failover,
    optimisation: Optimisation,
    measured: Option<Arc<AppMeasurements>>,
    generation: u64,
    /// The last entry that touched the application, or changed which clusters and nodes are there.
    touched: u64,
    /// The last entry that changed placement inputs other than goals.
    facts: u64,
    /// The number of applications.
    among: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PlanResult {
    /// It needs nothing before this time (ms).
    Rest(u64),
    /// It could move but is best where it is. Its needs may change at this time (ms).
    Best(u64),
    /// Its needs cannot be met.
    Nothing(Box<PlacementNeeds>),
}

impl InputVersions {
    pub(super) fn of(
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        (app, state): (&AppName, &AppState),
        measurements: &Measurements,
    ) -> Self {
        Self {
            now_ms,
            failover: inputs.failover,
            optimisation: inputs.optimisation,
            measured: measurements.applications.get(app).cloned(),
            generation: state.generation,
            touched: kb.touched_index(app),
            facts: kb.facts_index(),
            among: kb.applications().len(),
        }
    }
}

impl Default for PlanCache {
    fn default() -> Self {
        Self::for_ms(AGAIN_MS)
    }
}

impl PlanCache {
    /// A cache whose attempts stay valid for `lasts_ms`.
    pub(crate) fn for_ms(lasts_ms: u64) -> Self {
        Self {
            looks: BTreeMap::new(),
            lasts_ms,
        }
    }

    /// Merges newer entries.
    pub fn extend(&mut self, later: Self) {
        self.looks.extend(later.looks);
    }

    pub(super) fn forget(&mut self, app: &AppName) {
        self.looks.remove(app);
    }

    /// The time until which an application needs no look, unless it is touched or measured anew.
    pub(super) fn rests_until_ms(&self, app: &AppName, when: &InputVersions) -> Option<u64> {
        let look = self.last(app, when)?;
        let is_fruitless = matches!(look.found, PlanResult::Nothing(_));
        (!is_fruitless).then(|| look.end_ms(self.lasts_ms))
    }

    /// Records that an application needs nothing before `until_ms`, barring changes.
    pub(super) fn rests(&mut self, app: &AppName, when: InputVersions, until_ms: u64) {
        let found = PlanResult::Rest(until_ms);
        self.looks
            .insert(app.clone(), PlanCacheEntry { when, found });
    }

    /// Records a fruitless search. The needs hold until `until_ms`, barring changes.
    pub(super) fn note(
        &mut self,
        app: AppName,
        when: InputVersions,
        (wants, until_ms): (PlacementNeeds, u64),
    ) {
        let until_ms = until_ms.max(when.now_ms.saturating_add(self.lasts_ms));
        let found = match wants.is_choice() {
            true => PlanResult::Best(until_ms),
            false => PlanResult::Nothing(Box::new(wants)),
        };
        self.looks.insert(app, PlanCacheEntry { when, found });
    }

    /// Whether placing the application would repeat the last attempt.
    pub(super) fn holds(
        &self,
        app: &AppName,
        when: &InputVersions,
        wants: &PlacementNeeds,
    ) -> bool {
        let last = self.last(app, when);
        last.is_some_and(|it| matches!(&it.found, PlanResult::Nothing(last) if **last == *wants))
    }

    /// True if placing the application would repeat the last attempt, as far as is known without computing its needs.
    pub(super) fn knows(&self, app: &AppName, when: &InputVersions) -> bool {
        let last = self.last(app, when);
        last.is_some_and(|it| match &it.found {
            PlanResult::Rest(_) | PlanResult::Best(_) => true,
            // With no instance running, its needs do not change over time.
            PlanResult::Nothing(wants) => !wants.ages,
        })
    }

    /// The cached entry, if its inputs are unchanged.
    fn last(&self, app: &AppName, when: &InputVersions) -> Option<&PlanCacheEntry> {
        let look = self.looks.get(app);
        let look = look.filter(|it| it.when.failover == when.failover)?;
        let is_untouched =
            (look.when.generation, look.when.touched) == (when.generation, when.touched);
        let is_same = look.when.generation == when.generation && look.when.facts == when.facts;
        let holds = match look.found {
            PlanResult::Rest(_) => is_untouched,
            PlanResult::Best(_) => {
                look.when.optimisation == when.optimisation
                    && look.when.measured == when.measured
                    && (is_same || is_untouched && look.is_early(when))
            }
            PlanResult::Nothing(_) => is_same,
        };
        Some(look).filter(|look| holds && when.now_ms < look.end_ms(self.lasts_ms))
    }
}

impl PlanCacheEntry {
    /// Whether its turn for reoptimisation has not come yet.
    fn is_early(&self, when: &InputVersions) -> bool {
        when.among > FEW && self.age_ms(when.now_ms) < Self::turn_ms(when.among)
    }

    /// The duration of one round over `among` applications.
    fn turn_ms(among: usize) -> u64 {
        ONE_EACH_MS.saturating_mul(among as u64)
    }

    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.when.now_ms)
    }

    fn end_ms(&self, lasts_ms: u64) -> u64 {
        let after = |ms: u64| self.when.now_ms.saturating_add(ms);
        match self.found {
            PlanResult::Rest(until_ms) => until_ms,
            PlanResult::Best(until_ms) => {
                until_ms.min(after(lasts_ms.max(Self::turn_ms(self.when.among))))
            }
            PlanResult::Nothing(_) => after(lasts_ms),
        }
    }
}
