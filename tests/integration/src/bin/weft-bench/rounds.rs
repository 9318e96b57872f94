//! Runs every case in every round, in varying order, so that noise affects all cases alike. A comparison is repeated if
//! the hypervisor stole too much time.

use std::time::Duration;

use anyhow::{Context, Result};
use weft_testkit::steal::CpuTime;

use crate::{
    case::Case,
    figures::{Figures, Series},
    load::{Family, Metric},
    statistics::Program,
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds {
    pub(crate) count: u32,
    /// Duration of each load in a round.
    pub(crate) time: Duration,
    /// Limits [`Metric::turns`], each of which has a warm-up.
    pub(crate) max_turns: u32,
}

/// A case with the programs that its packets meet, each with its name in the result.
#[derive(Debug)]
pub(crate) struct ProfiledCase<'a> {
    pub(crate) case: &'a Case,
    pub(crate) programs: Vec<(&'static str, Program)>,
}

impl Rounds {
    pub(crate) fn turns(self, metric: Metric) -> u32 {
        metric.turns().min(self.max_turns)
    }

    /// Allows as many repeats as there are measurements.
    fn repeats(self, metrics: &[Metric]) -> Repeats {
        Repeats::new(self.count * pairs(metrics).count() as u32)
    }

    pub(crate) fn each(self, mut round: impl FnMut(usize) -> Result<()>) -> Result<()> {
        for number in 0..self.count as usize {
            round(number)?;
            eprintln!("round {} of {}", number + 1, self.count);
        }
        Ok(())
    }

    /// The metrics of every case over each family that it has.
    pub(crate) fn values(
        self,
        cases: &[&Case],
        metrics: &[Metric],
        figures: &mut Figures,
    ) -> Result<()> {
        let names = Vec::from_iter(cases.iter().map(|case| case.name));
        self.interleave(&names, metrics, figures, |index, metric, family, time| {
            cases[index].measure(metric, family, time)
        })
    }

    /// Measures the metrics of cases that take turns; `measure` loads a case by its index.
    pub(crate) fn interleave(
        self,
        cases: &[&'static str],
        metrics: &[Metric],
        figures: &mut Figures,
        measure: impl Fn(usize, Metric, Family, Duration) -> Result<Option<f64>>,
    ) -> Result<()> {
        let mut repeats = self.repeats(metrics);
        self.each(|round| {
            for (metric, family) in pairs(metrics) {
                let (turns, time) = (self.turns(metric) as usize, self.time / self.turns(metric));
                let values = repeats.undisturbed(|| {
                    (round * turns..(round + 1) * turns)
                        .flat_map(|turn| order(turn, cases.len()))
                        .map(|index| Ok((cases[index], measure(index, metric, family, time)?)))
                        .collect::<Result<Vec<_>>>()
                })?;
                for (case, value) in values {
                    let Some(value) = value else { continue };
                    let series = Series {
                        metric: metric.name(),
                        family,
                        case,
                    };
                    figures.push(series, metric.unit(), value);
                }
            }
            Ok(())
        })
    }

    /// Nanoseconds per packet of every program under each load.
    pub(crate) fn costs(
        self,
        watched: &[ProfiledCase<'_>],
        metrics: &[Metric],
        figures: &mut Figures,
    ) -> Result<()> {
        let mut repeats = self.repeats(metrics);
        self.each(|round| {
            for (metric, family) in pairs(metrics) {
                for turn in 0..watched.len() {
                    let ProfiledCase { case, programs } = &watched[(round + turn) % watched.len()];
                    let runs = || programs.iter().map(|(_, program)| program.runs());
                    let (before, after) = repeats.undisturbed(|| {
                        let before = runs().collect::<Result<Vec<_>>>()?;
                        case.measure(metric, family, self.time)?;
                        Ok((before, runs().collect::<Result<Vec<_>>>()?))
                    })?;
                    for ((name, _), (before, after)) in
                        programs.iter().zip(before.into_iter().zip(after))
                    {
                        let Some(cost) = after.since(before) else {
                            continue;
                        };
                        let series = Series {
                            metric: metric.name(),
                            family,
                            case: name,
                        };
                        figures.push(series, "ns", cost);
                    }
                }
            }
            Ok(())
        })
    }
}

/// The order of the cases in a round. Each follows each other equally often (a Williams design), because the kernel frees a
/// load's sockets during the next one.
fn order(round: usize, cases: usize) -> impl Iterator<Item = usize> {
    let is_mirrored = (round / cases) % 2 == 1;
    (0..cases).map(move |turn| {
        let turn = if is_mirrored { cases - 1 - turn } else { turn };
        let step = turn.div_ceil(2);
        (round + if turn % 2 == 1 { step } else { cases - step }) % cases
    })
}

fn pairs(metrics: &[Metric]) -> impl Iterator<Item = (Metric, Family)> {
    metrics
        .iter()
        .flat_map(|metric| Family::ALL.map(|family| (*metric, family)))
}

fn cpu_time() -> Result<CpuTime> {
    CpuTime::now().context("failed to read the time that was stolen")
}

/// Share of steal time above which a comparison is repeated.
const MUCH: f64 = 0.03;

/// Remaining budget of repeats due to steal time.
#[derive(Debug)]
pub(crate) struct Repeats(u32);

impl Repeats {
    pub(crate) const fn new(left: u32) -> Self {
        Self(left)
    }

    /// Measures, and again while too much time was stolen and repeats are left. Whether a result counts does not
    /// depend on what it is.
    pub(crate) fn undisturbed<T>(&mut self, mut measure: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let before = cpu_time()?;
            let measured = measure()?;
            let stolen = before.stolen_until(cpu_time()?);
            if stolen <= MUCH || self.0 == 0 {
                return Ok(measured);
            }
            self.0 -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_case_follows_each_other_equally_often() {
        for cases in 2..7 {
            let mut follows = std::collections::BTreeMap::new();
            for round in 0..2 * cases {
                let mut order: Vec<_> = order(round, cases).collect();
                for pair in order.windows(2) {
                    *follows.entry((pair[0], pair[1])).or_insert(0) += 1;
                }
                order.sort_unstable();
                assert!(order.into_iter().eq(0..cases));
            }
            assert_eq!(follows.len(), cases * (cases - 1));
            assert!(follows.values().all(|times| *times == 2));
        }
    }

    #[test]
    fn without_repeats_left_what_was_measured_counts() {
        let mut times = 0;
        let mut repeats = Repeats(0);
        repeats
            .undisturbed(|| {
                times += 1;
                Ok(())
            })
            .unwrap();
        assert_eq!(times, 1);
    }
}
