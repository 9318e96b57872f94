use control_model::usage::{InstanceStats, LastExit};

use super::*;
use crate::{
    measured::fixture::{Reports, inventory, of_shop, plain_shop},
    world::World,
};

/// Returns the new events, as `object reason count`.
fn observe(log: &mut EventLog, world: &World, reports: &Reports) -> Vec<String> {
    let readings = reports.read(&inventory(world));
    let found = log.baseline().observe(
        &world.kb,
        (&readings.calls, &readings.instances),
        &[],
        world.now_ms,
    );
    let known = log.version();
    *log = log.with(found, world.now_ms).unwrap_or_else(|| log.clone());
    let new = log.events().filter(|(version, _)| *version > known);
    new.map(|(_, it)| format!("{} {} {}", it.object, it.reason, it.count))
        .collect()
}

fn crashed(world: &World, cluster: &str, restarts: u64) -> Reports {
    let mut reports = Reports::idle();
    reports.of(cluster).stats.0.push(InstanceStats {
        epoch: world.live(&of_shop("front").slot(0)).0,
        memory_bytes: None,
        restarts,
        last_exit: Some(LastExit {
            at_ms: world.now_ms,
            reason: "code 3".to_owned(),
        }),
    });
    reports
}

#[test]
fn a_quiet_mesh_changes_nothing() {
    let (mut world, mut log) = (plain_shop(), EventLog::default());
    assert!(
        observe(&mut log, &world, &Reports::idle())
            .contains(&"default/shop/front created 1".to_owned())
    );
    let before = log.clone();
    world.run(20);
    observe(&mut log, &world, &Reports::idle());
    assert_eq!(log, before);
}

#[test]
fn a_node_that_joins_is_not_lost() {
    let (mut world, mut log) = (plain_shop(), EventLog::default());
    observe(&mut log, &world, &Reports::idle());
    for node in world
        .kb
        .raw()
        .clusters
        .values_mut()
        .flat_map(|it| it.nodes.values_mut())
    {
        (
            node.report.ready,
            node.report.applied,
            node.not_ready_since_ms,
        ) = (false, (0, 0), Some(1));
    }
    assert!(observe(&mut log, &world, &Reports::idle()).is_empty());
}

#[test]
fn two_restarts_with_the_same_time_both_count() {
    let (world, mut log) = (plain_shop(), EventLog::default());
    observe(&mut log, &world, &crashed(&world, "cloud", 1));
    assert_eq!(
        observe(&mut log, &world, &crashed(&world, "cloud", 2)),
        ["default/shop/front#0 restarted 2"]
    );
}

#[test]
fn restarts_are_counted_once_through_a_missing_report_and_only_from_their_cluster() {
    let (mut world, mut log) = (plain_shop(), EventLog::default());
    observe(&mut log, &world, &Reports::idle());
    for (cluster, restarts, count) in [
        ("cloud", 2, Some(2)),
        ("edge", 9, None),
        ("cloud", 2, None),
        ("cloud", 5, Some(5)),
    ] {
        world.run(1);
        let wanted = Vec::from_iter(count.map(|it| format!("default/shop/front#0 restarted {it}")));
        assert_eq!(
            observe(&mut log, &world, &crashed(&world, cluster, restarts)),
            wanted
        );
    }
    assert_eq!(
        log.events()
            .filter(|(_, it)| it.reason == RESTARTED)
            .count(),
        1
    );
}

#[test]
fn the_next_leader_repeats_nothing_and_adds_what_happened_meanwhile() {
    let (mut world, mut first, mut next) = (plain_shop(), EventLog::default(), EventLog::default());
    for restarts in 1..4 {
        world.run(1);
        observe(&mut first, &world, &crashed(&world, "cloud", restarts));
        next = next.merged(first.after(next.version()).unwrap());
        assert_eq!(next, first);
    }
    assert!(observe(&mut next, &world, &crashed(&world, "cloud", 3)).is_empty());
    world.lose("cloud");
    world.run(60);
    assert_eq!(
        observe(&mut next, &world, &Reports::idle()),
        [
            "cloud lost 1",
            "cloud/n1 lost 1",
            "cloud/n2 lost 1",
            "default/shop/store#0 moved 1"
        ]
    );
    world.register("cloud");
    assert_eq!(
        observe(&mut next, &world, &Reports::idle()),
        ["cloud ready 1"]
    );
}

#[test]
fn a_noisy_service_displaces_no_other_event_and_the_log_is_bounded() {
    let add = |log: &EventLog, count, object: fn(u64) -> String| {
        let events = (0..count).map(|it| Event::new(Kind::Service, object(it), it, RESTARTED, ""));
        log.with((Baseline::default(), events.collect()), 0)
            .unwrap()
    };
    let log = add(&EventLog::default(), 1, |_| "a/b/quiet".to_owned());
    let log = add(&log, 5_000, |it| format!("a/b/noisy#{it}"));
    assert_eq!(log.events().count(), 1 + MAX_PER_OBJECT);
    assert_eq!(
        add(&log, 5_000, |it| format!("a/b/s{it}")).events().count(),
        MAX_EVENTS
    );
}

#[test]
fn a_mass_outage_displaces_no_event_of_another_reason_at_any_lead() {
    let (mut log, mut copy) = (EventLog::default(), EventLog::default());
    for (kind, reason, count) in [
        (Kind::Service, RESTARTED, 50),
        (Kind::Cluster, "lost", 1_000),
        (Kind::Node, "lost", 1_000),
        (Kind::Service, "moved", 5_000),
        (Kind::Cluster, "ready", 1_000),
    ] {
        let events = (0..count).map(|it| Event::new(kind, format!("{kind:?}{it}"), 1, reason, ""));
        log = log
            .with((Baseline::default(), events.collect()), 0)
            .unwrap();
        copy = copy.merged(log.after(copy.version()).unwrap());
    }
    let count = |reason| log.events().filter(|(_, it)| it.reason == reason).count();
    assert_eq!([RESTARTED, "ready"].map(count), [50, 1_000]);
    assert!(count("lost") > 600 && log.events().count() == MAX_EVENTS);
    assert_eq!(copy, log);
}
