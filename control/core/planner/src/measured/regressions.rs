//! Undoes an application's optional moves if its calls then fare clearly worse than planned.
//!
//! ```text
//!  baseline: the last minute | moves | 15 s | 5 minutes, in which 30 s of worse calls undo all of the moves
//! ```
//!
//! It judges the moved services and their callees. A new leader goes on from [`Regressions::on_trial`].

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

use control_model::{
    name::{AppName, ServiceName, Slot},
    placement::{Decision, Lost},
    usage::{INTERVAL, ResponseSummary},
};
use control_state::{
    applications::{AppState, MoveCause},
    base::KnowledgeBase,
    bindings::{
        PlannedMove,
        migration::{Migration, Reason, State},
    },
    command::{Command, PlanMoves},
};
use serde::{Deserialize, Serialize};

use super::{Health, Inventory, Loads};
use crate::placement::UNMEASURED_US;

#[cfg(test)]
mod tests;

const BASELINE_MS: u64 = 60_000;
const BASELINE_SAMPLES: usize = (BASELINE_MS / 1_000 / INTERVAL.as_secs()) as usize;
/// A sample covers up to this much time, so earlier ones include the move itself.
const SETTLE_MS: u64 = 15_000;
const WATCH_MS: u64 = 300_000;
/// Worse samples in a row: 30 s, which outlast a pause for garbage collection or a cold cache.
const WORSE_SAMPLES: u32 = 6;
/// A chain of moves is judged as one, by those of this long ago.
const CHAIN_MS: u64 = 3_600_000;
/// A sample needs about ten calls to count, and a hundred for its p99. Thousandths per second.
const MIN_CALLS: u64 = 1_000;
const MANY_CALLS: u64 = 10_000;
/// About three failures in a sample.
const MIN_FAILURES: u64 = 300;

/// A slot's last migration.
#[derive(Clone, Debug)]
pub(super) struct RecentMove {
    slot: Slot,
    migration: Migration,
    /// True if it was for a gain, and brought no new version along.
    is_optional: bool,
    /// The mean round trip of the slot's calls that its decision expected.
    rtt_us: u64,
}

impl RecentMove {
    pub(super) fn all(kb: &KnowledgeBase, now_ms: u64) -> BTreeMap<AppName, Vec<Self>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let migrations = kb.bindings().migrations().iter();
        for (slot, migration) in migrations.filter(|(_, it)| age_ms(it, now_ms) < CHAIN_MS) {
            let Some(service) = kb.applications().service(&slot.service) else {
                continue;
            };
            let decision = service.decisions.get(&slot.instance);
            let rtt_us = decision.and_then(|it| it.gain.as_ref()?.after.rtt_us);
            let is_same_version = service.versions.since_ms + BASELINE_MS <= migration.since_ms;
            all.entry(slot.service.app()).or_default().push(Self {
                slot: slot.clone(),
                migration: migration.clone(),
                is_optional: migration.reason == Reason::Goal && is_same_version,
                rtt_us: rtt_us.unwrap_or(UNMEASURED_US.into()),
            });
        }
        all
    }
}

/// The time since a migration ended; 0 while it runs.
fn age_ms(migration: &Migration, now_ms: u64) -> u64 {
    match migration.state.is_running() {
        true => 0,
        false => now_ms.saturating_sub(migration.state_since_ms),
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Regressions {
    /// Each service's last samples, oldest first. They stand still during a trial of its application.
    baselines: BTreeMap<ServiceName, VecDeque<Option<ResponseSummary>>>,
    trials: BTreeMap<AppName, Trial>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Trial {
    /// Log time at which its first move began.
    since_ms: u64,
    /// The worse samples in a row.
    worse: BTreeMap<ServiceName, u32>,
}

impl Regressions {
    /// The trials and their baselines. The result changes only when a trial begins or ends.
    #[must_use]
    pub fn on_trial(&self) -> Self {
        let mut trials = self.trials.clone();
        trials.values_mut().for_each(|it| it.worse.clear());
        let all = self.baselines.iter();
        let watched = all.filter(|it| trials.contains_key(&it.0.app()));
        let baselines = watched.map(|it| (it.0.clone(), it.1.clone())).collect();
        Self { baselines, trials }
    }

    /// Takes one interval's loads, and returns the commands that undo moves.
    pub fn step(&mut self, inventory: &Inventory, loads: &Loads) -> Vec<Command> {
        let (mut known, mut commands) = (mem::take(&mut self.trials), Vec::new());
        for (app, moves) in &inventory.moves {
            let Some(state) = inventory.applications.get(app) else {
                continue;
            };
            let optional = moves.iter().filter(|it| {
                let Migration {
                    since_ms,
                    state: end,
                    ..
                } = it.migration;
                it.is_optional && since_ms >= state.changed_ms && end != State::RolledBack
            });
            let watched = optional
                .clone()
                .filter(|it| age_ms(&it.migration, inventory.now_ms) < WATCH_MS);
            let Some(since_ms) = watched.map(|it| it.migration.since_ms).min() else {
                continue;
            };
            let worse = BTreeMap::new();
            let mut trial = known.remove(app).unwrap_or(Trial { since_ms, worse });
            // After an update or a forced move, it is unknown what made calls worse.
            let mut others = moves
                .iter()
                .filter(|it| !it.is_optional)
                .map(|it| &it.migration);
            let is_clear =
                !others.any(|it| it.state.is_running() || it.state_since_ms >= trial.since_ms);
            let own: Vec<_> = optional
                .filter(|it| it.migration.since_ms >= trial.since_ms)
                .collect();
            let has_settled = own
                .iter()
                .all(|it| age_ms(&it.migration, inventory.now_ms) >= SETTLE_MS);
            let before = mem::take(&mut trial.worse);
            if is_clear && has_settled {
                for service in self.worse(inventory, loads, state, &own) {
                    let count = before.get(&service).map_or(1, |it| it + 1);
                    trial.worse.insert(service, count);
                }
            }
            if trial.worse.values().any(|it| *it >= WORSE_SAMPLES) {
                trial.worse.clear();
                commands.extend(undo(inventory, state, &own));
            }
            self.trials.insert(app.clone(), trial);
        }
        // A baseline from before a trial that has ended is out of date.
        self.baselines
            .retain(|it, _| inventory.goal(it).is_some() && !known.contains_key(&it.app()));
        for (service, _) in inventory.services() {
            if !self.trials.contains_key(&service.app()) {
                let sample = sample(loads, &service);
                let samples = self.baselines.entry(service).or_default();
                if samples.len() == BASELINE_SAMPLES {
                    samples.pop_front();
                }
                samples.push_back(sample);
            }
        }
        commands
    }

    /// The moved services and their callees whose present sample is clearly worse than planned.
    fn worse(
        &self,
        inventory: &Inventory,
        loads: &Loads,
        state: &AppState,
        moves: &[&RecentMove],
    ) -> BTreeSet<ServiceName> {
        let app = &state.spec.name;
        let mut instances = state
            .spec
            .services
            .keys()
            .flat_map(|it| inventory.instances(&app.service(it)));
        // A lost cluster is a cause of its own.
        if instances.any(|it| it.health == Health::Unknown) {
            return BTreeSet::new();
        }
        let mut moved = BTreeMap::<&ServiceName, u64>::new();
        for it in moves {
            let rtt_us = moved.entry(&it.slot.service).or_default();
            *rtt_us = it.rtt_us.max(*rtt_us);
        }
        // All the time that the plan lets calls from and to the moved services spend on the network.
        let planned = moved.iter().map(|(service, rtt_us)| {
            let links = loads.links.get(*service).into_iter().flatten();
            let sent = links.map(|(_, it)| it.rate.milli_calls_s);
            let calls = sent.chain(sample(loads, service).map(|it| it.milli_calls_s));
            calls.map(u128::from).sum::<u128>() * u128::from(*rtt_us)
        });
        let planned: u128 = planned.sum();
        let links = state.spec.links.iter().filter(|it| it.to.is_of(app));
        let callees = links
            .filter(|it| moved.contains_key(&app.service(&it.from)))
            .map(|it| &it.to);
        let is_worse = |service: &&ServiceName| {
            let before = self.baselines.get(*service).and_then(baseline);
            before
                .zip(sample(loads, service))
                .is_some_and(|(before, now)| {
                    let planned_us = planned / u128::from(now.milli_calls_s);
                    is_worse(&before, &now, u64::try_from(planned_us).unwrap_or(u64::MAX))
                })
        };
        moved
            .keys()
            .copied()
            .chain(callees)
            .filter(is_worse)
            .cloned()
            .collect()
    }
}

/// `None` with too few calls.
fn sample(loads: &Loads, service: &ServiceName) -> Option<ResponseSummary> {
    let responses = loads.services.get(service)?.responses;
    responses.filter(|it| it.milli_calls_s >= MIN_CALLS)
}

/// The upper quartile of each figure, so that usual fluctuations are part of it; `None` without half of the samples.
fn baseline(samples: &VecDeque<Option<ResponseSummary>>) -> Option<ResponseSummary> {
    let quartile = |figure: fn(&ResponseSummary) -> Option<u64>| {
        let mut values: Vec<u64> = samples.iter().flatten().filter_map(figure).collect();
        values.sort_unstable();
        (values.len() >= BASELINE_SAMPLES / 2).then(|| values[values.len() * 3 / 4])
    };
    Some(ResponseSummary {
        milli_calls_s: quartile(|it| Some(it.milli_calls_s))?,
        milli_failures_s: quartile(|it| Some(it.milli_failures_s))?,
        median_us: quartile(|it| it.median_us),
        p99_us: quartile(|it| it.p99_us),
        ..ResponseSummary::default()
    })
}

/// `planned_us` is the mean time that a call may spend on the network.
fn is_worse(before: &ResponseSummary, now: &ResponseSummary, planned_us: u64) -> bool {
    let answered =
        |it: &ResponseSummary| u128::from(it.milli_calls_s.saturating_sub(it.milli_failures_s));
    // More load would have been slower in the old place too.
    if answered(now) * 2 > answered(before) * 3 {
        return false;
    }
    let percent =
        |it: &ResponseSummary| u128::from(it.milli_failures_s) * 100 / u128::from(it.milli_calls_s);
    let fails = now.milli_failures_s >= MIN_FAILURES && percent(now) >= 2 * percent(before) + 5;
    // The median of the round trips is at most twice their mean.
    let exceeds = |now_us: Option<u64>, before_us: Option<u64>, factor: u128, slack_us: u128| {
        now_us.zip(before_us).is_some_and(|(now_us, before_us)| {
            u128::from(now_us)
                > u128::from(before_us) * factor + 2 * u128::from(planned_us) + slack_us
        })
    };
    let is_slower = exceeds(now.median_us, before.median_us, 2, 10_000);
    fails
        || match now.milli_calls_s.min(before.milli_calls_s) >= MANY_CALLS {
            true => is_slower || exceeds(now.p99_us, before.p99_us, 3, 250_000),
            // The median of few calls jumps between quick and slow kinds.
            false => is_slower && now.median_us > before.p99_us,
        }
}

/// Plans the moves back of the slots that still run where they went.
fn undo(inventory: &Inventory, state: &AppState, moves: &[&RecentMove]) -> Option<Command> {
    let back = moves.iter().filter_map(
        |RecentMove {
             slot, migration, ..
         }| {
            let mut instances = inventory.instances(&slot.service).iter();
            instances.find(|it| it.epoch == migration.target && it.health != Health::Inactive)?;
            let lost = Lost::Refused(vec![MoveCause::Undo.to_string()]);
            let planned = PlannedMove {
                source: Some(migration.target),
                to: migration.from.clone(),
                reason: Reason::Undo,
                decision: Decision {
                    others: [(migration.to.clone(), lost)].into(),
                    ..Decision::without_search(migration.from.clone())
                },
                since_ms: 0,
            };
            Some((slot.clone(), planned))
        },
    );
    let plan = PlanMoves {
        application: state.spec.name.clone(),
        generation: state.generation,
        moves: back.collect(),
    };
    (!plan.moves.is_empty()).then(|| Command::PlanMoves(Box::new(plan)))
}
