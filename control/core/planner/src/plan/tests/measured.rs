//! Placement by measured traffic and CPU use.

use std::sync::Arc;

use control_model::{
    goal::PolicyName,
    name::ServiceName,
    placement::{AppMeasurements, MeasuredLink, WaitCause},
    usage::Rate,
};
use ebpf_common::addr::Policy;
use weft_rig::random::Random;

use super::*;
use crate::placement;

pub(super) const HOUR_MS: u64 = 3_600_000;
const CLIENT: &str = "default/app/client";
pub(super) const WEB: &str = "default/app/web";

/// A client at the edge calls `web`.
pub(super) fn pair(web: &str, link: &str, weights: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec:\n  weights: {{ {weights} }}\n  services:
    - {{ name: client, command: [c], constraints: {{ tier: [edge] }} }}
    - {{ name: web, command: [w], ports: [{{ name: p, port: 80 }}], {web} }}
  links: [{{ from: client, to: web, {link} }}]\n"
    )
}

pub(super) fn serving(goal: &str) -> World {
    let mut world = World::newest();
    world.deploy(goal);
    world
}

pub(super) fn figures<'w>(world: &'w mut World, service: &ServiceName) -> &'w mut AppMeasurements {
    let all = &mut world.measured.applications;
    Arc::make_mut(all.entry(service.app()).or_default())
}

pub(super) fn calls(milli_calls_s: u64) -> Rate {
    Rate {
        milli_calls_s,
        bytes_s: 0,
    }
}

fn measure(world: &mut World, [from, to]: [&ServiceName; 2], rate: Rate, policy: Policy) {
    let policy = PolicyName(policy);
    let links = figures(world, from).links.entry(from.service.clone());
    let link = MeasuredLink { rate, policy };
    links.or_default().insert(to.clone(), link);
}

pub(super) fn measure_web(world: &mut World, rate: Rate, policy: Policy) {
    measure(world, [&service(CLIENT), &service(WEB)], rate, policy);
}

pub(super) fn clusters(world: &World, service: &str) -> Vec<String> {
    let mut clusters = world.backends(service);
    clusters.sort();
    clusters
}

#[test]
fn the_book_shop_without_rates_reaches_the_placement_of_the_true_ones_within_five_minutes() {
    let goal = include_str!("../../../../../../examples/bookinfo/bookinfo.yaml");
    let goal = goal.replace("cost: 8, latency: 1", "cost: 1, latency: 8");
    let places = |world: &World| -> Vec<_> {
        let services = world.kb.applications().services().keys();
        services
            .map(|it| clusters(world, &it.to_string()))
            .collect()
    };
    let informed = serving(&goal);
    let mut blind = goal.clone();
    for rate in [250, 84, 83] {
        blind = blind.replace(&format!(", rate: {rate}"), "");
    }
    let mut world = World::newest();
    world.apply(&blind).unwrap();
    world.step_ms = 3_000;
    world.run(20);
    assert_ne!(places(&world), places(&informed));
    for (app, state) in informed.kb.applications().iter() {
        for link in &state.spec.links {
            let ends = [&app.service(&link.from), &link.to];
            let rate = calls(u64::from(link.rate) * 1_000);
            measure(&mut world, ends, rate, Policy::Balanced);
        }
    }
    for _ in 20..100 {
        world.step();
        assert!(places(&world).iter().all(|it| !it.is_empty()));
    }
    assert_eq!(places(&world), places(&informed));
}

/// At 33 calls a second, cloud and fog are equally good. Either extreme of the noise would pay for a move.
#[test]
fn noise_of_thirty_percent_moves_a_service_once_a_day() {
    let (low, high) = (23_400, 43_200);
    for seed in 0..2 {
        let mut world = serving(&pair("requests: { cpu: 1 }", "", "cost: 1, latency: 1"));
        let mut random = Random::new(seed);
        let noise = (0..20).map(|_| low + random.below(high - low));
        let mut moves = 0;
        for rate in [high].into_iter().chain(noise).chain([low]) {
            measure_web(&mut world, calls(rate), Policy::Balanced);
            moves += pass(&mut world, HOUR_MS);
        }
        assert_eq!((moves, world.backends(WEB)), (1, vec!["fog".to_owned()]));
        let until_ms =
            world.kb.bindings().migrations()[&service(WEB).slot(0)].since_ms + 24 * HOUR_MS;
        let doubted = (WaitCause::MovedToday, Some(until_ms));
        assert_eq!(wait(&world, WEB), Some(doubted));
        assert_eq!(pass(&mut world, 3 * HOUR_MS), 1);
    }
}

#[test]
fn a_real_change_of_traffic_moves_a_service_again_on_the_same_day() {
    let mut world = serving(&pair("requests: { cpu: 1 }", "", "cost: 1, latency: 1"));
    for (rate, cluster) in [(50_000, "fog"), (5_000, "cloud")] {
        measure_web(&mut world, calls(rate), Policy::Balanced);
        pass(&mut world, HOUR_MS);
        assert_eq!(world.backends(WEB), [cluster]);
    }
}

#[test]
fn half_a_call_a_second_that_enters_outweighs_a_declared_guess() {
    let ingress = "ingress: [{ cluster: cloud, rate: 1000 }]";
    let mut world = serving(&pair(ingress, "rate: 0", "latency: 1"));
    assert_eq!(world.backends(WEB), ["cloud"]);
    let entering = [(name("cloud"), calls(0)), (name("fog"), calls(500))];
    let all = &mut figures(&mut world, &service(WEB)).entering;
    all.insert(name("web"), entering.into());
    pass(&mut world, HOUR_MS);
    assert_eq!(world.backends(WEB), ["fog"]);
}

#[test]
fn a_footprint_follows_the_measured_policy_bytes_and_cpu() {
    let web = "replicas: 3, spread: cluster, requests: { cpu: 1 }";
    let mut world = serving(&pair(web, "", "cost: 1"));
    let footprint =
        |world: &World, it: &str| outlook(world, it, world.now_ms).footprints[&name("edge")];
    let rate = Rate {
        milli_calls_s: 100,
        bytes_s: 1 << 20,
    };
    // 3.5 GiB an hour at 0.05 EUR, of which two thirds leave the edge.
    for (policy, rtt_us, cost_ueur_h) in [
        (Policy::Balanced, (300 + 10_000 + 40_000) / 3, 117_187),
        (Policy::Closest, 300, 0),
    ] {
        measure_web(&mut world, rate, policy);
        let client = footprint(&world, CLIENT);
        assert_eq!(
            (client.rtt_us, client.cost_ueur_h),
            (Some(rtt_us), cost_ueur_h)
        );
    }
    let power = |world: &World| {
        let view = View::with_measurements(&world.kb, world.now_ms, &world.measured);
        let web = placement::footprints(&view, &service(WEB).app())[&service(WEB).slot(0)];
        (web.power_mw, web.carbon_mg_h)
    };
    assert_eq!(power(&world), (10_000, 4_000));
    let used = &mut figures(&mut world, &service(WEB)).cpu_milli;
    used.insert(name("web"), 100);
    assert_eq!(power(&world), (1_000, 400));
}

#[test]
fn the_weights_choose_the_same_cluster_for_an_idle_service_as_for_a_busy_one() {
    for (weights, chosen) in [
        ("energy: 5, cost: 1", "fog"),
        ("energy: 1, cost: 5", "cloud"),
    ] {
        let mut world = World::newest();
        world.agent("fog").facts.carbon_g_kwh = 100;
        world.register("fog");
        let goal = pair("requests: { cpu: 250m }", "rate: 0", weights);
        world.deploy(&goal);
        for used_milli in [250, 100, 1, 0] {
            let used = &mut figures(&mut world, &service(WEB)).cpu_milli;
            used.insert(name("web"), used_milli);
            pass(&mut world, HOUR_MS);
            assert_eq!(world.backends(WEB), [chosen], "{weights} at {used_milli}m");
        }
    }
}

#[test]
fn a_new_replica_goes_to_the_callers_and_to_the_next_cluster_when_theirs_is_full() {
    let web = "requests: { cpu: 2 }, autoscale: { min: 1, max: 8, cpu: 70% }";
    let weights = "energy: 1, cost: 1, latency: 1, performance: 1";
    for policy in [Policy::Closest, Policy::Balanced] {
        let mut world = World::newest();
        measure_web(&mut world, calls(10_000_000), policy);
        world.deploy(&pair(web, "", weights));
        for from in 1..5 {
            assert_eq!(clusters(&world, WEB), vec!["edge"; from as usize]);
            let scale = Command::Autoscale {
                service: service(WEB),
                generation: world.kb.applications()[&service(WEB).app()].generation,
                from,
                replicas: from + 1,
                reason: Default::default(),
            };
            world.one(scale).unwrap();
            world.settle();
        }
        assert_eq!(
            clusters(&world, WEB),
            ["edge", "edge", "edge", "edge", "fog"]
        );
    }
}
