//! The marginal power of a busy vCPU: the slope of a least-squares line through samples of load and power.
//!
//! Power divided by load would include the idle power, which the machine draws wherever an instance runs.

use std::collections::{BTreeMap, VecDeque};

/// Ten minutes of polls.
pub(super) const MIN_SAMPLES: usize = 20;
/// A day of polls, so that the window holds a night and a peak.
const MAX_SAMPLES: usize = 2880;
/// The least standard deviation of the load, in vCPUs, that gives the line a direction.
const MIN_SPREAD: f64 = 0.25;
/// The least share of the power's variance that the load must explain.
const MIN_R_SQUARED: f64 = 0.5;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Sample {
    /// The machine. Behind a Service, each poll may reach another one, with another idle power.
    pub(super) node: String,
    pub(super) busy_vcpus: f64,
    pub(super) watts: f64,
}

/// The RAPL domains that add up to the power of processors and memory. A package includes `core` and `uncore`.
pub(super) fn is_counted(domain: &str) -> bool {
    domain.starts_with("package") || domain == "dram"
}

#[derive(Debug, Default)]
pub(super) struct PowerFit {
    samples: VecDeque<Sample>,
}

impl PowerFit {
    pub(super) fn add(&mut self, sample: Sample) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Milliwatts per busy vCPU; `None` while there are too few samples.
    pub(super) fn marginal_mw(&self) -> Result<Option<f64>, String> {
        if self.samples.len() < MIN_SAMPLES {
            return Ok(None);
        }
        let mut by_node: BTreeMap<&str, Vec<&Sample>> = BTreeMap::new();
        for sample in &self.samples {
            by_node.entry(&sample.node).or_default().push(sample);
        }
        // Sums of products of the deviations from each node's own means.
        let (mut load_load, mut load_power, mut power_power) = (0.0_f64, 0.0_f64, 0.0_f64);
        for samples in by_node.values() {
            let count = samples.len() as f64;
            let mean_load = samples.iter().map(|it| it.busy_vcpus).sum::<f64>() / count;
            let mean_power = samples.iter().map(|it| it.watts).sum::<f64>() / count;
            for sample in samples {
                let (load, power) = (sample.busy_vcpus - mean_load, sample.watts - mean_power);
                load_load += load * load;
                load_power += load * power;
                power_power += power * power;
            }
        }
        if (load_load / self.samples.len() as f64).sqrt() < MIN_SPREAD {
            return Err(
                "the load has varied too little to show the power of one more vCPU".to_owned(),
            );
        }
        if load_power * load_power < MIN_R_SQUARED * load_load * power_power {
            return Err("the measured power does not follow the load".to_owned());
        }
        Ok(Some(1000.0 * load_power / load_load))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fit of `count` samples, each given as node, load and watts.
    fn fit(
        count: usize,
        sample: impl Fn(u32) -> (&'static str, u32, u32),
    ) -> Result<Option<f64>, String> {
        let mut fit = PowerFit::default();
        for (node, load, watts) in (0..count as u32).map(sample) {
            fit.add(Sample {
                node: node.to_owned(),
                busy_vcpus: load.into(),
                watts: watts.into(),
            });
        }
        fit.marginal_mw().map(|it| it.map(f64::round))
    }

    #[test]
    fn idle_power_does_not_count_even_if_it_differs_by_node() {
        let line = |i: u32| ("a", i % 4, 80 + 6 * (i % 4));
        assert_eq!(fit(MIN_SAMPLES - 1, line), Ok(None));
        assert_eq!(fit(MIN_SAMPLES, line), Ok(Some(6000.0)));
        let two = |i: u32| match i {
            0..20 => line(i),
            _ => ("b", 8 + i % 4, 300 + 6 * (i % 4)),
        };
        assert_eq!(fit(40, two), Ok(Some(6000.0)));
    }

    #[test]
    fn samples_of_more_than_a_day_ago_are_forgotten() {
        let slope = |i: u32| if i < 1000 { 20 } else { 5 };
        let sample = |i: u32| ("a", i % 4, 80 + slope(i) * (i % 4));
        assert_eq!(fit(MAX_SAMPLES + 1000, sample), Ok(Some(5000.0)));
    }

    #[test]
    fn a_steady_load_or_unrelated_power_gives_no_figure() {
        let steady = fit(60, |i| ("a", 3, 100 + i % 2)).unwrap_err();
        assert!(steady.contains("varied too little"), "{steady}");
        let unrelated = fit(60, |i| ("a", i % 2, 100 + i % 2 + 50 * (i % 3))).unwrap_err();
        assert!(unrelated.contains("does not follow"), "{unrelated}");
    }
}
