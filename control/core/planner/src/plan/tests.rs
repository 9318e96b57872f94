use control_model::{
    goal::Tier,
    placement::{Explanation, Verdict, WaitCause},
    report::Phase,
};
use control_state::{
    eligibility::capture,
    fixture::{SHOP, facts, name, service, slot},
    observation::{ACKNOWLEDGE_MS, AWAY_MS},
    outcome::Applied,
};

use super::*;
use crate::{explain, world::World};

mod anchors;
mod calm;
mod claims;
mod copies;
mod data;
mod drains;
mod footprint;
mod graph;
mod hosts;
mod images;
mod jobs;
mod limits;
mod lines;
mod local_data;
mod lost;
mod measured;
mod moves;
mod options;
mod partitions;
mod parts;
mod paths;
mod pending_pods;
mod projects;
mod rescue;
mod seeded;
mod shares;
mod sites;
mod spread;
mod stays;
mod together;
mod totals;
mod transfers;
mod updates;
mod uplinks;
mod volumes;

/// A goal file with one service, `default/app/a`, that costs least in the cloud.
fn single(fields: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec:\n  weights: {{ cost: 1 }}\n  \
         services: [{{ name: a, ports: [{{ name: p, port: 80 }}], {fields} }}]\n"
    )
}

/// The service of [`single`].
const A: &str = "default/app/a";

/// A mesh in which [`single`] runs.
fn running(fields: &str) -> World {
    let mut world = World::newest();
    world.deploy(&single(fields));
    world
}

/// The clusters of [`World::newest`] on joined hosts, with a registry that has `web:1` and `web:2`.
fn on_workers() -> World {
    let mut world = World::newest();
    world.use_workers();
    world.registry.push("web:1", '1', &["amd64", "arm64"]);
    world.registry.push("web:2", '2', &["amd64", "arm64"]);
    world
}

/// Applies [`single`] and waits until nothing is planned.
fn deploy(world: &mut World, fields: &str) {
    world.deploy(&single(fields));
}

/// The reasons of a verdict, as users see them; empty if the cluster is eligible.
fn refused(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Refused(reasons) => reasons.join(", "),
        Verdict::Eligible(_) => String::new(),
    }
}

/// The first slot of a service as `weft explain` gets it.
fn outlook(world: &World, name: &str, now_ms: u64) -> Explanation {
    let name = service(name);
    let outlook = explain::Outlook::of(&world.kb, &name.app(), now_ms, &world.measured);
    let mut slots = outlook.explain([name], |_, evaluate| Some(evaluate()));
    slots.remove(0)
}

/// The reason why the first slot of a service is not in its best cluster, and its end.
fn wait(world: &World, name: &str) -> Option<(WaitCause, Option<u64>)> {
    let rationale = outlook(world, name, world.now_ms).rationale.unwrap();
    rationale.wait.map(|it| (it.cause, it.until_ms))
}

/// Lets time pass, and then settles. Returns the number of instances that were started.
fn pass(world: &mut World, time_ms: u64) -> usize {
    world.now_ms += time_ms;
    let starts = |it: &&Command| matches!(it, Command::Bind(_) | Command::StartMigration(_));
    world.settled().iter().filter(starts).count()
}

fn shop() -> World {
    let mut world = World::new();
    assert_eq!(world.apply(SHOP), Ok(Applied::Generation(1)));
    world.settle();
    world
}

#[test]
fn a_goal_file_becomes_running_instances_where_they_cost_least() {
    let world = shop();
    assert_eq!(world.backends("default/shop/client"), ["edge"]);
    for cheap in ["front", "stock", "store"] {
        assert_eq!(world.backends(&format!("default/shop/{cheap}")), ["cloud"]);
    }
}

#[test]
fn the_same_goal_file_again_and_constant_input_change_nothing() {
    let mut world = shop();
    assert_eq!(world.apply(SHOP), Ok(Applied::Unchanged));
    world.step_ms = 10_000;
    for _ in 0..90 {
        assert_eq!(world.step(), Vec::new());
    }
}

#[test]
fn an_instance_that_is_unready_for_too_long_is_replaced_although_its_application_had_its_turn() {
    let mut world = World::new();
    for number in 0..30 {
        let goal = SHOP.replace("name: shop", &format!("name: a{number:02}"));
        let goal = goal
            .replace("cpu: 500m", "cpu: 50m")
            .replace("cpu: 250m", "cpu: 25m");
        world.apply(&goal).unwrap();
    }
    world.settle();
    // Running instances may move from now on.
    world.step_ms = 600_000;
    world.step();
    world.step_ms = 1_000;
    let front = "default/a07/front".to_owned();
    world.agent("cloud").mute.insert(front.clone());
    let mut steps = 0;
    while world.backends(&front) != ["fog"] {
        world.step();
        steps += 1;
        assert!(steps < 15);
    }
}

#[test]
fn one_writer_on_a_node_that_is_away_is_replaced_once_it_is_fenced() {
    let mut world = shop();
    let store = slot("default/shop/store#0");
    let (epoch, binding) = world.live(&store);
    let node = binding.node.to_string();
    let cloud = world.agent("cloud");
    cloud.cluster.node(&node).alive = false;
    let mut steps = 0;
    // No further, because nobody here ends what runs on a node that is away.
    while world.live(&store).0 == epoch {
        world.step();
        steps += 1;
        assert!(steps < 30);
    }
    assert!(steps > 10, "{steps}");
}

#[test]
fn a_slot_that_a_cluster_refuses_is_bound_elsewhere_until_the_next_generation() {
    let mut world = World::new();
    world
        .agent("cloud")
        .refuses
        .insert("default/shop/front".to_owned());
    world.deploy(SHOP);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    let explained = explain::explain(&world.kb, &service("default/shop/front"), world.now_ms);
    let reason = vec!["refused here: no such program".to_owned()];
    assert_eq!(explained[0].now[&name("cloud")], Verdict::Refused(reason));
    world.agent("cloud").refuses.clear();
    world.deploy(&SHOP.replace("rate: 10 ", "rate: 11 "));
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}

#[test]
fn the_only_cluster_for_a_service_is_tried_again_after_it_refused_and_less_and_less_often() {
    let mut world = World::newest();
    let client = "default/shop/client".to_owned();
    world.agent("edge").refuses.insert(client.clone());
    // There is room for one of them on a node, and not for another.
    let large = "command: [client]\n      requests: { cpu: 3 }";
    let goal = SHOP.replace("command: [client]", large);
    for node in world.agent("edge").cluster.nodes.values_mut().skip(1) {
        node.alive = false;
    }
    world.apply(&goal).unwrap();
    world.step_ms = 10_000;
    let mut tries = Vec::new();
    for second in (0..500).step_by(10) {
        for command in world.step() {
            if matches!(&command, Command::Bind(bind) if bind.slot.service.to_string() == client) {
                tries.push(second);
            }
        }
    }
    let pauses: Vec<_> = tries.windows(2).map(|two| (two[1] - two[0]) / 60).collect();
    assert_eq!(pauses, [1, 2, 4], "{tries:?}");
    let explained = explain::explain(&world.kb, &service(&client), world.now_ms);
    let Verdict::Refused(reasons) = &explained[0].now[&name("edge")] else {
        panic!("{explained:?}");
    };
    assert_eq!(explained[0].bound, None);
    assert_eq!(reasons[0], "refused here: no such program");
    assert!(reasons[1].starts_with("it is retried in that cluster in "));
    world.agent("edge").refuses.clear();
    world.run(50);
    assert_eq!(world.backends(&client), ["edge"]);
}

#[test]
fn a_slot_that_was_refused_for_good_is_tried_again_once_every_lead_knows_that() {
    let mut world = World::new();
    let client = "default/shop/client".to_owned();
    world.agent("edge").refuses.insert(client.clone());
    world.apply(SHOP).unwrap();
    world.run(10);
    world.step_ms = 10_000;
    let tries = |world: &mut World| {
        let commands = (0..12).flat_map(|_| world.step());
        let binds = commands.filter(
            |it| matches!(it, Command::Bind(bind) if bind.slot.service.to_string() == client),
        );
        binds.count()
    };
    assert_eq!(tries(&mut world), 0);
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    assert_eq!(tries(&mut world), 1);
}

#[test]
fn an_instance_that_does_not_answer_is_bound_elsewhere() {
    let mut world = shop();
    world
        .agent("cloud")
        .mute
        .insert("default/shop/front".to_owned());
    world.run(9);
    assert_eq!(world.backends("default/shop/front"), Vec::<String>::new());
    world.run(5);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    assert_eq!(world.backends("default/shop/stock"), ["cloud"]);
}

#[test]
fn one_writer_that_does_not_answer_is_stopped_and_then_bound_elsewhere() {
    let mut world = shop();
    let store = "default/shop/store".to_owned();
    world.agent("cloud").mute.insert(store);
    // World checks in each step that there are never two of it.
    world.run(25);
    assert_eq!(world.backends("default/shop/store"), ["fog"]);
    assert_eq!(world.running("cloud"), 2);
    let migration = &world.kb.bindings().migrations()[&slot("default/shop/store#0")];
    assert_eq!(
        (migration.state, migration.reason),
        (State::Done, Reason::NotReady)
    );
}

#[test]
fn a_slot_that_cannot_be_placed_is_pending_with_reasons_and_the_rest_runs() {
    let mut world = World::new();
    world.deploy(&SHOP.replace("cpu: 250m", "cpu: 5, gpu: 1"));
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
    assert_eq!(world.backends("default/shop/store"), Vec::<String>::new());
    let explained = explain::explain(&world.kb, &service("default/shop/store"), world.now_ms);
    insta::assert_yaml_snapshot!(explained);
}

#[test]
fn scaling_down_drains_and_then_stops() {
    let mut world = World::new();
    let two = SHOP.replacen("command: [front]", "command: [front]\n      replicas: 2", 1);
    world.deploy(&two);
    assert_eq!(world.backends("default/shop/front").len(), 2);
    world.flows = 1;
    world.apply(SHOP).unwrap();
    world.run(5);
    let draining = slot("default/shop/front#1");
    assert!(
        world.kb.bindings().contains_key(&draining),
        "flows are left"
    );
    world.flows = 0;
    world.run(3);
    assert!(!world.kb.bindings().contains_key(&draining));
}

#[test]
fn scaling_down_waits_for_callers_that_have_not_heard_of_it() {
    use control_state::{bindings::migration::DRAIN_MS, observation::ACKNOWLEDGE_MS};

    let mut world = World::new();
    let two = SHOP.replacen("command: [front]", "command: [front]\n      replicas: 2", 1);
    world.deploy(&two);
    world.flows = 1;
    world.apply(SHOP).unwrap();
    let deadline_ms = world.now_ms + DRAIN_MS;
    let stops = |world: &World, at_ms| !follow_up(&world.kb, &world.inputs, at_ms).is_empty();
    assert!(!stops(&world, deadline_ms), "callers still pick it");
    assert!(stops(&world, deadline_ms + ACKNOWLEDGE_MS));
    world.step();
    assert!(!stops(&world, deadline_ms - 1) && stops(&world, deadline_ms));

    // No table lists an instance that is not ready, so no node reports on it.
    for agent in world.agents.values_mut() {
        agent.mute.insert("default/shop/front".to_owned());
    }
    world.run(2);
    assert!(stops(&world, deadline_ms));
}

#[test]
fn a_deleted_application_leaves_nothing_behind() {
    let mut world = shop();
    let application = "default/shop".parse().unwrap();
    let delete = Command::Delete { application };
    assert_eq!(world.one(delete.clone()), Ok(Applied::Changed));
    world.settle();
    assert!(world.kb.bindings().is_empty() && world.kb.applications().services().is_empty());
    assert_eq!(world.running("cloud") + world.running("edge"), 0);
    assert!(matches!(
        world.one(delete),
        Err(Refusal::UnknownApplication(_))
    ));
    // The old addresses rest; check_vips has seen each.
    world.deploy(SHOP);
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}

#[test]
fn a_new_version_takes_over_where_the_old_one_runs() {
    let mut world = shop();
    let before = world.live(&slot("default/shop/front#0")).0;
    world
        .apply(&SHOP.replace("[front]", "[front, --new]"))
        .unwrap();
    for _ in 0..20 {
        world.step();
        assert_eq!(world.backends("default/shop/front").len(), 1);
    }
    let (epoch, binding) = world.live(&slot("default/shop/front#0"));
    assert!(epoch > before);
    assert_eq!(binding.cluster, name("cloud"));
    assert_eq!(binding.template.command, ["front", "--new"]);
    // The one writer too, but it stops first: World checks that there are never two.
    world.deploy(&SHOP.replace("[store]", "[store, --new]"));
    let (_, binding) = world.live(&slot("default/shop/store#0"));
    assert_eq!(binding.template.command, ["store", "--new"]);
}

#[test]
fn a_node_without_its_netmanager_is_waited_for_as_long_as_a_restart_takes() {
    for back in [true, false] {
        let mut world = shop();
        let command = request_move(
            &world.kb,
            &slot("default/shop/front#0"),
            &name("fog"),
            world.now_ms,
        );
        // Only the client's node is concerned with front.
        let client = |world: &mut World, managed: bool| {
            for node in world.agent("edge").cluster.nodes.values_mut() {
                node.managed = managed;
            }
        };
        client(&mut world, false);
        world.one(command.unwrap()).unwrap();
        let gone = world.now_ms;
        let state =
            |world: &World| world.kb.bindings().migrations()[&slot("default/shop/front#0")].state;
        while world.now_ms < gone + AWAY_MS - 2 * world.step_ms {
            world.step();
            let state = state(&world);
            assert!(
                matches!(state, State::Starting | State::Repointing { .. }),
                "its kernel still sends to the source: {state:?}"
            );
        }
        assert!(matches!(state(&world), State::Repointing { .. }));
        client(&mut world, back);
        world.run(5);
        let state = state(&world);
        assert!(!matches!(state, State::Repointing { .. }), "{state:?}");
    }
}

#[test]
fn a_slot_that_is_ready_nowhere_visits_each_cluster_once_and_not_in_turns() {
    let mut world = shop();
    for cluster in ["cloud", "fog", "edge"] {
        let front = "default/shop/front".to_owned();
        world.agent(cluster).mute.insert(front);
    }
    world.run(60);
    let epoch = world.live(&slot("default/shop/front#0")).0;
    world.run(200);
    let (after, binding) = world.live(&slot("default/shop/front#0"));
    assert_eq!(
        after, epoch,
        "it stays, and is restarted, where it was tried last"
    );
    assert_eq!(binding.phase, Phase::NotReady);
}

#[test]
fn decisions_name_their_grounds() {
    let mut world = World::new();
    world.apply(SHOP).unwrap();
    let kb = (&world.kb, &world.inputs, world.now_ms);
    let mut part = Draft::of(kb, &PlanCache::default(), None).place(|| false);
    let grounds = capture(&world.kb, world.now_ms);
    assert_eq!(part.grounds.as_deref(), Some(&grounds));
    part.name_grounds("a hash");
    world.entry(part.commands);
    let services = world.kb.applications().services().values();
    let decisions = services.flat_map(|service| service.decisions.values());
    let named: Vec<_> = decisions.map(|it| it.grounds.clone()).collect();
    assert_eq!(named, vec![Some("a hash".into()); 4]);
}
