//! Moves that pay, moves that wait, and their explanations.

use control_model::placement::{Quantity, TippingPoint, WaitCause};
use weft_rig::random::Random;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const ONE_CPU: &str = "command: [a], requests: { cpu: 1 }";

fn set_price(world: &mut World, cluster: &str, ueur_h: u64) {
    world.agent(cluster).facts.cpu_price_ueur_h = ueur_h;
    world.register(cluster);
}

fn bound_ms(world: &World) -> u64 {
    world.live(&service(A).slot(0)).1.since_ms
}

/// Clusters that differ in nothing.
fn alike(clusters: &[&str]) -> World {
    let mut world = World::empty();
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    for cluster in clusters {
        let mut facts = facts(Tier::Cloud, 40_000);
        facts.cpu_power_mw = 5_000;
        world.join_with(cluster, facts, 1);
    }
    world.run(2);
    world
}

/// One service of 250m with equal weights.
fn small() -> String {
    single("command: [a], requests: { cpu: 250m }").replace("  weights: { cost: 1 }\n", "")
}

#[test]
fn a_small_service_with_equal_weights_follows_carbon_almost_as_well_as_foresight() {
    let clusters = ["a", "b", "c", "d"];
    let mut world = alike(&clusters);
    world.apply(&small()).unwrap();
    let mut random = Random::new(1);
    let (mut emitted, mut least, mut moves) = (0, 0, 0);
    for hour in 0..36_u64 {
        // Each grid is cleanest at another time of the day.
        for (cluster, shift) in clusters.into_iter().zip([0, 6, 12, 18]) {
            let daily = 15 * ((hour + shift) % 24).abs_diff(12);
            world.agent(cluster).facts.carbon_g_kwh = 80 + daily + random.below(40);
            world.register(cluster);
        }
        moves += pass(&mut world, HOUR_MS);
        let here = world.backends(A).remove(0);
        emitted += world.agent(&here).facts.carbon_g_kwh;
        let all = world.agents.values().map(|it| it.facts.carbon_g_kwh);
        least += all.min().unwrap();
    }
    assert!(emitted * 100 <= least * 105, "{emitted} for {least}");
    assert!(moves <= 8, "{moves}");
}

#[test]
fn a_large_instance_needs_a_larger_gain() {
    for (memory, cluster) in [("1Gi", "fog"), ("8Gi", "cloud")] {
        let requests = format!("command: [a], requests: {{ cpu: 100m, memory: {memory} }}");
        let mut world = running(&requests);
        // Both gain 4,800. The larger one's margin is 4,000, and its move costs 1,000.
        set_price(&mut world, "fog", 8_000);
        pass(&mut world, HOUR_MS);
        assert_eq!(world.backends(A), [cluster], "{memory}");
    }
}

#[test]
fn only_a_large_gain_ends_a_rest_and_the_decision_keeps_it_in_money() {
    let mut world = running(ONE_CPU);
    let inputs = world.inputs;
    set_price(&mut world, "fog", 15_000);
    assert_eq!(pass(&mut world, inputs.rest_ms), 1);
    let moved_ms = bound_ms(&world);
    for (price, rest_ms) in [(1_000, inputs.rest_ms), (11_000, inputs.moved_rest_ms)] {
        set_price(&mut world, "cloud", price);
        assert_eq!(pass(&mut world, 0), 0);
        let resting = (WaitCause::Resting, Some(moved_ms + rest_ms));
        assert_eq!(wait(&world, A), Some(resting));
    }
    assert_eq!(pass(&mut world, 5 * inputs.rest_ms), 0);
    set_price(&mut world, "cloud", 1_000);
    assert_eq!(pass(&mut world, 0), 1);
    assert_eq!(wait(&world, A), None);
    let decision = &world.kb.applications().services()[&service(A)].decisions[&0];
    let gain = decision.gain.as_deref().unwrap();
    let costs = (gain.before.cost_ueur_h, gain.after.cost_ueur_h);
    assert_eq!(costs, (15_000, 1_000));
}

#[test]
fn an_instance_moves_at_the_price_that_its_explanation_names_and_not_before() {
    for (cluster, now, at, short) in [
        ("fog", 19_000, 17_875, 17_876),
        ("cloud", 20_000, 21_248, 21_247),
    ] {
        let mut world = running(ONE_CPU);
        set_price(&mut world, "fog", 19_000);
        assert_eq!(pass(&mut world, HOUR_MS), 0);
        let rationale = outlook(&world, A, world.now_ms).rationale.unwrap();
        assert_eq!(rationale.runner_up, Some(name("fog")));
        let wait = rationale.wait.unwrap();
        let expected = (WaitCause::SmallGain, 4_000, 8_500);
        assert_eq!((wait.cause, wait.gain, wait.needed), expected);
        let point = TippingPoint {
            cluster: name(cluster),
            quantity: Quantity::CpuPriceUeurH,
            now,
            at,
        };
        assert!(rationale.tipping_points.contains(&point), "{rationale:?}");
        for (price, moves) in [(short, 0), (at, 1)] {
            set_price(&mut world, cluster, price);
            assert_eq!(pass(&mut world, 0), moves, "{cluster} at {price}");
        }
    }
}

#[test]
fn an_instance_in_its_best_cluster_names_the_carbon_at_which_it_would_leave() {
    let mut world = alike(&["a", "b"]);
    world.deploy(&small());
    let rationale = outlook(&world, A, world.now_ms).rationale.unwrap();
    assert_eq!(rationale.wait, None);
    let mut points = rationale.tipping_points.into_iter();
    let point = points.find(|it| it.cluster == name("b") && it.quantity == Quantity::CarbonGKwh);
    // A tenth of 400 g/kWh, and 10 for the move.
    assert_eq!(point.unwrap().at, 350);
    for (carbon, moves) in [(351, 0), (350, 1)] {
        world.agent("b").facts.carbon_g_kwh = carbon;
        world.register("b");
        assert_eq!(pass(&mut world, HOUR_MS), moves, "{carbon}");
    }
}

#[test]
fn an_instance_that_never_moves_for_its_goals_says_why() {
    for (field, cause) in [
        ("pinned: true", WaitCause::Pinned),
        ("writers: one", WaitCause::SingleWriter),
    ] {
        let mut world = running(&format!("{ONE_CPU}, {field}"));
        set_price(&mut world, "fog", 1_000);
        assert_eq!(pass(&mut world, HOUR_MS), 0);
        assert_eq!(wait(&world, A), Some((cause, None)));
    }
}

#[test]
fn an_instance_backs_off_after_a_failed_move_and_says_until_when() {
    let mut world = running(ONE_CPU);
    world.agent("fog").loads.insert(A.to_owned());
    set_price(&mut world, "fog", 1_000);
    assert_eq!(pass(&mut world, HOUR_MS), 1);
    let slot = service(A).slot(0);
    let cancel = Command::AdvanceMigration {
        target: world.kb.bindings().migrations()[&slot].target,
        slot,
        event: Event::Cancel,
    };
    world.one(cancel).unwrap();
    let until_ms = world.now_ms + COOL_DOWN_MS;
    assert_eq!(pass(&mut world, 0), 0);
    let backing_off = (WaitCause::BackingOff, Some(until_ms));
    assert_eq!(wait(&world, A), Some(backing_off));
}

#[test]
fn an_instance_moves_exactly_when_its_explanation_says_that_it_is_due() {
    let mut causes = Vec::new();
    for seed in 0..3 {
        let (mut world, mut random) = (running(ONE_CPU), Random::new(seed));
        for round in 0..12 {
            for cluster in ["cloud", "fog", "edge"] {
                set_price(&mut world, cluster, 10_000 + random.below(15_000));
            }
            world.now_ms += random.pick(&[10_000, 200_000, HOUR_MS]);
            world.report();
            let next_ms = world.now_ms + world.step_ms;
            let wait = outlook(&world, A, next_ms).rationale.unwrap().wait;
            let is_due = wait.is_some_and(|it| it.cause == WaitCause::Due);
            let moves = !world.step().is_empty();
            assert_eq!(moves, is_due, "seed {seed}, round {round}: {wait:?}");
            causes.extend(wait.map(|it| it.cause));
            world.settle();
        }
    }
    for cause in [WaitCause::Due, WaitCause::Resting, WaitCause::SmallGain] {
        assert!(causes.contains(&cause), "{causes:?}");
    }
}

#[test]
fn a_cluster_that_was_lost_for_a_day_is_avoided_if_performance_counts() {
    for (goal, cluster) in [(small(), "b"), (single(ONE_CPU), "a")] {
        let mut world = alike(&["a", "b"]);
        world.lose("a");
        world.now_ms += 24 * HOUR_MS;
        world.register("a");
        world.run(2);
        world.deploy(&goal);
        assert_eq!(world.backends(A), [cluster]);
    }
}
