//! Keeps the calls that leave a troubled backend from overloading the others.
//!
//! A backend always gets the flows that their policy gives it. Of those that feedback diverts, it takes a share that follows its
//! *headroom*; the rest stay where the policy put them. The headroom falls when its calls wait for long, before callers give up,
//! and grows slowly, as a congestion window does. A service without any is thus balanced as if there were no feedback.

use std::{collections::BTreeMap, time::Duration};

use super::{Observed, track};

/// Above this headroom, slots may divert flows too, which no backend can decline.
pub(super) const AMPLE: f64 = 0.9;
/// A wait beyond the usual one that is still far from most callers' timeouts.
const TOLERATED: Duration = Duration::from_millis(150);
/// The baseline rises slowly, so that a growing queue does not take it along ...
const BASELINE_GAIN: f64 = 0.01;
/// ... unless callers sit through waits of this length, and none has given up for the second time.
const PATIENT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
/// A backend is strained if this share of its recent calls waited for too long.
const STRAINED: f64 = 1.0 / 3.0;
/// The growth of the headroom in a step without calls, with some, and with many that did not wait.
const IDLE_GROWTH: f64 = 0.01;
const GROWTH: f64 = 0.05;
const QUICK_GROWTH: f64 = 0.3;
const BACKOFF: f64 = 0.2;

#[derive(Debug, Default)]
pub(super) struct Headrooms {
    strains: BTreeMap<u128, Strain>,
    /// The service's usual wait when it had no queues.
    baseline: Option<Duration>,
    abandoned: Option<Duration>,
}

#[derive(Debug, Default)]
struct Strain {
    /// The share of its recent calls that waited for too long.
    slow: f64,
    /// One minus its headroom.
    declines: f64,
}

impl Headrooms {
    /// The headroom of each of `backends`, from 0 to 1.
    pub(super) fn step(
        &mut self,
        backends: &[Observed],
        usual: Option<Duration>,
        now: Duration,
    ) -> Vec<f64> {
        track(&mut self.strains, backends);
        if backends
            .iter()
            .any(|it| it.sample.abandoned > it.sample.answered() / 10)
        {
            self.abandoned = Some(now);
        }
        self.baseline = usual.map(|usual| {
            let is_patient =
                usual >= PATIENT.0 && self.abandoned.is_none_or(|it| now >= it + PATIENT.1);
            let before = self
                .baseline
                .filter(|_| !is_patient)
                .unwrap_or(usual)
                .min(usual);
            before + usual.saturating_sub(before).mul_f64(BASELINE_GAIN)
        });
        // Until the first response, only failures tell.
        let baseline = self.baseline.unwrap_or(PATIENT.0);
        let each = backends.iter().map(|it| {
            self.strains
                .entry(it.identity)
                .or_default()
                .step(it, baseline)
        });
        each.collect()
    }
}

impl Strain {
    fn step(&mut self, backend: &Observed, baseline: Duration) -> f64 {
        let (sample, usual) = (&backend.sample, baseline + backend.distance);
        let tolerated = usual + TOLERATED;
        let waiting = sample.overdue.len() as u64 + sample.retried;
        let slow = sample.slower_than(tolerated).max(sample.abandoned) + waiting;
        let calls = (sample.timed() + sample.untimed + waiting) as f64;
        self.slow = (slow as f64 + self.slow) / (calls + 1.0);
        // By Little's law, a queue shows before its calls end. A handshake takes up to three round trips.
        let room = calls * (tolerated + 3 * backend.distance).as_secs_f64();
        let is_queued = f64::from(backend.waiting) > room + 2.0 * room.sqrt() + 2.0;
        let headroom = 1.0 - self.declines;
        let headroom = if calls == 0.0 {
            headroom + IDLE_GROWTH
        } else if is_queued || self.slow >= STRAINED {
            headroom * BACKOFF
        } else if slow == 0 && sample.slower_than(usual + TOLERATED / 10) == 0 {
            headroom + (calls * IDLE_GROWTH).clamp(GROWTH, QUICK_GROWTH)
        } else {
            headroom + GROWTH
        };
        self.declines = (1.0 - headroom).max(0.0);
        1.0 - self.declines
    }
}
