//! Latency-joined slots move together, and a group of moves runs to completion.

use std::collections::BTreeSet;

use super::*;

const PAIR: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: pair }
spec:
  services:
    - { name: a, command: [a], requests: { cpu: 500m } }
    - { name: b, command: [b], requests: { cpu: 500m }, ports: [{ name: http, port: 80 }] }
  links: [{ from: a, to: b, maxLatency: 5ms }]
  weights: { cost: 1 }
"#;

fn pair() -> World {
    let mut world = World::newest();
    world.deploy(PAIR);
    assert_eq!(places(&world), [["cloud"], ["cloud"]]);
    world
}

fn places(world: &World) -> [Vec<String>; 2] {
    ["a", "b"].map(|it| world.backends(&format!("default/pair/{it}")))
}

#[test]
fn two_services_that_a_limit_joins_leave_a_lost_cluster_together() {
    let mut world = pair();
    world.lose("cloud");
    world.run(5);
    assert_eq!(places(&world), [["fog"], ["fog"]]);
}

#[test]
fn two_services_that_a_limit_joins_leave_a_drained_cluster_together_without_a_gap() {
    let mut world = pair();
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    let mut steps = 0;
    while world.running("cloud") > 0 {
        world.step();
        steps += 1;
        assert!(steps < 60, "{:#?}", world.kb.bindings().migrations());
        let [a, b] = places(&world);
        assert_eq!(a.len(), 1);
        assert_eq!(a, b);
    }
    assert_eq!(places(&world), [["fog"], ["fog"]]);
    assert!(world.kb.bindings().moves().is_empty());
}

#[test]
fn two_services_that_a_limit_joins_leave_a_cluster_that_became_dear() {
    let mut world = pair();
    world.agent("cloud").facts.cpu_price_ueur_h *= 100;
    world.register("cloud");
    world.step_ms = 10_000;
    world.run(90);
    assert_eq!(places(&world), [["fog"], ["fog"]]);
}

#[test]
fn two_services_that_a_limit_joins_leave_a_node_that_is_away_together() {
    let mut world = pair();
    for node in world.agent("cloud").cluster.nodes.values_mut() {
        node.alive = false;
    }
    world.run(30);
    assert_eq!(places(&world), [["fog"], ["fog"]]);
}

#[test]
fn one_that_does_not_come_up_where_both_go_takes_the_other_back() {
    let mut world = pair();
    for cluster in ["fog", "edge"] {
        world
            .agent(cluster)
            .mute
            .insert("default/pair/b".to_owned());
    }
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    for _ in 0..100 {
        world.step();
        assert_eq!(places(&world), [["cloud"], ["cloud"]]);
    }
    let failure = |it: &str| world.kb.bindings().migrations()[&slot(it)].failure.clone();
    assert_eq!(
        failure("default/pair/b#0"),
        "it was not ready in fog after 60 s"
    );
    assert_eq!(
        failure("default/pair/a#0"),
        "what must be near it did not come to fog"
    );
}

#[test]
fn a_drain_does_not_wait_for_a_slot_whose_partner_was_refused() {
    let mut world = pair();
    let (a, b) = (slot("default/pair/a#0"), "default/pair/b");
    world.agent("fog").refuses.insert(b.to_owned());
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    let mut failures = BTreeSet::new();
    for _ in 0..60 {
        world.step();
        failures.extend(
            world
                .kb
                .bindings()
                .migration(&a)
                .map(|it| it.failure.clone()),
        );
    }
    let failure = "what must be near it did not come to fog";
    assert!(failures.contains(failure), "{failures:?}");
    assert_eq!(places(&world), [["edge"], ["edge"]]);
}

#[test]
fn a_group_of_moves_is_carried_out_to_its_end_a_few_at_a_time() {
    let mut world = World::newest();
    let many = SHOP.replace(
        "command: [stock]",
        "command: [stock]\n      policies: [balanced]\n      replicas: 6",
    );
    world.deploy(&many);
    world
        .apply(&many.replace("{ cost: 1 }", "{ latency: 1 }"))
        .unwrap();
    let commands = world.step();
    let Some(Command::PlanMoves(plan)) = commands.first() else {
        panic!("{commands:?}");
    };
    let decided: Vec<_> = plan
        .moves
        .iter()
        .map(|(slot, it)| (slot.clone(), it.to.clone()))
        .collect();
    assert!(decided.len() > 2, "{decided:?}");
    while !world.kb.bindings().moves().is_empty() || !world.quiet_migrations() {
        let running = world
            .kb
            .bindings()
            .migrations()
            .values()
            .filter(|it| it.state.is_running());
        assert!(running.count() <= 2);
        let commands = world.step();
        let is_new = |it: &Command| matches!(it, Command::PlanMoves(_) | Command::DropMoves { .. });
        assert!(!commands.iter().any(is_new), "{commands:?}");
    }
    for (slot, to) in decided {
        assert_eq!(world.live(&slot).1.cluster, to, "{slot}");
    }
}

#[test]
fn a_planned_placement_is_dropped_with_a_reason_when_its_place_is_lost() {
    let mut world = World::newest();
    let many = SHOP.replace(
        "command: [stock]",
        "command: [stock]\n      policies: [balanced]\n      replicas: 6",
    );
    world.deploy(&many);
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(2);
    let planned: BTreeSet<_> = world
        .kb
        .bindings()
        .moves()
        .values()
        .map(|it| it.to.clone())
        .collect();
    let lost = planned.first().unwrap().clone();
    world.lose(lost.as_str());
    let mut reasons = Vec::new();
    for _ in 0..60 {
        reasons.extend(world.step().into_iter().filter_map(|it| match it {
            Command::DropMoves { reason, .. } => Some(reason),
            _ => None,
        }));
    }
    assert!(!reasons.is_empty());
    assert_eq!(world.backends("default/shop/stock").len(), 6);
    assert_eq!(world.running("cloud"), 0);
}
