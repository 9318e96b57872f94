//! The calls of one kind in one site, before and during a wave.

use control_model::usage::{INTERVAL, ResponseSummary};
use serde::{Deserialize, Serialize};

pub(super) const SAMPLE_S: f64 = INTERVAL.as_secs_f64();
/// Per sample: a half-life of twelve minutes.
const DECAY: f64 = 0.995;
/// The standard deviation of the logarithm of one call's time, as it shows in a median.
pub(super) const TIME_SPREAD: f64 = 1.25;
/// In standard deviations. It is high because a wave is looked at every 5 s.
pub(super) const SIGNIFICANT: f64 = 3.2;
/// The significance that holds a wave, in standard deviations. It is lower because a hold ends nothing.
pub(super) const SUSPECT: f64 = 1.5;
/// The standard deviation of a share of failures that no change of the load explains.
const INCIDENT_SPREAD: f64 = 0.05;
/// The share of failed calls that is too high although there is nothing to compare it with.
pub(super) const PLAIN_FAILURES: f64 = 0.1;
/// The fewest calls of one site that are compared.
pub(super) const SITE_CALLS: f64 = 10.0;
/// One burst of calls shows in up to two samples.
const STEADY_SAMPLES: f64 = 2.5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tally {
    pub(super) calls: f64,
    failures: f64,
    /// The calls whose failures cannot be seen.
    pub(super) opaque: f64,
    timed: f64,
    /// The sum of the logarithm of the median, over the timed calls.
    log_us: f64,
    pub(super) samples: f64,
    /// The samples with calls.
    busy: f64,
    /// The sum of each sample's failures times their share.
    squares: f64,
}

impl Tally {
    fn of(sample: &ResponseSummary) -> Self {
        let count = |milli_s: u64| milli_s as f64 * SAMPLE_S / 1e3;
        let calls = count(sample.milli_calls_s);
        let failures = count(sample.milli_failures_s).min(calls);
        let timed = sample.median_us.map_or(0.0, |_| calls);
        Self {
            calls,
            failures,
            squares: failures * failures / calls.max(f64::MIN_POSITIVE),
            opaque: if sample.is_opaque() { calls } else { 0.0 },
            timed,
            log_us: timed * (sample.median_us.unwrap_or(1).max(1) as f64).ln(),
            samples: 1.0,
            busy: f64::from(calls > 0.0),
        }
    }

    fn plus(self, other: Self, factor: f64) -> Self {
        Self {
            calls: self.calls + other.calls * factor,
            failures: self.failures + other.failures * factor,
            opaque: self.opaque + other.opaque * factor,
            timed: self.timed + other.timed * factor,
            log_us: self.log_us + other.log_us * factor,
            samples: self.samples + other.samples * factor,
            busy: self.busy + other.busy * factor,
            squares: self.squares + other.squares * factor,
        }
    }

    pub(super) fn sum(tallies: impl Iterator<Item = Self>) -> Self {
        tallies.fold(Self::default(), |sum, it| sum.plus(it, 1.0))
    }

    pub(super) fn level(self, metric: Metric) -> Option<Level> {
        let (value, calls) = match metric {
            Metric::Failures => (self.failures / self.calls, self.calls),
            Metric::Time => ((self.log_us / self.timed).exp(), self.timed),
        };
        (calls >= SITE_CALLS).then_some(Level { value, calls })
    }

    /// True if its failures came in a bunch, as those of an incident do: their share varies widely, and beyond chance.
    fn has_incident(self) -> bool {
        let share = self.failures / self.calls;
        let chance = share * (1.0 - share) * (self.busy + SUSPECT * (2.0 * self.busy).sqrt());
        self.squares - self.failures * share - chance > INCIDENT_SPREAD.powi(2) * self.calls
    }

    /// The failures or the time of these calls as a multiple of those in `other`, and the significance of a fall.
    fn against(self, other: Self, metric: Metric) -> Option<(f64, f64)> {
        match metric {
            Metric::Failures => {
                let expected = other.level(metric)?.value * self.calls;
                (expected > 0.0).then(|| {
                    (
                        self.failures / expected,
                        (expected - self.failures) / expected.sqrt(),
                    )
                })
            }
            Metric::Time => {
                let log = self.log_us / self.timed - other.level(metric)?.value.ln();
                (self.timed > 0.0).then(|| (log.exp(), -log * self.timed.sqrt() / TIME_SPREAD))
            }
        }
    }

    pub(super) fn text(self, metric: Metric) -> String {
        match (self.level(metric), metric) {
            (None, _) => "unknown".to_owned(),
            (Some(it), Metric::Failures) => format!("{:.1} %", it.value * 100.0),
            (Some(it), Metric::Time) => format!("{:.1} ms", it.value / 1e3),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    Failures,
    Time,
}

/// A share of failed calls, or a time in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    pub(super) value: f64,
    pub(super) calls: f64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Window {
    /// Since the last incident ended, with the newest calls weighing most.
    pub(super) recent: Tally,
    /// The last part of `recent`, while that is at most half as bad.
    recovery: Tally,
    /// The present sample.
    last: Tally,
    /// `recent` at the start of the wave.
    pub(super) before: Tally,
    /// Since then.
    pub(super) after: Tally,
    /// `recent` when the site last ran the stable revision.
    stable: Tally,
    /// The samples since the last call.
    pub(super) idle: u32,
    /// The longest recent run of samples without calls that has ended.
    pub(super) gap: f64,
    /// True if calls kept coming until the wave began.
    pub(super) was_steady: bool,
    /// True if `before` has an incident that seemed to be over, and so overstates what is usual.
    pub(super) had_incident: bool,
    /// The share of failures between that incident and the wave, if the calls were enough.
    pub(super) recovered: Option<f64>,
}

impl Window {
    /// Returns false once nothing is left of its calls.
    pub(super) fn age(&mut self) -> bool {
        for tally in [&mut self.recent, &mut self.recovery, &mut self.after] {
            *tally = Tally::default().plus(*tally, DECAY);
        }
        (self.gap, self.last) = (self.gap * DECAY, Tally::default());
        self.recent.calls + self.before.calls > 0.001
    }

    pub(super) fn record(&mut self, sample: &ResponseSummary) {
        let sample = Tally::of(sample);
        self.last = sample;
        if sample.calls > 0.0 {
            self.gap = self.gap.max(f64::from(std::mem::take(&mut self.idle)));
        } else {
            self.idle = self.idle.saturating_add(1);
        }
        for tally in [&mut self.recent, &mut self.recovery, &mut self.after] {
            *tally = tally.plus(sample, 1.0);
        }
        // An incident that has ended must not excuse the next revision.
        let changes =
            [Metric::Failures, Metric::Time].map(|it| self.recovery.against(self.recent, it));
        let mut falls = changes
            .into_iter()
            .flatten()
            .filter(|it| it.0 <= 0.5)
            .peekable();
        if falls.peek().is_none() {
            self.recovery = Tally::default();
        } else if falls.any(|it| it.1 >= SIGNIFICANT) && self.recovery.busy >= STEADY_SAMPLES {
            self.recent = std::mem::take(&mut self.recovery);
        }
    }

    /// The present sample's share of failures, less that before the wave. Without earlier calls it is less that in the wave
    /// so far, which may be an outage's already, and so counts for at most [`PLAIN_FAILURES`].
    pub(super) fn rise(&self) -> Option<f64> {
        let [before, so_far] = [self.before, self.after.plus(self.last, -1.0)]
            .map(|it| it.level(Metric::Failures).map(|it| it.value));
        let before = before.unwrap_or(so_far.unwrap_or(1.0).min(PLAIN_FAILURES));
        (self.last.calls > 0.0).then(|| self.last.failures / self.last.calls - before)
    }

    /// Leaves the present sample out of the wave's calls.
    pub(super) fn retract(&mut self) {
        self.after = self.after.plus(std::mem::take(&mut self.last), -1.0);
    }

    /// True if most of its calls have failed all along, so that no fault can show.
    pub(super) fn is_broken(&self) -> bool {
        let fails = |it: Tally, share: f64| it.failures > it.calls * share;
        let usual = if self.had_incident { 0.75 } else { 0.5 };
        fails(self.before, usual) && (fails(self.after, 0.5) || self.after.calls == 0.0)
    }

    /// True if it has had calls, and too little is known of the time before the wave to tell whether they were steady.
    pub(super) fn lacks_past(&self) -> bool {
        self.before.samples < STEADY_SAMPLES && self.recent.calls >= SITE_CALLS
    }

    /// True if it has been without calls for longer than usual.
    pub(super) fn is_quiet(&self) -> bool {
        f64::from(self.idle) > self.gap + 1.0
    }

    pub(super) fn begin_wave(&mut self) {
        (self.before, self.after) = (self.recent, Tally::default());
        let is_over = self
            .recovery
            .against(self.recent, Metric::Failures)
            .is_some_and(|it| it.0 <= 0.5);
        self.had_incident = self.recent.has_incident() && (is_over || self.idle > 0);
        self.recovered = self.recovery.level(Metric::Failures).map(|it| it.value);
        self.was_steady = self.recent.calls >= SITE_CALLS
            && self.recent.busy >= STEADY_SAMPLES
            && !self.is_quiet();
    }

    /// The site has got the wave's revision.
    pub(super) fn restart(&mut self) {
        (self.stable, self.after) = (self.recent, Tally::default());
    }

    /// The site's revision was undone or replaced, and its calls are no standard for the next.
    pub(super) fn revert(&mut self) {
        (self.recent, self.recovery, self.idle) = (self.stable, Tally::default(), 0);
        self.begin_wave();
    }
}
