//! Links book the uplinks of both clusters.

use super::*;

const FULL: &str =
    "bandwidth: link client -> web needs 60Mbps, the uplink of edge has 40Mbps free of 100Mbps";

/// A client at the edge calls `web`, which costs least in the cloud.
fn stream(app: &str, web: &str, bandwidth: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {app} }}\nspec:\n  weights: {{ cost: 1 }}\n  services:
    - {{ name: client, command: [c], constraints: {{ tier: [edge] }} }}
    - {{ name: web, command: [w], ports: [{{ name: p, port: 80 }}], requests: {{ cpu: 1 }}, {web} }}
  links: [{{ from: client, to: web, bandwidth: {bandwidth} }}]\n"
    )
}

/// A mesh with free egress, in which one cluster has an uplink of 100Mbps.
fn limited(cluster: &str) -> World {
    let mut world = World::newest();
    for each in ["cloud", "fog", "edge"] {
        let facts = &mut world.agent(each).facts;
        facts.egress_price_ueur_gib = 0;
        facts.uplink_bps = (each == cluster).then_some(100_000_000);
        world.register(each);
    }
    world.run(2);
    world
}

fn webs(world: &World, app: &str) -> Vec<String> {
    let mut clusters = world.backends(&format!("default/{app}/web"));
    clusters.sort();
    clusters
}

#[test]
fn applications_of_one_round_share_the_uplinks_at_both_ends() {
    for (cluster, second) in [("edge", "edge"), ("cloud", "fog"), ("none", "cloud")] {
        let mut world = limited(cluster);
        for app in ["a", "b"] {
            world.apply(&stream(app, "", "60Mbps")).unwrap();
        }
        world.settle();
        assert_eq!(pass(&mut world, 3_600_000), 0);
        assert_eq!(
            [webs(&world, "a"), webs(&world, "b")],
            [["cloud"], [second]]
        );
    }
}

#[test]
fn a_link_that_no_uplink_carries_is_refused_in_numbers_until_there_is_room() {
    let mut world = limited("edge");
    let inland = "constraints: { tier: [cloud] }";
    for (app, web) in [("a", inland), ("b", "pinned: true"), ("c", inland)] {
        world.deploy(&stream(app, web, "60Mbps"));
    }
    let moved = request_move(
        &world.kb,
        &slot("default/b/web#0"),
        &name("fog"),
        world.now_ms,
    );
    let refusal = moved.unwrap_err().to_string();
    assert!(refusal.contains(FULL), "{refusal}");
    let ends = ["default/c/client", "default/c/web"];
    let slots = ends.map(|it| outlook(&world, it, world.now_ms));
    let pending = slots.iter().find(|it| it.bound.is_none()).unwrap();
    assert!(
        pending.now.values().any(|it| refused(it) == FULL),
        "{pending:?}"
    );
    let application = "default/a".parse().unwrap();
    world.one(Command::Delete { application }).unwrap();
    world.settle();
    assert_eq!(ends.map(|it| world.backends(it)), [["edge"], ["cloud"]]);
}

#[test]
fn each_replica_books_its_share() {
    let mut world = limited("edge");
    world.deploy(&stream("a", "replicas: 3", "150Mbps"));
    assert_eq!(webs(&world, "a"), ["cloud", "cloud", "edge"]);
}

#[test]
fn a_running_instance_that_outgrows_an_uplink_moves_or_is_named() {
    for (web, cluster, warnings) in [
        ("", "edge", 0),
        ("constraints: { tier: [cloud] }", "cloud", 2),
    ] {
        let mut world = limited("edge");
        for bandwidth in ["60Mbps", "200Mbps"] {
            world.deploy(&stream("a", web, bandwidth));
        }
        assert_eq!(webs(&world, "a"), [cluster]);
        let app = "default/a".parse().unwrap();
        let messages = explain::breaches(&world.kb, &app, world.now_ms);
        assert_eq!(messages.len(), warnings, "{messages:?}");
    }
}
