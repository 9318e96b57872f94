//! Updates: their pace, their trial, and going back.

use std::collections::BTreeSet;

use control_model::{host::NodePath, table::BindingState};
use control_state::{
    applications::{self, HISTORY},
    command::NodeData,
};

use super::*;

const VOLUME: &str = "volumes: [{ name: data, mountPath: /data }]";

/// The extremes of a stretch of time.
#[derive(Debug)]
struct Seen {
    least_ready: usize,
    most_running: usize,
    /// The slots that ran another program than `old`.
    touched: BTreeSet<u32>,
}

fn watch(world: &mut World, seconds: usize) -> Seen {
    let mut seen = Seen {
        least_ready: usize::MAX,
        most_running: 0,
        touched: BTreeSet::new(),
    };
    for _ in 0..seconds {
        world.step();
        seen.least_ready = seen.least_ready.min(world.backends(A).len());
        let running = ["cloud", "fog", "edge"].map(|it| world.running(it));
        seen.most_running = seen.most_running.max(running.iter().sum());
        for (slot, bindings) in world.kb.bindings().iter() {
            if bindings.values().any(|it| it.template.command != ["old"]) {
                seen.touched.insert(slot.instance);
            }
        }
    }
    seen
}

/// The program of each ready instance.
fn programs(world: &World) -> Vec<&str> {
    let bindings = world.kb.bindings().values().flat_map(|it| it.values());
    let ready =
        bindings.filter(|it| it.state == BindingState::Active && world.kb.clusters().is_ready(it));
    ready.map(|it| &*it.template.command[0]).collect()
}

fn failure(world: &World) -> Option<&String> {
    let state = &world.kb.applications()[&service(A).app()];
    state.failed.as_ref()?.reasons.get(&name("a"))
}

/// Runs `old`, and applies the same with another program.
fn updating(fields: &str, program: &str) -> World {
    let mut world = running(&format!("command: [old], {fields}"));
    world
        .apply(&single(&format!("command: [{program}], {fields}")))
        .unwrap();
    world
}

#[test]
fn after_a_failed_update_replacements_run_the_version_that_worked() {
    for program in ["crash", "missing"] {
        let mut world = updating(
            "replicas: 3, requests: { cpu: 100m }, startupSeconds: 15",
            program,
        );
        assert_eq!(watch(&mut world, 30).least_ready, 3);
        assert!(failure(&world).unwrap().starts_with("revision 2 failed"));
        world.lose("cloud");
        world.run(10);
        assert_eq!(programs(&world), ["old"; 3], "{program}");
    }
}

#[test]
fn one_writer_gets_its_old_version_back() {
    let mut world = updating("writers: one", "crash");
    world.run(40);
    assert_eq!(programs(&world), ["old"]);
    assert!(failure(&world).unwrap().contains("exited with code 1"));
}

#[test]
fn a_version_that_dies_after_five_seconds_reaches_one_replica() {
    for replicas in [1, 4] {
        let mut world = updating(&format!("replicas: {replicas}"), "late");
        let seen = watch(&mut world, 60);
        assert_eq!((seen.touched.len(), seen.least_ready), (1, replicas));
        assert_eq!(programs(&world), vec!["old"; replicas]);
        assert!(failure(&world).unwrap().contains("of 10 s"));
    }
}

#[test]
fn the_others_follow_once_the_first_has_lasted() {
    for (fields, alone_s) in [
        ("replicas: 4", 10),
        ("replicas: 4, minReadySeconds: 30", 30),
    ] {
        let mut world = updating(fields, "new");
        assert_eq!(watch(&mut world, alone_s).touched.len(), 1);
        assert_eq!(watch(&mut world, 100).least_ready, 4);
        assert_eq!(programs(&world), ["new"; 4]);
        assert!(world.kb.applications().updates().is_empty() && failure(&world).is_none());
    }
    let mut world = updating("replicas: 4, minReadySeconds: 0", "new");
    assert_eq!(watch(&mut world, 1).touched.len(), 2);
}

#[test]
fn the_same_file_again_is_a_new_attempt_and_the_old_one_clears_the_failure() {
    let mut world = updating("replicas: 2", "missing");
    world.settle();
    let again = world.apply(&single("command: [missing], replicas: 2"));
    assert!(matches!(again, Ok(Applied::Generation(_))) && failure(&world).is_none());
    world.settle();
    assert!(failure(&world).is_some());
    assert_eq!(
        world.apply(&single("command: [old], replicas: 2")),
        Ok(Applied::Unchanged)
    );
    assert_eq!(failure(&world), None);
}

#[test]
fn a_version_that_fits_nowhere_gives_way_when_a_replica_needs_replacing() {
    let mut world = running("command: [old], replicas: 2, requests: { cpu: 100m }");
    world
        .apply(&single(
            "command: [new], replicas: 2, requests: { cpu: 100 }",
        ))
        .unwrap();
    world.run(20);
    assert_eq!(failure(&world), None);
    world.lose("cloud");
    world.run(10);
    assert_eq!(programs(&world), ["old"; 2]);
}

#[test]
fn members_with_volumes_restart_and_move_one_at_a_time() {
    let mut world = running(&format!(
        "command: [old], replicas: 3, requests: {{ cpu: 100m }}, {VOLUME}"
    ));
    world.restart(A);
    let seen = watch(&mut world, 60);
    assert_eq!((seen.least_ready, seen.most_running), (2, 3));
    let mut bindings = world.kb.bindings().values().flat_map(|it| it.values());
    assert!(bindings.all(|it| it.template.restarts == 1));
    let cluster = name("cloud");
    world.one(Command::AbandonVolumes { cluster }).unwrap();
    assert_eq!(watch(&mut world, 60).least_ready, 2);
    assert_eq!((world.running("cloud"), world.backends(A).len()), (0, 3));
}

#[test]
fn members_that_call_each_other_surge_one_at_a_time() {
    let goal = |program| {
        single(&format!("command: [{program}], replicas: 3")) + "  links: [{ from: a, to: a }]\n"
    };
    let mut world = World::newest();
    world.deploy(&goal("old"));
    world.apply(&goal("new")).unwrap();
    assert_eq!(watch(&mut world, 60).most_running, 4);
    assert_eq!(programs(&world), ["new"; 3]);
}

#[test]
fn no_member_stops_while_another_is_away() {
    let mut world = running(&format!("command: [old], replicas: 3, {VOLUME}"));
    let (first, to) = (slot("default/app/a#0"), name("edge"));
    world
        .one(Command::MoveWithoutData { slot: first, to })
        .unwrap();
    world.settle();
    world.lose("edge");
    let ready = world.backends(A).len();
    world.restart(A);
    assert_eq!(watch(&mut world, 30).least_ready, ready);
    let view = View::new(&world.kb, world.now_ms);
    let delay = update_delay(&world.kb, &view, &slot("default/app/a#1"), world.now_ms);
    assert_eq!(
        delay.unwrap().to_string(),
        "default/app/a#0 is not available, and maxUnavailable is 1"
    );
}

#[test]
fn surge_and_unavailability_stay_within_the_goal() {
    for (limits, least_ready, most_running) in [
        ("maxSurge: 0, maxUnavailable: 2", 6, 8),
        ("maxSurge: 50%, maxUnavailable: 0", 8, 12),
        ("maxSurge: 1", 8, 9),
        ("maxSurge: 1, maxUnavailable: 25%", 6, 9),
    ] {
        let fields =
            format!("replicas: 8, requests: {{ cpu: 100m }}, minReadySeconds: 0, {limits}");
        let mut world = updating(&fields, "new");
        let seen = watch(&mut world, 80);
        assert_eq!(
            (seen.least_ready, seen.most_running),
            (least_ready, most_running),
            "{limits}"
        );
        assert_eq!(programs(&world), ["new"; 8]);
        let cluster = name("cloud");
        world.one(Command::DrainCluster { cluster }).unwrap();
        let seen = watch(&mut world, 80);
        assert!(
            seen.least_ready >= least_ready && seen.most_running <= most_running,
            "{limits}: {seen:?}"
        );
        assert_eq!(world.running("cloud"), 0, "{limits}");
    }
}

#[test]
fn without_room_the_old_instance_stops_first_unless_the_goal_forbids_it() {
    let big = "replicas: 2, requests: { cpu: 3 }, constraints: { tier: [edge] }";
    let mut world = updating(big, "new");
    assert_eq!(watch(&mut world, 40).least_ready, 1);
    assert_eq!(programs(&world), ["new"; 2]);
    let larger = big.replace("cpu: 3", "cpu: 3500m");
    world
        .apply(&single(&format!("command: [larger], {larger}")))
        .unwrap();
    world.run(40);
    assert_eq!(programs(&world), ["larger"; 2]);

    let mut world = updating(&format!("{big}, maxUnavailable: 0"), "new");
    assert!(watch(&mut world, 40).touched.is_empty());
    let view = View::new(&world.kb, world.now_ms);
    let delay = update_delay(&world.kb, &view, &slot("default/app/a#0"), world.now_ms);
    assert_eq!(delay, Some(Delay::Held(Hold::NoRoom)));
}

#[test]
fn an_update_waits_for_the_room_of_the_version_that_it_supersedes() {
    let fits_twice = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    for seconds in [1, 2, 5, 12] {
        let mut world = updating(fits_twice, "new");
        world.run(seconds);
        let newer = single(&format!("command: [newer], {fits_twice}"));
        world.apply(&newer).unwrap();
        // The leader plans before the agent has stopped anything.
        world.entry(plan(&world.kb, &world.inputs, world.now_ms));
        assert_eq!(world.backends(A).len(), 1, "after {seconds} s");
        assert_eq!(watch(&mut world, 40).least_ready, 1, "after {seconds} s");
        assert_eq!(programs(&world), ["newer"]);
    }
}

#[test]
fn an_update_waits_for_the_room_of_the_replica_that_it_removes() {
    let fits_twice = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    let mut world = running(&format!("command: [old], replicas: 2, {fits_twice}"));
    let one = single(&format!("command: [new], {fits_twice}"));
    world.apply(&one).unwrap();
    assert_eq!(watch(&mut world, 60).least_ready, 1);
    assert_eq!(programs(&world), ["new"]);
}

#[test]
fn an_update_from_a_drained_node_is_not_stuck_while_room_is_being_freed() {
    let fits_twice = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    let mut world = on_workers();
    let two = format!("command: [old], replicas: 2, {fits_twice}");
    deploy(&mut world, &two);
    world.agent("edge").lingers.insert(A.to_owned());
    let one = single(&format!("command: [new], {fits_twice}"));
    world.apply(&one).unwrap();
    world.run(3);
    let first = slot("default/app/a#0");
    let node = format!("edge/{}", world.live(&first).1.node);
    let (node, data) = (node.parse().unwrap(), NodeData::Keep);
    world.one(Command::DrainNode { node, data }).unwrap();
    let view = View::new(&world.kb, world.now_ms);
    assert_eq!(
        update_delay(&world.kb, &view, &first, world.now_ms),
        Some(Delay::Stopping(slot("default/app/a#1")))
    );
}

#[test]
fn the_last_instance_serves_on_while_the_room_for_its_successor_is_drained() {
    let fits_twice = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    for is_allowed_to_stop in [false, true] {
        let mut world = on_workers();
        deploy(
            &mut world,
            &format!("command: [old], replicas: 2, {fits_twice}"),
        );
        let node: NodePath = world.places(A)[1].parse().unwrap();
        world.agent("edge").lingers.insert(A.to_owned());
        let one = format!("command: [new], {fits_twice}");
        world.apply(&single(&one)).unwrap();
        world.run(3);
        let (drained, data) = (node.clone(), NodeData::Keep);
        world
            .one(Command::DrainNode {
                node: drained,
                data,
            })
            .unwrap();
        assert_eq!(watch(&mut world, 10).least_ready, 1);
        world.agent("edge").lingers.clear();
        assert!(watch(&mut world, 10).touched.is_empty());
        let view = View::new(&world.kb, world.now_ms);
        let delay = update_delay(&world.kb, &view, &slot("default/app/a#0"), world.now_ms);
        assert_eq!(delay, Some(Delay::RoomAway(node.to_string())));
        if is_allowed_to_stop {
            world
                .apply(&single(&format!("{one}, maxUnavailable: 1")))
                .unwrap();
        } else {
            world.one(Command::UndrainNode { node }).unwrap();
        }
        let least_ready = watch(&mut world, 40).least_ready;
        assert_eq!(least_ready, usize::from(!is_allowed_to_stop));
        assert_eq!(programs(&world), ["new"]);
    }
}

#[test]
fn nothing_stops_for_a_version_that_will_not_fit_on_its_node() {
    let goal = |fields: &str| {
        let others = "{ name: b, command: [old], replicas: 2, spread: node, requests: { cpu: 1500m }, constraints: { tier: [edge] } }";
        single(&format!("{fields}, constraints: {{ tier: [edge] }}"))
            .replace("services: [", &format!("services: [{others}, "))
    };
    // Each of the two nodes has 2.5 CPUs for it, and only the other one has the label.
    for change in [
        "requests: { cpu: 3 }",
        "requests: { cpu: 3 }, writers: one",
        "requests: { cpu: 2 }, nodeSelector: { disk: fast }",
    ] {
        let mut world = on_workers();
        world.deploy(&goal("command: [old], requests: { cpu: 2 }"));
        if change.contains("nodeSelector") {
            let own = world.places(A).remove(0);
            let other = world
                .places("default/app/b")
                .into_iter()
                .find(|it| *it != own)
                .unwrap();
            world
                .host(&other)
                .labels
                .insert("disk".to_owned(), "fast".to_owned());
            world.machine(&other).report.cpu_milli = 3_000;
            world.run(2);
        }
        world
            .apply(&goal(&format!("command: [new], {change}")))
            .unwrap();
        let seen = watch(&mut world, 20);
        assert_eq!((seen.least_ready, seen.touched.len()), (1, 0), "{change}");
    }
}

#[test]
fn an_update_gives_up_on_an_instance_that_never_ends() {
    let fits_twice = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    let mut world = running(&format!("command: [old], replicas: 2, {fits_twice}"));
    world.agent("edge").lingers.insert(A.to_owned());
    let one = single(&format!("command: [new], {fits_twice}"));
    world.apply(&one).unwrap();
    world.step_ms = 10_000;
    let first = slot("default/app/a#0");
    world.run(10);
    assert!(world.kb.bindings().migrating(&first).is_none());
    world.run(10);
    assert!(world.kb.bindings().migrating(&first).is_some());
}

#[test]
fn an_update_does_not_wait_for_room_that_its_constraints_rule_out() {
    let at_edge = "requests: { cpu: 3 }, constraints: { tier: [edge] }";
    let mut world = World::newest();
    world.join_with("small", facts(Tier::Edge, 1_000), 1);
    world.lose("edge");
    world.run(3);
    deploy(&mut world, &format!("command: [old], {at_edge}"));
    deploy(
        &mut world,
        "command: [old], requests: { cpu: 3 }, replicas: 2",
    );
    for cluster in ["cloud", "fog"] {
        world.agent(cluster).lingers.insert(A.to_owned());
    }
    let one = single(&format!("command: [new], {at_edge}"));
    world.apply(&one).unwrap();
    world.run(20);
    assert_eq!(programs(&world), ["new"]);
}

#[test]
fn nothing_stops_for_a_version_whose_secret_is_missing() {
    let mut world = running("command: [old], writers: one");
    world
        .apply(&single(
            "command: [new], writers: one, secrets: [{ name: key, env: KEY }]",
        ))
        .unwrap();
    assert_eq!(watch(&mut world, 20).least_ready, 1);
}

#[test]
fn a_user_goes_back_to_the_last_version_that_worked_or_a_named_one() {
    let mut world = updating("replicas: 2", "new");
    let back = |version| Command::RollBack {
        service: service(A),
        version,
    };
    world.run(30);
    world.deploy(&single("command: [missing], replicas: 2"));
    world.restart(A);
    world.run(30);
    world.one(back(None)).unwrap();
    assert_eq!(watch(&mut world, 30).least_ready, 2);
    assert_eq!(programs(&world), ["old"; 2]);
    let versions = &world.kb.applications().services()[&service(A)].versions;
    assert_eq!(versions.current(), 1);
    assert!(matches!(
        versions.get(3).unwrap().verdict,
        applications::Verdict::Failed(_)
    ));
    world.one(back(Some(2))).unwrap();
    world.run(30);
    assert_eq!(programs(&world), ["new"; 2]);
    assert!(
        world
            .refusal(back(Some(9)))
            .to_string()
            .contains("no revision 9")
    );
}

#[test]
fn the_history_is_bounded_and_keeps_the_fallback() {
    let mut world = running("command: [old]");
    for attempt in 0..2 * HISTORY {
        world
            .apply(&single(&format!("command: [missing, v{attempt}]")))
            .unwrap();
    }
    assert_eq!(
        world.kb.applications().services()[&service(A)]
            .versions
            .earlier
            .len(),
        HISTORY
    );
    world.settle();
    assert_eq!(
        world.kb.applications().goal(&service(A)).unwrap().command,
        ["old"]
    );
}

#[test]
fn an_update_that_failed_before_the_upgrade_is_undone_when_it_fails_again() {
    let mut world = World::at_level(11);
    for program in ["old", "crash"] {
        let fields = format!(
            "command: [{program}], replicas: 2, requests: {{ cpu: 100m }}, startupSeconds: 5"
        );
        world.apply(&single(&fields)).unwrap();
        world.run(15);
    }
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world.lose("cloud");
    world.run(30);
    assert_eq!(programs(&world), ["old"; 2]);
}

#[test]
fn a_rollback_during_the_trial_keeps_the_instance_that_works() {
    let mut world = updating("replicas: 1", "late");
    let epoch = |world: &World| world.live(&slot("default/app/a#0")).0;
    let before = epoch(&world);
    world.run(2);
    let (service, version) = (service(A), None);
    world.one(Command::RollBack { service, version }).unwrap();
    assert_eq!(watch(&mut world, 30).least_ready, 1);
    assert_eq!((programs(&world), epoch(&world)), (vec!["old"], before));
}

#[test]
fn a_corrected_version_does_not_wait_for_the_broken_one() {
    let mut world = updating("replicas: 1", "crash");
    world.run(3);
    world.apply(&single("command: [new], replicas: 1")).unwrap();
    assert_eq!(watch(&mut world, 30).least_ready, 1);
    assert_eq!(programs(&world), ["new"]);
}

/// Runs `old`, whose successor is still starting after 15 s.
fn stuck(old: &str, new: &str) -> World {
    let mut world = running(&format!("command: [old], {old}"));
    let new = single(&format!("command: [hang], {new}"));
    world.apply(&new).unwrap();
    world.run(15);
    world
}

fn scale(world: &mut World, replicas: u32) {
    let service = service(A);
    world.one(Command::Scale { service, replicas }).unwrap();
}

#[test]
fn scaling_during_a_stuck_update_starts_the_version_that_works() {
    for (fields, ready) in [
        ("replicas: 1", 4),
        ("autoscale: { max: 5, callsPerInstance: 5 }", 4),
        ("maxSurge: 0", 3),
    ] {
        let mut world = stuck(fields, fields);
        scale(&mut world, 4);
        assert_eq!(watch(&mut world, 15).touched, [0].into(), "{fields}");
        assert_eq!(programs(&world), vec!["old"; ready], "{fields}");
        assert_eq!(failure(&world), None, "{fields}");
    }
}

#[test]
fn a_stuck_update_of_any_kind_does_not_block_scaling() {
    for new in [
        "requests: { cpu: 100m }, minReadySeconds: 0",
        "requests: { cpu: 10m }",
        "requests: { cpu: 100 }",
        "requests: { cpu: 100m }, secrets: [{ name: key, env: KEY }]",
    ] {
        let mut world = stuck("requests: { cpu: 100m }", new);
        scale(&mut world, 3);
        world.run(6);
        assert_eq!(programs(&world), ["old"; 3], "{new}");
    }
}

#[test]
fn failover_during_a_stuck_update_starts_the_version_that_works() {
    let fields = "replicas: 3, requests: { cpu: 100m }";
    let mut world = stuck(fields, fields);
    world.lose("cloud");
    world.run(6);
    assert!(programs(&world).len() >= 2, "{:?}", programs(&world));
}

#[test]
fn an_unready_old_instance_is_not_given_up_for_a_version_that_is_stuck() {
    let fields = "replicas: 3, requests: { cpu: 100m }, readiness: { tcpSocket: { port: 80 } }";
    let mut world = stuck(fields, fields);
    for cluster in ["cloud", "fog", "edge"] {
        world.agent(cluster).mute.insert(A.to_owned());
    }
    assert_eq!(watch(&mut world, 5).touched, [0].into());
}

#[test]
fn replicas_that_were_added_during_a_trial_get_the_version_that_passes_it() {
    let mut world = updating("replicas: 1", "new");
    world.run(2);
    scale(&mut world, 3);
    world.run(4);
    assert_eq!(programs(&world), ["new", "old", "old"]);
    world.run(7);
    scale(&mut world, 4);
    world.step();
    let (_, added) = world.live(&slot("default/app/a#3"));
    assert_eq!(added.template.command, ["new"]);
    world.run(20);
    assert_eq!(programs(&world), ["new"; 4]);
    assert!(world.kb.applications().updates().is_empty() && failure(&world).is_none());
}

#[test]
fn a_cluster_that_is_cut_off_during_an_update_keeps_the_version_that_serves() {
    for (program, at_last) in [("hang", "old"), ("new", "new")] {
        let mut world = updating("constraints: { tier: [edge] }", program);
        world.step();
        assert!(!world.quiet_migrations());
        world.lose("edge");
        world.run(10);
        world.register("edge");
        assert_eq!(watch(&mut world, 30).least_ready, 1);
        assert_eq!(programs(&world), [at_last]);
    }
}
