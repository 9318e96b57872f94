//! Planning in parts, and the cache of applications with nothing to do.

use std::sync::Arc;

use control_model::placement::AppMeasurements;

use super::*;

#[test]
fn a_plan_in_parts_goes_on_behind_what_can_be_placed_nowhere() {
    let mut world = World::new();
    world.settle();
    let nowhere = SHOP.replace("tier: [edge]", "labels: { no: where }");
    for (app, goal) in [("one", SHOP), ("three", SHOP), ("two", &nowhere)] {
        let goal = goal.replace("name: shop", &format!("name: {app}"));
        world.apply(&goal).unwrap();
    }
    let mut counts = Vec::new();
    let mut next = None;
    let tried = PlanCache::default();
    // Planning in-flight commands again changes nothing.
    while counts.len() < 4 {
        let (kb, inputs) = (&world.kb, &world.inputs);
        let draft = Draft::of((kb, inputs, world.now_ms), &tried, next.as_ref());
        let part = draft.place(|| true);
        let outcomes = world.entry(part.commands);
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        counts.push(outcomes.len());
        next = part.next;
    }
    // The fourth begins anew: only what has no place is looked at again.
    assert_eq!((counts, next), (vec![4, 4, 3, 0], None));
}

/// Runs placement and updates the cache.
fn place(world: &World, now_ms: u64, tried: &mut PlanCache) -> usize {
    let draft = Draft::of((&world.kb, &world.inputs, now_ms), tried, None);
    let looked_at = draft.restless.wants.len();
    tried.extend(draft.place(|| false).tried);
    looked_at
}

#[test]
fn an_unplaced_slot_is_tried_again_when_it_or_the_mesh_has_changed_or_after_a_second() {
    let mut world = World::new();
    world.settle();
    let nowhere = |app: &str, label: &str| {
        let label = format!("labels: {{ {label}: where }}");
        let goal = SHOP.replace("tier: [edge]", &label);
        goal.replace("tier: [cloud]", &label)
            .replace("name: shop", &format!("name: {app}"))
    };
    for app in ["one", "two"] {
        world.apply(&nowhere(app, "no")).unwrap();
    }
    world.settle();
    let mut tried = PlanCache::default();
    let now_ms = world.kb.meta().log_time_ms();
    let mut counts = vec![place(&world, now_ms, &mut tried)];
    counts.push(place(&world, now_ms, &mut tried));
    // Another goal of one of them.
    world.apply(&nowhere("two", "any")).unwrap();
    counts.push(place(&world, now_ms, &mut tried));
    counts.push(place(&world, now_ms + 999, &mut tried));
    // A second after it, and after the other's.
    counts.push(place(&world, now_ms + 1_000, &mut tried));
    counts.push(place(&world, now_ms + 1_000, &mut tried));
    // A report.
    let facts = world.kb.facts_index();
    world.step();
    assert!(world.kb.facts_index() > facts);
    counts.push(place(&world, now_ms + 1_000, &mut tried));
    let want = [2, 0, 1, 0, 2, 0, 2];
    assert_eq!(counts, want);
}

#[test]
fn among_many_applications_each_has_its_turn_to_look_for_a_better_place() {
    let mut world = World::new();
    for number in 0..12 {
        world
            .apply(&SHOP.replace("name: shop", &format!("name: a{number:02}")))
            .unwrap();
    }
    world.settle();
    assert_eq!(place(&world, world.now_ms, &mut PlanCache::default()), 0);
    // One has moved.
    for weights in ["{ latency: 1 }", "{ cost: 1 }"] {
        let goal = SHOP.replace("{ cost: 1 }", weights);
        world.deploy(&goal.replace("name: shop", "name: a03"));
    }
    assert!(!world.kb.bindings().migrations().is_empty());
    // Running instances are left alone for ten minutes.
    let later = world.now_ms + 600_000;
    let mut tried = PlanCache::default();
    assert_eq!(place(&world, later, &mut tried), 12);
    // A report changes what they are placed by, and touches none of them.
    world.step();
    let counts = [1_199, 1_200].map(|ms| place(&world, later + ms, &mut tried));
    assert_eq!(counts, [0, 12]);
    // Their goals are another matter.
    let other = SHOP.replace("{ cost: 1 }", "{ cost: 1, latency: 1 }");
    world
        .apply(&other.replace("name: shop", "name: a07"))
        .unwrap();
    assert_eq!(place(&world, later + 1_201, &mut tried), 1);
}

/// Every step compares the full plan with the incremental one.
#[test]
fn a_draft_looks_only_at_the_applications_that_its_own_link_to() {
    let mut world = World::new();
    for (app, to) in [
        ("one", "stock"),
        ("three", "stock"),
        ("two", "default/one/front"),
    ] {
        let goal = SHOP.replace("name: shop", &format!("name: {app}"));
        let goal = goal.replace("to: stock", &format!("to: {to}"));
        world.apply(&goal).unwrap();
    }
    world.settle();
    let two = service("default/two/front").app();
    let excerpt = world.kb.excerpt([&two].into_iter());
    for (name, is_known, runs) in [("one", true, 0), ("three", false, 0), ("two", true, 4)] {
        let front = service(&format!("default/{name}/front"));
        let known = is_known.then(|| world.kb.applications().goal(&front).unwrap());
        assert_eq!(excerpt.applications().goal(&front), known, "{name}");
        let slots = excerpt
            .bindings()
            .keys()
            .filter(|it| it.service.is_of(&front.app()));
        assert_eq!(slots.count(), runs, "{name}");
    }
}

#[test]
fn a_part_of_a_plan_is_as_large_as_an_entry() {
    let mut world = World::new();
    world.settle();
    let many = SHOP.replace("ports: [{ name: http, port: 80 }]", "replicas: 100");
    for app in ["a", "b", "c", "d"] {
        let goal = many.replace("name: shop", &format!("name: {app}"));
        world.apply(&goal).unwrap();
    }
    let (kb, inputs) = (&world.kb, &world.inputs);
    let draft = Draft::of((kb, inputs, world.now_ms), &PlanCache::default(), None);
    let wanted: Vec<_> = draft
        .restless
        .wants
        .iter()
        .map(|(_, _, (it, _))| it.len())
        .collect();
    assert_eq!(wanted, [103, 103, 103]);
    assert_eq!(draft.restless.next.unwrap().name, name("d"));
}

#[test]
fn a_large_application_is_bound_in_turns_with_the_others() {
    let mut world = World::new();
    for (app, replicas) in [("app", 300), ("small", 1)] {
        let goal = single(&format!("command: [a], replicas: {replicas}"));
        world
            .apply(&goal.replace("name: app", &format!("name: {app}")))
            .unwrap();
    }
    let (mut from, mut sizes) = (None, Vec::new());
    for _ in 0..3 {
        let inputs = (&world.kb, &world.inputs, world.now_ms);
        let mut part = Draft::of(inputs, &PlanCache::default(), from.as_ref()).place(|| false);
        part.postpone_binds(200);
        sizes.push(part.commands.len());
        assert!(world.entry(part.commands).iter().all(Result::is_ok));
        from = part.next;
    }
    assert_eq!(sizes, [200, 1, 100]);
}

#[test]
fn new_measurements_bring_an_application_back_and_stand_in_its_grounds() {
    let mut world = World::newest();
    world.apply(SHOP).unwrap();
    let shop = service("default/shop/front").app();
    let measured = |cpu_milli| {
        let figures = AppMeasurements {
            cpu_milli: [(name("front"), cpu_milli)].into(),
            ..AppMeasurements::default()
        };
        Measurements {
            applications: [(shop.clone(), Arc::new(figures))].into(),
            ..Measurements::default()
        }
    };
    let mut tried = PlanCache::default();
    let state = (&world.kb, &world.inputs, world.now_ms);
    let part = Draft::measured(state, &measured(100), &tried, None).place(|| false);
    assert_eq!(part.grounds.unwrap().measured, measured(100).applications);

    world.settle();
    let later = world.now_ms + 600_000;
    let counts = [100, 100, 200].map(|cpu_milli| {
        let state = (&world.kb, &world.inputs, later);
        let draft = Draft::measured(state, &measured(cpu_milli), &tried, None);
        let count = draft.restless.wants.len();
        tried.extend(draft.place(|| false).tried);
        count
    });
    assert_eq!(counts, [1, 0, 1]);
}

#[test]
fn while_optimisation_is_paused_only_slots_that_must_leave_move() {
    let mut world = shop();
    world.inputs.optimisation = Optimisation::Paused;
    world.deploy(&SHOP.replace("{ cost: 1 }", "{ latency: 1 }"));
    assert!(world.kb.bindings().migrations().is_empty());
    let running = plan(&world.kb, &Inputs::default(), world.now_ms);
    assert!(!running.is_empty());

    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.settle();
    assert_eq!(world.running("cloud"), 0);
}
