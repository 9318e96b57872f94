//! Outlier detection: ejects a backend whose new flows fail where those of its peers do not.
//!
//! ```text
//!  healthy <--score--> on trial --score--> ejected
//!                         ^--30 s, 60 s, ... 5 min--'
//! ```
//!
//! The score is a cumulative sum of log-likelihood ratios (E. S. Page, 1954) between "half of the flows that succeed at
//! its peers fail here" and "it is like its peers". Beside healthy peers, four refusals in a row eject a backend. If all
//! fail alike, a failure weighs nothing.
//!
//! Apart from UDP retries, only a flow's first call is evidence, because the balancer drew its backend; the calls on a kept connection say as
//! much about its client. A late or abandoned call counts half, and only while the backend answers nothing at all and its
//! peers are known to. Long polls, one-way flows and a service that is slow everywhere are thus no outliers.

use std::{collections::BTreeMap, time::Duration};

use netmanager_api::table::Ejection;

use super::{Observed, Sample, Verdict, track};

/// A backend that is like its peers reaches this score about once in e^12, or 160,000, failures.
const EJECT: f64 = 12.0;
/// Above this score a backend is on trial. It returns from an ejection one failure short of the next.
const TRIAL: f64 = 7.0;
/// Silence counts as this many failures in a step at most, so that the peers have time to show the same.
const MAX_SILENCE: f64 = 1.25;
/// A score falls by this much in a step, so that rare failures do not add up.
const FADE: f64 = 0.05;
/// Peers count as failing at least this often.
const MIN_FAILURE_RATE: f64 = 0.02;
/// Ejections end while the remaining backends fail this often: they are no better.
const PANIC_RATE: f64 = 0.75;
/// A backend with this failure rate serves next to nothing.
const ALL_FAIL_RATE: f64 = 0.95;
/// The weight of the past in a backend's failure rate, per flow.
const MEMORY: f64 = 0.75;
/// A failure rate is unknown after this time without a flow.
const RATE_LIFETIME: Duration = Duration::from_secs(60);
/// Envoy's `base_ejection_time` and `max_ejection_time`.
pub const BASE_EJECTION: Duration = Duration::from_secs(30);
const MAX_EJECTION: Duration = Duration::from_mins(5);

#[derive(Debug, Default)]
pub(super) struct Outliers(BTreeMap<u128, Record>);

#[derive(Debug, Default)]
struct Record {
    score: f64,
    /// The share of its recent flows that failed or were late, and the time of the last.
    rate: Option<(f64, Duration)>,
    /// The cause of its latest failures.
    cause: Option<Ejection>,
    ejected_until: Option<Duration>,
    /// The length of its last ejection, and its end.
    last: (Duration, Duration),
}

impl Outliers {
    pub(super) fn step(
        &mut self,
        backends: &[Observed],
        verdicts: &mut [Verdict],
        timeout: Duration,
        now: Duration,
    ) {
        track(&mut self.0, backends);
        for backend in backends {
            self.record(backend).observe(&backend.sample, timeout, now);
        }
        let rates: Vec<f64> = self.0.values().filter_map(|it| it.peer_rate(now)).collect();
        let sum: f64 = rates.iter().sum();
        let mut ejected = self.0.values().filter(|it| it.is_ejected()).count();
        for (backend, verdict) in backends.iter().zip(verdicts) {
            let record = self.record(backend);
            let own = record.peer_rate(now);
            let count = rates.len() - usize::from(own.is_some());
            let peers = (count > 0).then(|| (sum - own.unwrap_or(0.0)) / count as f64);
            if let Some(until) = record.ejected_until {
                let has_woken =
                    record.cause == Some(Ejection::Silent) && backend.sample.answered() > 0;
                let is_futile = peers.is_some_and(|rate| rate >= PANIC_RATE);
                if now >= until || has_woken || is_futile || 2 * ejected > backends.len() {
                    record.begin_trial(now);
                    ejected -= 1;
                }
            } else if record.weigh(&backend.sample, peers) && 2 * (ejected + 1) <= backends.len() {
                record.eject(now);
                ejected += 1;
            }
            verdict.ejection = record.cause.filter(|_| record.is_ejected());
            verdict.is_on_trial = record.score > TRIAL && !record.is_ejected();
        }
    }

    fn record(&mut self, backend: &Observed) -> &mut Record {
        self.0.entry(backend.identity).or_default()
    }
}

/// Half a failure for each flow that became overdue, for each that was abandoned, and for each repeated datagram.
fn late(sample: &Sample) -> f64 {
    (sample.overdue.len() as u64 + sample.abandoned + sample.repeated) as f64 / 2.0
}

impl Record {
    const fn is_ejected(&self) -> bool {
        self.ejected_until.is_some()
    }

    /// Its failure rate as a standard for the others.
    fn peer_rate(&self, now: Duration) -> Option<f64> {
        let (rate, at) = self.rate.filter(|_| !self.is_ejected())?;
        (now < at + RATE_LIFETIME).then_some(rate)
    }

    fn observe(&mut self, sample: &Sample, timeout: Duration, now: Duration) {
        let bad = (sample.refused + sample.dropped + sample.retried) as f64 + 2.0 * late(sample);
        let flows = bad + sample.served.saturating_sub(sample.slower_than(timeout)) as f64;
        if flows > 0.0 {
            let (rate, before) = (bad / flows, self.rate.map(|it| it.0));
            let kept = before.map_or(0.0, |before| (before - rate) * MEMORY.powf(flows));
            self.rate = Some((rate + kept, now));
        } else if sample.answered() > 0 && self.peer_rate(now).is_none() {
            // It has only kept flows.
            self.rate = Some((0.0, now));
        }
    }

    /// Adds a sample to the score; true if it calls for an ejection.
    fn weigh(&mut self, sample: &Sample, peers: Option<f64>) -> bool {
        let is_silent = sample.answered() == 0 && sample.served == 0 && peers.is_some();
        // A server may drop some requests by design, as nginx does with 444. Only its peers can tell, unless it drops all.
        let is_telling = peers.is_some() || self.rate.is_some_and(|it| it.0 >= ALL_FAIL_RATE);
        let dropped = if is_telling { sample.dropped } else { 0 };
        let causes = [
            (
                if is_silent {
                    late(sample).min(MAX_SILENCE)
                } else {
                    0.0
                },
                Ejection::Silent,
            ),
            (sample.retried as f64, Ejection::Lossy),
            ((sample.refused + dropped) as f64, Ejection::Refusing),
        ];
        let failures: f64 = causes.iter().map(|it| it.0).sum();
        if failures > 0.0 {
            let most = causes.iter().max_by(|a, b| a.0.total_cmp(&b.0));
            self.cause = most.map(|it| it.1);
        }
        let usual = peers.unwrap_or(0.0).clamp(MIN_FAILURE_RATE, 1.0);
        let ratio = f64::midpoint(1.0, usual) / usual;
        let evidence = failures * ratio.ln() - sample.served as f64 * 2_f64.ln();
        self.score = (self.score + evidence - FADE).clamp(0.0, EJECT);
        self.score >= EJECT && usual < PANIC_RATE
    }

    fn eject(&mut self, now: Duration) {
        let (length, ended) = self.last;
        // Time in service is credited, as in Envoy.
        let carried = length.saturating_sub(now.saturating_sub(ended));
        self.last.0 = (carried + BASE_EJECTION).min(MAX_EJECTION);
        self.ejected_until = Some(now + self.last.0);
    }

    fn begin_trial(&mut self, now: Duration) {
        self.ejected_until = None;
        self.last.1 = now;
        self.rate = None;
        self.score = EJECT - 1.0;
    }
}
