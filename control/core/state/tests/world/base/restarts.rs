//! Restarts and other numbers of replicas, beside the goals.

use control_state::bindings::migration::Event;

use super::*;

const FRONT: &str = "default/shop/front";

fn restart() -> Command {
    Command::Restart {
        service: service(FRONT),
    }
}

fn scale(replicas: u32) -> Command {
    Command::Scale {
        service: service(FRONT),
        replicas,
    }
}

/// The epochs of the live bindings of a service.
fn epochs(world: &World, name: &str) -> Vec<u64> {
    let slots = world.kb.bindings().range(service(name).slots());
    slots
        .filter_map(|(slot, _)| Some(world.kb.bindings().live(slot)?.0))
        .collect()
}

#[test]
fn a_restart_replaces_every_instance_and_none_is_missed_meanwhile() {
    let mut world = World::new();
    world.apply(SHOP).unwrap();
    assert!(world.one(scale(3)).is_ok());
    world.settle();
    let (before, others) = (epochs(&world, FRONT), epochs(&world, "default/shop/stock"));
    assert_eq!(before.len(), 3);

    assert_eq!(world.one(restart()), Ok(Applied::Changed));
    for _ in 0..60 {
        world.step();
        assert_eq!(world.backends(FRONT).len(), 3, "make before break");
    }
    let after = epochs(&world, FRONT);
    assert!(after.iter().all(|epoch| !before.contains(epoch)));
    assert_eq!(after.len(), 3);
    assert_eq!(epochs(&world, "default/shop/stock"), others);

    // The count is beside the goals: the same file asks for nothing new.
    let three = SHOP.replace("command: [front]", "command: [front]\n      replicas: 3");
    assert_eq!(world.apply(&three), Ok(Applied::Unchanged));
    world.deploy(SHOP);
    assert_eq!(epochs(&world, FRONT), after[..1]);
}

#[test]
fn a_restart_tries_again_what_came_to_nothing() {
    let mut world = settled(World::new(), SHOP);
    let before = epochs(&world, FRONT);
    world.one(restart()).unwrap();
    world.step();
    let front = slot("default/shop/front#0");
    let target = world.kb.bindings().migrations()[&front].target;
    let cancel = Command::AdvanceMigration {
        slot: front,
        target,
        event: Event::Cancel,
    };
    world.one(cancel).unwrap();
    world.run(30);
    assert_eq!(epochs(&world, FRONT), before, "the old one stays");

    world.one(restart()).unwrap();
    world.settle();
    assert_ne!(epochs(&world, FRONT), before);
}

#[test]
fn a_service_that_was_restarted_since_a_backup_is_not_restarted_by_the_restore() {
    let mut world = settled(World::new(), SHOP);
    let backup = world.kb.sketch();
    world.one(restart()).unwrap();
    world.settle();
    let after = epochs(&world, FRONT);
    world.one(Command::Restore(Box::new(backup))).unwrap();
    world.settle();
    assert_eq!(epochs(&world, FRONT), after);
}

#[test]
fn who_names_no_service_or_too_many_replicas_is_refused() {
    let mut world = World::new();
    for command in [restart(), scale(1)] {
        let refusal = world.refusal(command);
        assert_eq!(refusal, Refusal::UnknownService(service(FRONT)));
    }
    world.apply(SHOP).unwrap();
    let refusal = world.refusal(scale(u32::MAX));
    assert!(matches!(refusal, Refusal::Invalid { .. }), "{refusal}");
    assert_eq!(world.one(scale(1)), Ok(Applied::Unchanged));
}

#[test]
fn scaling_keeps_to_the_limit_on_replicas_once_all_leads_agree() {
    use control_model::feature::Feature;

    let mut application = goal::parse(SHOP).unwrap().remove(0);
    let mut large = application.services[&name("front")].clone();
    large.replicas = 999;
    let names = (0..10).map(|n| name(&format!("s{n}")));
    application
        .services
        .extend(names.map(|name| (name, large.clone())));
    let mut kb = control_state::fixture::founded();
    let mut apply = |level, command| {
        *kb.raw().level = level;
        control_state::fixture::apply(&mut kb, 1, command)
    };
    let level = Feature::ScaleLimit.level();
    apply(level, Command::Apply(application.into())).unwrap();
    apply(level, scale(5)).unwrap();
    let refusal = apply(level, scale(100)).unwrap_err().to_string();
    assert!(refusal.contains("the limit is 10000"), "{refusal}");
    apply(level - 1, scale(100)).unwrap();
    apply(level, scale(99)).unwrap();
}
