//! Limits the calls that may wait at a backend whose queue costs more than the way to another.
//!
//! A backend's *target* is the service's usual response time, a margin, and the round trip to the nearest other backend
//! without a limit. While it is clearly above its target, its limit shrinks, and the kernel gives the excess to others.
//! The limit is a window, as in FAST TCP (Jin, Wei and Low, 2004): each response admits the next call, so the excess
//! follows the load at once, and this loop only has to find the window's size. With many calling nodes each has less
//! than one call waiting, and a limit below one admits that share of its flows.
//!
//! The *usual* time leaves out the network, and is the best that any backend has shown. It rises only when another backend
//! was tried and is as slow, so a slow database or a change of the requests spills no more than a few calls.
//!
//! A backend that answers at once where the others take their time may send errors that Weft cannot read. It is *hasty*: it
//! sets no standard, and is capped.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::{call::LIMIT_UNIT, histogram::floor_us};
use netmanager_api::table::policy::band_width_us;

use super::{Observed, Sample, Verdict, track};

/// A queue below this many seconds is none (CoDel's target, RFC 8289) ...
const MIN_QUEUE_S: f64 = 0.005;
/// ... nor is one below this share of the usual time, which is the width of the histogram's buckets.
const MARGIN: f64 = 0.25;
/// A queue that has a limit may cost only this share of the margin and the detour. Its slowest calls wait about three
/// times as long as its mean, and should be no worse off than those that leave.
const KNOWN_QUEUE: f64 = 1.0 / 3.0;
/// Earlier calls count as this many in a backend's recent mean, at most.
const RECENT_CALLS: f64 = 3.0;
/// The calls from which a backend's mean may lower the usual time.
const BLOCK_CALLS: f64 = 50.0;
/// A backend counts as tried for this long after a call.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(30);
/// A limit always admits this share of the flows, whose responses show when the queue is gone.
const MIN_LIMIT: f64 = 1.0 / 32.0;
/// At few calls it admits more, up to the first share, so that it gets about the second number each second.
const PROBES: (f64, f64) = (1.0 / 6.0, 1.0 / 3.0);
/// A backend is hasty if its share of hasty calls is this much above that of another.
const HASTY_SHARE: f64 = 0.24;
/// A call is hasty below this share of the usual time, and this many seconds.
const HASTY: (f64, f64) = (0.25, 0.015);
/// The growth of a limit in a step with responses on target, at most, and in a step without any.
const MAX_GROWTH: f64 = 1.25;
const IDLE_GROWTH: f64 = 1.01;
/// A limit below one call doubles after so many steps without a slow one.
const RECOVERY_STEPS: u32 = 2;
/// From this limit on it grows at the highest rate, since so many calls show a queue at once.
const WIDE: f64 = 16.0;
const LONG_CALL_S: f64 = 4.0;
/// A limit is lifted at this multiple of the calls that wait.
const LIFT: f64 = 4.0;
const MAX_SLOWNESS: f64 = 4.0;
/// The bounds of the wait after which a call is overdue, seconds.
const TIMEOUT_S: (f64, f64) = (1.0, 60.0);

/// A weighted set of times in seconds.
#[derive(Clone, Copy, Debug, Default)]
struct Times {
    count: f64,
    sum: f64,
    squares: f64,
}

impl Times {
    /// A sample's times without the round trip.
    fn of(sample: &Sample, distance: Duration) -> Self {
        let buckets = sample.times.iter().map(|(bucket, count)| {
            let bucket = usize::from(*bucket);
            let middle_us = floor_us(bucket).midpoint(floor_us(bucket + 1));
            (Duration::from_micros(middle_us), *count as f64)
        });
        let all = buckets.chain(sample.overdue.iter().map(|age| (*age, 1.0)));
        all.fold(Self::default(), |times, (time, count)| {
            let time = time.saturating_sub(distance).as_secs_f64();
            let one = Self {
                count: 1.0,
                sum: time,
                squares: time * time,
            };
            times.plus(one, count)
        })
    }

    fn plus(self, other: Self, weight: f64) -> Self {
        Self {
            count: self.count + weight * other.count,
            sum: self.sum + weight * other.sum,
            squares: self.squares + weight * other.squares,
        }
    }

    fn mean(self) -> f64 {
        self.sum / self.count
    }

    fn deviation(self) -> f64 {
        let variance = self.squares / self.count - self.mean().powi(2);
        variance.max(0.0).sqrt()
    }

    /// Two standard errors of the mean, for times that vary at least by `deviation`.
    fn error(self, deviation: f64) -> f64 {
        2.0 * self.deviation().max(deviation) / self.count.sqrt()
    }
}

/// The service's response time without queues and network, seconds.
#[derive(Clone, Copy, Debug, Default)]
struct Usual {
    mean: f64,
    deviation: f64,
}

impl Usual {
    /// Errs on the slow side.
    fn of(times: Times) -> Self {
        Self {
            mean: times.mean() + times.error(0.0) / 2.0,
            deviation: times.deviation(),
        }
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// The latest step's calls, with a few before them.
    recent: Times,
    /// The calls since the usual time last learnt from this backend.
    block: Times,
    sampled: Option<Duration>,
    /// Calls.
    limit: Option<f64>,
    /// Responses before this time may be of calls that the previous limit admitted.
    settles: Duration,
    /// The share of its recent calls that were hasty.
    haste: f64,
    is_hasty: bool,
    /// Its steps with calls since one was slow.
    timely: u32,
}

impl Queue {
    fn is_tried(&self, now: Duration) -> bool {
        self.sampled.is_some_and(|at| now < at + SAMPLE_LIFETIME)
    }

    /// Moves the limit towards the window at which the response time is `target`, in seconds with the round trip.
    fn adjust(&mut self, backend: &Observed, target: f64, usual: Usual, now: Duration) {
        if self.sampled != Some(now) {
            self.limit = self.limit.map(|limit| limit * IDLE_GROWTH);
            self.limit.take_if(|limit| *limit > LIFT);
            return;
        }
        let time = self.recent.mean() + backend.distance.as_secs_f64();
        // Little's law, with a step of one second.
        let rate = backend.sample.answered() as f64;
        let waiting = f64::from(backend.waiting).max(rate * time).max(1.0);
        // A limit acts on new flows, and a queue delays nearly all of them. Kept connections and a few slow requests
        // must not shrink it. A known queue needs less proof.
        let (sample, flows) = (&backend.sample, backend.sample.first_calls());
        let slow =
            sample.slower_than(Duration::from_secs_f64(target)) + sample.overdue.len() as u64;
        let quarters = self.limit.map_or(3, |_| 2);
        let calls = flows.max(sample.timed() + sample.overdue.len() as u64);
        let is_queue = flows > 0 && 4 * slow >= quarters * calls;
        let is_over = is_queue && time - self.recent.error(usual.deviation) > target;
        if !is_over {
            self.timely = if slow == 0 { self.timely + 1 } else { 0 };
            let growth = match self.limit {
                Some(..1.0) if self.timely >= RECOVERY_STEPS => 2.0,
                Some(WIDE..) if !is_queue || time < target => MAX_GROWTH,
                // So long a call lets few steps see a response.
                _ if time < target && time > LONG_CALL_S => MAX_GROWTH,
                _ => (target / time).sqrt().clamp(IDLE_GROWTH, MAX_GROWTH),
            };
            self.limit = self.limit.map(|limit| limit * growth);
            self.limit.take_if(|limit| *limit > LIFT * waiting);
        } else if now >= self.settles {
            self.timely = 0;
            let (before, ratio) = (self.limit.unwrap_or(f64::MAX).min(waiting), target / time);
            let window = (before * ratio).max(rate * target);
            let least = (before.min(1.0) * ratio.sqrt().max(0.7)).max(MIN_LIMIT);
            self.limit = Some(window.max(least).min(before));
            self.settles = now + Duration::from_secs_f64(time.min(TIMEOUT_S.1));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    queues: BTreeMap<u128, Queue>,
    usual: Option<Usual>,
    /// New flows per step, smoothed.
    pub(super) rate: f64,
    /// The lowest usual time of late, since queues everywhere raise that too.
    least_s: Option<f64>,
}

impl Queues {
    /// Sets the limits and the slowness of the backends that are not ejected.
    pub(super) fn step(&mut self, backends: &[Observed], verdicts: &mut [Verdict], now: Duration) {
        track(&mut self.queues, backends);
        let pairs = backends.iter().zip(verdicts);
        let mut pairs: Vec<_> = pairs.filter(|it| it.1.ejection.is_none()).collect();
        pairs.sort_by_key(|(backend, _)| backend.distance);
        let nearest_first: Vec<&Observed> = pairs.iter().map(|it| it.0).collect();
        self.learn(&nearest_first, now);
        let Some(usual) = self.usual.filter(|_| pairs.len() > 1) else {
            return;
        };
        let unlimited = nearest_first.iter();
        let unlimited = unlimited.filter(|it| self.queues[&it.identity].limit.is_none());
        let others: Vec<_> = unlimited.take(2).chain(nearest_first.last()).collect();
        let is_explored = self.is_explored(&nearest_first, now);
        let normal = (1.0 + MARGIN) * usual.mean + MIN_QUEUE_S;
        for (backend, verdict) in &mut pairs {
            let other = others.iter().find(|it| it.identity != backend.identity);
            let distance = other.map_or(backend.distance, |it| it.distance);
            // The other may be as slow just now, as when all get more calls.
            let elsewhere = other
                .map(|it| &self.queues[&it.identity])
                .filter(|it| it.sampled == Some(now));
            let elsewhere = elsewhere
                .filter(|_| is_explored)
                .map_or(0.0, |it| it.recent.mean());
            let queue = self.queues.entry(backend.identity).or_default();
            let detour = distance.saturating_sub(backend.distance).as_secs_f64();
            let allowance =
                (normal - usual.mean + detour) * queue.limit.map_or(1.0, |_| KNOWN_QUEUE);
            let target = usual.mean + backend.distance.as_secs_f64() + allowance;
            let target = queue
                .limit
                .map_or(target.max(2.0 * elsewhere - usual.mean), |_| target);
            queue.adjust(backend, target, usual, now);
            queue.limit = queue
                .limit
                .map(|it| it.max((PROBES.1 / self.rate).min(PROBES.0)));
            verdict.is_capped |= queue.is_hasty;
            let limit = queue.limit.map(|limit| limit * f64::from(LIMIT_UNIT));
            verdict.limit = limit.map_or(0, |limit| limit as u32);
            if queue.is_tried(now) {
                let least = queue.recent.mean() - queue.recent.error(usual.deviation);
                let halvings = (least / normal).max(1.0).log2();
                verdict.slowness = halvings.min(MAX_SLOWNESS) as u8;
            }
        }
    }

    /// Takes the samples into the backends' recent times and the usual one.
    fn learn(&mut self, nearest_first: &[&Observed], now: Duration) {
        let flows: u64 = nearest_first.iter().map(|it| it.sample.first_calls()).sum();
        self.rate += 0.2 * (flows as f64 - self.rate);
        self.find_hasty(nearest_first, now);
        for backend in nearest_first {
            let (sample, queue) = (&backend.sample, self.queues.entry(backend.identity));
            let (times, queue) = (Times::of(sample, backend.distance), queue.or_default());
            if times.count == 0.0 {
                continue;
            }
            let weight = (RECENT_CALLS / queue.recent.count).min(1.0);
            let weight = if queue.is_tried(now) { weight } else { 0.0 };
            queue.recent = times.plus(queue.recent, weight);
            queue.sampled = Some(now);
            if queue.is_hasty {
                continue;
            }
            queue.block = queue.block.plus(times, 1.0);
            let shown = if sample.abandoned > sample.answered() {
                // Callers give up, so anything may be better.
                Some(Usual {
                    mean: times.mean() / 4.0,
                    deviation: 0.0,
                })
            } else if queue.block.count >= BLOCK_CALLS {
                Some(Usual::of(std::mem::take(&mut queue.block)))
            } else {
                (self.usual.is_none() && sample.answered() > 0).then(|| Usual::of(times))
            };
            if let Some(shown) = shown.filter(|it| self.usual.is_none_or(|was| it.mean < was.mean))
            {
                self.usual = Some(shown);
            }
        }
        let queues = nearest_first.iter().map(|it| &self.queues[&it.identity]);
        let tried = queues.filter(|it| it.is_tried(now) && !it.is_hasty);
        if self.is_explored(nearest_first, now)
            && tried.clone().count() > 1
            && tried.clone().any(|it| it.sampled == Some(now))
        {
            let shown = tried.map(|it| Usual::of(it.recent));
            let best = shown.min_by(|a, b| a.mean.total_cmp(&b.mean));
            self.usual = best.map(|best| {
                let was = self.usual.unwrap_or(best);
                // A few fast calls prove less than a few slow ones everywhere.
                let gain = if best.mean > was.mean { 0.3 } else { 0.1 };
                Usual {
                    mean: was.mean + gain * (best.mean - was.mean),
                    deviation: was.deviation + gain * (best.deviation - was.deviation),
                }
            });
        }
    }

    /// False while only the nearest backends were tried, which may be slow together because they share a site.
    fn is_explored(&self, nearest_first: &[&Observed], now: Duration) -> bool {
        let nearest = nearest_first
            .first()
            .map_or(Duration::ZERO, |it| it.distance);
        let edge = nearest
            + Duration::from_micros(2 * u64::from(band_width_us(nearest.as_micros() as u32)));
        let mut farther = nearest_first
            .iter()
            .filter(|it| it.distance > edge)
            .peekable();
        farther.peek().is_none() || farther.any(|it| self.queues[&it.identity].is_tried(now))
    }

    fn find_hasty(&mut self, backends: &[&Observed], now: Duration) {
        let means = backends
            .iter()
            .filter(|it| it.sample.answered() > 0)
            .map(|it| Times::of(&it.sample, it.distance).mean());
        let Some(usual_s) = self
            .usual
            .map(|it| it.mean)
            .or_else(|| means.reduce(f64::max))
        else {
            return;
        };
        let least_s = self
            .least_s
            .map_or(usual_s, |it| usual_s.min(it * IDLE_GROWTH + 1e-4));
        self.least_s = Some(least_s);
        let limit = Duration::from_secs_f64((HASTY.0 * least_s).min(HASTY.1));
        for Observed {
            identity,
            sample,
            distance,
            waiting,
        } in backends
        {
            let queue = self.queues.entry(*identity).or_default();
            let quick = sample
                .faster_than(limit + *distance)
                .saturating_sub(sample.with_status);
            // A greeting may be all that a flow gets.
            let calls = sample.timed() + sample.untimed + sample.overdue.len() as u64;
            let unused = sample.served.saturating_sub(calls + u64::from(*waiting));
            queue.haste = ((quick + unused) as f64 + queue.haste * RECENT_CALLS)
                / ((sample.timed() + unused) as f64 + RECENT_CALLS);
        }
        let tried = backends.iter().map(|it| (it, &self.queues[&it.identity]));
        let tried = tried.filter(|(it, queue)| queue.is_tried(now) || it.sample.timed() > 0);
        // One whose callers give up is no standard.
        let tried = tried.filter(|(it, _)| it.sample.abandoned <= 2 * it.sample.answered() + 1);
        let least = tried.map(|it| it.1.haste).fold(1.0, f64::min);
        for queue in self.queues.values_mut() {
            queue.is_hasty = queue.haste > least + HASTY_SHARE;
        }
    }

    pub(super) fn is_hasty(&self, backend: &Observed) -> bool {
        self.queues
            .get(&backend.identity)
            .is_some_and(|it| it.is_hasty)
    }

    /// The time within which most calls are usually answered, without the round trip.
    pub(super) fn usual_wait(&self) -> Option<Duration> {
        self.usual
            .map(|it| Duration::from_secs_f64(it.mean + 2.0 * it.deviation))
    }

    pub(super) fn timeout(&self) -> Duration {
        let seconds = 2.0 * self.usual_wait().unwrap_or_default().as_secs_f64();
        Duration::from_secs_f64(seconds.clamp(TIMEOUT_S.0, TIMEOUT_S.1))
    }
}
