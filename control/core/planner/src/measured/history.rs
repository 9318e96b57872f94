//! The calls to each service over the last hour. Users see them, and no decision reads them.

use std::{cmp::Reverse, collections::BTreeMap, mem, sync::Arc};

use control_model::{name::ServiceName, usage::ResponseSummary};
use serde::{Deserialize, Serialize};

use super::Calls;

pub const STEP_MS: u64 = 30_000;
pub const WINDOW_MS: u64 = 3_600_000;
/// A step keeps the busiest services, which bounds an hour to about 35 MB.
const MAX_SERVICES: usize = 2_000;
/// The steps that one lead sends another at a time.
const PAGE_STEPS: usize = 8;

type Step = BTreeMap<ServiceName, ResponseSummary>;

/// Steps by the Unix time of their start. Nothing was measured in a missing one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallSeries(BTreeMap<u64, Arc<Step>>);

impl CallSeries {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn last_ms(&self) -> u64 {
        self.0.keys().next_back().copied().unwrap_or(0)
    }

    /// A first page of the later steps.
    #[must_use]
    pub fn after(&self, last_ms: u64) -> Self {
        let later = self.0.range(last_ms.saturating_add(1)..).take(PAGE_STEPS);
        Self(later.map(|(at, it)| (*at, it.clone())).collect())
    }

    pub fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Drops the old steps, and those of a clock that was far ahead.
    pub fn expire(&mut self, now_ms: u64) {
        self.0
            .retain(|at_ms, _| at_ms.abs_diff(now_ms) <= WINDOW_MS);
    }

    pub fn of(&self, service: &ServiceName) -> impl Iterator<Item = (u64, ResponseSummary)> {
        self.0.iter().filter_map(move |(at_ms, step)| {
            let idle = (step.len() < MAX_SERVICES).then(ResponseSummary::default);
            Some((*at_ms, step.get(service).copied().or(idle)?))
        })
    }
}

/// Sums up the readings of one step: rates by their mean, and response times by their worst.
#[derive(Debug, Default)]
pub struct Sampler {
    start_ms: u64,
    readings: u64,
    sums: Step,
}

impl Sampler {
    /// Returns the step that has ended, if one has.
    pub fn add(&mut self, calls: &Calls, now_ms: u64) -> CallSeries {
        let (start_ms, mut ended) = (now_ms - now_ms % STEP_MS, CallSeries::default());
        if start_ms != self.start_ms && self.readings > 0 {
            ended
                .0
                .insert(self.start_ms, Arc::new(mem::take(self).finish()));
        }
        (self.start_ms, self.readings) = (start_ms, self.readings + 1);
        for (service, calls) in &calls.services {
            if let Some(it) = calls.responses {
                let sum = self.sums.entry(service.clone()).or_default();
                *sum = ResponseSummary {
                    milli_calls_s: sum.milli_calls_s.saturating_add(it.milli_calls_s),
                    milli_failures_s: sum.milli_failures_s.saturating_add(it.milli_failures_s),
                    milli_errors_s: sum.milli_errors_s.saturating_add(it.milli_errors_s),
                    milli_untimed_s: sum.milli_untimed_s.saturating_add(it.milli_untimed_s),
                    milli_opaque_s: sum.milli_opaque_s.saturating_add(it.milli_opaque_s),
                    median_us: sum.median_us.max(it.median_us),
                    p99_us: sum.p99_us.max(it.p99_us),
                };
            }
        }
        ended
    }

    fn finish(self) -> Step {
        let mut sums = Vec::from_iter(self.sums);
        sums.sort_by_key(|(_, it)| Reverse(it.milli_calls_s));
        sums.truncate(MAX_SERVICES);
        for (_, sum) in &mut sums {
            sum.milli_calls_s /= self.readings;
            sum.milli_failures_s /= self.readings;
            sum.milli_errors_s /= self.readings;
            sum.milli_untimed_s /= self.readings;
            sum.milli_opaque_s /= self.readings;
            sum.drop_partial_times();
        }
        sums.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measured::{ServiceCalls, fixture::of_shop};

    #[test]
    fn a_step_has_the_mean_rate_and_the_worst_time_and_lasts_an_hour() {
        let summary = |milli_calls_s, us| ResponseSummary {
            milli_calls_s,
            p99_us: Some(us),
            ..ResponseSummary::default()
        };
        let (mut sampler, mut series) = (Sampler::default(), CallSeries::default());
        for (at_ms, rate, us) in [
            (30_000, 10, 9),
            (35_000, 30, 1),
            (120_000, 5, 2),
            (150_000, 7, 7),
        ] {
            let mut calls = Calls::default();
            let responses = Some(summary(rate, us));
            calls.services.insert(
                of_shop("front"),
                ServiceCalls {
                    responses,
                    ..ServiceCalls::default()
                },
            );
            series.merge(sampler.add(&calls, at_ms));
        }
        let front = |series: &CallSeries| Vec::from_iter(series.of(&of_shop("front")));
        assert_eq!(
            front(&series),
            [(30_000, summary(20, 9)), (120_000, summary(5, 2))]
        );
        series.expire(WINDOW_MS + 60_000);
        assert_eq!(front(&series), [(120_000, summary(5, 2))]);
    }
}
