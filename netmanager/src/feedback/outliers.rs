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
//! A late or abandoned call counts half, and only while the backend's silence is unusual. Long polls, one-way flows and a
//! service that is slow everywhere are thus no outliers. Peers that fail themselves are no standard while another does not.
//!
//! An ejection diverts all of a backend's flows, so it lasts only while a peer has [headroom](super::headroom). On trial, a
//! backend keeps the flows that no other takes.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::call::LIMIT_UNIT;
use netmanager_api::table::Ejection;

use super::{Ejects, Observed, Sample, Verdict, track};

/// A backend that is like its peers reaches this score about once in e^12, or 160,000, failures.
const EJECT: f64 = 12.0;
/// Above this score a backend is on trial. It returns from an ejection one failure short of the next.
const TRIAL: f64 = 7.0;
/// From this score, a further trial is about one flow a second.
const SUSPECT: f64 = 10.0;
/// Silence counts as this many failures in a step at most, so that the peers have time to show the same.
const MAX_SILENCE: f64 = 1.25;
/// A score falls by this much in a step, so that rare failures do not add up.
const FADE: f64 = 0.05;
/// Peers count as failing at least this often.
const MIN_FAILURE_RATE: f64 = 0.02;
/// A backend that fails this often is no better than an outlier.
const PANIC_RATE: f64 = 0.75;
/// Lost SYNs count from this failure rate.
const LOSSY_RATE: f64 = 0.25;
/// A backend that fails this much more often than its peers is capped.
const CAP_RATE: f64 = 0.1;
/// An ejection begins only above this headroom of the peers, and ends below the second.
const HEADROOM: (f64, f64) = (super::headroom::AMPLE, 0.5);
/// A backend with this failure rate serves next to nothing.
const ALL_FAIL_RATE: f64 = 0.95;
/// The weight of the past in a backend's failure rate, per flow.
const MEMORY: f64 = 0.75;
const LONG_MEMORY: f64 = 0.97;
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
    /// The share of failed or late flows, over more flows than `rate`.
    long_rate: f64,
    /// The cause of its latest failures.
    cause: Option<Ejection>,
    ejected_until: Option<Duration>,
    /// True if its score has called for an ejection since it was last healthy.
    has_failed_trial: bool,
    /// The failure rate of its peers when it was ejected.
    peers_before: f64,
    /// The length of its last ejection, and its end.
    last: (Duration, Duration),
}

/// The other inputs of a step. The slices are in the order of its backends.
pub(super) struct Findings<'a> {
    pub(super) headrooms: &'a [f64],
    pub(super) silences: &'a [bool],
    pub(super) timeout: Duration,
    pub(super) ejects: Ejects,
    /// The service's new flows per step.
    pub(super) rate: f64,
}

/// Sums over the backends that are not ejected.
#[derive(Clone, Copy, Default)]
struct Peers {
    /// Those whose failure rate is known and below [`PANIC_RATE`], and the sum of their rates.
    working: f64,
    rates: f64,
    untried: f64,
    /// The sum over both.
    headrooms: f64,
}

impl Peers {
    fn of(record: &Record, headroom: f64, now: Duration) -> Self {
        let usable = Self {
            headrooms: headroom,
            ..Self::default()
        };
        match record.peer_rate(now) {
            None if !record.is_ejected() && record.score <= TRIAL => Self {
                untried: 1.0,
                ..usable
            },
            Some(rates) if rates < PANIC_RATE => Self {
                working: 1.0,
                rates: rates.max(record.long_rate),
                ..usable
            },
            _ => Self::default(),
        }
    }

    fn plus(self, other: Self, weight: f64) -> Self {
        Self {
            working: self.working + weight * other.working,
            rates: self.rates + weight * other.rates,
            untried: self.untried + weight * other.untried,
            headrooms: self.headrooms + weight * other.headrooms,
        }
    }

    /// `None` if only untried ones may work.
    fn rate(self) -> Option<f64> {
        match self.working > 0.0 {
            true => Some(self.rates / self.working),
            false => (self.untried == 0.0).then_some(1.0),
        }
    }

    fn headroom(self) -> f64 {
        self.headrooms / (self.working + self.untried).max(1.0)
    }
}

impl Outliers {
    pub(super) fn step(
        &mut self,
        backends: &[Observed],
        findings: &Findings<'_>,
        now: Duration,
    ) -> Vec<Verdict> {
        track(&mut self.0, backends);
        let each = backends
            .iter()
            .zip(findings.headrooms)
            .map(|(backend, headroom)| {
                let record = self.record(backend);
                record.observe(&backend.sample, findings.timeout, now);
                Peers::of(record, *headroom, now)
            });
        let each: Vec<_> = each.collect();
        let all = each
            .iter()
            .fold(Peers::default(), |sum, it| sum.plus(*it, 1.0));
        let mut ejected = self.0.values().filter(|it| it.is_ejected()).count();
        let mut verdicts = Vec::new();
        for ((backend, own), is_unusual) in backends.iter().zip(each).zip(findings.silences) {
            let (record, sample, peers) =
                (self.record(backend), &backend.sample, all.plus(own, -1.0));
            if findings.ejects == Ejects::Nothing {
                (record.ejected_until, record.score) = (None, 0.0);
            } else if let Some(until) = record.ejected_until {
                let is_harmful = peers.rate() > Some(2.0 * record.peers_before + MIN_FAILURE_RATE);
                let has_woken = record.cause == Some(Ejection::Silent) && sample.has_response();
                if now >= until
                    || has_woken
                    || is_harmful
                    || peers.headroom() < HEADROOM.1
                    || 2 * ejected > backends.len()
                {
                    record.begin_trial(now);
                    ejected -= 1;
                }
            } else {
                record.weigh(sample, peers.rate(), *is_unusual);
                let is_safe = match peers.rate() {
                    Some(usual) => {
                        usual <= MIN_FAILURE_RATE || record.peer_rate(now) >= Some(ALL_FAIL_RATE)
                    }
                    // A trial shows first whether untried peers do better, unless its callers would not heed one.
                    None => sample.repeated + sample.refused + sample.retried > 0,
                };
                if record.score >= EJECT
                    && is_safe
                    && peers.headroom() > HEADROOM.0
                    && 2 * (ejected + 1) <= backends.len()
                {
                    record.peers_before = peers.rate().unwrap_or(0.0);

                    record.eject(now);
                    ejected += 1;
                }
            }
            verdicts.push(record.verdict(peers, findings.rate / backends.len() as f64, now));
        }
        verdicts
    }

    fn record(&mut self, backend: &Observed) -> &mut Record {
        self.0.entry(backend.identity).or_default()
    }
}

/// The new flows that got a response, or the responses with a good status if those are more.
fn successes(sample: &Sample) -> u64 {
    sample.served.max(sample.with_status)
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
        let bad = (sample.refused + sample.dropped + sample.errors + sample.retried) as f64
            + 2.0 * sample.in_vain();
        let flows = bad + successes(sample).saturating_sub(sample.slower_than(timeout)) as f64;
        if flows > 0.0 {
            let (rate, before) = (bad / flows, self.rate.map(|it| it.0));
            let kept = before.map_or(0.0, |before| (before - rate) * MEMORY.powf(flows));
            self.rate = Some((rate + kept, now));
            self.long_rate = rate + (self.long_rate - rate) * LONG_MEMORY.powf(flows);
        } else if sample.answered() + sample.untimed > sample.slower_than(timeout) {
            // It has only kept flows.
            self.rate = Some((self.peer_rate(now).unwrap_or(0.0) * MEMORY, now));
            self.long_rate *= MEMORY;
        }
    }

    /// Adds a sample to the score.
    fn weigh(&mut self, sample: &Sample, peers: Option<f64>, is_unusual: bool) {
        // Callers that repeat or give up need no comparison, and may never try a peer.
        let is_silent = is_unusual && (peers.is_some() || sample.repeated + sample.abandoned > 0);
        // A server may drop or fail some requests by design, as nginx does with 444. Only its peers can tell, unless it fails all.
        let is_significant = peers.is_some() || self.rate.is_some_and(|it| it.0 >= ALL_FAIL_RATE);
        let [dropped, errors] =
            [sample.dropped, sample.errors].map(|it| it * u64::from(is_significant));
        // A backend whose accept queue overflows now and then is full, not broken.
        let is_alone = peers.is_some_and(|it| it < MIN_FAILURE_RATE / 10.0);
        let rate = self
            .rate
            .filter(|_| is_alone)
            .map_or(0.0, |it| it.0)
            .max(self.long_rate);
        let lost =
            sample.retried * u64::from(rate >= LOSSY_RATE || successes(sample) < sample.retried);
        let causes = [
            (
                if is_silent {
                    sample.in_vain().min(MAX_SILENCE)
                } else {
                    0.0
                },
                Ejection::Silent,
            ),
            (lost as f64, Ejection::Lossy),
            ((sample.refused + dropped) as f64, Ejection::Refusing),
            (errors as f64, Ejection::Erroring),
        ];
        let failures: f64 = causes.iter().map(|it| it.0).sum();
        if failures > 0.0 {
            let most = causes.iter().max_by(|a, b| a.0.total_cmp(&b.0));
            self.cause = most.map(|it| it.1);
        }
        let usual = peers.unwrap_or(0.0).clamp(MIN_FAILURE_RATE, 1.0);
        let ratio = f64::midpoint(1.0, usual) / usual;
        // Responses on kept flows refute silence, but not refusals.
        let kept =
            (sample.answered() + sample.untimed) * u64::from(self.cause == Some(Ejection::Silent));
        let evidence = failures * ratio.ln() - successes(sample).max(kept) as f64 * 2_f64.ln();
        self.score = (self.score + evidence - FADE).clamp(0.0, EJECT);
        self.has_failed_trial = self.score >= EJECT || self.has_failed_trial && self.score > TRIAL;
    }

    /// `flows` is a backend's equal share of the new flows in a step.
    fn verdict(&self, peers: Peers, flows: f64, now: Duration) -> Verdict {
        let rate = self
            .rate
            .filter(|it| now < it.1 + RATE_LIFETIME)
            .map_or(0.0, |it| it.0);
        let ejection = self.cause.filter(|_| self.is_ejected());
        Verdict {
            ejection,
            trial: match self.score {
                _ if ejection.is_some() => 0,
                ..=TRIAL => 0,
                score if score < SUSPECT || !self.has_failed_trial => LIMIT_UNIT / 4,
                _ => ((f64::from(LIMIT_UNIT) / flows) as u32).clamp(1, LIMIT_UNIT / 4),
            },
            is_capped: peers.rate().is_some_and(|usual| rate > usual + CAP_RATE),
            ..Verdict::default()
        }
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
        (self.rate, self.long_rate) = (None, 0.0);
        self.score = EJECT - 1.0;
    }
}
