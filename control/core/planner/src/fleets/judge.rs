//! Judges a wave by its calls: each site against itself before the wave, less the change that the other sites had meanwhile.
//!
//! A revision is worse only if its sites stand out. One site's own incident, or trouble that sites share whatever they run, does
//! not. A site without earlier calls is compared with the worst of the other sites instead.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::Name,
    usage::{INTERVAL, ResponseSummary},
};
use control_state::fleets::Basis;
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

const SAMPLE_S: f64 = INTERVAL.as_secs_f64();
/// Per sample: a half-life of twelve minutes.
const DECAY: f64 = 0.995;
/// The rise in the share of failed calls that counts: half of the five points that must be caught.
const FAILURE_LIMIT: f64 = 0.025;
/// Calls count as slower from twice their time and this, below which a busy host makes the difference.
const SLACK_US: f64 = 2_000.0;
/// The standard deviation of the logarithm of one call's time, as it shows in a median.
const TIME_SPREAD: f64 = 1.25;
/// In standard deviations. It is high because a wave is looked at every 5 s.
const SIGNIFICANT: f64 = 3.2;
/// The significance that holds a wave, in standard deviations. It is lower because a hold ends nothing.
const SUSPECT: f64 = 1.5;
/// The fewest calls of one site that are compared.
const SITE_CALLS: f64 = 10.0;
/// A larger site weighs no more than this many calls.
const MAX_WEIGHT: f64 = 500.0;
/// With this many calls, five points more failures are significant on a base of up to 5 %.
const ENOUGH_CALLS: f64 = 400.0;
/// A wave waits for more calls only if it will have this many in [`MAX_SAMPLES`].
const USEFUL_CALLS: f64 = 100.0;
const MIN_SAMPLES: u32 = 3;
/// The least watch of a wave that has calls: 30 s.
const WATCH_SAMPLES: u32 = 6;
const MAX_SAMPLES: u32 = 120;
/// Worse samples in a row, which outlast a cold cache.
const WORSE_SAMPLES: u32 = 4;
/// The share of sites that is assumed to have an incident of its own at any time.
const INCIDENTS: f64 = 0.01;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tally {
    calls: f64,
    failures: f64,
    /// The calls whose failures cannot be seen.
    opaque: f64,
    timed: f64,
    /// The sum of the logarithm of the median, over the timed calls.
    log_us: f64,
}

impl Tally {
    fn of(sample: &ResponseSummary) -> Self {
        let count = |milli_s: u64| milli_s as f64 * SAMPLE_S / 1e3;
        let calls = count(sample.milli_calls_s);
        let timed = sample.median_us.map_or(0.0, |_| calls);
        Self {
            calls,
            failures: count(sample.milli_failures_s).min(calls),
            opaque: if sample.is_opaque() { calls } else { 0.0 },
            timed,
            log_us: timed * (sample.median_us.unwrap_or(1).max(1) as f64).ln(),
        }
    }

    fn plus(self, other: Self, factor: f64) -> Self {
        Self {
            calls: self.calls + other.calls * factor,
            failures: self.failures + other.failures * factor,
            opaque: self.opaque + other.opaque * factor,
            timed: self.timed + other.timed * factor,
            log_us: self.log_us + other.log_us * factor,
        }
    }

    fn sum(tallies: impl Iterator<Item = Self>) -> Self {
        tallies.fold(Self::default(), |sum, it| sum.plus(it, 1.0))
    }

    fn level(self, metric: Metric) -> Option<Level> {
        let (value, calls) = match metric {
            Metric::Failures => (self.failures / self.calls, self.calls),
            Metric::Time => ((self.log_us / self.timed).exp(), self.timed),
        };
        (calls >= SITE_CALLS).then_some(Level { value, calls })
    }

    fn text(self, metric: Metric) -> String {
        match (self.level(metric), metric) {
            (None, _) => "unknown".to_owned(),
            (Some(it), Metric::Failures) => format!("{:.1} %", it.value * 100.0),
            (Some(it), Metric::Time) => format!("{:.1} ms", it.value / 1e3),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    Failures,
    Time,
}

/// A share of failed calls, or a time in microseconds.
#[derive(Clone, Copy, Debug)]
struct Level {
    value: f64,
    calls: f64,
}

/// One service in one site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Window {
    /// It spans the same time in all sites, updated or not, so that shared trouble weighs alike in each.
    recent: Tally,
    /// `recent` at the start of the wave.
    before: Tally,
    /// Since then.
    after: Tally,
    /// `recent` when the site last ran the stable revision.
    stable: Tally,
}

/// A change for the worse, in multiples of its limit.
#[derive(Clone, Copy, Debug)]
struct Change {
    excess: f64,
    variance: f64,
    weight: f64,
}

impl Change {
    fn is_worse(&self) -> bool {
        self.exceeds(SIGNIFICANT)
    }

    fn exceeds(&self, deviations: f64) -> bool {
        self.excess >= 1.0 && self.excess >= deviations * self.variance.sqrt()
    }

    fn pooled(changes: &[Self]) -> Option<Self> {
        let sum = |term: fn(&Self) -> f64| changes.iter().map(term).sum::<f64>();
        let weight = sum(|it| it.weight);
        (weight > 0.0).then(|| Self {
            excess: sum(|it| it.excess * it.weight) / weight,
            variance: sum(|it| it.variance * it.weight * it.weight) / (weight * weight),
            weight,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    /// There is nothing to compare with.
    Unknown,
    Sound,
    /// It looks worse, which more calls may confirm.
    Doubtful,
    /// It is probably worse, but chance or one site's own trouble could explain that.
    Suspect,
    /// It is worse than before with no other site to compare, or worse than those with no earlier calls.
    Unexplained,
    Worse,
}

fn compare(metric: Metric, wave: &[Window], others: &[Window]) -> Finding {
    let levels = |it: &Window| Some((it.before.level(metric), it.after.level(metric)?));
    let others = Vec::from_iter(others.iter().filter_map(levels));
    let pairs = Vec::from_iter(others.iter().filter_map(|it| Some((it.0?, it.1))));
    let mean = |change: fn(f64, f64) -> f64| {
        let weights = pairs.iter().map(|it| it.1.calls.min(MAX_WEIGHT));
        let changes = pairs.iter().map(|it| change(it.0.value, it.1.value));
        let sum: f64 = changes
            .zip(weights.clone())
            .map(|(it, weight)| it * weight)
            .sum();
        (sum / weights.sum::<f64>().max(1.0)).max(0.0)
    };
    let rise = mean(|before, after| after - before);
    let factor = match metric {
        Metric::Failures => 1.0,
        Metric::Time => mean(|before, after| (after / before).ln()).exp(),
    };
    let worst = others.iter().map(|it| it.1);
    let worst = worst.max_by(|a, b| a.value.total_cmp(&b.value));
    let change = |(before, after): (Option<Level>, Level)| {
        let shifted = |it: Level| Level {
            value: (it.value + rise).max(it.value * factor),
            ..it
        };
        let expected = before.map(shifted).or(worst)?;
        let scarcity = 1.0 / expected.calls + 1.0 / after.calls;
        let (excess, variance, limit) = match metric {
            Metric::Failures => {
                let failures = expected.value * expected.calls + after.value * after.calls;
                let share = ((failures + 1.0) / (expected.calls + after.calls)).min(0.5);
                // A few failures among few calls are far from a normal distribution.
                let excess = after.value - expected.value - 1.0 / after.calls.max(100.0);
                (excess, share * (1.0 - share) * scarcity, FAILURE_LIMIT)
            }
            Metric::Time => (
                (after.value / (expected.value + SLACK_US / 2.0)).ln(),
                TIME_SPREAD * TIME_SPREAD * scarcity,
                2f64.ln(),
            ),
        };
        Some(Change {
            excess: excess / limit,
            variance: variance / (limit * limit),
            weight: after.calls.min(MAX_WEIGHT),
        })
    };
    let mut own = Vec::from_iter(wave.iter().filter_map(levels).filter_map(change));
    let Some(whole) = Change::pooled(&own) else {
        return Finding::Unknown;
    };
    own.sort_by(|a, b| (b.excess * b.weight).total_cmp(&(a.excess * a.weight)));
    let worse = own.iter().filter(|it| it.is_worse()).count();
    let troubled = others.iter().copied().filter_map(change);
    let troubled = troubled.filter(Change::is_worse).count() as f64 / others.len().max(1) as f64;
    // Where all of a small wave is worse, no more evidence can come.
    let risk = if worse == own.len() { 0.06 } else { 0.005 };
    let are_many = worse > 0 && tail(worse, own.len(), troubled.max(INCIDENTS)) <= risk;
    let is_broad = troubled <= 0.1 && Change::pooled(&own[1..]).is_some_and(|it| it.is_worse());
    // One or two sites may always have been worse than all others.
    let has_standard = own.len() > 2 || wave.iter().any(|it| it.before.level(metric).is_some());
    match are_many || is_broad {
        true if others.is_empty() || !has_standard => Finding::Unexplained,
        true => Finding::Worse,
        false if troubled > 0.1 => Finding::Sound,
        false if whole.exceeds(SUSPECT) => Finding::Suspect,
        false if whole.excess >= 0.5 => Finding::Doubtful,
        false => Finding::Sound,
    }
}

/// The probability of at least `hits` among `tries`.
fn tail(hits: usize, tries: usize, chance: f64) -> f64 {
    let chance = chance.min(0.999);
    let mut log_term = tries as f64 * (1.0 - chance).ln();
    let mut below = 0.0;
    for at in 0..hits {
        below += log_term.exp();
        log_term += ((tries - at) as f64 / (at + 1) as f64 * chance / (1.0 - chance)).ln();
    }
    1.0 - below
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Assessment {
    Watching,
    Pass(Basis, String),
    /// The reason for a hold.
    Unsure(String),
    Worse(String),
}

/// The calls of one fleet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct CallJudge {
    /// By service and site.
    windows: BTreeMap<Name, BTreeMap<Name, Window>>,
    worse_samples: u32,
}

impl CallJudge {
    /// Begins a sample.
    pub(super) fn age(&mut self) {
        for sites in self.windows.values_mut() {
            sites.retain(|_, it| {
                for tally in [&mut it.recent, &mut it.after] {
                    *tally = Tally::default().plus(*tally, DECAY);
                }
                it.recent.calls + it.before.calls > 0.001
            });
        }
        self.windows.retain(|_, it| !it.is_empty());
    }

    pub(super) fn record(&mut self, site: &Name, service: &Name, sample: &ResponseSummary) {
        let sites = self.windows.entry(service.clone()).or_default();
        let window = sites.entry(site.clone()).or_default();
        for tally in [&mut window.recent, &mut window.after] {
            *tally = tally.plus(Tally::of(sample), 1.0);
        }
    }

    fn windows_of(&mut self, site: &Name) -> impl Iterator<Item = &mut Window> {
        self.windows
            .values_mut()
            .filter_map(move |it| it.get_mut(site))
    }

    /// A site has got the wave's revision.
    pub(super) fn restart_site(&mut self, site: &Name) {
        for window in self.windows_of(site) {
            (window.stable, window.after) = (window.recent, Tally::default());
        }
    }

    /// A site's revision was undone or replaced, and its calls are no standard for the next.
    pub(super) fn revert_site(&mut self, site: &Name) {
        for window in self.windows_of(site) {
            (window.recent, window.before) = (window.stable, window.stable);
            window.after = Tally::default();
        }
    }

    pub(super) fn begin_wave(&mut self) {
        self.worse_samples = 0;
        for window in self.windows.values_mut().flat_map(BTreeMap::values_mut) {
            (window.before, window.after) = (window.recent, Tally::default());
        }
    }

    /// Judges the wave after a sample. `samples` counts those since its sites were ready. Every service can condemn it, and the
    /// `changed` ones must have enough calls for a pass.
    pub(super) fn assess(
        &mut self,
        wave: &BTreeSet<&Name>,
        changed: &BTreeSet<&Name>,
        samples: u32,
    ) -> Assessment {
        let services = self.windows.keys().chain(changed.iter().copied());
        let reports = BTreeSet::from_iter(services).into_iter();
        let reports = Vec::from_iter(reports.map(|it| self.report(it, wave)));
        let worst = reports.iter().max_by_key(|it| it.finding());
        let suspect = worst.filter(|it| it.finding() == Finding::Suspect);
        let worst = worst.filter(|it| it.finding() >= Finding::Unexplained);
        let worse_samples = worst.map_or(0, |_| self.worse_samples + 1);
        let own = reports.iter().filter(|it| changed.contains(it.service));
        let may_learn = |it: &Report<'_>| {
            let expected = it.after.calls * f64::from(MAX_SAMPLES) / f64::from(samples.max(1));
            let is_open = it.after.calls < ENOUGH_CALLS || samples < WATCH_SAMPLES;
            is_open && expected.max(it.before.calls) >= USEFUL_CALLS
        };
        let is_open = own.clone().any(may_learn)
            || reports.iter().any(|it| it.finding() >= Finding::Doubtful);
        let assessment = match worst {
            Some(it) if worse_samples >= WORSE_SAMPLES && it.finding() == Finding::Worse => {
                Assessment::Worse(it.figures())
            }
            Some(it) if worse_samples >= WORSE_SAMPLES => Assessment::Unsure(format!(
                "its calls are worse, but only earlier calls and other sites together could show that the revision is the cause: {}",
                it.figures()
            )),
            Some(_) => Assessment::Watching,
            None if samples < MIN_SAMPLES || is_open && samples < MAX_SAMPLES => {
                Assessment::Watching
            }
            None => match suspect {
                Some(it) => Assessment::Unsure(format!(
                    "its calls look worse, but are too few, or from too few sites, to prove it: {}",
                    it.figures()
                )),
                None => pass(&Vec::from_iter(own)),
            },
        };
        self.worse_samples = worse_samples;
        assessment
    }

    fn report<'a>(&self, service: &'a Name, wave: &BTreeSet<&Name>) -> Report<'a> {
        let sites = self.windows.get(service).into_iter().flatten();
        let of = |is_own| {
            let some = sites.clone().filter(|it| wave.contains(it.0) == is_own);
            Vec::from_iter(some.map(|it| *it.1))
        };
        let (own, others) = (of(true), of(false));
        Report {
            service,
            findings: [Metric::Failures, Metric::Time].map(|it| compare(it, &own, &others)),
            before: Tally::sum(own.iter().map(|it| it.before)),
            after: Tally::sum(own.iter().map(|it| it.after)),
            others: Tally::sum(others.iter().map(|it| it.after)),
        }
    }
}

/// One service in a wave.
struct Report<'a> {
    service: &'a Name,
    /// Of its failures and of its times.
    findings: [Finding; 2],
    before: Tally,
    after: Tally,
    others: Tally,
}

impl Report<'_> {
    fn finding(&self) -> Finding {
        self.findings[0].max(self.findings[1])
    }

    fn figures(&self) -> String {
        let [failed, took] = [Metric::Failures, Metric::Time].map(|metric| {
            let [after, before, others] =
                [self.after, self.before, self.others].map(|it| it.text(metric));
            format!("{after} (before {before}, other sites {others})")
        });
        let (service, calls) = (self.service, self.after.calls);
        format!("of {calls:.0} calls to {service}, {failed} failed, and the median took {took}")
    }

    /// The reason why its calls prove nothing.
    fn gap(&self) -> Option<String> {
        let (service, calls) = (self.service, self.after.calls);
        Some(match self.finding() {
            _ if calls < ENOUGH_CALLS => {
                format!("{service} had {calls:.0} calls, and a verdict needs {ENOUGH_CALLS}")
            }
            _ if self.after.opaque > calls / 2.0 => {
                format!("the errors of {service} cannot be read, as under TLS or gRPC")
            }
            Finding::Unknown => format!("{service} has no earlier calls to compare with"),
            Finding::Doubtful => format!("the calls prove nothing: {}", self.figures()),
            _ => return None,
        })
    }
}

fn pass(changed: &[&Report<'_>]) -> Assessment {
    /// The services that a verdict names.
    const NAMED: usize = 3;
    let gaps = Vec::from_iter(changed.iter().filter_map(|it| it.gap()));
    let proven = changed.iter().filter(|it| it.gap().is_none());
    let proven = Vec::from_iter(proven.map(|it| it.figures()));
    let (basis, head) = match (proven.is_empty(), gaps.is_empty()) {
        (false, true) => (Basis::Calls, "passed on its calls"),
        (false, false) => (Basis::Readiness, "judged in part on readiness alone"),
        (true, false) => (Basis::Readiness, "judged on readiness alone"),
        (true, true) => {
            let text = "judged on readiness alone: no changed service has a port";
            return Assessment::Pass(Basis::Readiness, text.to_owned());
        }
    };
    let mut parts = Vec::from_iter(gaps.into_iter().chain(proven).take(NAMED));
    parts.extend((changed.len() > NAMED).then(|| format!("{} more", changed.len() - NAMED)));
    Assessment::Pass(basis, format!("{head}: {}", parts.join("; ")))
}
