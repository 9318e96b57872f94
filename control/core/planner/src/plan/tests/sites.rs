//! A site that was cut off keeps the instances that its own callers use.

use control_model::name::InstanceId;

use super::*;

const USERS: &str = "ingress: [{ cluster: edge, rate: 5 }]";

/// A mesh whose edge is cheapest, and runs the application.
fn at_the_edge(goal: &str) -> World {
    let mut world = World::newest();
    world.agent("edge").facts.cpu_price_ueur_h = 10_000;
    world.register("edge");
    world.run(1);
    world.deploy(goal);
    assert!(!instances(&mut world).is_empty());
    assert_eq!(world.running("cloud") + world.running("fog"), 0);
    world
}

fn web(fields: &str) -> String {
    single(&format!(
        "command: [a], requests: {{ cpu: 250m }}, {fields}"
    ))
}

fn instances(world: &mut World) -> Vec<InstanceId> {
    world
        .agent("edge")
        .cluster
        .running
        .keys()
        .cloned()
        .collect()
}

fn cut(world: &mut World) {
    world.lose("edge");
    world.run(12);
    assert!(world.running("cloud") > 0, "others are served meanwhile");
}

#[test]
fn an_instance_is_not_stopped_for_a_replacement_that_does_not_serve() {
    let mut world = at_the_edge(&web("replicas: 1"));
    let first = instances(&mut world);
    for cluster in ["cloud", "fog"] {
        world.agent(cluster).loads.insert(A.to_owned());
    }
    cut(&mut world);
    world.register("edge");
    world.run(20);
    assert_eq!(instances(&mut world), first);
    assert_eq!(world.backends(A).len(), 1);
    assert_eq!(world.running("cloud") + world.running("fog"), 0);
}

#[test]
fn the_instances_of_a_sites_own_callers_run_through_every_outage() {
    let following = web("pinned: true").replace("port: 80", "port: 80, publish: 8080");
    let granted = web("replicas: 1") + "  grants: [{ toHostsOf: edge }]\n";
    let linked = SHOP
        .replace("      writers: one\n", "")
        .replace("store", "cache");
    for goal in [
        web(&format!("pinned: true, {USERS}")),
        following,
        granted,
        linked,
    ] {
        let mut world = at_the_edge(&goal);
        let first = instances(&mut world);
        // The next outage may begin in any state of the move back.
        for steps in [0, 1, 2, 3, 4, 10] {
            cut(&mut world);
            world.register("edge");
            world.run(steps);
            assert_eq!(instances(&mut world), first, "{steps} {goal}");
        }
        assert_eq!(world.running("cloud") + world.running("fog"), 0);
        for id in &first {
            let live = world.kb.bindings().live(&Slot::of(id).unwrap());
            assert_eq!(live.unwrap().0, id.epoch);
        }
        assert!(world.kb.bindings().owed_stops().is_empty() && world.quiet_migrations());
    }
}

#[test]
fn an_instance_that_must_not_return_is_stopped() {
    let used = web(USERS);
    type Change = fn(&mut World);
    let cases: [(&str, Change); 7] = [
        (&web("replicas: 1"), |_| {}),
        (&web(&format!("writers: one, {USERS}")), |_| {}),
        (&used, |world| {
            _ = world.apply(&web(USERS).replace("[a]", "[b]"))
        }),
        (&used, |world| {
            _ = world.apply(&web(&format!("constraints: {{ tier: [cloud] }}, {USERS}")))
        }),
        (&used, |world| {
            _ = world.one(Command::DrainCluster {
                cluster: name("edge"),
            })
        }),
        (&used, |world| {
            let by_hand = request_move(&world.kb, &service(A).slot(0), &name("fog"), world.now_ms);
            world.one(by_hand.unwrap()).unwrap();
        }),
        (&used, |world| {
            let application = service(A).app();
            world.one(Command::Delete { application }).unwrap();
            world.apply(&web(USERS)).unwrap();
        }),
    ];
    for (number, (goal, change)) in cases.into_iter().enumerate() {
        let mut world = at_the_edge(goal);
        let first = instances(&mut world).remove(0);
        cut(&mut world);
        change(&mut world);
        world.settle();
        world.register("edge");
        world.step();
        assert!(!instances(&mut world).contains(&first), "{number}");
    }
}

#[test]
fn the_replacement_serves_on_if_the_sites_instance_has_failed() {
    let mut world = at_the_edge(&web(USERS));
    cut(&mut world);
    world.agent("edge").mute.insert(A.to_owned());
    world.register("edge");
    world.step_ms = 10_000;
    for _ in 0..9 {
        world.step();
        assert_eq!(world.backends(A), ["cloud"]);
    }
    assert_eq!(world.running("edge"), 0);
}

#[test]
fn a_sites_downtime_drives_no_service_away_from_its_callers_there() {
    let goal = web(USERS).replace("cost: 1", "cost: 1, performance: 1");
    let mut world = at_the_edge(&goal);
    cut(&mut world);
    pass(&mut world, 24 * 3_600_000);
    world.register("edge");
    world.settle();
    pass(&mut world, 3_600_000);
    assert_eq!(world.backends(A), ["edge"]);
}
