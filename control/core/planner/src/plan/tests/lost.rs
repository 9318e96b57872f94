//! Failover of the instances of lost clusters.

use super::*;

#[test]
fn a_lost_cluster_is_replaced_and_stops_its_copies_when_it_returns() {
    let mut world = shop();
    world.lose("cloud");
    world.run(4);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    assert_eq!(
        world.backends("default/shop/store"),
        Vec::<String>::new(),
        "one writer waits"
    );
    world.run(6);
    assert_eq!(world.backends("default/shop/store"), ["fog"]);
    assert_eq!(world.kb.bindings().owed_stops()[&name("cloud")].len(), 3);
    world.register("cloud");
    world.step();
    assert_eq!(world.running("cloud"), 0);
    world.run(2);
    assert!(world.kb.bindings().owed_stops().is_empty());
}

#[test]
fn a_cluster_that_is_lost_after_the_pause_fails_over() {
    let mut world = shop();
    world.inputs.failover = Failover::Paused {
        until_ms: world.now_ms,
    };
    world.run(2);
    world.lose("cloud");
    world.run(4);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
}

#[test]
fn a_cluster_is_stationary_while_nothing_in_it_could_move() {
    let mut world = World::newest();
    let stationary = |world: &World| {
        Vec::from_iter(
            stationary_clusters(&world.kb)
                .into_iter()
                .map(Name::to_string),
        )
    };
    deploy(&mut world, "command: [a], constraints: { cluster: edge }");
    assert_eq!(stationary(&world), ["edge"]);
    world.lose("edge");
    world.run(30);
    assert_eq!(stationary(&world), ["edge"]);
    world.register("edge");
    let other = single("command: [a], constraints: { tier: [edge] }");
    world.deploy(&other.replace("name: app", "name: other"));
    assert_eq!(stationary(&world), [""; 0]);
}

#[test]
fn paused_failover_replaces_nothing() {
    let mut world = shop();
    world.inputs.failover = Failover::PAUSED;
    world.lose("cloud");
    world.run(30);
    assert!(world.kb.bindings().owed_stops().is_empty());
    world.register("cloud");
    world.settle();
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}

#[test]
fn while_failover_is_paused_a_lost_cluster_that_is_drained_is_replaced_and_may_be_forgotten() {
    let mut world = shop();
    world.inputs.failover = Failover::PAUSED;
    world.lose("cloud");
    // Long enough that what runs well may move.
    world.step_ms = 10_000;
    for _ in 0..90 {
        assert_eq!(world.step(), Vec::new());
    }
    let forget = |abandon| Command::ForgetCluster {
        cluster: name("cloud"),
        abandon,
    };
    world.one(forget(true)).unwrap_err();
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(4);
    for service in ["front", "stock", "store"] {
        let service = format!("default/shop/{service}");
        assert_eq!(world.backends(&service), ["fog"], "{service}");
    }
    world.one(forget(true)).unwrap();
}

#[test]
fn that_a_cluster_was_drained_before_it_was_lost_does_not_say_that_it_is_gone() {
    let mut world = shop();
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world.inputs.failover = Failover::PAUSED;
    // Nothing of it has moved yet.
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.lose("cloud");
    for _ in 0..30 {
        assert_eq!(world.step(), Vec::new());
    }
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(4);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
}

#[test]
fn a_service_waits_for_a_lost_cluster_as_long_as_it_tolerates() {
    let mut world = running("command: [x], requests: { cpu: 100m }");
    let first = world.live(&slot("default/app/a#0")).0;
    deploy(
        &mut world,
        "command: [x], requests: { cpu: 100m }, tolerationSeconds: 30s",
    );
    world.lose("cloud");
    world.run(25);
    assert_eq!(lost_slots((&world.kb, &world.inputs, world.now_ms)), []);
    world.register("cloud");
    world.settle();
    assert_eq!(world.live(&slot("default/app/a#0")).0, first);

    world.lose("cloud");
    let until_ms = world.now_ms + 30_000;
    assert_eq!(
        wait(&world, A),
        Some((WaitCause::ClusterLost, Some(until_ms)))
    );
    world.run(29);
    assert!(world.kb.bindings().owed_stops().is_empty());
    world.run(2);
    assert_eq!(world.backends(A), ["fog"]);
}

#[test]
fn a_drain_or_a_shorter_toleration_ends_the_wait() {
    let fields =
        |time| format!("command: [x], requests: {{ cpu: 100m }}, tolerationSeconds: {time}");
    for is_drained in [true, false] {
        let mut world = running(&fields("1h"));
        world.lose("cloud");
        world.run(10);
        let cluster = name("cloud");
        match is_drained {
            true => world.one(Command::DrainCluster { cluster }).unwrap(),
            false => world.apply(&single(&fields("5"))).unwrap(),
        };
        world.run(2);
        assert_eq!(world.backends(A), ["fog"]);
    }
}

#[test]
fn a_toleration_never_shortens_the_fence_of_a_single_writer() {
    let mut world =
        running("command: [x], requests: { cpu: 100m }, writers: one, tolerationSeconds: 1");
    world.lose("cloud");
    world.run(5);
    assert!(world.kb.bindings().owed_stops().is_empty());
    world.run(3);
    assert_eq!(world.backends(A), ["fog"]);
}
