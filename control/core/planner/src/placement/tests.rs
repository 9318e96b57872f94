use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    goal::Tier,
    name::AppName,
    placement::{Reservation, STALE_MS},
};
use control_state::{
    eligibility::capture,
    fixture::{SHOP, facts, name, service, slot},
};
use proptest::prelude::*;

use super::*;
use crate::{explain::explain, plan::plan, world::World};

#[test]
fn a_decision_says_what_every_other_cluster_would_have_cost() {
    let mut world = World::new();
    world.deploy(SHOP);
    let service = &world.kb.applications().services()[&service("default/shop/front")];
    insta::assert_yaml_snapshot!(service.decisions[&0]);
}

#[test]
fn a_region_matches_in_any_case() {
    let mut world = World::new();
    let constrained = "command: [stock]\n      constraints: { residency: [DE] }";
    world.deploy(&SHOP.replace("command: [stock]", constrained));
    assert_eq!(world.kb.clusters()[&name("cloud")].facts.region, "de");
    *world.kb.raw().level = control_model::feature::LEVEL;
    let view = View::new(&world.kb, world.now_ms);
    let reasons = view.refusals(
        &slot("default/shop/stock#0"),
        &name("cloud"),
        Reservation::Already,
    );
    assert!(reasons.is_empty(), "{reasons:?}");
}

#[test]
fn every_hard_constraint_is_refused_by_name_and_numbers() {
    let mut world = World::new();
    let needy = SHOP.replace(
        "requests: { cpu: 250m, memory: 64Mi }",
        "requests: { cpu: 5, memory: 20Gi, gpu: 1 }
      constraints: { tier: [fog, edge], residency: [fr], labels: { disk: ssd } }",
    );
    let needy = needy.replace("rate: 10 }", "rate: 10, maxLatency: 5ms }");
    world.deploy(&needy);
    world.lose("fog");
    let view = View::new(&world.kb, world.now_ms + 45_000);
    let store = slot("default/shop/store#0");
    let mut shown = Vec::new();
    for cluster in ["cloud", "edge", "fog", "moon"] {
        for refusal in view.refusals(&store, &name(cluster), Reservation::New) {
            shown.push(format!("{cluster}: {refusal}"));
        }
    }
    insta::assert_snapshot!(shown.join("\n"));
}

#[test]
fn an_instance_that_waits_for_its_node_takes_nothing_of_a_node_without_a_name() {
    let mut world = World::new();
    let node = world.agent("cloud").cluster.nodes["n1"].clone();
    let nodes = &mut world.agent("cloud").cluster.nodes;
    nodes.insert(String::new(), node);
    for node in nodes.values_mut().skip(1) {
        node.report.cpu_milli = 1000;
    }
    world.run(2);
    world.apply(SHOP).unwrap();
    world.entry(plan(&world.kb, &world.inputs, world.now_ms));
    let cloud = &capture(&world.kb, world.now_ms).clusters[&name("cloud")];
    assert!(cloud.booked.cpu_milli > 0);
    assert_eq!(cloud.freest.cpu_milli, 4000);
}

#[test]
fn a_latency_limit_draws_a_service_to_its_caller() {
    let mut world = World::new();
    let near = SHOP.replace(
        "to: front, rate: 200",
        "to: front, rate: 200, maxLatency: 20ms",
    );
    world.deploy(&near);
    // The cloud is 40 ms away, the fog 10.
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    let explained = explain(&world.kb, &service("default/shop/front"), world.now_ms);
    let reason = "latency: link client -> front needs 20ms, RTT edge - cloud is 40ms".to_owned();
    assert_eq!(
        explained[0].now[&name("cloud")],
        Verdict::Refused(vec![reason])
    );
    assert_eq!(explained[0].bound, Some(name("fog")));
}

#[test]
fn a_tightened_limit_moves_what_no_longer_meets_it() {
    let mut world = World::new();
    world.deploy(SHOP);
    let near = SHOP.replace(
        "to: front, rate: 200",
        "to: front, rate: 200, maxLatency: 5ms",
    );
    world.deploy(&near);
    assert_eq!(world.backends("default/shop/front"), ["edge"]);
    let moved = &world.kb.bindings().migrations()[&slot("default/shop/front#0")];
    assert_eq!(
        moved.reason,
        control_state::bindings::migration::Reason::Constraint
    );
}

#[test]
fn users_draw_a_service_to_where_they_enter() {
    let mut world = World::new();
    let users = SHOP
        .replace(
            "command: [stock]",
            "command: [stock]\n      ingress: [{ cluster: fog, rate: 1000 }]",
        )
        .replace("{ cost: 1 }", "{ cost: 1, latency: 1 }")
        .replace(
            "from: front, to: stock, rate: 200",
            "from: front, to: stock, rate: 1",
        );
    world.deploy(&users);
    assert_eq!(world.backends("default/shop/stock"), ["fog"]);
}

#[test]
fn each_weight_draws_to_where_it_is_served_best() {
    let place = |weights: &str| {
        let mut world = World::empty();
        let mut green = facts(Tier::Cloud, 90_000);
        green.carbon_g_kwh = 10;
        world.join("green", green);
        world.join("cheap", facts(Tier::Cloud, 10_000));
        world.join("edge", facts(Tier::Edge, 90_000));
        world.run(2);
        world.deploy(&SHOP.replace("{ cost: 1 }", weights));
        world.backends("default/shop/front").remove(0)
    };
    assert_eq!(place("{ energy: 1 }"), "green");
    assert_eq!(place("{ cost: 1 }"), "cheap");
    assert_eq!(place("{ latency: 1 }"), "edge");
}

/// Prices and node sizes of cloud, fog and edge, and a goal file.
fn any_problem() -> impl Strategy<Value = (Vec<(u64, u64)>, String)> {
    let weights = (0u32..4, 0u32..4, 0u32..4, 1u32..4);
    let needs = prop::collection::vec(100u64..3000, 2);
    let limit = prop::option::of(1u32..60);
    let clusters = prop::collection::vec((1_000u64..200_000, 0u64..4000), 3);
    (clusters, weights, needs, limit, 1u32..4).prop_map(
        |(clusters, (energy, cost, latency, performance), needs, limit, replicas)| {
            let limit = limit.map_or(String::new(), |ms| format!(", maxLatency: {ms}ms"));
            let weights = format!(
                "{{ energy: {energy}, cost: {cost}, latency: {latency}, performance: {performance} }}"
            );
            let stock = format!("command: [stock]\n      replicas: {replicas}");
            let text = SHOP
                .replace("{ cost: 1 }", &weights)
                .replace("cpu: 500m", &format!("cpu: {}m", needs[0]))
                .replace("cpu: 250m", &format!("cpu: {}m", needs[1]))
                .replace("command: [stock]", &stock)
                .replace("to: stock, rate: 200", &format!("to: stock, rate: 200{limit}"));
            (clusters, text)
        },
    )
}

fn build(clusters: Vec<(u64, u64)>, text: &str) -> World {
    let mut world = World::empty();
    let tiers = [
        ("cloud", Tier::Cloud),
        ("fog", Tier::Fog),
        ("edge", Tier::Edge),
    ];
    for ((cluster, tier), (price, capacity)) in tiers.into_iter().zip(clusters) {
        world.join(cluster, facts(tier, price));
        for node in world.agent(cluster).cluster.nodes.values_mut() {
            node.report.cpu_milli = capacity;
        }
    }
    world.run(2);
    world.apply(text).unwrap();
    world
}

fn slots(world: &World, app: &AppName) -> BTreeSet<Slot> {
    let services = world.kb.applications()[app].spec.services.iter();
    let slots = services.flat_map(|(name, goal)| {
        let service = app.service(name);
        (0..goal.replicas).map(move |instance| service.slot(instance))
    });
    slots.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn every_answer_keeps_every_hard_constraint((clusters, text) in any_problem()) {
        let mut world = build(clusters, &text);
        let app = "default/shop".parse().unwrap();
        let task = Task { pending: slots(&world, &app), ..Task::default() };
        let view = View::new(&world.kb, world.now_ms);
        let answer = place(&view, &app, &task);
        prop_assert_eq!(answer.binds.len() + answer.unplaced.len(), task.pending.len());
        prop_assert_eq!(&place(&view, &app, &task), &answer, "the search has no whims");
        for (_, decision) in &answer.binds {
            prop_assert!(decision.lower_bound <= decision.objective);
        }
        // The Knowledge Base rechecks each command and refuses none; World asserts it. Then nothing moves.
        world.settle();
        let before = placed(&world);
        world.step_ms = 20_000;
        // One move may open the way for the next, and each rests before it goes on; but it comes to an end.
        let mut last = before.clone();
        let comes_to_rest = (0..5).any(|_| {
            world.run(35);
            let now = placed(&world);
            std::mem::replace(&mut last, now.clone()) == now
        });
        prop_assert!(comes_to_rest, "constant input moves nothing: {last:?}");
        prop_assert_eq!(before.len(), answer.binds.len());
        let view = View::new(&world.kb, world.now_ms);
        for (slot, bindings) in world.kb.bindings().iter() {
            for binding in bindings.values() {
                let refusals = view.refusals(slot, &binding.cluster, Reservation::Already);
                prop_assert_eq!(refusals, Vec::new());
            }
        }
        for cluster in world.kb.clusters().keys() {
            let booked: u64 = world.kb.bindings().values().flat_map(|b| b.values())
                .filter(|b| b.cluster == *cluster)
                .map(|b| b.template.requests.cpu.as_milli())
                .sum();
            let has: u64 = world.kb.clusters()[cluster].nodes.values()
                .map(|n| n.report.cpu_milli)
                .sum();
            prop_assert!(booked <= has, "{cluster}: {booked} of {has}");
        }
    }

    #[test]
    fn on_the_grounds_of_a_decision_the_same_is_decided_again((clusters, text) in any_problem()) {
        let mut world = build(clusters, &text);
        let app = "default/shop".parse().unwrap();
        let pending = Task { pending: slots(&world, &app), ..Task::default() };
        let movable = Task { movable: slots(&world, &app), ..Task::default() };
        for task in [pending, movable] {
            let view = View::new(&world.kb, world.now_ms);
            let kept = serde_json::to_string(&**view.grounds()).unwrap();
            let mut sorted: serde_json::Value = serde_json::from_str(&kept).unwrap();
            sorted.sort_all_objects();
            prop_assert_eq!(&sorted.to_string(), &kept, "what is kept is hashed with sorted names");
            // All that is known later of how the clusters were.
            let grounds = Arc::new(serde_json::from_str(&kept).unwrap());
            let mut later = world.kb.clone();
            later.raw().clusters.clear();
            let again = place(&View::by(grounds, &later, world.now_ms), &app, &task);
            prop_assert_eq!(again, place(&view, &app, &task));
            world.settle();
        }
    }
}

fn placed(world: &World) -> BTreeMap<Slot, Vec<Name>> {
    world
        .kb
        .bindings()
        .iter()
        .map(|(slot, bindings)| {
            let clusters = bindings.values().map(|b| b.cluster.clone());
            (slot.clone(), clusters.collect())
        })
        .collect()
}

#[test]
fn of_many_clusters_that_lost_those_are_named_that_came_next() {
    let others = |clusters: u64| {
        let mut world = World::empty();
        for number in 0..clusters {
            let cluster = format!("c{number:02}");
            world.join(&cluster, facts(Tier::Edge, 20_000 + 1_000 * number));
        }
        world.run(1);
        world.deploy(SHOP);
        let services = world.kb.applications().services();
        services[&service("default/shop/front")].decisions[&0]
            .others
            .clone()
    };
    assert_eq!(others(FEW as u64 + 1).len(), FEW);
    let of_many = others(FEW as u64 + 2);
    let named: Vec<String> = of_many.keys().map(Name::to_string).collect();
    assert_eq!(named, ["c01", "c02", "c03"]);
}

#[test]
fn grounds_change_with_the_clusters_and_not_with_time() {
    let mut world = World::new();
    world.deploy(SHOP);
    let then = capture(&world.kb, world.now_ms);
    world.step();
    assert_eq!(capture(&world.kb, world.now_ms), then);
    assert_ne!(capture(&world.kb, world.now_ms + STALE_MS + 1), then);
    let edge = &then.clusters[&name("edge")];
    assert_eq!(
        (edge.capacity.cpu_milli, edge.cpu_price_ueur_h),
        (8_000, 80_000)
    );
    assert_eq!(then.rtt_us(&name("edge"), &name("cloud")), Some(40_000));
    world.lose("edge");
    assert_ne!(capture(&world.kb, world.now_ms), then);
}
