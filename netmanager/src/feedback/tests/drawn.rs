//! Feedback against the same policy without it, in worlds that a seed draws.

use std::ops::Range;

use super::*;
use crate::probe::rtt::mix;

/// The distress begins at this second. The run goes on for twice [`RECOVERY_S`] after its end.
const ONSET_S: u64 = 20;
const RECOVERY_S: u64 = 30;
const TOLERANCE: f64 = 0.02;
/// Failures have ended below this share of the calls.
const ENDED: f64 = 0.005;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distress {
    Hang,
    Pause,
    Slow,
    Refuse,
    Drop,
    Errors,
    SomeErrors,
    /// Half as many calls again.
    Surge,
}

#[derive(Debug)]
struct Case {
    policy: Policy,
    protocol: Protocol,
    keeps_connections: bool,
    ejects: Ejects,
    nodes: usize,
    distances_ms: Vec<u32>,
    time_us: u64,
    /// The share of the capacity that the policy uses without feedback.
    load: f64,
    backlog: usize,
    patience_s: u64,
    retries: u64,
    distress: Distress,
    /// The first so many servers are in distress.
    struck: usize,
    seconds: Range<u64>,
}

struct Draws(u64);

impl Draws {
    fn of<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0 += 1;
        choices[(mix(self.0) % choices.len() as u64) as usize]
    }
}

impl Case {
    fn draw(seed: u64) -> Self {
        use {Distress::*, Protocol::*};
        let mut draws = Draws(!seed << 16);
        let servers = draws.of(&[2, 3, 3, 4, 6]);
        let near = draws.of(&[1, servers / 2, servers]);
        Self {
            policy: draws.of(&[Policy::Balanced, Policy::LeastLoaded, Policy::Closest]),
            protocol: draws.of(&[Http, Http, Tls12, Tls13, Http2, Binary, Greeting]),
            keeps_connections: draws.of(&[false, false, false, true]),
            ejects: draws.of(&[
                Ejects::Outliers,
                Ejects::Outliers,
                Ejects::Outliers,
                Ejects::Nothing,
            ]),
            nodes: draws.of(&[1, 1, 2, 3, 10, 25, 50]),
            distances_ms: (0..servers)
                .map(|it| if it < near { 1 } else { 30 })
                .collect(),
            time_us: draws.of(&[10_000, 20_000, 50_000, 140_000]),
            load: draws.of(&[0.2, 0.4, 0.6, 0.75, 0.85, 0.95]),
            backlog: draws.of(&[5, 128, 4_096]),
            patience_s: draws.of(&[2, 2, 5]),
            retries: draws.of(&[0, 0, 1, 2]),
            distress: draws.of(&[Hang, Pause, Slow, Refuse, Drop, Errors, SomeErrors, Surge]),
            struck: draws.of(&[1, 1, 1, servers / 2, servers]),
            seconds: ONSET_S..ONSET_S + draws.of(&[5, 12, 30, 60]),
        }
    }

    fn rate(&self, second: u64) -> f64 {
        let used = self
            .distances_ms
            .iter()
            .filter(|ms| self.policy != Policy::Closest || **ms == 1);
        let surges = self.distress == Distress::Surge && self.seconds.contains(&second);
        self.load * used.count() as f64 * 1e6 / self.time_us as f64 * if surges { 1.5 } else { 1.0 }
    }

    fn work(&self, second: u64, server: usize, random: f64) -> Work {
        let time_us = (self.time_us as f64 * (0.5 + random)) as u64;
        match self.distress {
            _ if server >= self.struck || !self.seconds.contains(&second) => Work::Serial(time_us),
            Distress::Hang => Work::Hang,
            Distress::Pause => Work::Paused(time_us, self.seconds.end),
            Distress::Slow => Work::Serial(5 * time_us),
            Distress::Refuse => Work::Refuse,
            Distress::Drop => Work::Drop,
            Distress::Errors => Work::Error,
            Distress::SomeErrors if time_us.is_multiple_of(2) => Work::Error,
            Distress::SomeErrors | Distress::Surge => Work::Serial(time_us),
        }
    }

    /// The failed shares with and without feedback: from the onset on, and from [`RECOVERY_S`] after the end.
    fn failures(&self, seed: u64) -> [[f64; 2]; 2] {
        let seconds = self.seconds.end + 2 * RECOVERY_S;
        [true, false].map(|has_feedback| {
            let run = World {
                seed,
                has_feedback,
                seconds,
                policy: self.policy,
                protocol: self.protocol,
                ejects: self.ejects,
                nodes: self.nodes,
                distances_ms: &self.distances_ms,
                rate: &|second| self.rate(second),
                work: &|second, server, random| self.work(second, server, random),
                backlog: self.backlog,
                patience_s: self.patience_s,
                retries: self.retries,
                keeps_connections: self.keeps_connections,
            }
            .run();
            [ONSET_S, seconds - RECOVERY_S].map(|from| run.share(from..seconds, failed))
        })
    }
}

#[test]
fn feedback_never_fails_clearly_more_calls_nor_for_longer() {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|it| it.parse::<u64>().unwrap())
    };
    let (first, count) = (
        number("WEFT_MODEL_FROM").unwrap_or(0),
        number("WEFT_MODEL_SEEDS").unwrap_or(24),
    );
    let (mut broken, mut sums) = (0, [0.0; 2]);
    for seed in first..first + count {
        let case = Case::draw(seed);
        let [[with, late], [without, late_without]] = case.failures(seed);
        sums = [sums[0] + with, sums[1] + without];
        if with > without + TOLERANCE || late_without < ENDED && late > TOLERANCE {
            println!(
                "seed {seed}: {with:.3} against {without:.3}, at last {late:.3} against {late_without:.3}: {case:?}"
            );
            broken += 1;
        }
    }
    let [with, without] = sums.map(|it| 100.0 * it / count as f64);
    println!("{with:.2} % of calls fail with feedback, {without:.2} % without");
    assert_eq!(broken, 0);
}
