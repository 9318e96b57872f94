//! The leader's loop over usage: each interval it measures, scales, undoes harmful moves, judges waves, books and records events.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use control_model::{name::AppName, usage::INTERVAL};
use control_planner::{
    autoscale::{Autoscaler, Now},
    fleets::Waves,
    health::Evidence,
    ledger::{Account, Rates},
    measured::{Demands, Inventory, NetworkLoad, Readings, Regressions, Sampler, Smoother},
};
use control_raft::pieces;
use control_state::{command::Command, fleets::FleetStep, mode::Mode};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::collect;
use crate::{
    ask::{Answer, Ask, AskError},
    health::Rota,
    lead::Lead,
    records::{Learnt, Records},
    usage_state::{Batch, Live, lock},
};

/// The interval while no cluster reports usage, when only the ledger has work.
const IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// After a step this long, the next is left out. The autoscaler's patterns need half of the samples.
const LONG_STEP: Duration = Duration::from_secs(1);
/// The slots that are copied under one hold of the replica's lock.
const SLOTS_AT_ONCE: usize = 2_048;

#[derive(Debug)]
struct Monitor {
    smoother: Smoother,
    autoscaler: Autoscaler,
    regressions: Regressions,
    waves: Waves,
    demands: Demands,
    sampler: Sampler,
    rota: Rota,
    live: Arc<Live>,
    learnt: Arc<Learnt>,
}

impl Monitor {
    fn resume(records: &Records, now_ms: u64) -> Self {
        let learnt = records.learnt.clone();
        let (regressions, waves) = records.baselines.resume(now_ms);
        Self {
            smoother: Smoother::resume(learnt.measurements.clone()),
            autoscaler: Autoscaler::resume(learnt.patterns.clone()),
            regressions,
            waves,
            demands: Demands::default(),
            sampler: Sampler::default(),
            rota: Rota::default(),
            live: Arc::default(),
            learnt,
        }
    }

    fn step(&mut self, inventory: &Inventory, reports: &Batch, now: Now) -> (Vec<Command>, Rates) {
        let reports = reports.iter().map(|(cluster, usage)| (cluster, &**usage));
        let readings = Readings::of(inventory, reports.clone());
        self.demands = self.demands.next(inventory, &readings);
        let mut loads = self.live.loads.next(inventory, &readings, &self.demands);
        let decisions = self.autoscaler.step(inventory, &self.demands, now);
        decisions.mark_saturated(&mut loads);
        // First, because scaling down may remove a slot that they name.
        let mut commands = self.regressions.step(inventory, &loads);
        commands.extend(decisions.commands);

        let mut learnt = Learnt {
            changed_ms: self.learnt.changed_ms,
            measurements: self.smoother.step(inventory, &readings),
            patterns: self.autoscaler.patterns().clone(),
            origins: self.learnt.origins.clone(),
        };
        learnt.origins.update(inventory);
        let rates = Rates::of(inventory, &loads, &learnt.origins);
        if learnt != *self.learnt {
            learnt.changed_ms = now.unix_ms.max(learnt.changed_ms.saturating_add(1));
            self.learnt = Arc::new(learnt);
        }
        self.live = Arc::new(Live {
            loads,
            autoscalers: decisions.statuses,
            network: NetworkLoad::of(inventory, &readings, reports),
            calls: readings.calls,
            instances: readings.instances,
            unwell: None,
        });
        (commands, rates)
    }
}

/// Runs for one leadership.
pub(super) async fn run(lead: &Lead) {
    collect(lead).await;
    let resume = || Monitor::resume(&lock(&lead.usage.records), lead.clock.now_ms());
    let (mut monitor, started) = (resume(), Instant::now());
    let mut tick = interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut idle_until = started;
    loop {
        let at = tick.tick().await;
        let measurements = lead.measurements();
        *lock(&lead.usage.planning) = Some(measurements);
        let slowdown = lead.slowdown();
        let reports = lock(&lead.usage.inbox).current(slowdown);
        let has_rollout =
            (lead.replica).read(|base| base.fleets().values().any(|it| it.rollout.is_some()));
        let is_idle = reports.is_empty() && at < idle_until && !has_rollout;
        if !lead.leads() || !lead.has_majority() || is_idle {
            continue;
        }
        if reports.is_empty() {
            idle_until = at + IDLE_INTERVAL;
        }
        let now = Now {
            elapsed_ms: u64::try_from((at - started).as_millis()).unwrap_or(u64::MAX),
            unix_ms: lead.clock.now_ms(),
        };
        let (replica, log_now_ms) = (lead.replica.clone(), lead.log_now_ms());
        let mut records = lock(&lead.usage.records).clone();
        let stepped = lead.workers.work(move || {
            let mut inventory =
                replica.read_long(|base| Inventory::without_instances(base, log_now_ms));
            let mut add =
                |first| replica.read(|it| inventory.add_instances(it, first, SLOTS_AT_ONCE));
            let mut next = add(None);
            while next.is_some() {
                next = add(next);
            }
            let (mut commands, rates) = monitor.step(&inventory, &reports, now);
            // A wave must not use up its pause while no calls are reported.
            commands.extend(replica.read_long(|base| match Mode::of(base) {
                Mode::Normal => monitor.waves.step(base, &monitor.live.calls, log_now_ms),
                _ => Vec::new(),
            }));
            let booked = records.ledger.book(&rates, now.unix_ms);
            let measured = (&monitor.live.calls, &monitor.live.instances);
            let evidence = Evidence {
                history: records.events.history(),
                measurements: &monitor.learnt.measurements,
                calls: Some(&monitor.live.calls),
            };
            let health = monitor.rota.judge(&replica, &evidence, log_now_ms);
            let baseline = records.events.baseline();
            let found =
                replica.read_long(|base| baseline.observe(base, measured, &health, now.unix_ms));
            Arc::make_mut(&mut monitor.live).unwell = monitor.rota.unwell(&health);
            if let Some(events) = records.events.with(found, now.unix_ms) {
                records.events = Arc::new(events);
            }
            if !reports.is_empty() {
                records
                    .calls
                    .merge(monitor.sampler.add(&monitor.live.calls, now.unix_ms));
            }
            records.calls.expire(now.unix_ms);
            let (moves, waves) = (&monitor.regressions, &monitor.waves);
            if let Some(baselines) = records.baselines.next(moves, waves, now.unix_ms) {
                records.baselines = Arc::new(baselines);
            }
            (monitor, records, booked, commands)
        });
        let begun = Instant::now();
        let Some((next, records, booked, commands)) = stepped.await else {
            monitor = resume();
            continue;
        };
        monitor = next;
        let learnt = monitor.learnt.clone();
        *lock(&lead.usage.records) = Records { learnt, ..records };
        *lock(&lead.usage.live) = monitor.live.clone();
        count(&mut lock(&lead.usage.booked), booked);
        if begun.elapsed() >= LONG_STEP {
            tick.reset_at(begun + 2 * INTERVAL);
        }
        scale(lead, commands).await;
    }
}

/// Adds an entry to the counters, which forget the applications that it does not name.
fn count(counters: &mut BTreeMap<AppName, Account>, mut entry: BTreeMap<AppName, Account>) {
    for (app, account) in &mut entry {
        *account += counters.get(app).copied().unwrap_or_default();
    }
    *counters = entry;
}

/// Proposes a step's commands. The next step decides anew about those that fail.
async fn scale(lead: &Lead, commands: Vec<Command>) {
    for commands in pieces(commands) {
        let done = match lead.answer(Ask::Propose(commands.clone())).await {
            Ok(Answer::Done(done)) => done,
            Ok(_) | Err(AskError::BelowFloor | AskError::Relearning) => return,
            Err(error) => {
                tracing::warn!(
                    %error,
                    help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                    "failed to commit the autoscaler's decisions to the Raft log"
                );
                return;
            }
        };
        for (command, outcome) in commands.iter().zip(&done.outcomes) {
            if let (Command::PlanMoves(plan), Ok(_)) = (command, outcome) {
                tracing::warn!(
                    application = %plan.application,
                    help = "if it repeats, constrain the service; see placement-rules.md",
                    "undoing moves that made calls slower or fail"
                );
            }
            if let (
                Command::Fleet {
                    fleet,
                    step: FleetStep::Condemn(reason),
                    ..
                },
                Ok(_),
            ) = (command, outcome)
            {
                tracing::warn!(%fleet, reason, "undoing a fleet's revision");
            }
            if let Command::Autoscale {
                service,
                from,
                replicas,
                ..
            } = command
            {
                match outcome {
                    Ok(_) => tracing::info!(%service, from, to = replicas, "autoscaled a service"),
                    Err(refusal) => tracing::debug!(%service, %refusal, "autoscaling was refused"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use control_model::placement::{AppMeasurements, Measurements};

    use super::*;
    use crate::fixture::base;

    #[test]
    fn a_change_is_newer_than_what_was_inherited_even_if_the_clock_is_behind() {
        let gone = AppMeasurements {
            cpu_milli: [("web".parse().unwrap(), 100)].into(),
            ..AppMeasurements::default()
        };
        let applications = [("a/gone".parse().unwrap(), Arc::new(gone))].into();
        let learnt = Arc::new(Learnt {
            changed_ms: 9_000,
            measurements: Arc::new(Measurements {
                applications,
                ..Measurements::default()
            }),
            ..Learnt::default()
        });
        let records = Records {
            learnt,
            ..Records::default()
        };
        let mut monitor = Monitor::resume(&records, 0);
        let inventory = Inventory::of(&base(), 0);
        for unix_ms in [1_000, 20_000] {
            monitor.step(
                &inventory,
                &Vec::new(),
                Now {
                    elapsed_ms: 0,
                    unix_ms,
                },
            );
            assert_eq!(monitor.learnt.changed_ms, 9_001);
            assert!(monitor.learnt.measurements.is_empty());
        }
    }
}
