//! Judges a wave by its sites' calls: those that they take, those that they make, those that stop and those that are refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use control_model::{
    name::{Name, NameError},
    text::listed,
    usage::ResponseSummary,
};
use control_state::fleets::Basis;
use serde::{Deserialize, Serialize};

use self::{
    compare::{Comparison, Finding, compare},
    window::{Metric, SITE_CALLS, Tally, Window},
};

mod compare;
#[cfg(test)]
mod tests;
mod volume;
mod window;

/// With this many calls, five points more failures are significant on a base of up to 5 %.
const ENOUGH_CALLS: f64 = 400.0;
/// A wave waits for more calls only if it will have this many in [`MAX_SAMPLES`].
const USEFUL_CALLS: f64 = 100.0;
const MIN_SAMPLES: u32 = 3;
/// The first samples of a site that is ready may have calls of the previous revision.
pub(super) const LAG_SAMPLES: u32 = 3;
/// The least watch of a wave that has calls: 30 s.
const WATCH_SAMPLES: u32 = 6;
const MAX_SAMPLES: u32 = 120;
/// Worse samples in a row, which outlast a cold cache.
const WORSE_SAMPLES: u32 = 4;
/// The rise in the share of failed calls that marks an outage.
const OUTAGE_RISE: f64 = 0.2;
/// Samples after an outage that still show it in some sites and not in others: nodes average their calls, and report at
/// different times.
const OUTAGE_TAIL: u32 = 2;

/// The calls that a member's service takes, or those that it makes to one callee.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Subject {
    pub(super) service: Name,
    /// A service of the same member, or the full name of another.
    pub(super) callee: Option<String>,
}

impl From<Subject> for String {
    fn from(it: Subject) -> Self {
        format!("{} {}", it.service, it.callee.unwrap_or_default())
    }
}

impl TryFrom<String> for Subject {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        let (service, callee) = text.split_once(' ').unwrap_or((&text, ""));
        Ok(Self {
            service: service.parse()?,
            callee: (!callee.is_empty()).then(|| callee.to_owned()),
        })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.callee {
            Some(callee) => write!(f, "from {} to {callee}", self.service),
            None => write!(f, "to {}", self.service),
        }
    }
}

/// A wave, as the judge needs to know it.
#[derive(Debug, Default)]
pub(super) struct Trial<'a> {
    pub(super) wave: BTreeSet<&'a Name>,
    /// The sites to compare it with.
    pub(super) others: BTreeSet<&'a Name>,
    /// The services of its revision.
    pub(super) services: BTreeSet<&'a str>,
    /// Those that the revision changes, each with true if it has ports.
    pub(super) changed: BTreeMap<&'a Name, bool>,
    /// The samples since its sites were ready.
    pub(super) samples: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Watching,
    Pass(Basis, String),
    /// The reason for a hold.
    Unsure(String),
    Worse(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assessment {
    pub(super) verdict: Verdict,
    /// True if the verdict rests on the calls of one site at most, although others have calls.
    pub(super) is_thin: bool,
}

type BySite = BTreeMap<Name, Window>;

/// The calls of one fleet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct CallJudge {
    windows: BTreeMap<Subject, BySite>,
    /// The packets that a site's nodes refuse, because no goal allows the call.
    refusals: BySite,
    worse_samples: u32,
    /// The samples that this leader has taken. Its first ones lack the sites that have yet to report to it.
    #[serde(skip)]
    own_samples: u32,
    /// The calls that have had an outage in this wave, with the samples since.
    outages: BTreeMap<Subject, u32>,
    /// The calls that have stopped in this wave, and in the earlier ones that a user has promoted nevertheless.
    stopped: BTreeSet<Subject>,
    accepted: BTreeSet<Subject>,
}

impl CallJudge {
    fn all(&mut self) -> impl Iterator<Item = &mut BySite> {
        self.windows.values_mut().chain([&mut self.refusals])
    }

    /// Begins a sample.
    pub(super) fn age(&mut self) {
        self.all().for_each(|sites| sites.retain(|_, it| it.age()));
        self.windows.retain(|_, it| !it.is_empty());
        self.own_samples = self.own_samples.saturating_add(1);
        self.outages
            .values_mut()
            .for_each(|it| *it = it.saturating_add(1));
    }

    /// Takes all of a site's calls in one sample, and the thousandths of a packet per second that it has refused.
    pub(super) fn record(
        &mut self,
        site: &Name,
        calls: &BTreeMap<Subject, ResponseSummary>,
        refused: u64,
    ) {
        let refusals = ResponseSummary {
            milli_calls_s: refused,
            ..ResponseSummary::default()
        };
        for subject in calls.keys() {
            if !self.windows.contains_key(subject) {
                self.windows.insert(subject.clone(), BySite::new());
            }
        }
        let samples = self
            .windows
            .iter_mut()
            .map(|(subject, sites)| (sites, calls.get(subject).copied().unwrap_or_default()));
        for (sites, sample) in samples.chain([(&mut self.refusals, refusals)]) {
            match sites.get_mut(site) {
                Some(window) => window.record(&sample),
                None if sample.milli_calls_s > 0 => {
                    sites.entry(site.clone()).or_default().record(&sample)
                }
                None => {}
            }
        }
    }

    /// A site has got the wave's revision.
    pub(super) fn restart_site(&mut self, site: &Name) {
        self.all()
            .filter_map(|it| it.get_mut(site))
            .for_each(Window::restart);
    }

    /// A site's revision was undone or replaced.
    pub(super) fn revert_site(&mut self, site: &Name) {
        self.all()
            .filter_map(|it| it.get_mut(site))
            .for_each(Window::revert);
    }

    /// `number` counts from 0.
    pub(super) fn begin_wave(&mut self, number: u32) {
        self.worse_samples = 0;
        self.outages.retain(|_, it| *it < OUTAGE_TAIL);
        self.accepted.append(&mut self.stopped);
        self.accepted.retain(|_| number > 0);
        self.all()
            .flat_map(BTreeMap::values_mut)
            .for_each(Window::begin_wave);
    }

    /// The least busy of these sites whose calls are enough for a verdict, or else the busiest.
    pub(super) fn best_witness<'a>(
        &self,
        sites: impl Iterator<Item = &'a Name>,
    ) -> Option<&'a Name> {
        sites.min_by_key(|site| {
            let own = self.windows.values().filter_map(|it| it.get(*site));
            let recent = Tally::sum(own.map(|it| it.recent));
            let is_failing = recent
                .level(Metric::Failures)
                .is_some_and(|it| it.value > 0.1);
            (
                is_failing,
                (ENOUGH_CALLS - recent.calls) as u64,
                recent.calls as u64,
            )
        })
    }

    /// Judges the wave after a sample. All calls can stop it, and those of the changed services must be enough for a pass.
    pub(super) fn assess(&mut self, trial: &Trial<'_>) -> Assessment {
        if let Some(subject) = self.retract_outages(trial) {
            let verdict = match trial.samples < MAX_SAMPLES {
                true => Verdict::Watching,
                false => Verdict::Unsure(format!(
                    "the calls {subject} fail in the other sites too, so they show nothing until that ends"
                )),
            };
            return Assessment {
                verdict,
                is_thin: false,
            };
        }
        let served = trial.changed.iter().filter(|it| *it.1).map(|it| Subject {
            service: (*it.0).clone(),
            callee: None,
        });
        let subjects = BTreeSet::from_iter(served.chain(self.windows.keys().cloned()));
        let reports = Vec::from_iter(subjects.iter().map(|it| self.report(it, trial)));
        let (trouble, is_alarm) = self.trouble(&reports, trial);
        let worse_samples = if is_alarm { self.worse_samples + 1 } else { 0 };
        let samples = trial.samples;
        // A service without ports is judged by the calls that it makes.
        let own = reports.iter().filter(|it| {
            trial.changed.get(&it.subject.service) == Some(&it.subject.callee.is_none())
        });
        let may_learn = |it: &Report<'_>| {
            let expected = it.after.calls * f64::from(MAX_SAMPLES) / f64::from(samples.max(1));
            // Calls whose errors cannot be read show only their times, which takes fewer.
            let enough = if it.is_opaque() {
                USEFUL_CALLS
            } else {
                ENOUGH_CALLS
            };
            let is_open = it.after.calls < enough || samples < WATCH_SAMPLES;
            is_open && expected.max(it.before.calls) >= USEFUL_CALLS
        };
        // A leader without earlier figures needs some samples to call refusals a surge.
        let mut refusals = trial.wave.iter().filter_map(|it| self.refusals.get(*it));
        let is_open = own.clone().any(may_learn)
            || self.own_samples < WATCH_SAMPLES
            || (self.outages.values()).any(|it| *it < OUTAGE_TAIL + WATCH_SAMPLES)
            || samples < WATCH_SAMPLES && refusals.clone().any(|it| it.idle == 0)
            || refusals.any(volume::has_just_begun)
            || reports.iter().any(|it| {
                it.finding().max(it.volume.finding) >= Finding::Doubtful
                    || samples < WATCH_SAMPLES && it.before.calls >= SITE_CALLS
            });
        let is_watching = match is_alarm {
            true => worse_samples < WORSE_SAMPLES,
            false => samples < MIN_SAMPLES || is_open && samples < MAX_SAMPLES,
        };
        let assessment = match trouble {
            // More sites settle a doubt about one sooner than more of its calls.
            _ if is_watching => Assessment {
                verdict: Verdict::Watching,
                is_thin: !is_alarm
                    && samples >= WATCH_SAMPLES
                    && reports
                        .iter()
                        .any(|it| it.finding() == Finding::Suspect && it.worst().worse.len() == 1),
            },
            Some(trouble) => trouble,
            None => pass(&Vec::from_iter(own)),
        };
        let stopped = reports
            .iter()
            .filter(|it| it.volume.finding >= Finding::Unexplained);
        (self.stopped, self.worse_samples) = (
            stopped.map(|it| it.subject.clone()).collect(),
            worse_samples,
        );
        assessment
    }

    /// Leaves out the samples in which the wave and the other sites fail together, and their tail. Returns a subject that
    /// fails so now.
    fn retract_outages(&mut self, trial: &Trial<'_>) -> Option<Subject> {
        let mut found = None;
        for (subject, sites) in &mut self.windows {
            let [wave, others] = [&trial.wave, &trial.others].map(|some| {
                let own = sites
                    .iter()
                    .filter(|it| some.contains(it.0) && !it.1.is_broken());
                let rises = Vec::from_iter(own.filter_map(|it| it.1.rise()));
                (!rises.is_empty())
                    .then(|| rises.iter().sum::<f64>() > OUTAGE_RISE * rises.len() as f64)
            });
            // A wave whose sites still start has no calls.
            if others == Some(true) && wave != Some(false) {
                self.outages.insert(subject.clone(), 0);
            }
            if self
                .outages
                .get(subject)
                .is_some_and(|it| *it <= OUTAGE_TAIL)
            {
                sites.values_mut().for_each(Window::retract);
            }
            if (wave, others) == (Some(true), Some(true)) {
                found = Some(subject.clone());
            }
        }
        found
    }

    /// The strongest finding against the wave, and true if it need not wait for more calls.
    fn trouble(&self, reports: &[Report<'_>], trial: &Trial<'_>) -> (Option<Assessment>, bool) {
        let none = Window::default();
        // A site without customers shows nothing.
        let has_calls = |site: &&&Name| {
            let mut all = self.windows.values().chain([&self.refusals]);
            all.any(|it| it.contains_key(**site))
        };
        let [wave, others] = [&trial.wave, &trial.others].map(|sites| {
            Vec::from_iter(
                sites
                    .iter()
                    .filter(has_calls)
                    .map(|it| (*it, self.refusals.get(*it).unwrap_or(&none))),
            )
        });
        let refused = volume::refused(&wave, &others);
        let stopped = reports
            .iter()
            .find(|it| it.volume.finding >= Finding::Unexplained);
        let worst = reports
            .iter()
            .rev()
            .max_by_key(|it| (it.finding(), it.subject.callee.is_none()));
        let worst = worst.filter(|it| it.finding() >= Finding::Suspect);
        let stop = |it: &Report<'_>| {
            format!(
                "the calls {} have stopped in {}",
                it.subject,
                names(&it.volume.worse)
            )
        };
        let (verdict, culprits, is_alarm) = match (
            worst.map(|it| (it, it.finding())),
            stopped,
            &refused,
        ) {
            (Some((it, Finding::Worse)), ..) => {
                (Verdict::Worse(it.figures()), it.worst().worse.len(), true)
            }
            (_, Some(it), Some(_)) => {
                let text = format!(
                    "{}, where calls are now refused for lack of a link or a port",
                    stop(it)
                );
                (Verdict::Worse(text), it.volume.worse.len(), true)
            }
            (_, Some(it), None) => (Verdict::Unsure(stop(it)), it.volume.worse.len(), true),
            (_, None, Some(it)) => {
                let text = format!(
                    "calls are now refused in {}, for lack of a link or a port: weft diagnose names them",
                    names(&it.worse)
                );
                (Verdict::Unsure(text), it.worse.len(), true)
            }
            (Some((it, finding)), ..) => {
                let doubt = match finding {
                    Finding::Suspect => {
                        "its calls look worse, but are too few, or from too few sites, to prove it"
                    }
                    _ => {
                        "its calls are worse, but the revision may not be the cause: earlier calls or other sites are missing for a comparison"
                    }
                };
                (
                    Verdict::Unsure(format!("{doubt}: {}", it.figures())),
                    it.worst().worse.len(),
                    finding > Finding::Suspect,
                )
            }
            (None, None, None) => return (None, false),
        };
        (
            Some(Assessment {
                verdict,
                is_thin: culprits < 2,
            }),
            is_alarm,
        )
    }

    fn report<'a>(&'a self, subject: &'a Subject, trial: &Trial<'_>) -> Report<'a> {
        let sites = self.windows.get(subject).into_iter().flatten();
        let [own, others] = [&trial.wave, &trial.others]
            .map(|some| Vec::from_iter(sites.clone().filter(|it| some.contains(it.0))));
        let is_broken = !own.is_empty() && own.iter().all(|it| it.1.is_broken());
        let [own, others] = [own, others].map(|mut sites| {
            sites.retain(|it| !it.1.is_broken());
            sites
        });
        let exists = |name: &str| name.contains('/') || trial.services.contains(name);
        let must_go_on = exists(subject.service.as_str())
            && subject.callee.as_deref().is_none_or(exists)
            && !self.accepted.contains(subject);
        Report {
            subject,
            is_broken,
            failures: compare(Metric::Failures, &own, &others),
            // A new version may well ask more of a callee.
            time: match subject.callee {
                Some(_) => Finding::Unknown.into(),
                None => compare(Metric::Time, &own, &others),
            },
            volume: match must_go_on {
                true => volume::stopped(&own, &others),
                false => Finding::Unknown.into(),
            },
            before: Tally::sum(own.iter().map(|it| it.1.before)),
            after: Tally::sum(own.iter().map(|it| it.1.after)),
            others: Tally::sum(others.iter().map(|it| it.1.after)),
        }
    }
}

fn names(sites: &[&Name]) -> String {
    listed(sites.iter().map(|it| it.as_str()))
}

/// One subject in a wave.
struct Report<'a> {
    subject: &'a Subject,
    /// True if most calls have failed all along in each of its sites. Such sites are left out of the figures.
    is_broken: bool,
    failures: Comparison<'a>,
    time: Comparison<'a>,
    volume: Comparison<'a>,
    before: Tally,
    after: Tally,
    others: Tally,
}

impl<'a> Report<'a> {
    fn worst(&self) -> &Comparison<'a> {
        match self.time.finding > self.failures.finding {
            true => &self.time,
            false => &self.failures,
        }
    }

    fn finding(&self) -> Finding {
        self.worst().finding
    }

    fn is_opaque(&self) -> bool {
        self.after.opaque > self.after.calls / 2.0
    }

    fn figures(&self) -> String {
        let [failed, took] = [Metric::Failures, Metric::Time].map(|metric| {
            let [after, before, others] =
                [self.after, self.before, self.others].map(|it| it.text(metric));
            format!("{after} (before {before}, other sites {others})")
        });
        let (subject, calls, worse) = (self.subject, self.after.calls, &self.worst().worse);
        let sites = (!worse.is_empty()).then(|| format!("; worse in {}", names(worse)));
        format!(
            "of {calls:.0} calls {subject}, {failed} failed, and the median took {took}{}",
            sites.unwrap_or_default()
        )
    }

    /// The reason why its calls prove nothing.
    fn gap(&self) -> Option<String> {
        let (subject, calls) = (self.subject, self.after.calls);
        Some(match self.finding() {
            _ if self.is_broken => format!("most calls {subject} fail, as they did before"),
            _ if self.is_opaque() => {
                format!("the errors of the calls {subject} cannot be read, as under TLS or gRPC")
            }
            _ if calls < ENOUGH_CALLS => {
                format!("there were {calls:.0} calls {subject}, and a verdict needs {ENOUGH_CALLS}")
            }
            Finding::Unknown => format!("there are no earlier calls {subject} to compare with"),
            Finding::Doubtful => format!("the calls prove nothing: {}", self.figures()),
            _ if self.failures.witnesses == 0 => {
                format!(
                    "more calls fail than in all other sites, as before: {}",
                    self.figures()
                )
            }
            _ => return None,
        })
    }
}

fn pass(changed: &[&Report<'_>]) -> Assessment {
    /// The subjects that a verdict names.
    const NAMED: usize = 3;
    let gaps = Vec::from_iter(changed.iter().filter_map(|it| it.gap()));
    let proven = changed.iter().filter(|it| it.gap().is_none());
    let proven = Vec::from_iter(proven.map(|it| it.figures()));
    let (basis, head) = match (proven.is_empty(), gaps.is_empty()) {
        (false, true) => (Basis::Calls, "passed on its calls"),
        (false, false) => (Basis::Readiness, "judged in part on readiness alone"),
        (true, _) => (Basis::Readiness, "judged on readiness alone"),
    };
    let mut parts = Vec::from_iter(gaps.into_iter().chain(proven).take(NAMED));
    parts.extend((changed.len() > NAMED).then(|| format!("{} more", changed.len() - NAMED)));
    parts.extend(
        changed
            .is_empty()
            .then(|| "no changed service has a port or makes calls".to_owned()),
    );
    Assessment {
        verdict: Verdict::Pass(basis, format!("{head}: {}", parts.join("; "))),
        is_thin: changed
            .iter()
            .any(|it| it.failures.witnesses < 2 && it.others.calls >= SITE_CALLS),
    }
}
