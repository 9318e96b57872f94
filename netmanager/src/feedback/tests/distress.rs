//! One kind of distress at a time, over each protocol.

use super::*;

const PROTOCOLS: [Protocol; 6] = {
    use Protocol::*;
    [Http, Tls12, Tls13, Http2, Binary, Greeting]
};

fn worlds(policy: Policy) -> impl Iterator<Item = (World<'static>, String)> {
    let pairs = SEEDS.flat_map(|seed| PROTOCOLS.map(|it| (seed, it)));
    pairs.map(move |(seed, protocol)| {
        let world = World {
            protocol,
            seconds: 90,
            ..world(policy, 1, seed)
        };
        (world, format!("{policy:?}, {protocol:?}, seed {seed}"))
    })
}

#[test]
fn quick_errors_draw_no_calls_and_are_ejected_where_their_status_shows() {
    for (world, case) in worlds(Policy::LeastLoaded).chain(worlds(Policy::Closest)) {
        for (ejects, onset) in [
            (Ejects::Outliers, 10),
            (Ejects::Outliers, 0),
            (Ejects::Nothing, 10),
        ] {
            let run = World {
                ejects,
                distances_ms: &[1; 3],
                work: &|second, server, _| match server == 0 && second >= onset {
                    true => Work::Error,
                    false => Work::Parallel(100_000),
                },
                ..world
            }
            .run();
            let is_ejected = (ejects, world.protocol) == (Ejects::Outliers, Protocol::Http);
            let (share, most) = (
                run.share(20..90, failed),
                if is_ejected { 0.01 } else { 0.38 },
            );
            assert!(share < most, "{case}, {ejects:?} from {onset}: {share}");
            assert_eq!(run.ejections.is_empty(), !is_ejected, "{case}");
        }
    }
}

#[test]
fn an_overloaded_near_backend_spills() {
    for (world, case) in worlds(Policy::Closest) {
        for time_us in [10_000, 200_000] {
            let run = World {
                rate: &|_| 1.3e6 / time_us as f64,
                work: &|_, _, _| Work::Serial(time_us),
                seconds: 60,
                ..world
            }
            .run();
            let share = run.share(25..60, failed);
            assert!(share < 0.02, "{case}, {time_us} us: {share}");
        }
    }
}

#[test]
fn near_backends_that_hang_together_are_left_for_far_ones() {
    for (world, case) in worlds(Policy::Closest) {
        let run = World {
            distances_ms: &[2, 2, 2, 32, 32, 32],
            rate: &|_| 10.0,
            work: &|second, server, _| match server < 3 && second >= 8 {
                true => Work::Hang,
                false => Work::Parallel(20_000),
            },
            ..world
        }
        .run();
        let share = run.share(28..60, failed);
        assert!(share < 0.025, "{case}: {share}");
    }
}

#[test]
fn closest_is_back_within_half_a_minute_of_a_slowdown() {
    for (world, case) in worlds(Policy::Closest) {
        for rate in [2.0, 20.0] {
            let run = World {
                rate: &|_| rate,
                work: &|second, server, _| match (second, server) {
                    (15..35, 0) => Work::Parallel(500_000),
                    _ => Work::Parallel(5_000),
                },
                ..world
            }
            .run();
            let [slow, back] = [25..35, 65..80].map(|it| run.share(it, is_near));
            assert!(
                slow < 0.6 && back > 0.9,
                "{case}, {rate}/s: {slow} and {back}"
            );
        }
    }
}

#[test]
fn full_backends_are_not_ejected_after_the_pause_of_one() {
    for (world, case) in worlds(Policy::Balanced) {
        let run = World {
            rate: &|_| 18.0,
            backlog: 6,
            work: &|second, server, _| match (second, server) {
                (15..27, 0) => Work::Paused(140_000, 27),
                _ => Work::Serial(140_000),
            },
            ..world
        }
        .run();
        assert!(run.share(57..90, failed) < 0.05, "{case}");
        assert!(run.ejections.iter().all(|it| it.0 < 40), "{case}");
    }
}

#[test]
fn abandoned_calls_are_failures_only_in_an_unusual_silence() {
    // A step with ten responses, with an abandoned call, or with both.
    for (case, steps, hangs) in [
        ("a hang", "rr---", true),
        ("a long hang after rare timeouts", "r-r-----", true),
        ("long polls beside other calls", "rrbbbbbbbb", false),
        ("long polls with events", "r----r--------", false),
        ("only long polls", "----------", false),
        ("polls that end together", "rr--", false),
        ("a recovery", "rr-----r", false),
    ] {
        let mut feedback = Feedback::default();
        for (second, step) in (0..).zip(steps.chars()) {
            let abandoned = u64::from("-b".contains(step));
            let calls = abandoned + 10 * u64::from("rb".contains(step));
            let sample = Sample {
                abandoned,
                times: [(30, calls)].into_iter().filter(|it| it.1 > 0).collect(),
                ..Sample::default()
            };
            let backend = Observed {
                sample,
                ..Observed::default()
            };
            feedback.step(&[backend], Ejects::Outliers, Duration::from_secs(second));
        }
        assert_eq!(feedback.hangs(0), hangs, "{case}");
    }
}

#[test]
fn long_polls_that_are_given_up_beside_other_calls_eject_nothing() {
    for (world, case) in worlds(Policy::Closest).chain(worlds(Policy::Balanced)) {
        for rate in [2.0, 5.0, 20.0] {
            let run = World {
                rate: &|_| rate,
                work: &|second, _, random| match second > 10 && random < 0.5 {
                    true => Work::Hang,
                    false => Work::Parallel(10_000),
                },
                ..world
            }
            .run();
            assert!(run.ejections.is_empty(), "{case}, {rate}/s");
        }
    }
}

#[test]
fn a_refusing_backend_is_ejected_beside_peers_that_fail_a_few_calls() {
    for policy in [Policy::Balanced, Policy::Sticky] {
        let run = World {
            rate: &|_| 60.0,
            work: &|second, server, random| match (second, server) {
                (10.., 0) => Work::Refuse,
                _ if random < 0.05 => Work::Error,
                _ => Work::Parallel(10_000),
            },
            seconds: 60,
            ..world(policy, 1, 1)
        }
        .run();
        let share = run.share(15..60, is_near);
        assert!(share < 0.05, "{policy:?}: {share}");
    }
}
