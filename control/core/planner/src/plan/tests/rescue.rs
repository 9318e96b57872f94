//! Making room for slots that fit nowhere: moves, preemption and claims.

use std::collections::BTreeMap;

use control_model::{feature::LEVEL, goal::Tier, placement::Measurements};
use control_state::{
    bindings::migration::Reason,
    command::Command,
    eligibility::capture,
    fixture::{facts, name, slot},
};
use weft_rig::random::Random;

use crate::{
    plan::{Planner, claim},
    world::World,
};

const EDGE_ONLY: &str = ", constraints: { tier: [edge] }";

/// Clusters of one node with four vCPU, each dearer than the one before. Those named `e...` are edges.
pub(super) fn mesh(clusters: &[&str]) -> World {
    let mut world = World::empty();
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    for (number, cluster) in (1..).zip(clusters) {
        let tier = if cluster.starts_with('e') {
            Tier::Edge
        } else {
            Tier::Cloud
        };
        world.join_with(cluster, facts(tier, 20_000 * number), 1);
    }
    world.run(2);
    world
}

/// Applies an application with the one service `a`.
pub(super) fn apply(world: &mut World, (app, priority): (&str, i32), cpu_milli: u64, fields: &str) {
    let goal = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {app} }}\nspec:\n  \
         priority: {priority}\n  weights: {{ cost: 1 }}\n  services: [{{ name: a, command: [a], \
         ports: [{{ name: p, port: 80 }}], requests: {{ cpu: {cpu_milli}m }}{fields} }}]\n"
    );
    world.apply(&goal).unwrap();
}

fn deploy(world: &mut World, app: (&str, i32), cpu_milli: u64, fields: &str) {
    apply(world, app, cpu_milli, fields);
    world.settle();
}

pub(super) fn place(world: &World, app: &str) -> String {
    world.backends(&format!("default/{app}/a")).join(" ")
}

/// For each step, a pass of a new leader and a step of the world. Returns the passes' commands.
pub(super) fn run(world: &mut World, steps: usize) -> Vec<Command> {
    let mut all = Vec::new();
    for _ in 0..steps {
        let mut planner = Planner::default();
        loop {
            let state = (&world.kb, &world.inputs, world.now_ms);
            let step = planner.draft(state, &Measurements::default());
            let commands = planner.place(step, None, || false).commands;
            if !commands.is_empty() {
                let outcomes = world.entry(commands.clone());
                assert!(
                    outcomes.iter().all(Result::is_ok),
                    "{commands:?}: {outcomes:?}"
                );
            }
            all.extend(commands);
            if planner.is_between_passes() {
                break;
            }
        }
        world.step();
    }
    all
}

pub(super) fn preempted(commands: &[Command]) -> Vec<String> {
    let victims = commands.iter().filter_map(|command| match command {
        Command::Preempt { slot, .. } => Some(slot.service.application.to_string()),
        _ => None,
    });
    victims.collect()
}

/// `edgy` has lost its cluster, and `other` is in the only edge that is left.
fn stranded(others_fields: &str) -> World {
    let mut world = mesh(&["e1", "e2", "cloud"]);
    deploy(&mut world, ("edgy", 0), 3_000, EDGE_ONLY);
    deploy(&mut world, ("other", 0), 3_000, others_fields);
    assert_eq!(
        [place(&world, "edgy"), place(&world, "other")],
        ["e1", "e2"]
    );
    world.lose("e1");
    world
}

#[test]
fn another_application_moves_without_a_gap_and_nobody_else_takes_its_room() {
    let mut world = stranded("");
    run(&mut world, 1);
    assert_eq!(
        claim(&world.kb, &slot("default/edgy/a#0")),
        Some(&name("e2"))
    );
    // It comes first by its name, and would fit into the freed room.
    apply(&mut world, ("ahead", 0), 2_000, EDGE_ONLY);
    for _ in 0..20 {
        run(&mut world, 1);
        assert_ne!(place(&world, "other"), "");
    }
    let places = ["edgy", "other", "ahead"].map(|app| place(&world, app));
    assert_eq!(places, ["e2", "cloud", ""]);
    assert_eq!(
        world.kb.bindings().migrations()[&slot("default/other/a#0")].reason,
        Reason::MakeRoom
    );
    assert!(world.kb.bindings().moves().is_empty());
}

#[test]
fn an_instance_that_is_pinned_or_cannot_overlap_does_not_move_for_another() {
    for fields in [", pinned: true", ", writers: one", EDGE_ONLY] {
        assert_eq!(run(&mut stranded(fields), 3), [], "{fields}");
    }
}

#[test]
fn a_claim_is_given_up_when_the_move_fails_or_the_cluster_returns() {
    let refuse: fn(&mut World) = |world| {
        world
            .agent("cloud")
            .refuses
            .insert("default/other/a".to_owned());
        run(world, 1);
    };
    let come_back: fn(&mut World) = |world| {
        run(world, 1);
        world.register("e1");
    };
    for (event, edgy) in [(refuse, ""), (come_back, "e1")] {
        let mut world = stranded("");
        event(&mut world);
        assert!(
            world
                .kb
                .bindings()
                .migrations()
                .contains_key(&slot("default/other/a#0"))
        );
        run(&mut world, 20);
        assert!(world.kb.bindings().moves().is_empty());
        assert_eq!(place(&world, "edgy"), edgy);
        assert_ne!(place(&world, "other"), "");
    }
}

#[test]
fn a_higher_priority_stops_only_the_lowest_that_it_needs_to_and_that_ends_it() {
    let mut world = mesh(&["e1"]);
    for (app, priority) in [("low", -1), ("mid", 0), ("top", 9)] {
        deploy(&mut world, (app, priority), 1_300, "");
    }
    apply(&mut world, ("new", 5), 1_000, "");
    assert_eq!(preempted(&run(&mut world, 20)), ["low"]);
    let places = ["low", "mid", "top", "new"].map(|app| place(&world, app));
    assert_eq!(places, ["", "e1", "e1", "e1"]);
    assert_eq!(run(&mut world, 5), []);
}

#[test]
fn an_instance_that_its_agent_keeps_refusing_stops_preempting() {
    let mut world = mesh(&["e1"]);
    deploy(&mut world, ("low", 0), 3_000, "");
    let refuses = &mut world.agent("e1").refuses;
    refuses.insert("default/new/a".to_owned());
    apply(&mut world, ("new", 5), 3_000, "");
    let mut victims = Vec::new();
    for _ in 0..5 {
        victims.extend(preempted(&run(&mut world, 40)));
        // Longer than the back-off of these refusals.
        world.now_ms += 24 * 3_600_000;
    }
    assert_eq!(victims, ["low", "low"]);
    assert_eq!(place(&world, "low"), "e1");
}

/// One cluster of two nodes, which new instances take in turn.
fn two_nodes() -> World {
    let mut world = mesh(&[]);
    world.join("e1", facts(Tier::Edge, 20_000));
    world.run(2);
    world
}

#[test]
fn a_preempted_instance_returns_only_when_the_other_has_its_node() {
    let mut world = two_nodes();
    deploy(&mut world, ("small", 9), 500, "");
    deploy(&mut world, ("large", 9), 1_500, "");
    deploy(&mut world, ("low", 0), 1_000, "");
    // The cluster has room for all, but no node has three vCPU free.
    apply(&mut world, ("new", 5), 3_000, "");
    assert_eq!(preempted(&run(&mut world, 1)), ["low"]);
    let (new, low) = (slot("default/new/a#0"), slot("default/low/a#0"));
    for _ in 0..20 {
        let live = world.kb.bindings().live(&new);
        let has_node = live.is_some_and(|(_, it)| !it.node.is_empty());
        assert!(has_node || world.kb.bindings().live(&low).is_none());
        assert_eq!(preempted(&run(&mut world, 1)), [""; 0]);
    }
    assert_eq!([place(&world, "new"), place(&world, "low")], ["e1", "e1"]);
}

#[test]
fn nothing_stops_on_a_node_that_the_waiting_instance_cannot_use() {
    let mut world = two_nodes();
    let labels = &mut world.host("e1/n2").labels;
    labels.insert("disk".to_owned(), "ssd".to_owned());
    deploy(&mut world, ("low", 0), 2_000, "");
    // Until it has a node, it counts against the labelled one.
    apply(&mut world, ("first", 9), 2_000, "");
    let selector = ", nodeSelector: { disk: ssd }";
    apply(&mut world, ("new", 5), 3_000, selector);
    assert_eq!(preempted(&run(&mut world, 3)), [""; 0]);
    assert_eq!(place(&world, "low"), "e1");
}

#[test]
fn a_lower_priority_that_fits_elsewhere_moves_instead_of_stopping() {
    let mut world = mesh(&["e1", "cloud"]);
    deploy(&mut world, ("low", 0), 3_000, "");
    apply(&mut world, ("high", 1), 3_000, EDGE_ONLY);
    assert_eq!(preempted(&run(&mut world, 20)), [""; 0]);
    assert_eq!(
        [place(&world, "high"), place(&world, "low")],
        ["e1", "cloud"]
    );
}

#[test]
fn equal_priorities_data_and_stops_that_would_not_suffice_are_left_alone() {
    for (priority, cpu_milli, fields) in [
        (5, 3_000, ""),
        (0, 3_000, ", volumes: [{ name: data, mountPath: /data }]"),
        (
            0,
            3_000,
            ", volumes: [{ name: data, mountPath: /data, emptyDir: {} }]",
        ),
        (0, 3_000, ", writers: one"),
        (0, 3_600, ""),
    ] {
        let mut world = mesh(&["e1"]);
        deploy(&mut world, ("fixed", 9), 500, "");
        deploy(&mut world, ("old", priority), 3_000, fields);
        apply(&mut world, ("new", 5), cpu_milli, "");
        assert_eq!(run(&mut world, 3), [], "{priority} {cpu_milli} {fields}");
        assert_eq!(place(&world, "old"), "e1");
    }
}

#[test]
fn at_high_load_no_instance_stays_stranded_that_one_move_would_help() {
    for seed in 1..=4 {
        let mut world = mesh(&["e1", "e2", "e3", "c1", "c2", "c3"]);
        let (mut random, mut apps, mut load) = (Random::new(seed), Vec::new(), 0);
        // The first need an edge, and take the cheapest. The load ends near 0.85.
        while load < 19_800 {
            let (app, cpu_milli) = (format!("a{:02}", apps.len()), 500 * (1 + random.below(3)));
            let is_free = load >= 6_000;
            apply(
                &mut world,
                (&app, 0),
                cpu_milli,
                if is_free { "" } else { EDGE_ONLY },
            );
            apps.push((app, cpu_milli, is_free));
            load += cpu_milli;
        }
        world.settle();
        apps.retain(|(app, ..)| !place(&world, app).is_empty());
        let mut running = apps.clone();
        running.retain(|(app, ..)| place(&world, app) != "e1");
        world.lose("e1");
        for _ in 0..40 {
            assert_eq!(preempted(&run(&mut world, 1)), [""; 0]);
            assert!(
                running
                    .iter()
                    .all(|(app, ..)| !place(&world, app).is_empty())
            );
        }
        let mut reasons = world
            .kb
            .bindings()
            .migrations()
            .values()
            .map(|it| it.reason);
        assert!(reasons.any(|it| it == Reason::MakeRoom), "seed {seed}");

        let mut free = BTreeMap::new();
        let sites = capture(&world.kb, world.now_ms).clusters;
        for (cluster, site) in sites.iter().filter(|(_, it)| !it.is_lost) {
            let left = site.capacity.cpu_milli.checked_sub(site.booked.cpu_milli);
            free.insert(cluster.to_string(), left.expect("no cluster is overbooked"));
        }
        for (app, needs, _) in apps
            .iter()
            .filter(|(app, ..)| place(&world, app).is_empty())
        {
            for (other, size, _) in running.iter().filter(|(.., is_free)| *is_free) {
                let here = place(&world, other);
                let can_go = free
                    .iter()
                    .any(|(there, room)| *there != here && room >= size);
                let helps = here.starts_with('e') && free[&here] + size >= *needs;
                assert!(
                    !(can_go && helps),
                    "seed {seed}: {other} could make room for {app}"
                );
            }
        }
    }
}
