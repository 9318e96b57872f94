//! The algorithm of Kubernetes' HorizontalPodAutoscaler, for one service.
//!
//! ```text
//!  replicas = ceil(total load / target per instance), unless the load is within 10 % of the target
//! ```
//!
//! Instances without a reading count as idle when scaling up, so replicas that are still starting are not ordered twice.

use std::collections::VecDeque;

use control_model::goal::{self, Autoscale};
use serde::{Deserialize, Serialize};

use super::{Prediction, Reason, Status};
use crate::measured::Demand;

// The HPA's defaults.
const TOLERANCE_PERCENT: u128 = 10;
const STABILISATION_MS: u64 = 300_000;
/// In this period the count may double, or grow by [`UP_REPLICAS`] if that is more.
const UP_PERIOD_MS: u64 = 15_000;
const UP_REPLICAS: u32 = 4;

/// A longer pause between decisions, as when the leader had no majority, restarts the stabilisation.
const MAX_PAUSE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Metric {
    Calls,
    Cpu,
    ResponseTime,
}

/// One metric's load and target, in thousandths of a call per second or of a vCPU, or in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Signal {
    pub(super) metric: Metric,
    pub(super) total: u64,
    /// The instances that `total` is spread over.
    pub(super) instances: u32,
    /// A hundred times the target of one instance; not 0.
    pub(super) hundred_targets: u128,
    pub(super) is_complete: bool,
    /// The replicas that a metric needs which is not proportional to the load.
    pub(super) needed: Option<u32>,
}

impl Signal {
    /// The signals of a service's targets. Calls come first: unlike CPU use, no limit caps them, so they predict better.
    pub(super) fn all(goal: &goal::Service, demand: &Demand) -> Vec<Self> {
        let calls = goal
            .autoscale
            .and_then(|it| it.calls_per_instance)
            .map(|target| Self {
                metric: Metric::Calls,
                total: demand.milli_requests_s,
                instances: goal.replicas,
                hundred_targets: u128::from(target) * 100_000,
                is_complete: !demand.lacks_calls && demand.milli_doubtful_s() == 0,
                needed: None,
            });
        let cpu = goal
            .autoscale
            .and_then(|it| it.cpu_percent)
            .map(|percent| Self {
                metric: Metric::Cpu,
                total: demand.load_milli,
                instances: u32::try_from(demand.cpu_milli.len()).unwrap_or(u32::MAX),
                hundred_targets: u128::from(percent) * u128::from(goal.requests.cpu.as_milli()),
                is_complete: !demand.lacks_cpu && !demand.cpu_milli.is_empty(),
                needed: None,
            });
        let signals = calls.into_iter().chain(cpu);
        signals.filter(|it| it.hundred_targets > 0).collect()
    }

    pub(super) fn load_percent(&self) -> Option<u32> {
        let capacity = self.hundred_targets * u128::from(self.instances);
        let percent = (u128::from(self.total) * 10_000).checked_div(capacity)?;
        (self.is_complete || self.total > 0).then(|| u32::try_from(percent).unwrap_or(u32::MAX))
    }

    pub(super) fn replicas(&self, current: u32) -> u32 {
        if let Some(needed) = self.needed {
            return needed;
        }
        let load = u128::from(self.total) * 100;
        let needed = u32::try_from(load.div_ceil(self.hundred_targets)).unwrap_or(u32::MAX);
        let capacity = |instances: u32| self.hundred_targets * u128::from(instances);
        if load * 100 > capacity(self.instances.max(current)) * (100 + TOLERANCE_PERCENT) {
            needed
        } else if self.is_complete
            && load * 100 < capacity(self.instances) * (100 - TOLERANCE_PERCENT)
        {
            needed.min(current)
        } else {
            current
        }
    }

    /// The replicas that a forecast `total` would need.
    pub(super) fn replicas_for(&self, total: u64, current: u32) -> u32 {
        let expected = Self {
            total,
            instances: current,
            is_complete: true,
            ..*self
        };
        expected.replicas(current)
    }
}

/// Counts by time, oldest first.
#[derive(Debug, Default)]
struct Window(VecDeque<(u64, u32)>);

impl Window {
    /// Adds a count, and returns those of the last `length_ms`.
    fn push(&mut self, now_ms: u64, count: u32, length_ms: u64) -> impl Iterator<Item = u32> {
        self.0
            .retain(|(at_ms, _)| now_ms.saturating_sub(*at_ms) < length_ms);
        self.0.push_back((now_ms, count));
        self.0.iter().map(|(_, count)| *count)
    }
}

#[derive(Debug, Default)]
pub(super) struct Scaler {
    recommended: Window,
    seen: Window,
}

impl Scaler {
    pub(super) fn decide(
        &mut self,
        goal: Autoscale,
        current: u32,
        signals: &[Signal],
        prediction: Option<Prediction>,
        now_ms: u64,
    ) -> Status {
        let needed = signals.iter().map(|it| it.replicas(current)).max();
        let needed = needed.unwrap_or(current);
        let forecast = prediction
            .filter(|it| it.score.wins)
            .and_then(|it| it.replicas);
        let wanted = needed.max(forecast.unwrap_or(0));
        let bounded = wanted.min(goal.max).max(goal.min);

        let last = self.recommended.0.back();
        if last.is_none_or(|(at_ms, _)| now_ms.saturating_sub(*at_ms) > MAX_PAUSE_MS) {
            // The recent load is unknown, which is missing data too.
            self.recommended.0.push_back((now_ms, current));
        }
        let recent = self.recommended.push(now_ms, bounded, STABILISATION_MS);
        let floor = recent.fold(bounded, u32::max).min(current);
        let base = self
            .seen
            .push(now_ms, current, UP_PERIOD_MS)
            .fold(current, u32::min);
        let ceiling = base.saturating_add(base.max(UP_REPLICAS)).max(current);
        let desired = bounded.clamp(floor, ceiling).min(goal.max).max(goal.min);

        let is_complete = !signals.is_empty() && signals.iter().all(|it| it.is_complete);
        let reason = if desired < bounded {
            Reason::RateLimited
        } else if needed > goal.max {
            Reason::AtMaximum
        } else if desired > bounded {
            Reason::Stabilising
        } else if wanted > needed && wanted > goal.min {
            Reason::Forecast
        } else if desired > current {
            Reason::AboveTarget
        } else if !is_complete {
            Reason::MissingData
        } else if desired < current {
            Reason::BelowTarget
        } else if wanted < goal.min {
            Reason::AtMinimum
        } else {
            Reason::OnTarget
        };
        Status {
            current,
            desired,
            load_percent: signals.iter().filter_map(Signal::load_percent).max(),
            reason,
            prediction,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::autoscale::Score;

    const GOAL: Autoscale = Autoscale {
        min: 2,
        max: 40,
        cpu_percent: Some(100),
        calls_per_instance: None,
        response_time: None,
        predict: false,
    };

    /// A complete signal with a target of 100.
    fn signal(total: u64, instances: u32) -> Signal {
        Signal {
            metric: Metric::Cpu,
            total,
            instances,
            hundred_targets: 10_000,
            needed: None,
            is_complete: true,
        }
    }

    /// The decisions for one total per 5 s, each carried out at once.
    fn run(mut current: u32, totals: impl IntoIterator<Item = (u64, bool)>) -> Vec<Status> {
        let mut scaler = Scaler::default();
        let decide = |((total, is_complete), step): ((u64, bool), u64)| {
            let signal = Signal {
                is_complete,
                ..signal(total, current)
            };
            let status = scaler.decide(GOAL, current, &[signal], None, step * 5_000);
            current = status.desired;
            status
        };
        totals.into_iter().zip(0..).map(decide).collect()
    }

    #[test]
    fn the_formula_is_the_hpas() {
        for (total, measured, current, want, case) in [
            (2_000, 10, 10, 20, "twice the target"),
            (500, 10, 10, 5, "half the target"),
            (1_100, 10, 10, 10, "the upper tolerance"),
            (1_101, 10, 10, 12, "just above it"),
            (900, 10, 10, 10, "the lower tolerance"),
            (899, 10, 10, 9, "just below it"),
            (
                400,
                1,
                4,
                4,
                "the three that are starting will take the load",
            ),
            (600, 1, 4, 6, "they will not be enough"),
            (100, 2, 4, 1, "unready instances do not hold the count up"),
            (400, 6, 3, 3, "a low load never adds replicas"),
        ] {
            assert_eq!(signal(total, measured).replicas(current), want, "{case}");
        }
    }

    #[test]
    fn scaling_up_adds_four_or_doubles_every_15_seconds() {
        let statuses = run(2, [(100_000, true); 10]);
        let counts: Vec<_> = statuses.iter().map(|it| it.desired).collect();
        assert_eq!(counts, [6, 6, 6, 12, 12, 12, 24, 24, 24, 40]);
        assert_eq!(statuses[0].reason, Reason::RateLimited);
        assert_eq!(statuses[9].reason, Reason::AtMaximum);
    }

    #[test]
    fn a_new_scaler_waits_five_minutes_before_it_scales_down() {
        let statuses = run(10, [(0, true); 62]);
        let seen = |step: usize| (statuses[step].desired, statuses[step].reason);
        assert_eq!(seen(59), (10, Reason::Stabilising));
        assert_eq!(seen(60), (2, Reason::BelowTarget));
        assert_eq!(seen(61), (2, Reason::AtMinimum));
    }

    #[test]
    fn a_pause_is_no_proof_of_low_load() {
        let mut scaler = Scaler::default();
        for now_ms in [0, 2 * STABILISATION_MS] {
            assert_eq!(
                scaler
                    .decide(GOAL, 9, &[signal(0, 9)], None, now_ms)
                    .desired,
                9
            );
        }
    }

    #[test]
    fn incomplete_data_scales_up_and_never_down() {
        let last = run(10, [(0, false); 200])[199];
        assert_eq!(
            (last.desired, last.reason, last.load_percent),
            (10, Reason::MissingData, None)
        );
        assert_eq!(run(10, [(1_500, false)])[0].desired, 15);
    }

    #[test]
    fn the_target_that_needs_more_replicas_wins() {
        let signals = [signal(100, 4), signal(600, 4)];
        let status = Scaler::default().decide(GOAL, 4, &signals, None, 0);
        assert_eq!((status.desired, status.load_percent), (6, Some(150)));
    }

    #[test]
    fn a_forecast_counts_only_while_it_wins_and_only_upwards() {
        for (wins, replicas, want) in [
            (true, 8, (8, Reason::Forecast)),
            (false, 8, (6, Reason::AboveTarget)),
            (true, 2, (6, Reason::AboveTarget)),
        ] {
            let prediction = Prediction {
                score: Score {
                    wins,
                    ..Score::default()
                },
                replicas: Some(replicas),
            };
            let status = Scaler::default().decide(GOAL, 4, &[signal(600, 4)], Some(prediction), 0);
            assert_eq!((status.desired, status.reason), want);
        }
    }

    proptest! {
        #[test]
        fn the_count_stays_in_bounds_and_falls_only_after_five_complete_and_low_minutes(
            start in 2..=40_u32,
            runs in vec((0..6_000_u64, prop::bool::weighted(0.8), 1..90_usize), 1..8),
        ) {
            let totals = runs.iter().flat_map(|(total, is_complete, length)| vec![(*total, *is_complete); *length]);
            let totals: Vec<_> = totals.collect();
            let statuses = run(start, totals.clone());
            for (step, status) in statuses.iter().enumerate() {
                prop_assert!(GOAL.allows(status.desired));
                prop_assert!(status.desired <= (2 * status.current).max(status.current + 4));
                if status.desired < status.current {
                    prop_assert!(step >= 60);
                    for before in step - 59..=step {
                        let (total, is_complete) = totals[before];
                        // The count that missing data held may be the one that it falls to.
                        prop_assert!(is_complete || statuses[before].current <= status.desired);
                        prop_assert!(total <= u64::from(status.desired) * 110);
                    }
                }
            }
        }
    }
}
