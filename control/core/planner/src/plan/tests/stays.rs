//! Slots that do not move: placed by hand, pinned, with one writer, or still starting.

use control_model::{goal::Writers, placement::Stay};
use control_state::{assignment, query::fencing};

use super::{measured::serving, *};

const FRONT: &str = "default/shop/front";

fn migrate(world: &mut World, slot_name: &str, to: &str) {
    let command = request_move(&world.kb, &slot(slot_name), &name(to), world.now_ms);
    world.one(command.unwrap()).unwrap();
    world.settle();
    assert!(world.quiet_migrations());
}

fn stay(world: &World, name: &str) -> Option<Stay> {
    explain::explain(&world.kb, &service(name), world.now_ms)[0].stay
}

#[test]
fn an_instance_that_a_user_moved_stays_until_its_own_goals_change() {
    let mut world = serving(SHOP);
    migrate(&mut world, "default/shop/front#0", "fog");
    assert_eq!(stay(&world, FRONT), Some(Stay::ByHand));
    let other = SHOP.replace(
        "command: [stock]",
        "command: [stock, --new]\n      replicas: 2",
    );
    let newer = other.replace("command: [front]", "command: [front, --new]");
    for goal in [&other, &newer] {
        world.deploy(goal);
        assert_eq!(world.backends(FRONT), ["fog"]);
    }
    // A better place that appears later makes no difference either.
    world.step_ms = 10_000;
    world.run(90);
    assert_eq!(world.backends(FRONT), ["fog"]);
    world.step_ms = 1_000;
    let own = newer.replace(
        "[front, --new]",
        "[front, --new]\n      constraints: { tier: [cloud, fog] }",
    );
    world.deploy(&own);
    assert_eq!(world.backends(FRONT), ["cloud"]);
    assert_eq!(stay(&world, FRONT), None);
}

#[test]
fn a_drained_cluster_gives_up_what_a_user_moved_there_and_what_is_pinned() {
    for goal in [SHOP.to_owned(), pinned()] {
        let mut world = serving(&goal);
        migrate(&mut world, "default/shop/front#0", "fog");
        assert!(stay(&world, FRONT).is_some());
        let cluster = name("fog");
        world.one(Command::DrainCluster { cluster }).unwrap();
        world.settle();
        assert_eq!(world.backends(FRONT), ["cloud"]);
    }
}

fn pinned() -> String {
    SHOP.replace("command: [front]", "command: [front]\n      pinned: true")
}

#[test]
fn a_pinned_instance_moves_for_no_goal_and_its_explanation_says_so() {
    let mut world = serving(&pinned());
    assert_eq!(world.backends(FRONT), ["cloud"]);
    let nearer = pinned().replace("{ cost: 1 }", "{ latency: 1 }");
    world.deploy(&nearer);
    assert_eq!(world.backends(FRONT), ["cloud"]);
    assert_eq!(stay(&world, FRONT), Some(Stay::Pinned));
    // Without it, it goes: the goal was worth a move.
    world.deploy(&SHOP.replace("{ cost: 1 }", "{ latency: 1 }"));
    assert_eq!(world.backends(FRONT), ["edge"]);
}

#[test]
fn a_service_gets_one_writer_and_many_again_and_its_copies_never_overlap() {
    // World checks in each step that there are never two of the store.
    let many = SHOP.replace("      writers: one\n", "");
    assert_ne!(many, SHOP);
    let mut world = serving(&many);
    for (goal, writers) in [(SHOP, Writers::One), (many.as_str(), Writers::Many)] {
        world.deploy(goal);
        assert!(
            world.quiet_migrations(),
            "{:?}",
            world.kb.bindings().migrations()
        );
        assert_eq!(world.backends("default/shop/store"), ["cloud"]);
        let (_, live) = world.live(&slot("default/shop/store#0"));
        assert_eq!(live.template.writers, writers);
        assert_eq!(world.running("cloud"), 3);
    }
}

#[test]
fn one_writer_is_updated_where_there_is_no_room_for_two() {
    let large = SHOP.replace("cpu: 250m, memory: 64Mi", "cpu: 3500m, memory: 64Mi");
    let large = large.replace(
        "writers: one",
        "writers: one\n      constraints: { tier: [cloud] }",
    );
    let mut world = serving(&large);
    let alone = world.agent("cloud").cluster.nodes.values_mut().skip(1);
    alone.for_each(|node| node.report.cpu_milli = 1_000);
    world.run(2);
    world.deploy(&large.replace("[store]", "[store, --new]"));
    let (_, live) = world.live(&slot("default/shop/store#0"));
    assert_eq!(live.template.command, ["store", "--new"]);
}

#[test]
fn a_slow_starter_starts_once_and_is_updated_without_a_gap() {
    let mut world = World::new();
    let front = || FRONT.to_owned();
    for cluster in ["cloud", "fog", "edge"] {
        world.agent(cluster).loads.insert(front());
    }
    world.apply(SHOP).unwrap();
    world.run(5);
    let first = world.live(&slot("default/shop/front#0")).0;
    world.run(80);
    let done = |world: &mut World| {
        world.agent("cloud").loads.clear();
        world.settle();
        world.agent("cloud").loads.insert(front());
        world.live(&slot("default/shop/front#0")).0
    };
    assert_eq!(done(&mut world), first);
    world.agent("cloud").loaded.insert((front(), first));
    world
        .apply(&SHOP.replace("[front]", "[front, --new]"))
        .unwrap();
    for _ in 0..80 {
        world.step();
        assert_eq!(world.backends(FRONT), ["cloud"]);
    }
    let target = world.kb.bindings().migrations()[&slot("default/shop/front#0")].target;
    assert_eq!(done(&mut world), target);
}

#[test]
fn an_instance_that_its_own_probe_takes_out_of_the_traffic_is_left_where_it_is() {
    let probed = "command: [front]\n      readiness: { exec: { command: [ok] } }";
    let mut world = serving(&SHOP.replace("command: [front]", probed));
    let first = world.live(&slot("default/shop/front#0")).0;
    world.agent("cloud").mute.insert(FRONT.to_owned());
    world.run(60);
    assert_eq!(world.backends(FRONT), Vec::<String>::new());
    world.agent("cloud").mute.clear();
    world.settle();
    assert_eq!(world.backends(FRONT), ["cloud"]);
    assert_eq!(world.live(&slot("default/shop/front#0")).0, first);
}

#[test]
fn an_update_that_never_answers_is_given_up_after_its_time_and_says_why() {
    let brief = "command: [front]\n      startupSeconds: 120";
    let brief = SHOP.replace("command: [front]", brief);
    for (seconds, goal) in [(600, SHOP), (120, brief.as_str())] {
        let mut world = serving(goal);
        let first = world.live(&slot("default/shop/front#0")).0;
        let cloud = world.agent("cloud");
        cloud.loaded.insert((FRONT.to_owned(), first));
        cloud.loads.insert(FRONT.to_owned());
        world
            .apply(&goal.replace("[front]", "[front, --new]"))
            .unwrap();
        world.step_ms = 5_000;
        let began = world.now_ms;
        world.run(2);
        while !world.quiet_migrations() {
            world.step();
            assert_eq!(world.backends(FRONT), ["cloud"]);
        }
        let took = (world.now_ms - began) / 1_000;
        assert!((seconds..seconds + 20).contains(&took), "{took}");
        let migration = &world.kb.bindings().migrations()[&slot("default/shop/front#0")];
        assert_eq!(migration.state, State::RolledBack);
        assert!(
            migration.failure.ends_with("s: it takes no connection"),
            "{}",
            migration.failure
        );
    }
}

#[test]
fn an_instance_has_the_time_to_end_that_its_goal_gives_it_also_when_its_lease_ended() {
    let store = slot("default/shop/store#0");
    for (given, stop_ms, fence_ms) in [
        ("", 30_000, 5_000),
        ("\n      terminationGracePeriodSeconds: 60", 60_000, 60_000),
    ] {
        let mut world = serving(&SHOP.replace("writers: one", &format!("writers: one{given}")));
        let epoch = world.live(&store).0;
        let orders = assignment::project(&world.kb, &name("cloud"));
        let order = orders.iter().find(|it| it.id == store.at(epoch)).unwrap();
        assert_eq!(order.grace_ms, stop_ms);
        world.lose("cloud");
        // A tenth of the lease, and its grace.
        assert_eq!(
            fencing::fence_wait(&world.kb, &store, world.now_ms),
            1_000 + fence_ms
        );
        // A stop that is owed counts the same.
        let application = "default/shop".parse().unwrap();
        world.one(Command::Delete { application }).unwrap();
        world.apply(SHOP).unwrap();
        assert_eq!(
            fencing::fence_wait(&world.kb, &store, world.now_ms),
            1_000 + fence_ms
        );
        assert!(!fencing::admits(
            &world.kb,
            &name("cloud"),
            None,
            world.now_ms + fence_ms
        ));
        assert!(fencing::admits(
            &world.kb,
            &name("cloud"),
            None,
            world.now_ms + 1_000 + fence_ms
        ));
    }
}

#[test]
fn who_leaves_a_drained_cluster_goes_on_to_the_next_where_one_refuses_it() {
    let mut world = serving(SHOP);
    assert_eq!(world.backends(FRONT), ["cloud"]);
    world.agent("fog").refuses.insert(FRONT.to_owned());
    world.drain("cloud");
    let drained_ms = world.now_ms;
    world.settle();
    assert_eq!(world.backends(FRONT), ["edge"]);
    assert!(world.now_ms - drained_ms < COOL_DOWN_MS);
}

#[test]
fn a_version_that_never_got_ready_in_its_only_cluster_gives_way_to_the_next() {
    use super::rescue::{apply, mesh, place, run};
    let mut world = mesh(&["c1"]);
    world.agent("c1").mute.insert("default/web/a".to_owned());
    apply(&mut world, ("web", 0), 100, "");
    world.step_ms = 20_000;
    run(&mut world, 90);
    let web = slot("default/web/a#0");
    let (stuck, _) = world.live(&web);
    apply(&mut world, ("web", 0), 100, ", env: { FIXED: yes }");
    world.step_ms = 1_000;
    run(&mut world, 10);
    assert_ne!(world.live(&web).0, stuck);
    world.agent("c1").mute.clear();
    run(&mut world, 20);
    assert_eq!(place(&world, "web"), "c1");
}
