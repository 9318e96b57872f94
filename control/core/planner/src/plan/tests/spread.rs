//! Replicas spread by default, and `spread` demands it.

use std::collections::BTreeSet;

use control_model::assignment::Want;
use control_state::assignment;

use super::*;

const WEB: &str = "default/wide/web";

fn wide(web: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: wide }}
spec:
  services:
    - {{ name: web, command: [web], {web} }}
"
    )
}

/// A service that only the price draws anywhere: to the cloud, then to the fog.
fn thrifty(web: &str) -> String {
    wide(&format!("requests: {{ cpu: 500m }}, {web}")) + "  weights: { cost: 1 }\n"
}

/// Applies a goal and returns the sorted clusters of its ready replicas.
fn apply(world: &mut World, goal: &str) -> Vec<String> {
    world.deploy(goal);
    clusters(world)
}

fn clusters(world: &World) -> Vec<String> {
    let mut clusters = world.backends(WEB);
    clusters.sort();
    clusters
}

/// The reasons why the first pending replica is not in `cluster`.
fn reason(world: &World, cluster: &str) -> String {
    let slots = explain::explain(&world.kb, &service(WEB), world.now_ms);
    let pending = slots.iter().find(|slot| slot.bound.is_none()).unwrap();
    refused(&pending.now[&name(cluster)])
}

fn assert_rests(world: &mut World) {
    world.step_ms = 20_000;
    for _ in 0..45 {
        assert_eq!(world.step(), Vec::new());
    }
    world.step_ms = 1_000;
}

#[test]
fn replicas_that_request_little_or_no_cpu_spread_and_stay() {
    for goal in [
        wide("replicas: 3"),
        wide("replicas: 3, requests: { memory: 4Gi }"),
        wide("replicas: 3, requests: { cpu: 10m, memory: 1Gi }"),
        wide("replicas: 3") + "  weights: { cost: 1 }\n",
        wide("replicas: 3") + "  links: [{ from: web, to: web }]\n",
    ] {
        let mut world = World::newest();
        for (cluster, price) in [("fog", 5_000), ("edge", 9_000)] {
            world.agent(cluster).facts.memory_price_ueur_h = price;
            world.register(cluster);
        }
        world.run(1);
        assert_eq!(apply(&mut world, &goal), ["cloud", "edge", "fog"], "{goal}");
        assert_rests(&mut world);
    }
}

#[test]
fn a_replica_without_a_cluster_of_its_own_waits_for_one() {
    let mut world = World::newest();
    let placed = apply(&mut world, &thrifty("replicas: 4, spread: cluster"));
    assert_eq!(placed, ["cloud", "edge", "fog"]);
    assert_eq!(
        reason(&world, "fog"),
        "spread: cluster: another replica is there (add a cluster, or lower replicas)"
    );
    assert_rests(&mut world);
    world.join("moon", facts(Tier::Cloud, 90_000));
    world.settle();
    assert_eq!(clusters(&world), ["cloud", "edge", "fog", "moon"]);
    world.lose("fog");
    world.settle();
    assert_eq!(clusters(&world), ["cloud", "edge", "moon"]);
}

#[test]
fn a_user_cannot_move_a_replica_to_the_cluster_of_another() {
    let mut world = World::newest();
    apply(&mut world, &thrifty("replicas: 2, spread: cluster"));
    let (first, second) = (service(WEB).slot(0), service(WEB).slot(1));
    let command = request_move(&world.kb, &first, &name("edge"), world.now_ms);
    let Ok(Command::StartMigration(mut start)) = command else {
        panic!("{command:?}");
    };
    start.to = world.live(&second).1.cluster.clone();
    start.session = world.kb.clusters()[&start.to].session;
    let refusal = world.refusal(Command::StartMigration(start)).to_string();
    assert!(refusal.contains("spread: cluster"), "{refusal}");
}

#[test]
fn the_second_copy_of_an_update_does_not_count() {
    for (spread, replicas) in [("cluster", 3), ("node", 6)] {
        let mut world = World::newest();
        let goal = thrifty(&format!("replicas: {replicas}, spread: {spread}"));
        let before = apply(&mut world, &goal);
        assert_eq!(before.len(), replicas);
        world.apply(&goal.replace("[web]", "[web, new]")).unwrap();
        world.run(90);
        assert_eq!(clusters(&world), before);
        let mut bindings = world.kb.bindings().values().flat_map(|it| it.values());
        assert!(bindings.all(|it| it.template.command == ["web", "new"]));
    }
}

#[test]
fn running_replicas_part_when_spread_is_added_and_none_is_stopped_for_it() {
    let mut world = World::newest();
    assert_eq!(apply(&mut world, &thrifty("replicas: 4")), ["cloud"; 4]);
    let parted = apply(&mut world, &thrifty("replicas: 4, spread: cluster"));
    assert_eq!(parted, ["cloud", "cloud", "edge", "fog"]);
    let messages = explain::breaches(&world.kb, &service(WEB).app(), world.now_ms);
    assert!(
        messages[0].contains("in cloud misses a goal: spread"),
        "{messages:?}"
    );
    assert_rests(&mut world);
}

#[test]
fn a_cluster_gets_as_many_replicas_as_it_has_ready_nodes() {
    let mut world = World::newest();
    let nodes = &mut world.agent("fog").cluster.nodes;
    nodes.get_mut("n2").unwrap().alive = false;
    world.run(2);
    let placed = apply(&mut world, &thrifty("replicas: 6, spread: node"));
    assert_eq!(placed, ["cloud", "cloud", "edge", "edge", "fog"]);
    assert_eq!(
        reason(&world, "fog"),
        "spread: node: needs a node of its own, replicas take 1 of 1 (add a node, or lower replicas)"
    );
}

#[test]
fn a_node_that_is_away_costs_only_its_own_replica_its_place() {
    let mut world = World::newest();
    let placed = apply(&mut world, &thrifty("replicas: 2, spread: node"));
    assert_eq!(placed, ["cloud"; 2]);
    assert_rests(&mut world);
    let epoch = world.kb.meta().next_epoch();
    let nodes = &mut world.agent("cloud").cluster.nodes;
    nodes.get_mut("n2").unwrap().alive = false;
    world.run(40);
    assert_eq!(clusters(&world), ["cloud", "fog"]);
    assert_eq!(world.kb.meta().next_epoch(), epoch + 1);
}

#[test]
fn adding_spread_over_nodes_replaces_the_instances_and_tells_the_agent() {
    let spread_flags = |world: &World| -> BTreeSet<bool> {
        let all = assignment::project(&world.kb, &name("cloud")).into_iter();
        all.map(|it| matches!(it.want, Want::Run(run) if run.spread.is_some()))
            .collect()
    };
    let mut world = World::newest();
    apply(&mut world, &thrifty("replicas: 2"));
    assert_eq!(spread_flags(&world), [false].into());
    let epoch = world.kb.meta().next_epoch();
    world.apply(&thrifty("replicas: 2, spread: node")).unwrap();
    world.run(60);
    assert_eq!(spread_flags(&world), [true].into());
    assert_eq!(world.kb.meta().next_epoch(), epoch + 2);
}

/// Three replicas that started while two of the three hosts of `site` were down.
fn piled(fields: &str, spreads: bool) -> World {
    let mut world = World::newest();
    world.join_with("site", facts(Tier::Edge, 90_000), 3);
    for (name, node) in &mut world.agent("site").cluster.nodes {
        (node.alive, node.report.host.spreads) = (name == "n1", spreads);
    }
    world.run(2);
    let goal = format!("replicas: 3, constraints: {{ cluster: site }}, {fields}");
    apply(&mut world, &thrifty(&goal));
    assert_eq!(world.places(WEB), ["site/n1"; 3]);
    for node in world.agent("site").cluster.nodes.values_mut() {
        node.alive = true;
    }
    world
}

#[test]
fn piled_replicas_spread_over_the_hosts_that_return_without_a_gap() {
    let mut world = piled("", true);
    assert_eq!(pass(&mut world, 0), 0, "they have only just started");
    world.now_ms += world.inputs.rest_ms;
    for _ in 0..20 {
        world.step();
        assert_eq!(world.backends(WEB).len(), 3);
    }
    assert_eq!(BTreeSet::from_iter(world.places(WEB)).len(), 3);
    assert_eq!(pass(&mut world, 24 * 3_600_000), 0);
}

#[test]
fn piled_replicas_stay_if_a_restart_is_unwanted_or_of_no_use() {
    for (fields, spreads, cpu_milli) in [
        ("pinned: true", true, 4_000),
        ("maxSurge: 0, maxUnavailable: 1", true, 4_000),
        ("", false, 4_000),
        ("", true, 400),
    ] {
        let mut world = piled(fields, spreads);
        for node in ["site/n2", "site/n3"] {
            world.machine(node).report.cpu_milli = cpu_milli;
        }
        assert_eq!(pass(&mut world, 600_000), 0, "{fields}");
    }
}

#[test]
fn a_host_that_cannot_start_a_replica_is_tried_once_an_hour() {
    let mut world = piled("", true);
    for instance in 0..3 {
        let (epoch, _) = world.live(&service(WEB).slot(instance));
        world.agent("site").loaded.insert((WEB.to_owned(), epoch));
    }
    world.agent("site").loads.insert(WEB.to_owned());
    let first = world.kb.meta().next_epoch();
    for _ in 0..55 {
        world.now_ms += 60_000;
        world.run(2);
    }
    assert_eq!(world.kb.meta().next_epoch() - first, 1);
    assert_eq!(world.places(WEB), ["site/n1"; 3]);
}

#[test]
fn a_replica_that_lands_beside_its_siblings_again_is_not_restarted_over_and_over() {
    let mut world = piled("", true);
    // The agent prefers the nodes with the fewest endpoints.
    for (node, epoch) in ["site/n2", "site/n3"].into_iter().cycle().zip(0..20) {
        world.machine(node).attach(&service(A).slot(0).at(epoch));
    }
    assert_eq!(pass(&mut world, 600_000), 3);
    assert_eq!(world.places(WEB), ["site/n1"; 3]);
    assert_eq!(pass(&mut world, 600_000), 0);
}

#[test]
fn replicas_do_not_share_a_clusters_only_host_while_another_is_free() {
    for (requests, is_late) in [("250m", false), ("250m", true), ("10m", true)] {
        let mut world = World::newest();
        world.join_with("cheap", facts(Tier::Fog, 45_000), 1);
        world.join_with("dear", facts(Tier::Edge, 140_000), 1);
        world.run(2);
        if is_late {
            world.lose("dear");
        }
        let goal = format!(
            "replicas: 2, requests: {{ cpu: {requests} }}, constraints: {{ cluster: [cheap, dear] }}"
        );
        apply(&mut world, &wide(&goal));
        if is_late {
            world.register("dear");
            pass(&mut world, 600_000);
        }
        assert_eq!(clusters(&world), ["cheap", "dear"], "{requests} {is_late}");
    }
}
