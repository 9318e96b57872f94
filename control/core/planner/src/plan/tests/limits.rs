//! A latency limit holds for the address that the caller gets.

use control_model::{assignment::Want, feature::LEVEL, goal};
use control_state::assignment;

use super::{measured::clusters, *};

const FRONT: &str = "default/near/front";
const STOCK: &str = "default/near/stock";

/// The caller is at the edge, which is dear and 10 ms from the fog and 40 ms from the cloud.
fn near(stock: &str, link: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: near }}
spec:
  services:
    - {{ name: front, command: [front], requests: {{ cpu: 100m }}, constraints: {{ tier: [edge] }} }}
    - {{ name: stock, command: [stock], requests: {{ cpu: 250m }}, {stock} }}
  links: [{{ from: front, to: stock, {link} }}]
"
    )
}

fn running(mut world: World, goal: &str) -> World {
    world.deploy(goal);
    world
}

fn explained(world: &World, name: &str) -> Vec<Explanation> {
    explain::explain(&world.kb, &service(name), world.now_ms)
}

fn breaches(world: &World) -> Vec<String> {
    explain::breaches(&world.kb, &service(FRONT).app(), world.now_ms)
}

/// The names on the caller's hosts line that has `plain`.
fn aliases(world: &World, plain: &str) -> Vec<String> {
    let mut all = assignment::project(&world.kb, &name("edge")).into_iter();
    let Want::Run(run) = all.find(|it| it.id.service == FRONT).unwrap().want else {
        panic!("the caller is stopped");
    };
    let mut lines = run.hosts.into_iter().map(|line| line.names);
    lines
        .find(|names| names.iter().any(|it| it == plain))
        .unwrap()
}

/// Replicas on both sides of the limit, placed before the feature's level; then the level is raised.
fn upgraded(stock: &str) -> World {
    let world = World::at_level(11);
    let mut world = running(world, &near(stock, "maxLatency: 5ms, rate: 100"));
    world.step_ms = 10_000;
    world.run(90);
    assert_eq!(clusters(&world, STOCK), ["cloud", "edge"]);
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    for _ in 0..30 {
        world.step();
        assert_eq!(world.backends(FRONT).len(), 1);
        assert_eq!(world.backends(STOCK).len(), 2);
    }
    world
}

#[test]
fn every_replica_is_within_the_limit_unless_the_plain_name_leads_to_the_closest() {
    for (stock, link, expected) in [
        ("", "", ["edge", "edge"]),
        ("policies: [sticky]", "", ["edge", "edge"]),
        (
            "policies: [closest, greenest]",
            "policy: greenest",
            ["edge", "edge"],
        ),
        ("", "policy: closest", ["cloud", "edge"]),
        ("policies: [closest, sticky]", "", ["cloud", "edge"]),
    ] {
        let goal = near(
            &format!("replicas: 2, {stock}"),
            &format!("maxLatency: 5ms, rate: 100, {link}"),
        );
        let world = running(World::newest(), &goal);
        assert_eq!(clusters(&world, STOCK), expected, "{goal}");
        assert_eq!(breaches(&world), [""; 0]);
    }
}

#[test]
fn a_round_trip_that_is_missing_after_a_restart_moves_nothing() {
    let ingress = "ingress: [{ cluster: edge, rate: 1, maxLatency: 100ms }]";
    for (stock, link) in [("", "maxLatency: 100ms"), (ingress, "")] {
        let mut world = running(World::newest(), &near(stock, link));
        assert_eq!(clusters(&world, STOCK), ["cloud"]);
        world.forget_rtt("edge", "cloud");
        world.run(30);
        assert_eq!(world.kb.rtt_between(&name("edge"), &name("cloud")), None);
        assert_eq!(clusters(&world, STOCK), ["cloud"], "{stock} {link}");
    }
}

#[test]
fn a_service_follows_a_cluster_that_moves_without_a_rest_and_without_a_gap() {
    let ingress = "ingress: [{ cluster: edge, rate: 1, maxLatency: 20ms }]";
    for (stock, link) in [("", "maxLatency: 20ms"), (ingress, "")] {
        let stock = format!("constraints: {{ tier: [fog, cloud] }}, {stock}");
        let mut world = running(World::newest(), &near(&stock, link));
        assert_eq!(clusters(&world, STOCK), ["fog"]);
        for (left, reached) in [("fog", "cloud"), ("cloud", "fog"), ("fog", "cloud")] {
            // Between the two, no cluster meets the limit.
            world.set_rtt("edge", left, 40_000);
            world.run(5);
            assert_eq!(clusters(&world, STOCK), [left]);
            world.set_rtt("edge", reached, 10_000);
            for _ in 0..30 {
                world.step();
                assert!(!world.backends(STOCK).is_empty());
            }
            assert_eq!(clusters(&world, STOCK), [reached], "{stock} {link}");
        }
    }
}

#[test]
fn the_round_trip_shown_is_that_of_the_plain_name() {
    for (link, rtt_us) in [("", (300 + 10_000 + 40_000) / 3), ("policy: closest", 300)] {
        let world = running(World::newest(), &near("replicas: 3, spread: cluster", link));
        let front = explained(&world, FRONT).remove(0);
        assert_eq!(front.footprints[&name("edge")].rtt_us, Some(rtt_us));
    }
}

#[test]
fn a_user_cannot_move_one_of_several_replicas_beyond_the_limit() {
    let world = running(World::newest(), &near("replicas: 2", "maxLatency: 5ms"));
    let moved = request_move(
        &world.kb,
        &service(STOCK).slot(1),
        &name("fog"),
        world.now_ms,
    );
    let refusal = moved.unwrap_err().to_string();
    assert!(refusal.contains("RTT edge - fog is 10ms"), "{refusal}");
}

#[test]
fn replicas_without_room_near_the_caller_wait_and_the_caller_runs() {
    let goal = near("replicas: 5", "maxLatency: 5ms").replace("250m", "3");
    let world = running(World::newest(), &goal);
    assert_eq!(world.backends(FRONT), ["edge"]);
    assert_eq!(world.backends(STOCK), ["edge", "edge"]);
    let slots = explained(&world, STOCK);
    let waiting = slots.iter().find(|slot| slot.bound.is_none()).unwrap();
    assert_eq!(
        refused(&waiting.now[&name("fog")]),
        "latency: link front -> stock needs 5ms, RTT edge - fog is 10ms (balanced may call any replica: with policy: \
         closest on the link, one near replica is enough)"
    );
}

#[test]
fn replicas_that_call_each_other_are_all_within_the_limit() {
    let goal = near("replicas: 9, policies: [instance]", "maxLatency: 35ms");
    let goal = goal
        .replace("from: front", "from: stock")
        .replace("250m", "2");
    let world = running(World::newest(), &goal);
    let mut used = clusters(&world, STOCK);
    assert_eq!(used.len(), 8);
    used.dedup();
    // The edge is within the limit of the fog, but not of the cloud.
    assert_eq!(used, ["cloud", "fog"]);
}

#[test]
fn a_replica_beyond_the_limit_moves_after_an_upgrade_without_a_gap() {
    let world = upgraded("replicas: 2");
    assert_eq!(world.backends(STOCK), ["edge", "edge"]);
    assert_eq!(breaches(&world), [""; 0]);
}

#[test]
fn a_replica_that_cannot_move_goes_on_after_an_upgrade_and_the_way_out_is_named() {
    let stock = "replicas: 2, pinned: true";
    let world = upgraded(stock);
    assert_eq!(clusters(&world, STOCK), ["cloud", "edge"]);
    let messages = breaches(&world);
    assert_eq!(messages.len(), 2);
    assert!(
        messages.iter().all(|it| it.contains("policy: closest")),
        "{messages:?}"
    );
    let epoch = world.kb.meta().next_epoch();
    let goal = near(stock, "maxLatency: 5ms, rate: 100, policy: closest");
    let world = running(world, &goal);
    assert_eq!(breaches(&world), [""; 0]);
    assert_eq!(world.kb.meta().next_epoch(), epoch);
}

#[test]
fn the_plain_name_follows_the_link_in_a_running_instance() {
    let mut world = running(World::newest(), &near("", ""));
    assert_eq!(aliases(&world, "stock")[0], "balanced.stock");
    let epoch = world.kb.meta().next_epoch();
    world = running(world, &near("", "policy: closest"));
    assert_eq!(aliases(&world, "stock")[0], "closest.stock");
    assert_eq!(aliases(&world, "balanced.stock").len(), 2);
    assert_eq!(world.kb.meta().next_epoch(), epoch);
}

#[test]
fn a_policy_that_the_callee_lacks_is_an_error() {
    for to in ["to: stock", "to: default/near/stock"] {
        let goal = near("", "policy: sticky").replace("to: stock", to);
        assert_eq!(
            goal::parse(&goal).unwrap_err().to_string(),
            "line 8: spec.links[0].policy: stock has no policy sticky: add it to its policies, which are [balanced, closest]"
        );
    }
}

#[test]
fn a_caller_waits_for_a_policy_that_another_application_lacks() {
    let other = |stock| near(stock, "").replace("name: near", "name: bank");
    let world = running(World::newest(), &other(""));
    let goal = near("", "policy: sticky").replace("to: stock", "to: default/bank/stock");
    let world = running(world, &goal);
    assert_eq!(
        refused(&explained(&world, FRONT)[0].now[&name("edge")]),
        "policy: link front -> default/bank/stock names sticky, which the callee lacks: add it to its policies, or \
         name another"
    );
    let world = running(world, &other("policies: [balanced, sticky]"));
    assert_eq!(aliases(&world, "stock.bank")[0], "sticky.stock.bank");
    // A running caller keeps a name that is answered.
    let world = running(world, &other(""));
    assert_eq!(aliases(&world, "stock.bank")[0], "balanced.stock.bank");
    assert_eq!(breaches(&world).len(), 1);
}

#[test]
fn a_service_runs_within_its_distance_and_the_other_clusters_say_why_not() {
    let mut world = World::new();
    let mut locate = |level, cluster: &str, latitude, longitude| {
        world.one(Command::RaiseLevel { level }).unwrap();
        world.agent(cluster).facts.location =
            goal::location::Location::parse(latitude, longitude).ok();
        world.register(cluster);
    };
    // A lead of level 12 could not read it.
    locate(12, "cloud", "48.137", "11.575");
    locate(13, "fog", "52.52", "13.405");
    locate(13, "edge", "48.265", "11.671");
    let near = "location: { latitude: 48.137, longitude: 11.575, maxDistance: 50km }";
    deploy(
        &mut world,
        &format!("command: [x], requests: {{ cpu: 100m }}, constraints: {{ {near} }}"),
    );
    assert_eq!(world.backends(A), ["edge"]);
    let verdicts = outlook(&world, A, world.now_ms).now;
    let reason = |cluster| refused(&verdicts[&name(cluster)]);
    assert!(
        reason("fog").starts_with("location: needs to be within 50km of 48.137,11.575, is 504."),
        "{}",
        reason("fog")
    );
    assert!(reason("cloud").ends_with("states none (set facts.location in its agent's file)"));
}
