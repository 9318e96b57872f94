use ebpf_common::addr::Policy;

use super::model::{Call, Protocol, Run, Work, World};
use super::*;

mod calls;
mod distress;
mod drawn;
mod traces;

const SEEDS: std::ops::Range<u64> = 0..3;
const NODES: [usize; 4] = [1, 3, 10, 50];

/// Three replicas that wait 100 ms per call, one of them near.
fn world(policy: Policy, nodes: usize, seed: u64) -> World<'static> {
    World {
        seed,
        policy,
        nodes,
        seconds: 300,
        distances_ms: &[1, 40, 40],
        rate: &|_| 15.0,
        work: &|_, _, _| Work::Serial(100_000),
        patience_s: 2,
        protocol: Protocol::Http,
        has_feedback: true,
        ejects: Ejects::Outliers,
        backlog: usize::MAX,
        retries: 0,
        keeps_connections: false,
    }
}

fn failed(call: &Call) -> bool {
    call.time_us.is_none()
}

fn is_near(call: &Call) -> bool {
    call.server == 0
}

/// The lowest and the highest share of the first server in windows of `length` seconds.
fn swing(run: &Run, seconds: std::ops::Range<u64>, length: u64) -> (f64, f64) {
    let starts = seconds.step_by(length as usize);
    let shares = starts.map(|start| run.share(start..start + length, is_near));
    shares.fold((1.0, 0.0), |(low, high), it| (it.min(low), it.max(high)))
}

#[test]
fn closest_spills_the_excess_steadily_and_takes_it_back_when_the_load_is_gone() {
    for (nodes, seed) in NODES
        .into_iter()
        .flat_map(|it| SEEDS.map(move |seed| (it, seed)))
    {
        // The near replica can do 100 calls a second, and is offered 150 for 100 s.
        let run = World {
            rate: &|second| {
                if (20..120).contains(&second) {
                    150.0
                } else {
                    40.0
                }
            },
            work: &|_, _, _| Work::Serial(10_000),
            seconds: 240,
            ..world(Policy::Closest, nodes, seed)
        }
        .run();
        let (low, high) = swing(&run, 40..120, 5);
        let case = format!("{nodes} nodes, seed {seed}: {low:.2} to {high:.2}");
        assert!(run.share(0..20, is_near) > 0.99, "{case}");
        assert!(run.share(30..120, failed) < 0.01, "{case}");
        assert!(low > 0.45 && high < 0.75, "{case}");
        assert!(run.share(200..240, is_near) > 0.97, "{case}");
    }
}

#[test]
fn closest_spills_when_it_is_overloaded_from_its_first_call() {
    for (nodes, seed) in NODES
        .into_iter()
        .flat_map(|it| SEEDS.map(move |seed| (it, seed)))
    {
        let run = world(Policy::Closest, nodes, seed).run();
        let (low, high) = swing(&run, 100..300, 20);
        let case = format!("{nodes} nodes, seed {seed}: {low:.2} to {high:.2}");
        assert!(run.share(100..300, failed) < 0.02, "{case}");
        // It keeps more than an equal share, and the share varies little beyond the noise of 300 calls.
        assert!(low > 0.35 && high < 0.75 && high - low < 0.25, "{case}");
    }
}

#[test]
fn closest_stays_near_while_slow_responses_are_no_queue() {
    type Times = fn(u64, usize, f64) -> Work;
    let cases: [(&str, Times); 5] = [
        ("exponential", |_, _, random| {
            Work::Parallel((-50_000.0 * (1.0 - random).ln()) as u64)
        }),
        ("cache", |_, _, random| {
            Work::Parallel(if random < 0.5 { 1_000 } else { 500_000 })
        }),
        ("rare reports", |_, _, random| {
            Work::Parallel(if random < 0.95 { 2_000 } else { 5_000_000 })
        }),
        ("long polls", |_, _, random| {
            Work::Parallel((random * 60e6).min(30e6) as u64)
        }),
        ("a database slows down", |second, _, _| {
            Work::Parallel(if second < 50 { 5_000 } else { 300_000 })
        }),
    ];
    for (name, work) in cases {
        for (seed, rate) in SEEDS.flat_map(|seed| [1.0, 10.0, 100.0].map(|it| (seed, it))) {
            let run = World {
                work: &work,
                rate: &|_| rate,
                patience_s: 60,
                distances_ms: &[1, 10, 40],
                ..world(Policy::Closest, 1, seed)
            }
            .run();
            let near = run.share(120..300, is_near);
            assert!(near > 0.9, "{name}, seed {seed}, {rate}/s: {near}");
        }
    }
}

#[test]
fn closest_leaves_a_backend_that_is_slower_than_the_way_to_another() {
    for (times_us, stays) in [([76_000, 10_000], false), ([43_000, 43_000], true)] {
        for seed in SEEDS {
            let run = World {
                distances_ms: &[1, 33],
                // A short stall makes the node try the far one.
                work: &|second, server, _| match (second, server) {
                    (10..20, 0) => Work::Parallel(500_000),
                    _ => Work::Parallel(times_us[server]),
                },
                ..world(Policy::Closest, 1, seed)
            }
            .run();
            let near = run.share(200..300, is_near);
            let holds = if stays { near > 0.99 } else { near < 0.5 };
            assert!(holds, "{times_us:?}, seed {seed}: {near}");
        }
    }
}

#[test]
fn a_failing_backend_is_ejected_and_tried_again() {
    let faults = [
        (Work::Hang, Ejection::Silent),
        (Work::Refuse, Ejection::Refusing),
        (Work::Drop, Ejection::Refusing),
    ];
    let policies = [Policy::Balanced, Policy::LeastLoaded, Policy::Closest];
    for ((fault, reason), policy) in faults
        .into_iter()
        .flat_map(|it| policies.map(|policy| (it, policy)))
    {
        for nodes in [1, 10] {
            let run = World {
                rate: &|_| 10.0 * nodes as f64,
                work: &|second, server, _| match (second, server) {
                    (15..150, 0) => fault,
                    _ => Work::Parallel(10_000),
                },
                ..world(policy, nodes, 1)
            }
            .run();
            let case = format!("{fault:?}, {policy:?}, {nodes} nodes");
            assert!(run.share(25..150, failed) < 0.01, "{case}");
            assert!(!run.ejections.is_empty(), "{case}");
            assert!(
                run.ejections.iter().all(|it| (it.2, it.3) == (0, reason)),
                "{case}"
            );
            assert!(run.share(270..300, is_near) > 0.25, "{case}");
        }
    }
}

#[test]
fn at_most_half_are_ejected_and_never_the_last() {
    for (servers, failing, most) in [(1, 1, 0), (2, 1, 1), (3, 2, 1), (5, 3, 2), (4, 4, 2)] {
        let run = World {
            distances_ms: &[1; 5][..servers],
            rate: &|_| 50.0,
            work: &|second, server, _| match server < failing && second > 5 * server as u64 {
                true => Work::Refuse,
                false => Work::Parallel(1_000),
            },
            seconds: 100,
            ..world(Policy::Balanced, 1, 1)
        }
        .run();
        let at_once = run.ejections.chunk_by(|a, b| a.0 == b.0).map(<[_]>::len);
        assert_eq!(at_once.max().unwrap_or(0), most, "{failing} of {servers}");
    }
}

#[test]
fn behaviour_that_all_backends_share_makes_no_outlier() {
    type Times = fn(u64, usize, f64) -> Work;
    let cases: [(&str, Times); 6] = [
        ("one-way flows", |_, _, _| Work::Hang),
        ("long polls", |_, _, random| {
            Work::Parallel((random * 60e6).min(30e6) as u64)
        }),
        ("long polls begin", |second, _, _| {
            Work::Parallel(if second < 30 { 1_000 } else { 30_000_000 })
        }),
        ("some long polls", |_, _, random| {
            Work::Parallel(if random < 0.7 { 1_000 } else { 30_000_000 })
        }),
        ("bad requests begin", |second, _, random| {
            match second > 30 && random < 0.25 {
                true => Work::Drop,
                false => Work::Parallel(1_000),
            }
        }),
        ("slow everywhere", |second, _, _| {
            Work::Parallel(if second < 30 { 1_000 } else { 3_000_000 })
        }),
    ];
    for (name, work) in cases {
        for policy in [Policy::Balanced, Policy::LeastLoaded, Policy::Closest] {
            for (seed, rate) in SEEDS.flat_map(|seed| [0.5, 5.0, 50.0].map(|it| (seed, it))) {
                let run = World {
                    work: &work,
                    rate: &|_| rate,
                    patience_s: 1_000,
                    seconds: 120,
                    ..world(policy, 1, seed)
                }
                .run();
                let case = format!("{name}, {policy:?}, {rate}/s, seed {seed}");
                assert!(run.ejections.is_empty(), "{case}");
            }
        }
    }
}

#[test]
fn least_loaded_avoids_a_slow_backend() {
    for nodes in NODES {
        let run = World {
            distances_ms: &[1; 3],
            rate: &|_| 100.0,
            work: &|second, server, _| match (second, server) {
                (20..100, 0) => Work::Serial(100_000),
                _ => Work::Serial(10_000),
            },
            seconds: 200,
            ..world(Policy::LeastLoaded, nodes, 1)
        }
        .run();
        let (_, high) = swing(&run, 40..100, 10);
        assert!(
            high < 0.12 && run.share(30..100, failed) < 0.01,
            "{nodes} nodes: {high}"
        );
        assert!(run.share(170..200, is_near) > 0.28, "{nodes} nodes");
    }
}

#[test]
fn spilling_keeps_the_tail_near_that_of_the_shortest_queue() {
    for seed in SEEDS {
        let [closest, shortest] = [Policy::Closest, Policy::LeastLoaded].map(|policy| {
            let run = World {
                distances_ms: &[0, 20, 20],
                rate: &|second| if second < 3 { 25.0 } else { 100.0 },
                work: &|_, _, _| Work::Serial(15_000),
                seconds: 30,
                ..world(policy, 1, seed)
            }
            .run();
            let calls = run.calls.iter().filter(|it| it.second >= 13);
            let mut times: Vec<_> = calls.map(|it| it.time_us.unwrap()).collect();
            times.sort_unstable();
            times[times.len() * 99 / 100] as f64
        });
        assert!(
            closest < 1.2 * shortest,
            "seed {seed}: {closest} and {shortest} us"
        );
    }
}
