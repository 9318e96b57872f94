//! Placement by the shares that `closest` and `greenest` give to each replica.

use ebpf_common::addr::Policy;

use super::{
    measured::{HOUR_MS, WEB, calls, clusters, figures, measure_web, pair, serving},
    *,
};

const PUBLISHED: &str = "port: 80, publish: { port: 8098, clusters: [edge] }";
const SCALED: &str = "autoscale: { max: 6, callsPerInstance: 15 }";
const NEAR: &str = "cost: 1, latency: 1";

/// Three replicas in the cloud, whose port is published at the edge.
fn three(fields: &str, weights: &str) -> World {
    let web = format!("replicas: 3, requests: {{ cpu: 1 }}, {fields}");
    let world = serving(&pair(&web, "rate: 0", weights).replace("port: 80", PUBLISHED));
    assert_eq!(clusters(&world, WEB), ["cloud"; 3]);
    world
}

fn enter(world: &mut World, rates: &[(&str, u64)]) {
    let rates = rates.iter().map(|(at, it)| (name(at), calls(it * 1_000)));
    let all = &mut figures(world, &service(WEB)).entering;
    all.insert(name("web"), rates.collect());
}

fn use_cpu(world: &mut World, milli: u64) {
    let used = &mut figures(world, &service(WEB)).cpu_milli;
    used.insert(name("web"), milli);
}

/// Lets an hour pass, and asserts that the replicas share one cluster at every moment.
fn pass_together(world: &mut World) -> String {
    world.now_ms += HOUR_MS;
    for _ in 0..15 {
        world.step();
        let all = clusters(world, WEB);
        assert!(all.len() == 3 && all[0] == all[2], "{all:?}");
    }
    clusters(world, WEB).remove(0)
}

/// Leaves room for one replica in the fog and one at the edge.
fn shrink(world: &mut World) {
    for node in ["fog/n1", "fog/n2", "edge/n1", "edge/n2"] {
        world.machine(node).report.cpu_milli = if node.ends_with('1') { 1_000 } else { 0 };
    }
}

#[test]
fn replicas_that_are_all_needed_move_nearer_together_or_not_at_all() {
    for (fields, cpu_milli, is_link) in [
        (SCALED, 5, false),
        (SCALED, 5, true),
        ("", 900, false),
        ("", 900, true),
    ] {
        for (rate, has_room, want) in [
            (40, true, "cloud"),
            (200, true, "fog"),
            (9_000, false, "cloud"),
        ] {
            let mut world = three(fields, NEAR);
            if !has_room {
                shrink(&mut world);
            }
            use_cpu(&mut world, cpu_milli);
            match is_link {
                true => measure_web(&mut world, calls(rate * 1_000), Policy::Closest),
                false => enter(&mut world, &[("edge", rate)]),
            }
            assert_eq!(pass_together(&mut world), want, "{fields} {is_link} {rate}");
        }
    }
}

#[test]
fn one_replica_moves_alone_if_it_can_take_all_calls() {
    let mut world = three("", NEAR);
    use_cpu(&mut world, 100);
    enter(&mut world, &[("edge", 100)]);
    pass(&mut world, HOUR_MS);
    assert_eq!(clusters(&world, WEB), ["cloud", "cloud", "fog"]);
}

#[test]
fn a_lower_price_does_not_overload_the_replica_that_stays_near() {
    for policy in [Policy::Closest, Policy::Greenest] {
        let mut world = three("", "cost: 1");
        use_cpu(&mut world, 900);
        measure_web(&mut world, calls(40_000), policy);
        shrink(&mut world);
        let fog = &mut world.agent("fog").facts;
        (fog.cpu_price_ueur_h, fog.carbon_g_kwh) = (1_000, 40);
        world.register("fog");
        assert_eq!(pass_together(&mut world), "cloud");
    }
}

#[test]
fn resting_replicas_join_one_that_is_above_its_target() {
    let scaled = "autoscale: { min: 3, max: 6, callsPerInstance: 200 }";
    let mut world = three(scaled, NEAR);
    enter(&mut world, &[("edge", 60)]);
    pass(&mut world, HOUR_MS);
    assert_eq!(clusters(&world, WEB), ["cloud", "cloud", "fog"]);
    enter(&mut world, &[("edge", 560)]);
    pass(&mut world, Inputs::default().rest_ms);
    let all = clusters(&world, WEB);
    assert!(all[0] == all[2] && all[0] != "cloud", "{all:?}");
}

#[test]
fn two_busy_entrances_each_keep_replicas_of_their_own() {
    let mut world = three(SCALED, NEAR);
    enter(&mut world, &[("edge", 2_000), ("cloud", 2_000)]);
    pass(&mut world, HOUR_MS);
    assert_eq!(clusters(&world, WEB), ["cloud", "cloud", "edge"]);
}
