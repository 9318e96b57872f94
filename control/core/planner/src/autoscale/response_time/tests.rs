//! The tuner and the scaler against a seeded queueing model.

use control_model::{goal::Latency, usage::ResponseSummary};

use super::*;
use crate::autoscale::{Reason, Scaler, Status};

const STEP_S: f64 = 5.0;
const STEPS_PER_MINUTE: usize = 12;
/// A call that would wait longer fails after this time.
const TIMEOUT_S: f64 = 3.0;
const START_S: f64 = 15.0;
const SEEDS: std::ops::Range<u64> = 0..4;

/// Poisson calls, balanced at random over replicas that serve one at a time. The target is 200 ms.
struct Model {
    random: u64,
    now_s: f64,
    max: u32,
    calls_s: f64,
    /// The mean of the exponential service time.
    service_s: f64,
    /// The time outside the replicas: the network, or a dependency that is called without blocking.
    delay_s: f64,
    /// For each replica, the times at which it is ready and at which its queue is empty.
    replicas: Vec<(f64, f64)>,
    /// The response times of the last two steps.
    times: [Vec<f64>; 2],
    tuner: ResponseTuner,
    scaler: Scaler,
}

impl Model {
    fn new(seed: u64, calls_s: f64) -> Self {
        Self {
            random: seed,
            now_s: 0.0,
            max: 30,
            calls_s,
            service_s: 0.1,
            delay_s: 0.0,
            replicas: vec![(0.0, 0.0)],
            times: Default::default(),
            tuner: ResponseTuner::default(),
            scaler: Scaler::default(),
        }
    }

    fn uniform(&mut self) -> f64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.uniform()).ln()
    }

    fn serve(&mut self) -> Demand {
        let ready = self.replicas.iter().filter(|it| it.0 <= self.now_s).count();
        self.times.swap(0, 1);
        self.times[1].clear();
        let mut at_s = self.now_s + self.exponential(1.0 / self.calls_s);
        self.now_s += STEP_S;
        while at_s < self.now_s {
            let picked = (self.uniform() * ready as f64) as usize;
            let end_s = self.replicas[picked].1.max(at_s) + self.exponential(self.service_s);
            if self.replicas[picked].1 - at_s < TIMEOUT_S {
                self.replicas[picked].1 = end_s;
            }
            self.times[1].push((end_s - at_s).min(TIMEOUT_S) + self.delay_s);
            at_s += self.exponential(1.0 / self.calls_s);
        }
        let mut times = self.times.concat();
        let calls = times.len();
        let mut percentile_us = |percent: usize| {
            let at = (calls > 0).then_some(calls * percent / 100)?;
            Some((*times.select_nth_unstable_by(at, f64::total_cmp).1 * 1e6) as u64)
        };
        let mut demand = Demand::default();
        demand.ready = ready as u32;
        demand.milli_calls_s = calls as u64 * 100;
        // A timeout counts as an answer, like a 503 under TLS does: the harder case.
        demand.responses = (calls > 0).then(|| ResponseSummary {
            milli_calls_s: demand.milli_calls_s,
            median_us: percentile_us(50),
            p99_us: percentile_us(99),
            ..ResponseSummary::default()
        });
        demand
    }

    fn step(&mut self) -> Status {
        let goal = Autoscale {
            min: 1,
            max: self.max,
            cpu_percent: None,
            calls_per_instance: None,
            response_time: Some(Latency::us(200_000)),
            predict: false,
        };
        let (demand, current) = (self.serve(), self.replicas.len() as u32);
        let now_ms = self.now_s as u64 * 1_000;
        let signal = self.tuner.signal(goal, current, &demand, now_ms).unwrap();
        let status = self.scaler.decide(goal, current, &[signal], None, now_ms);
        self.replicas
            .resize(status.desired as usize, (self.now_s + START_S, 0.0));
        status
    }

    fn run(&mut self, minutes: usize) -> Vec<Status> {
        (0..minutes * STEPS_PER_MINUTE)
            .map(|_| self.step())
            .collect()
    }
}

/// The successive numbers of replicas.
fn counts(run: &[Status]) -> Vec<u32> {
    let mut counts = Vec::from_iter(run.iter().map(|it| it.current));
    counts.dedup();
    counts
}

/// The number of times that the count rises after it has fallen.
fn rebounds(run: &[Status]) -> usize {
    let counts = counts(run);
    counts
        .windows(3)
        .filter(|it| it[0] > it[1] && it[1] < it[2])
        .count()
}

fn slow_percent(run: &[Status]) -> usize {
    100 * run.iter().filter(|it| it.load_percent > Some(125)).count() / run.len()
}

#[test]
fn it_meets_the_target_within_minutes_and_settles_near_the_fewest_replicas() {
    // The median of M/M/1 is ln 2 / (10 - calls/s) seconds, so a replica may take 6.5 calls/s.
    for (calls_s, fewest) in [(15.0, 3), (40.0, 7), (100.0, 16)] {
        for seed in SEEDS {
            let mut model = Model::new(seed, calls_s);
            let run = model.run(120);
            let (counts, late) = (counts(&run), &run[60 * STEPS_PER_MINUTE..]);
            assert!(
                slow_percent(&run[6 * STEPS_PER_MINUTE..]) <= 5,
                "{seed}: {counts:?}"
            );
            assert!(
                rebounds(&run) <= 2 && self::counts(late).len() <= 3,
                "{seed}: {counts:?}"
            );
            let last = counts[counts.len() - 1];
            assert!(
                (fewest..=fewest * 3 / 2 + 1).contains(&last),
                "{seed}: {counts:?}"
            );
        }
    }
}

#[test]
fn it_follows_the_load_down_and_up_again() {
    for seed in SEEDS {
        let mut model = Model::new(seed, 80.0);
        model.run(30);
        for (calls_s, expected) in [(20.0, 3..=6), (0.02, 1..=1), (80.0, 12..=24), (1e-9, 1..=1)] {
            model.calls_s = calls_s;
            let counts = counts(&model.run(12));
            assert!(
                expected.contains(&counts[counts.len() - 1]),
                "{seed} {calls_s}: {counts:?}"
            );
        }
    }
}

#[test]
fn replicas_that_do_not_help_are_removed_and_not_tried_again_for_hours() {
    for (service_s, delay_s, calls_s, enough, case) in [
        (0.01, 1.0, 40.0, 2, "a slow dependency"),
        (0.01, 0.25, 40.0, 2, "distant callers"),
        (0.5, 0.0, 5.0, 16, "a target below the service time"),
    ] {
        for seed in SEEDS {
            let mut model = Model::new(seed, calls_s);
            (model.service_s, model.delay_s) = (service_s, delay_s);
            let first = counts(&model.run(30));
            let later = counts(&model.run(90));
            assert!(
                later.iter().all(|it| *it <= enough),
                "{case} {seed}: {first:?} {later:?}"
            );
            assert!(model.tuner.floor_us.is_some(), "{case} {seed}");
        }
    }
}

#[test]
fn a_dependency_that_is_slow_for_a_while_leaves_no_trace() {
    for (seed, minutes) in SEEDS.zip([1, 30].into_iter().cycle()) {
        let mut model = Model::new(seed, 40.0);
        model.run(40);
        model.delay_s = 2.0;
        let during = counts(&model.run(minutes));
        assert!(during[during.len() - 1] < 20, "{seed}: {during:?}");
        model.delay_s = 0.0;
        model.run(20);
        let after = model.run(20);
        let counts = counts(&after);
        assert!(
            slow_percent(&after) <= 10 && counts[counts.len() - 1] <= 11,
            "{seed}: {during:?} {counts:?}"
        );
    }
}

#[test]
fn a_service_that_needs_more_than_its_maximum_keeps_the_maximum() {
    for (seed, calls_s) in SEEDS.zip([45.0, 200.0].into_iter().cycle()) {
        let mut model = Model::new(seed, 10.0);
        model.max = 5;
        model.run(10);
        model.calls_s = calls_s;
        model.run(4);
        let run = model.run(30);
        assert_eq!(counts(&run), [5], "{seed}");
        assert!(
            run.iter().any(|it| it.reason == Reason::AtMaximum),
            "{seed}"
        );
    }
}
