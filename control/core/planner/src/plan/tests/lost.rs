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
    assert_eq!(world.kb.owed_stops[&name("cloud")].len(), 3);
    world.register("cloud");
    world.step();
    assert_eq!(world.running("cloud"), 0);
    world.run(2);
    assert!(world.kb.owed_stops.is_empty());
}

#[test]
fn paused_failover_replaces_nothing() {
    let mut world = shop();
    world.inputs.failover = Failover::Paused;
    world.lose("cloud");
    world.run(30);
    assert!(world.kb.owed_stops.is_empty());
    world.register("cloud");
    world.settle();
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}

#[test]
fn while_failover_is_paused_a_lost_cluster_that_is_drained_is_replaced_and_may_be_forgotten() {
    let mut world = shop();
    world.inputs.failover = Failover::Paused;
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
    world.inputs.failover = Failover::Paused;
    // Nothing of it has moved yet.
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.lose("cloud");
    for _ in 0..30 {
        assert_eq!(world.step(), Vec::new());
    }
    let cluster = name("cloud");
    world.one(Command::UndrainCluster { cluster }).unwrap();
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(4);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
}
