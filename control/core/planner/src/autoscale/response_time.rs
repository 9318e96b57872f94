//! Finds the replicas that meet a target for the median response time.
//!
//! Response time is not proportional to load: it is flat while replicas have room, steep near saturation and flat again
//! at the callers' timeouts, and much of it may be a dependency's or the network's. So the tuner experiments.
//!
//! | The service is | The tuner |
//! |---|---|
//! | slow | adds replicas, waits for their effect, and repeats |
//! | slow where no more can be added, or be of use | returns to the fewest that did as well, and takes that time as the floor |
//! | fast | follows the calls down, and tries a fifth less, but never near a rate per instance that was slow |
//!
//! Its result passes through the [`Scaler`](super::Scaler), whose five minutes separate the steps down.

use std::collections::VecDeque;

use control_model::{goal::Autoscale, usage::INTERVAL};

use super::scaler::{Metric, Signal};
use crate::{
    measured::{Demand, failing_percent},
    plan::STARTING_MS,
};

#[cfg(test)]
mod tests;

/// Reports cover up to 15 s, and the old replicas' queues must drain.
const SETTLE_MS: u64 = 20_000;
/// The next step waits this long for the replicas of the last.
const START_TIMEOUT_MS: u64 = 120_000;
/// The fewest and the most samples behind a step. A verdict on all steps takes twice as many.
const MIN_SAMPLES: usize = 3;
const MAX_SAMPLES: usize = 12;
/// The calls behind a step, if those samples have as many. Their median is then good to about 7 %.
const CALLS: u64 = 400;
/// The time for which a failed experiment is not repeated.
const MEMORY_MS: u64 = 6 * 3_600_000;
/// A service without responses is idle below one call per second; above, their times are not measured.
const IDLE_MILLI_CALLS_S: u64 = 1_000;

/// The service's behaviour at one number of replicas.
#[derive(Clone, Copy, Debug)]
struct Sample {
    replicas: u32,
    median_us: u64,
    milli_calls_s: u64,
    /// The calls that did not fail.
    milli_answers_s: u64,
}

impl Sample {
    /// Thousandths of a call per second and instance.
    fn rate(&self) -> u64 {
        self.milli_calls_s / u64::from(self.replicas.max(1))
    }

    /// True if there are fewer than two replicas for each call in flight. Otherwise most calls find theirs idle.
    fn has_queues(&self) -> bool {
        u64::from(self.replicas) * 500 < milli_in_flight(self.milli_calls_s, self.median_us)
    }

    /// The replicas that take its calls at `rate` each; unlimited for 0.
    fn replicas_at(&self, rate: u64) -> u32 {
        let replicas = (rate > 0).then(|| self.milli_calls_s.div_ceil(rate));
        replicas.map_or(u32::MAX, count)
    }
}

/// A figure from a failed experiment.
#[derive(Clone, Copy, Debug)]
struct Lesson {
    value: u64,
    until_ms: u64,
}

impl Lesson {
    fn new(value: u64, now_ms: u64) -> Self {
        let until_ms = now_ms.saturating_add(MEMORY_MS);
        Self { value, until_ms }
    }
}

#[derive(Debug, Default)]
pub(super) struct ResponseTuner {
    generation: u64,
    replicas: u32,
    /// The time at which `replicas` changed.
    changed_ms: u64,
    /// The most that were ready since then.
    most_ready: u32,
    /// The time from which samples show the effect of those.
    settled_ms: u64,
    /// The latest ones at `replicas`, oldest first.
    samples: VecDeque<Sample>,
    /// The counts that were too slow since the service was last fast, rising.
    steps: Vec<Sample>,
    /// The highest rate per instance at which it was fast; 0 if it never was.
    fast_rate: u64,
    /// The lowest rate per instance at which it turned slow.
    slow_rate: Option<Lesson>,
    /// The response time that no number of replicas improved on.
    floor_us: Option<Lesson>,
    is_futile: bool,
}

impl ResponseTuner {
    /// Forgets everything when the goal changes: another version or target needs other experiments.
    pub(super) fn follow(&mut self, generation: u64) {
        if self.generation != generation {
            *self = Self {
                generation,
                ..Self::default()
            };
        }
    }

    /// True if the last signal missed the target, and more replicas are known not to help.
    pub(super) fn is_futile(&self) -> bool {
        self.is_futile
    }

    /// Takes one interval's measurements; `None` without a target for the response time.
    pub(super) fn signal(
        &mut self,
        goal: Autoscale,
        current: u32,
        demand: &Demand,
        now_ms: u64,
    ) -> Option<Signal> {
        let target_us = u64::from(goal.response_time?.as_us());
        self.advance(current, demand.ready, now_ms);
        let responses = demand.responses.unwrap_or_default();
        let needed = match responses.median_us {
            Some(median_us) => {
                // The median leaves out the errors, so the rate must too.
                let errors = responses.milli_errors_s;
                let milli_calls_s = demand
                    .milli_calls_without(errors)
                    .max(responses.milli_calls_s.saturating_sub(errors));
                if now_ms >= self.settled_ms {
                    self.samples.push_back(Sample {
                        replicas: current,
                        median_us,
                        milli_calls_s,
                        milli_answers_s: responses
                            .milli_calls_s
                            .saturating_sub(responses.milli_failures_s),
                    });
                }
                if self.samples.len() > 2 * MAX_SAMPLES {
                    self.samples.pop_front();
                }
                // Four replicas for each call in flight are ample. The median would miss the work of a slow minority.
                let in_flight =
                    milli_in_flight(milli_calls_s, responses.p99_us.unwrap_or(u64::MAX));
                let ample = count(in_flight.div_ceil(250));
                Some(self.decide(goal.max, target_us, now_ms).min(ample))
            }
            None => {
                self.samples.clear();
                let milli_calls_s = demand.milli_calls_s.max(responses.milli_calls_s);
                (milli_calls_s < IDLE_MILLI_CALLS_S).then_some(0)
            }
        };
        let median_us = responses.median_us.unwrap_or(0);
        self.is_futile =
            self.floor_us.is_some() && self.steps.is_empty() && median_us > percent(target_us, 110);
        // A service that sheds its excess is fast without having room.
        let may_shed = median_us <= target_us && failing_percent(responses).is_some();
        let is_complete = needed.is_some() && !demand.lacks_calls && !may_shed;
        let least = if is_complete { 0 } else { current };
        Some(Signal {
            metric: Metric::ResponseTime,
            total: median_us,
            instances: 1,
            hundred_targets: u128::from(target_us) * 100,
            is_complete,
            needed: Some(needed.unwrap_or(0).max(least)),
        })
    }

    /// Drops the samples of another number of replicas, and the lessons that have expired.
    fn advance(&mut self, replicas: u32, ready: u32, now_ms: u64) {
        if replicas != self.replicas {
            // Fewer replicas show their effect at once.
            self.most_ready = if replicas < self.replicas {
                replicas
            } else {
                0
            };
            (self.replicas, self.changed_ms) = (replicas, now_ms);
            self.samples.clear();
        }
        if ready > self.most_ready {
            (self.most_ready, self.settled_ms) = (ready, now_ms.saturating_add(SETTLE_MS));
            self.samples.clear();
        }
        for lesson in [&mut self.slow_rate, &mut self.floor_us] {
            lesson.take_if(|it| now_ms >= it.until_ms);
        }
    }

    /// The mean of the last `length` samples, if there are as many.
    fn mean(&self, length: usize) -> Option<Sample> {
        let last = self
            .samples
            .range(self.samples.len().checked_sub(length)?..);
        let mean = |of: fn(&Sample) -> u64| last.clone().map(|it| of(it) / length as u64).sum();
        Some(Sample {
            replicas: self.replicas,
            median_us: mean(|it| it.median_us),
            milli_calls_s: mean(|it| it.milli_calls_s),
            milli_answers_s: mean(|it| it.milli_answers_s),
        })
    }

    fn decide(&mut self, max: u32, target_us: u64, now_ms: u64) -> u32 {
        let Some(latest) = self.mean(MIN_SAMPLES) else {
            return self.replicas;
        };
        let aim_us = target_us.max(self.floor_us.map_or(0, |it| percent(it.value, 130)));
        let tolerated_us = percent(aim_us, 110);
        let milli_calls = latest.milli_calls_s.saturating_mul(INTERVAL.as_secs());
        let length =
            ((CALLS * 1_000 / milli_calls.max(1)) as usize).clamp(MIN_SAMPLES, MAX_SAMPLES);
        let stays_above = |limit_us| {
            self.samples
                .iter()
                .rev()
                .take(MIN_SAMPLES)
                .all(|it| it.median_us > limit_us)
        };
        let is_slow = stays_above(tolerated_us);
        // Twice the aim is no noise.
        let Some(now) = stays_above(2 * aim_us)
            .then_some(latest)
            .or(self.mean(length))
        else {
            return self.replicas;
        };
        if now.median_us <= tolerated_us {
            if let Some(long) = self.mean(2 * length).filter(|it| it.median_us <= aim_us) {
                // The service has become faster.
                self.floor_us.take_if(|it| long.median_us < it.value / 2);
                self.slow_rate
                    .take_if(|it| long.rate() > percent(it.value, 150));
            }
            self.steps.clear();
            return self.fewer(now, aim_us);
        }
        if !is_slow || self.awaits_replicas(START_TIMEOUT_MS, now_ms) {
            return self.replicas;
        }
        if self.steps.is_empty() {
            // Slowness comes with bursts, so its rate tends to be too high. A second time, the safe one was not safe.
            let rate = now.rate().min(self.safe_rate());
            self.slow_rate = Some(Lesson::new(rate, now_ms));
        }
        // A step under much more load says nothing about this one.
        let is_comparable = |it: &Sample| it.milli_calls_s <= percent(now.milli_calls_s, 150);
        self.steps
            .retain(|it| it.replicas < now.replicas && is_comparable(it));
        self.steps.push(now);
        if now.replicas < max && now.has_queues() {
            return self.more(now, aim_us).min(max);
        }
        match self.mean(2 * length) {
            Some(now) if !self.awaits_replicas(STARTING_MS, now_ms) => {
                self.conclude(now, target_us, now_ms)
            }
            _ => self.replicas,
        }
    }

    fn awaits_replicas(&self, timeout_ms: u64, now_ms: u64) -> bool {
        self.most_ready < self.replicas && now_ms.saturating_sub(self.changed_ms) < timeout_ms
    }

    /// The highest rate per instance that keeps a distance from the one that was slow.
    fn safe_rate(&self) -> u64 {
        self.slow_rate.map_or(u64::MAX, |it| percent(it.value, 85))
    }

    /// The next step up: in proportion to the excess, and at most twice as many.
    fn more(&self, now: Sample, aim_us: u64) -> u32 {
        let scaled = u64::from(now.replicas)
            .saturating_mul(now.median_us)
            .div_ceil(aim_us.max(1));
        let step = count(scaled).min(now.replicas.saturating_mul(2));
        // Near saturation the excess overstates the need, so the first step goes no further than what was enough before.
        match self.steps.len() {
            1 => step.min(now.replicas_at(self.fast_rate.min(self.safe_rate()))),
            _ => step,
        }
    }

    /// The replicas for a service that is fast enough.
    fn fewer(&mut self, now: Sample, aim_us: u64) -> u32 {
        if now.median_us > aim_us {
            return now.replicas;
        }
        self.fast_rate = self.fast_rate.max(now.rate());
        let mut replicas = now.replicas_at(self.fast_rate);
        if now.median_us <= percent(aim_us, 85) {
            replicas = replicas.min(now.replicas - now.replicas.div_ceil(5));
        }
        replicas
            .max(now.replicas_at(self.safe_rate()))
            .min(now.replicas)
    }

    /// Judges the steps once there is no further one. Asks for one more replica if the last were needed.
    fn conclude(&mut self, now: Sample, target_us: u64, now_ms: u64) -> u32 {
        let is_as_good = |it: &&Sample| {
            it.median_us <= percent(now.median_us, 125)
                && percent(it.milli_answers_s, 125) >= now.milli_answers_s
        };
        let earlier = &self.steps[..self.steps.len() - 1];
        let enough = earlier.iter().find(is_as_good).copied();
        let is_short = match (earlier.is_empty(), enough) {
            // It was fast with as many replicas, and the load has not gone.
            (true, _) => self.fast_rate > 0 && now.rate() > self.fast_rate / 2,
            (false, None) => true,
            // Timeouts hide the gain of a service whose load has outgrown all that it ever took.
            (false, Some(_)) => {
                (1..now.rate()).contains(&self.fast_rate) && now.median_us > 4 * target_us
            }
        };
        if is_short && now.has_queues() {
            return now.replicas.saturating_add(1);
        }
        let enough = enough.unwrap_or(now);
        // With a floor, this search may have begun with a step down, which must not be repeated.
        self.slow_rate = self.floor_us.and(self.slow_rate);
        // A floor that noise has broken was too low.
        let raised_us = self.floor_us.map_or(0, |it| percent(it.value, 120));
        let floor_us = now.median_us.max(enough.median_us).max(raised_us);
        self.floor_us = Some(Lesson::new(floor_us, now_ms));
        self.fast_rate = enough.rate();
        self.steps.clear();
        enough.replicas
    }
}

/// Thousandths of a call in flight, by Little's law.
fn milli_in_flight(milli_calls_s: u64, response_us: u64) -> u64 {
    milli_calls_s.saturating_mul(response_us) / 1_000_000
}

fn percent(value: u64, percent: u64) -> u64 {
    value.saturating_mul(percent) / 100
}

fn count(replicas: u64) -> u32 {
    u32::try_from(replicas).unwrap_or(u32::MAX)
}
