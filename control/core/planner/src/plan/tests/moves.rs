//! Migrations: their causes, their budget and their failures.

use super::*;

#[test]
fn a_goal_change_moves_services_make_before_break() {
    let mut world = shop();
    world.flows = 3;
    world
        .apply(&SHOP.replace("{ cost: 1 }", "{ latency: 1 }"))
        .unwrap();
    let mut steps = 0;
    while world.backends("default/shop/stock") != ["edge"] || !world.quiet_migrations() {
        world.step();
        steps += 1;
        assert!(steps < 60, "{:#?}", world.kb.bindings().migrations());
        for service in ["front", "stock"] {
            let backends = world.backends(&format!("default/shop/{service}"));
            assert_eq!(backends.len(), 1, "{service} after {steps} s: {backends:?}");
        }
    }
    assert_eq!(world.backends("default/shop/front"), ["edge"]);
    // One writer does not move by itself: it would have to stop first.
    assert_eq!(world.backends("default/shop/store"), ["cloud"]);
    assert_eq!(world.running("cloud"), 1);
    world.settle();
    assert!(steps >= 10, "flows are drained until the deadline");
}

/// The example of the book shop in clusters of its lab's prices.
#[test]
fn the_book_shop_moves_to_its_users_without_a_gap() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../examples/bookinfo/bookinfo.yaml"
    );
    let yaml = std::fs::read_to_string(file).unwrap();
    let mut world = World::empty();
    for (cluster, tier, price, carbon) in [
        ("cloud", Tier::Cloud, 20_000, 320),
        ("fog", Tier::Fog, 45_000, 210),
        ("edge", Tier::Edge, 90_000, 110),
    ] {
        let mut facts = facts(tier, price);
        (facts.cpu_power_mw, facts.carbon_g_kwh) = (5_000, carbon);
        world.join(cluster, facts);
    }
    world.run(2);
    world.deploy(&yaml);
    let page = "shop/bookinfo/productpage";
    assert_eq!(world.backends(page), ["cloud", "cloud"]);
    let nearer = yaml.replace("cost: 8, latency: 1", "cost: 1, latency: 8");
    assert_ne!(nearer, yaml);
    world.apply(&nearer).unwrap();
    let services: Vec<_> = world.kb.applications().services().keys().cloned().collect();
    for _ in 0..60 {
        world.step();
        for service in &services {
            assert!(
                !world.backends(&service.to_string()).is_empty(),
                "{service}"
            );
        }
    }
    world.settle();
    assert!(!world.backends(page).contains(&"cloud".to_owned()));
}

#[test]
fn a_drained_cluster_is_emptied_make_before_break_and_stays_empty_until_it_is_used_again() {
    let mut world = shop();
    let cluster = name("cloud");
    let drain = Command::DrainCluster {
        cluster: cluster.clone(),
    };
    world.one(drain).unwrap();
    let mut steps = 0;
    while world.running("cloud") > 0 {
        world.step();
        steps += 1;
        assert!(steps < 60, "{:#?}", world.kb.bindings().migrations());
        for service in ["front", "stock"] {
            let backends = world.backends(&format!("default/shop/{service}"));
            assert_eq!(backends.len(), 1, "{service} after {steps} s: {backends:?}");
        }
    }
    world.settle();
    // One writer, too: its operator asked for it.
    assert_ne!(world.backends("default/shop/store"), ["cloud"]);
    assert_eq!(world.backends("default/shop/store").len(), 1);
    let more = SHOP.replace("command: [stock]", "command: [stock]\n      replicas: 3");
    world.deploy(&more);
    assert_eq!(world.backends("default/shop/stock").len(), 3);
    assert_eq!(world.running("cloud"), 0);
    world.one(Command::UndrainCluster { cluster }).unwrap();
    world.deploy(SHOP);
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}

#[test]
fn an_instance_that_may_run_nowhere_else_stays_in_a_drained_cluster_and_its_explanation_says_so() {
    let mut world = shop();
    let cluster = name("edge");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(60);
    assert_eq!(world.backends("default/shop/client"), ["edge"]);
    let client = service("default/shop/client");
    let explained = explain::explain(&world.kb, &client, world.now_ms);
    let Verdict::Refused(reasons) = &explained[0].now[&name("edge")] else {
        panic!("{explained:?}");
    };
    assert_eq!(reasons[..], ["cluster: drained by its operator"]);
}

#[test]
fn the_move_budget_bounds_what_is_on_its_way() {
    let mut world = shop();
    world.inputs.moves = 1;
    world
        .apply(&SHOP.replace("{ cost: 1 }", "{ latency: 1 }"))
        .unwrap();
    for _ in 0..40 {
        world.step();
        let running = world
            .kb
            .bindings()
            .migrations()
            .values()
            .filter(|m| m.state.is_running());
        assert!(running.count() <= 1);
    }
    assert_eq!(world.backends("default/shop/front"), ["edge"]);
}

#[test]
fn a_small_gain_moves_nothing() {
    let mut world = shop();
    // A twentieth cheaper than the cloud, after the cool-down: less than a tenth.
    let mut facts = world.agent("fog").facts.clone();
    facts.cpu_price_ueur_h = 19_000;
    world.agent("fog").facts = facts;
    world.register("fog");
    world.step_ms = 10_000;
    for _ in 0..90 {
        assert_eq!(world.step(), Vec::new());
    }
}

#[test]
fn a_user_moves_a_slot_and_is_told_why_not() {
    let mut world = shop();
    let moves = |world: &World, slot_name: &str, to: &str| {
        request_move(&world.kb, &slot(slot_name), &name(to), world.now_ms)
    };
    let no = moves(&world, "default/shop/client#0", "cloud").unwrap_err();
    assert_eq!(
        no.to_string(),
        "default/shop/client#0 cannot run in cloud: tier: needs edge, is cloud"
    );
    for moved in ["default/shop/front#0", "default/shop/store#0"] {
        let command = moves(&world, moved, "fog").unwrap();
        world.one(command).unwrap();
        let again = moves(&world, moved, "fog").unwrap_err();
        assert!(matches!(again, Refusal::Migrating(_)), "{again}");
    }
    world.run(20);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    assert_eq!(world.backends("default/shop/store"), ["fog"]);
    assert!(world.quiet_migrations());
}

#[test]
fn a_target_that_fails_rolls_the_migration_back() {
    let mut world = shop();
    world
        .agent("fog")
        .mute
        .insert("default/shop/front".to_owned());
    let command = request_move(
        &world.kb,
        &slot("default/shop/front#0"),
        &name("fog"),
        world.now_ms,
    );
    world.one(command.unwrap()).unwrap();
    for _ in 0..70 {
        world.step();
        assert_eq!(world.backends("default/shop/front"), ["cloud"]);
    }
    let state = world.kb.bindings().migrations()[&slot("default/shop/front#0")].state;
    assert_eq!(state, State::RolledBack);
    assert_eq!(world.running("fog"), 0);
}

#[test]
fn who_never_acknowledges_a_move_does_not_stop_it() {
    let mut world = shop();
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world.acknowledge = false;
    let front = slot("default/shop/front#0");
    let command = request_move(&world.kb, &front, &name("fog"), world.now_ms);
    world.one(command.unwrap()).unwrap();
    let mut waited = 0;
    while world.kb.bindings().migrations()[&front].state != State::Done {
        world.step();
        waited += world.step_ms;
        assert!(
            waited < 2 * ACKNOWLEDGE_MS,
            "{:?}",
            world.kb.bindings().migrations()
        );
    }
    assert!(waited > ACKNOWLEDGE_MS, "{waited}");
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
}

#[test]
fn a_source_that_is_lost_hands_over_at_once() {
    let mut world = shop();
    world.acknowledge = false;
    let command = request_move(
        &world.kb,
        &slot("default/shop/front#0"),
        &name("fog"),
        world.now_ms,
    );
    world.one(command.unwrap()).unwrap();
    world.run(5);
    let state = world.kb.bindings().migrations()[&slot("default/shop/front#0")].state;
    assert!(
        matches!(state, State::Repointing { .. }),
        "nobody acknowledges: {state:?}"
    );
    world.lose("cloud");
    world.run(2);
    let state = world.kb.bindings().migrations()[&slot("default/shop/front#0")].state;
    assert_eq!(state, State::Done);
    assert_eq!(world.backends("default/shop/front"), ["fog"]);
    assert!(!world.kb.bindings().owed_stops()[&name("cloud")].is_empty());
}

#[test]
fn a_move_that_was_rolled_back_is_not_tried_again_at_once() {
    let mut world = shop();
    world
        .agent("edge")
        .mute
        .insert("default/shop/front".to_owned());
    world
        .apply(&SHOP.replace("{ cost: 1 }", "{ latency: 1 }"))
        .unwrap();
    world.run(75);
    let moved = slot("default/shop/front#0");
    let first = world.kb.bindings().migrations()[&moved].clone();
    assert_eq!(first.state, State::RolledBack);
    world.run(100);
    assert_eq!(world.kb.bindings().migrations()[&moved], first);
    assert_eq!(world.backends("default/shop/front"), ["cloud"]);
}
