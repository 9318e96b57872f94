//! Compares failures and times: each site against itself before the wave, less the change that the other sites had meanwhile.
//!
//! A revision is worse only if its sites stand out. One site's own incident, or trouble that sites share whatever they run, does
//! not. A site without earlier calls is compared with the worst of the other sites instead.

use control_model::name::Name;

use super::window::{
    Level, Metric, PLAIN_FAILURES, SIGNIFICANT, SUSPECT, TIME_SPREAD, Tally, Window,
};

/// The rise in the share of failed calls that counts: half of the five points that must be caught.
const FAILURE_LIMIT: f64 = 0.025;
/// Calls count as slower from twice their time and this, below which a busy host makes the difference.
const SLACK_US: f64 = 2_000.0;

/// One overloaded host can add this much to a call, so a smaller delay in one site only holds a wave.
const BUSY_HOST_US: f64 = 10_000.0;
/// A larger site weighs no more than this many calls.
const MAX_WEIGHT: f64 = 500.0;
/// A wave's calls count only once its sites are ready, so trouble that begins meanwhile weighs more in them than elsewhere.
const LATE_START: f64 = 1.5;
/// A site whose own past has an incident is held to this multiple of the other sites' failures.
const USUAL_SPREAD: f64 = 1.5;
/// The share of sites that is assumed to have an incident of its own at any time.
const INCIDENTS: f64 = 0.01;

pub(super) type Sites<'a> = [(&'a Name, &'a Window)];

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
pub(super) enum Finding {
    /// There is nothing to compare with.
    Unknown,
    Sound,
    /// It looks worse, which more calls may confirm.
    Doubtful,
    /// It is probably worse, but chance or one site's own trouble could explain that.
    Suspect,
    /// It is worse than before with no other site to compare, or worse than those with no earlier calls, or it plainly fails with neither.
    Unexplained,
    Worse,
}

#[derive(Clone, Debug)]
pub(super) struct Comparison<'a> {
    pub(super) finding: Finding,
    /// The sites that are worse on their own.
    pub(super) worse: Vec<&'a Name>,
    /// The number of sites whose calls could show a fault: they are enough, and no worse than those of all other sites.
    pub(super) witnesses: usize,
}

impl From<Finding> for Comparison<'_> {
    fn from(finding: Finding) -> Self {
        Self {
            finding,
            worse: Vec::new(),
            witnesses: 0,
        }
    }
}

/// A site's level before the wave, and since.
#[derive(Clone, Copy)]
struct Levels {
    before: Option<Level>,
    /// True if `before` includes an incident, and so overstates what is usual there.
    had_incident: bool,
    /// The share of failures since that incident, which stands in for the other sites' if there are none.
    recovered: f64,
    after: Level,
}

impl Levels {
    fn of(window: &Window, metric: Metric) -> Option<Self> {
        Some(Self {
            before: window.before.level(metric),
            had_incident: metric == Metric::Failures && window.had_incident,
            recovered: window.recovered.unwrap_or(PLAIN_FAILURES / USUAL_SPREAD),
            after: window.after.level(metric)?,
        })
    }
}

/// The other sites' figures, from which a site's expected level follows.
struct Control {
    metric: Metric,
    /// Their change since the wave began, as a difference and as a factor.
    shift: f64,
    factor: f64,
    /// Their mean level now, and their worst.
    usual: f64,
    worst: Option<Level>,
}

impl Control {
    fn of(metric: Metric, others: &[Levels]) -> Self {
        let pairs = Vec::from_iter(others.iter().filter_map(|it| Some((it.before?, it.after))));
        let mean = |term: fn(f64, f64) -> f64| {
            let weights = pairs.iter().map(|it| it.1.calls.min(MAX_WEIGHT));
            let terms = pairs.iter().map(|it| term(it.0.value, it.1.value));
            let sum: f64 = terms
                .zip(weights.clone())
                .map(|(it, weight)| it * weight)
                .sum();
            sum / weights.sum::<f64>().max(1.0)
        };
        // A fall makes the judge stricter, so it counts only as far as most sites share it.
        let shared = |change: fn(f64, f64) -> f64| {
            let mut all = Vec::from_iter(pairs.iter().map(|it| change(it.0.value, it.1.value)));
            all.sort_by(f64::total_cmp);
            let fall = all.get(all.len() / 2).map_or(0.0, |it| it.min(0.0));
            let mean = mean(change);
            mean.max(mean * LATE_START).max(fall)
        };
        Self {
            metric,
            shift: shared(|before, after| after - before),
            factor: match metric {
                Metric::Failures => 0.0,
                Metric::Time => shared(|before, after| (after / before).ln()).exp(),
            },
            usual: mean(|_, after| after),
            worst: others
                .iter()
                .map(|it| it.after)
                .max_by(|a, b| a.value.total_cmp(&b.value)),
        }
    }

    fn change(&self, levels: Levels) -> Option<Change> {
        // Earlier calls that mostly failed may be an outage's, whose end only other sites could show.
        let was_down =
            self.metric == Metric::Failures && levels.before.is_some_and(|it| it.value > 0.5);
        let most = match self.worst {
            Some(_) if levels.had_incident => self.usual * USUAL_SPREAD,
            None if levels.had_incident || was_down => levels.recovered * USUAL_SPREAD,
            _ => f64::INFINITY,
        };
        let shifted = |it: Level| {
            let value = (it.value + self.shift).max(it.value * self.factor);
            Level {
                value: value.max(it.value.min(self.usual)).min(most),
                ..it
            }
        };
        let (expected, after) = (levels.before.map(shifted).or(self.worst)?, levels.after);
        let scarcity = 1.0 / expected.calls + 1.0 / after.calls;
        let (excess, variance, limit) = match self.metric {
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
    }
}

pub(super) fn compare<'a>(metric: Metric, wave: &Sites<'a>, others: &Sites<'_>) -> Comparison<'a> {
    let levels = |it: &Window| Levels::of(it, metric);
    let others = Vec::from_iter(others.iter().filter_map(|it| levels(it.1)));
    let control = Control::of(metric, &others);
    let change = |it: &Window| control.change(levels(it)?);
    let mut own = Vec::from_iter(wave.iter().filter_map(|it| change(it.1)));
    let Some(whole) = Change::pooled(&own) else {
        return without_standard(metric, wave);
    };
    own.sort_by(|a, b| (b.excess * b.weight).total_cmp(&(a.excess * a.weight)));
    let worse = wave
        .iter()
        .filter(|it| change(it.1).is_some_and(|it| it.is_worse()));
    let worse = Vec::from_iter(worse.map(|it| it.0));
    let troubled = others.iter().filter_map(|it| control.change(*it));
    let troubled = troubled.filter(Change::is_worse).count() as f64 / others.len().max(1) as f64;
    // Where all of a small wave is worse, no more evidence can come.
    let risk = if worse.len() == own.len() {
        0.06
    } else {
        0.005
    };
    let are_many =
        !worse.is_empty() && tail(worse.len(), own.len(), troubled.max(INCIDENTS)) <= risk;
    let is_broad = troubled <= 0.1 && Change::pooled(&own[1..]).is_some_and(|it| it.is_worse());
    // One or two sites may always have been worse than all others.
    let has_standard = own.len() > 2
        || wave
            .iter()
            .filter_map(|it| levels(it.1))
            .any(|it| it.before.is_some() && !it.had_incident);
    let is_slight = |it: Levels| {
        it.before
            .is_some_and(|before| it.after.value - before.value < BUSY_HOST_US)
    };
    let may_be_load = metric == Metric::Time
        && worse.len() < 2
        && wave.iter().filter_map(|it| levels(it.1)).all(is_slight);
    let finding = match are_many || is_broad {
        true if others.is_empty() || !has_standard || may_be_load => Finding::Unexplained,
        true => Finding::Worse,
        false if troubled > 0.1 => Finding::Sound,
        false if whole.exceeds(SUSPECT) => Finding::Suspect,
        false if whole.excess >= 0.5 => Finding::Doubtful,
        false => Finding::Sound,
    };
    let stands_out = |it: Levels| {
        control
            .change(Levels { before: None, ..it })
            .is_some_and(|it| it.is_worse())
    };
    let witnesses = wave
        .iter()
        .filter_map(|it| levels(it.1))
        .filter(|it| !stands_out(*it))
        .count();
    Comparison {
        finding,
        worse,
        witnesses,
    }
}

/// With nothing to compare, only calls that plainly fail in most of a wave's sites speak against it.
fn without_standard<'a>(metric: Metric, wave: &Sites<'a>) -> Comparison<'a> {
    let fails = |it: Level| metric == Metric::Failures && it.value > PLAIN_FAILURES;
    let failing = wave
        .iter()
        .filter(|it| it.1.after.level(metric).is_some_and(fails));
    let worse = Vec::from_iter(failing.clone().map(|it| it.0));
    let whole = Tally::sum(failing.map(|it| it.1.after)).level(metric);
    let Some(whole) = whole.filter(|_| 2 * worse.len() > wave.len()) else {
        return Finding::Unknown.into();
    };
    let chance = (PLAIN_FAILURES * (1.0 - PLAIN_FAILURES) / whole.calls).sqrt();
    let finding = match whole.value > PLAIN_FAILURES + SIGNIFICANT * chance {
        true => Finding::Unexplained,
        false => Finding::Doubtful,
    };
    Comparison {
        worse,
        ..finding.into()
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
