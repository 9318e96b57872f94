//! A model of fleets under the default waves: sites of unequal size and quality, a daily load, drift, and incidents of one
//! site, of a region and of all. Some sites have never worked, and outages end just before the first wave or come during one.

use std::f64::consts::TAU;

use control_model::goal::fleet::Fleet;
use weft_rig::random::Random;

use super::{window::SAMPLE_S, *};
use crate::fleets::{members::quota, waves::WIDENED_SITES};

const DAY_SAMPLES: f64 = 86_400.0 / SAMPLE_S;
/// The samples before the first wave, and those in which a site switches.
const WARM_UP: usize = 60;
const SWITCH: u32 = 3;

/// A wave that is held after an hour counts as stopped.
const HELD: u32 = 720;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    Undone,
    Held,
}

struct Dice(Random);

impl Dice {
    fn unit(&mut self) -> f64 {
        (self.0.below(1 << 30) as f64 + 0.5) / f64::from(1 << 30)
    }

    fn normal(&mut self) -> f64 {
        (-2.0 * self.unit().ln()).sqrt() * (TAU * self.unit()).cos()
    }

    fn log_normal(&mut self, median: f64, spread: f64) -> f64 {
        median * (spread * self.normal()).exp()
    }

    /// Approximates the rarer outcome by a Poisson distribution.
    fn binomial(&mut self, tries: f64, chance: f64) -> f64 {
        let rare = self.poisson(tries * chance.min(1.0 - chance)).min(tries);
        if chance > 0.5 { tries - rare } else { rare }
    }

    fn poisson(&mut self, mean: f64) -> f64 {
        if mean > 30.0 {
            return (mean + mean.sqrt() * self.normal()).round().max(0.0);
        }
        let (mut count, mut product, end) = (0.0, self.unit(), (-mean).exp());
        while product > end {
            (count, product) = (count + 1.0, product * self.unit());
        }
        count
    }
}

/// Trouble that comes once in `every` samples, and lasts five minutes on average.
#[derive(Clone, Copy, Default)]
struct Incident {
    failures: f64,
    delay_us: f64,
}

impl Incident {
    fn step(&mut self, dice: &mut Dice, every: f64) {
        if self.failures + self.delay_us > 0.0 && dice.unit() < 1.0 / 60.0 {
            *self = Self::default();
        } else if dice.unit() < 1.0 / every {
            match dice.unit() < 0.5 {
                true => self.failures = dice.log_normal(0.1, 0.7).min(0.9),
                false => self.delay_us = dice.log_normal(100_000.0, 0.7),
            }
        }
    }
}

struct Site {
    name: Name,
    calls_s: f64,
    failures: f64,
    median_us: f64,
    /// The logarithm of a factor on both, which wanders.
    drift: f64,
    incident: Incident,
    /// The samples of its update, in which it is not counted; `None` while it runs the old version.
    switch: Option<u32>,
}

/// The change that a version makes.
#[derive(Clone, Copy)]
struct Version {
    failures: f64,
    slowdown: f64,
    /// More of the till's own calls fail, which it hides from its callers.
    failed_calls_made: f64,
    loses_calls: bool,
}

const GOOD: Version = Version {
    failures: 0.0,
    slowdown: 1.0,
    failed_calls_made: 0.0,
    loses_calls: false,
};

/// A time in which a share of the calls fails, in all sites or in the first two.
struct Outage {
    samples: std::ops::Range<usize>,
    failures: f64,
    sites: usize,
}

struct Model {
    dice: Dice,
    sites: Vec<Site>,
    /// Of four regions, and of all.
    shared: [Incident; 5],
    outages: Vec<Outage>,
    sample: f64,
    steps: usize,
    judge: CallJudge,
    service: Name,
}

impl Model {
    /// It has from 20 to `most` sites.
    fn new(seed: u64, most: u64) -> Self {
        let mut dice = Dice(Random::new(seed));
        let count = (20.0 * (most as f64 / 20.0).powf(dice.unit())) as usize;
        let (calls_s, failures) = (dice.log_normal(2.0, 0.8), dice.log_normal(0.005, 0.8));
        let median_us = dice.log_normal(20_000.0, 0.8);
        let sites = (0..count).map(|it| Site {
            name: format!("s{it}").parse().unwrap(),
            calls_s: dice.log_normal(calls_s, 1.0),
            failures: match dice.unit() < 0.03 {
                true => 1.0,
                false => dice.log_normal(failures, 0.7).min(0.1),
            },
            switch: None,
            median_us: dice.log_normal(median_us, 0.4),
            drift: 0.0,
            incident: Incident::default(),
        });
        let sites = sites.collect();
        let mut outages = Vec::new();
        // The range of each one's end: before the first wave, in all sites or in its own; and during a wave.
        for (from, to, sites) in [
            (WARM_UP - 12, WARM_UP, count),
            (WARM_UP - 12, WARM_UP, 2),
            (WARM_UP, WARM_UP + 60, count),
        ] {
            let end = from + dice.0.below((to - from) as u64) as usize;
            let (samples, failures) = (
                end - 2 - dice.0.below(20) as usize..end,
                0.3 + 0.7 * dice.unit(),
            );
            outages.extend((dice.unit() < 0.2).then_some(Outage {
                samples,
                failures,
                sites,
            }));
        }
        Self {
            sites,
            outages,
            steps: 0,
            sample: dice.unit() * DAY_SAMPLES,
            dice,
            shared: Default::default(),
            judge: CallJudge::default(),
            service: "till".parse().unwrap(),
        }
    }

    fn step(&mut self, version: Version) {
        self.steps += 1;
        self.judge.age();
        self.sample += 1.0;
        let (dice, load) = (
            &mut self.dice,
            1.0 + 0.8 * (TAU * self.sample / DAY_SAMPLES).sin(),
        );
        for incident in &mut self.shared {
            incident.step(dice, DAY_SAMPLES / 4.0);
        }
        for (at, site) in self.sites.iter_mut().enumerate() {
            site.incident.step(dice, DAY_SAMPLES / 2.0);
            site.drift = 0.98 * site.drift + 0.04 * dice.normal();
            let calls = dice.poisson(site.calls_s * load * SAMPLE_S);
            if let Some(left @ 1..) = &mut site.switch {
                *left -= 1;
                continue;
            }
            let version = site.switch.map_or(GOOD, |_| version);
            if calls == 0.0 || version.loses_calls {
                self.judge.record(&site.name, &BTreeMap::new(), 0);
                continue;
            }
            let strain = site.drift.exp() * (0.7 + 0.3 * load);
            let (mut failures, mut median_us) = (site.failures * strain, site.median_us * strain);
            median_us *= version.slowdown;
            for it in [site.incident, self.shared[at % 4], self.shared[4]] {
                (failures, median_us) = (failures + it.failures, median_us + it.delay_us);
            }
            let outages = self
                .outages
                .iter()
                .filter(|it| at < it.sites && it.samples.contains(&self.steps));
            failures += outages.map(|it| it.failures).sum::<f64>();
            let kinds = [
                (None, version.failures),
                (Some("a/b/db".to_owned()), version.failed_calls_made),
            ];
            let samples = kinds.map(|(callee, more)| {
                let failed = dice.binomial(calls, (failures + more).min(1.0));
                let sample = ResponseSummary {
                    milli_calls_s: (calls * 1e3 / SAMPLE_S) as u64,
                    milli_failures_s: (failed * 1e3 / SAMPLE_S) as u64,
                    median_us: Some(dice.log_normal(median_us, 1.0 / calls.sqrt()) as u64),
                    ..ResponseSummary::default()
                };
                (
                    Subject {
                        service: self.service.clone(),
                        callee,
                    },
                    sample,
                )
            });
            self.judge.record(&site.name, &samples.into(), 0);
        }
    }

    fn update(&mut self, name: &Name) {
        let site = self.sites.iter_mut().find(|it| it.name == *name).unwrap();
        site.switch = Some(SWITCH);
        self.judge.restart_site(name);
    }

    /// The end of a version that did not finish, and the share of the sites that had it then.
    fn roll_out(mut self, version: Version) -> Option<(Stop, f64)> {
        (0..WARM_UP).for_each(|_| self.step(version));
        let (waves, service) = (Fleet::default().waves(), self.service.clone());
        let names = Vec::from_iter(self.sites.iter().map(|it| it.name.clone()));
        let mut old = Vec::from_iter(&names);
        for number in 0..waves.len() {
            let earlier = BTreeSet::from_iter(names.iter().filter(|it| !old.contains(it)));
            let size = quota(&waves[..=number], names.len()).saturating_sub(earlier.len());
            let mut trial = Trial {
                wave: old.drain(..size).collect(),
                services: [service.as_str()].into(),
                changed: [(&service, true)].into(),
                ..Trial::default()
            };
            self.judge.begin_wave(number as u32);
            trial.wave.iter().for_each(|it| self.update(it));
            while !trial.wave.is_empty() {
                self.step(version);
                trial.samples += u32::from(self.sites.iter().all(|it| it.switch.unwrap_or(0) == 0));
                trial.others = match old.is_empty() {
                    true => earlier.clone(),
                    false => old.iter().copied().collect(),
                };
                let Assessment { verdict, is_thin } = self.judge.assess(&trial);
                let is_thin =
                    is_thin && (earlier.is_empty() || !matches!(verdict, Verdict::Pass(..)));
                let share = 1.0 - old.len() as f64 / names.len() as f64;
                match verdict {
                    _ if is_thin && trial.wave.len() < WIDENED_SITES => {
                        let site = self.judge.best_witness(old.iter().copied()).unwrap();
                        old.retain(|it| *it != site);
                        self.update(site);
                        trial.wave.insert(site);
                        trial.samples = 0;
                    }
                    Verdict::Worse(_) => return Some((Stop::Undone, share)),

                    _ if trial.samples == HELD => return Some((Stop::Held, share)),
                    Verdict::Pass(..) => break,
                    Verdict::Watching | Verdict::Unsure(_) => {}
                }
            }
        }
        None
    }
}

/// `WEFT_MODEL_FROM` and `WEFT_MODEL_SEEDS` choose other seeds, and `WEFT_MODEL_SITES` larger fleets.
#[test]
fn good_versions_pass_and_bad_ones_stop_before_a_fifth_of_the_sites() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let (from, count) = (number("WEFT_MODEL_FROM", 0), number("WEFT_MODEL_SEEDS", 5));
    let most = number("WEFT_MODEL_SITES", 40);
    let shares = |name, version, below: f64| {
        let ends = (from..from + count).map(|it| Model::new(it, most).roll_out(version));
        let ends = Vec::from_iter(ends.flatten().filter(|it| it.1 < below));
        let [undone, held] = [Stop::Undone, Stop::Held].map(|stop| {
            ends.iter().filter(|it| it.0 == stop).count() as f64 * 100.0 / count as f64
        });
        println!("{name} versions: {undone:.1} % undone, {held:.1} % held");
        (undone, undone + held)
    };
    let good = shares("good", GOOD, f64::INFINITY);
    let bad = [
        (
            "failing",
            Version {
                failures: 0.05,
                ..GOOD
            },
        ),
        (
            "slow",
            Version {
                slowdown: 3.0,
                ..GOOD
            },
        ),
        (
            "failing as callers",
            Version {
                failed_calls_made: 0.05,
                ..GOOD
            },
        ),
        (
            "losing calls",
            Version {
                loses_calls: true,
                ..GOOD
            },
        ),
    ];
    let stopped = bad.map(|(name, version)| shares(name, version, 0.2));
    assert!(good.0 <= 1.0 && good.1 <= 3.0 && stopped.iter().all(|it| it.1 >= 95.0));
}
