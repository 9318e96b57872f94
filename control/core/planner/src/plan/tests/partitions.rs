//! Named and derived partitions, and the order of a pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use control_model::{
    facts::ClusterFacts,
    fake_cluster::{Cluster, Node},
    feature::LEVEL,
    goal::{self, Tier},
    name::{AppName, Name},
    placement::{Grounds, Measurements, SMALL_MESH},
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    eligibility::{Interrupt, View},
    fixture::{apply, facts, founded, name, slot},
};
use weft_rig::random::Random;

use crate::{
    partition::{Partition, Source, Survey},
    placement::{self, Task},
    plan::{Draft, Inputs, Partitions, PlanCache, Planner},
    world::World,
};

pub(super) const NOW_MS: u64 = 1_000;

pub(super) fn cluster(number: u64) -> Name {
    name(&format!("c{number:03}"))
}

/// Clusters of one node with four vCPU, scattered over a plane. Every third is a cloud, the others are edges, and the
/// first two have the label `zone: north`.
pub(super) fn mesh(clusters: u64, random: &mut Random) -> KnowledgeBase {
    let mut kb = founded();
    apply(&mut kb, NOW_MS, Command::RaiseLevel { level: LEVEL }).unwrap();
    let report = |kb: &mut KnowledgeBase, number: u64, rtt_us| {
        let (cluster, mut node) = (cluster(number), Node::default());
        node.report.rtt_us = rtt_us;
        let nodes = Cluster::new(cluster.as_str(), ["n".to_owned()].into_iter(), &node);
        let command = Command::Report {
            cluster,
            session: 1,
            report: Box::new(nodes.report()),
        };
        apply(kb, NOW_MS, command).unwrap();
    };
    let mut points = Vec::new();
    for number in 0..clusters {
        let tier = if number.is_multiple_of(3) {
            Tier::Cloud
        } else {
            Tier::Edge
        };
        let mut facts = ClusterFacts {
            carbon_g_kwh: 50 + random.below(600),
            ..facts(tier, 20_000 + random.below(60_000))
        };
        if number < 2 {
            facts.labels.insert("zone".to_owned(), "north".to_owned());
        }
        let command = Command::RegisterCluster {
            cluster: cluster(number),
            session: 1,
            facts: Box::new(facts),
            term: 0,
        };
        apply(&mut kb, NOW_MS, command).unwrap();
        report(&mut kb, number, BTreeMap::new());
        let node = kb.clusters()[&cluster(number)].nodes["n"].number;
        points.push((node, random.below(40_000), random.below(40_000)));
    }
    for (number, (own, x, y)) in (0..).zip(&points) {
        let others = points.iter().filter(|(node, ..)| node != own);
        let rtt_us = others.map(|(node, a, b)| {
            let distance = x.abs_diff(*a) + y.abs_diff(*b);
            (*node, 1_000 + u32::try_from(distance).unwrap())
        });
        report(&mut kb, number, rtt_us.collect());
    }
    kb
}

pub(super) fn document(app: &str, spec: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {app} }}\nspec: {{ {spec} }}\n"
    )
}

pub(super) fn deploy(kb: &mut KnowledgeBase, app: &str, spec: &str) -> AppName {
    let application = goal::parse(&document(app, spec)).unwrap().remove(0);
    let name = application.name.clone();
    apply(kb, NOW_MS, Command::Apply(application.into())).unwrap();
    name
}

pub(super) fn service(name: &str, cpu_milli: u64, fields: &str) -> String {
    format!(
        "{{ name: {name}, command: [a], ports: [{{ name: p, port: 80 }}], requests: {{ cpu: {cpu_milli}m }}{fields} }}"
    )
}

/// Four services in a row: users enter at the first, which needs an edge, and the last needs a cloud.
pub(super) fn chain(clusters: u64, random: &mut Random) -> String {
    let users = format!(
        ", constraints: {{ tier: [edge] }}, ingress: [{{ cluster: {}, rate: {} }}]",
        cluster(random.below(clusters)),
        1 + random.below(100)
    );
    let fields = [
        &*users,
        ", replicas: 2",
        "",
        ", constraints: { tier: [cloud] }",
    ];
    let services = fields.iter().enumerate();
    let services = services.map(|(i, it)| service(&format!("s{i}"), 250 + random.below(750), it));
    let services = services.collect::<Vec<_>>().join(", ");
    let link = |i: u32| {
        format!(
            "{{ from: s{i}, to: s{}, rate: {} }}",
            i + 1,
            1 + random.below(100)
        )
    };
    let links = (0..3).map(link).collect::<Vec<_>>().join(", ");
    format!("services: [{services}], links: [{links}]")
}

pub(super) fn pass(kb: &mut KnowledgeBase, partitions: Partitions) -> Vec<Command> {
    let inputs = Inputs {
        partitions,
        ..Inputs::default()
    };
    Planner::default().pass(kb, (&inputs, NOW_MS), &Measurements::default(), None)
}

fn bound(commands: &[Command]) -> Vec<String> {
    let slots = commands.iter().filter_map(|command| match command {
        Command::Bind(bind) => Some(bind.slot.to_string()),
        _ => None,
    });
    slots.collect()
}

fn survey(kb: &KnowledgeBase, app: &AppName) -> Partition {
    let survey = Survey::of(kb, NOW_MS, [app].into_iter(), &Measurements::default());
    survey.partitions().remove(0)
}

#[test]
fn derived_partitions_place_all_and_cost_within_two_percent_of_searching_every_cluster() {
    let mut sums = [0, 0];
    for seed in 1..=3 {
        let mut random = Random::new(seed);
        let mut kb = mesh(80, &mut random);
        for number in 0..10 {
            deploy(&mut kb, &format!("a{number}"), &chain(80, &mut random));
        }
        for (sum, partitions) in sums.iter_mut().zip([Partitions::Derived, Partitions::Off]) {
            let mut kb = kb.clone();
            pass(&mut kb, partitions);
            assert_eq!(kb.bindings().len(), 50, "seed {seed}, {partitions:?}");
            let first = kb.applications().keys().map(|app| app.service(&name("s0")));
            *sum += first
                .map(|it| kb.applications().services()[&it].decisions[&0].objective)
                .sum::<u64>();
        }
    }
    assert!(sums[0] * 100 <= sums[1] * 102, "{sums:?}");
}

#[test]
fn a_small_mesh_is_planned_as_a_whole() {
    let (mut random, clusters) = (Random::new(1), SMALL_MESH as u64);
    let mut kb = mesh(clusters, &mut random);
    let app = deploy(&mut kb, "app", &chain(clusters, &mut random));
    let partition = survey(&kb, &app);
    assert_eq!(
        (partition.source, partition.clusters.len()),
        (Source::Mesh, SMALL_MESH)
    );
    let whole = pass(&mut kb.clone(), Partitions::Off);
    assert_eq!(pass(&mut kb, Partitions::Derived), whole);
}

#[test]
fn the_grounds_of_a_large_mesh_hold_only_the_partition_and_reproduce_the_decision() {
    let mut random = Random::new(2);
    let mut kb = mesh(80, &mut random);
    let app = deploy(&mut kb, "app", &chain(80, &mut random));
    let state = (&kb, &Inputs::default(), NOW_MS);
    let part = Draft::of(state, &PlanCache::default(), None).place(|| false);
    let stored = serde_json::to_string(&part.grounds.unwrap()).unwrap();
    let grounds: Grounds = serde_json::from_str(&stored).unwrap();
    assert!(grounds.clusters.len() <= SMALL_MESH);
    assert!(grounds.clusters.keys().eq(&survey(&kb, &app).clusters));

    let decided = part
        .commands
        .into_iter()
        .filter_map(|command| match command {
            Command::Bind(bind) => Some((bind.slot, bind.decision)),
            _ => None,
        });
    let decided: Vec<_> = decided.collect();
    assert_eq!(decided.len(), 5);
    let task = Task {
        pending: decided.iter().map(|(slot, _)| slot.clone()).collect(),
        ..Task::default()
    };
    let view = View::by(Arc::new(grounds), &kb, NOW_MS).as_decided(&app);
    assert_eq!(placement::place(&view, &app, &task).binds, decided);
}

#[test]
fn a_derived_partition_is_widened_until_all_fit() {
    let mut kb = mesh(36, &mut Random::new(3));
    let services: Vec<_> = (0..22)
        .map(|i| service(&format!("s{i}"), 3_000, ""))
        .collect();
    let app = deploy(
        &mut kb,
        "app",
        &format!("services: [{}]", services.join(", ")),
    );
    assert!(survey(&kb, &app).clusters.len() < 22);
    assert_eq!(bound(&pass(&mut kb, Partitions::Derived)).len(), 22);
}

#[test]
fn a_named_partition_is_filled_first_and_only_the_rest_goes_beyond_it() {
    for clusters in [6, 40] {
        let mut kb = mesh(clusters, &mut Random::new(4));
        let replicas = service("a", 3_000, ", replicas: 3");
        let spec = format!("partition: {{ zone: north }}, services: [{replicas}]");
        let app = deploy(&mut kb, "app", &spec);
        let north = BTreeSet::from([cluster(0), cluster(1)]);
        pass(&mut kb, Partitions::Derived);
        assert_eq!(
            kb.bindings()
                .clusters_of(&app)
                .cloned()
                .collect::<BTreeSet<_>>(),
            north
        );
        pass(&mut kb, Partitions::Derived);
        let partition = survey(&kb, &app);
        assert_eq!(
            (partition.source, partition.clusters),
            (Source::Named, north)
        );
        assert_eq!(partition.outside.len(), 1);
    }
}

#[test]
fn running_instances_move_into_a_partition_that_is_named_later() {
    let mut world = World::empty();
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    let mut north = facts(Tier::Edge, 80_000);
    north.labels.insert("zone".to_owned(), "north".to_owned());
    world.join("cheap", facts(Tier::Edge, 20_000));
    world.join("north", north);
    world.run(2);
    for (partition, place) in [("", "cheap"), ("partition: { zone: north }, ", "north")] {
        let spec = format!("{partition}services: [{}]", service("a", 500, ""));
        world.deploy(&document("app", &spec));
        assert_eq!(world.backends("default/app/a"), [place]);
    }
}

#[test]
fn a_cluster_that_is_lost_during_a_pass_comes_first_and_the_pass_then_goes_on() {
    let mut kb = mesh(40, &mut Random::new(5));
    let on = |tier: &str| {
        let fields = format!(", constraints: {{ tier: [{tier}] }}");
        format!("services: [{}]", service("a", 500, &fields))
    };
    deploy(&mut kb, "z", &on("edge"));
    pass(&mut kb, Partitions::Derived);
    for app in ["a", "b"] {
        deploy(&mut kb, app, &on("cloud"));
    }
    deploy(&mut kb, "c", &format!("priority: 1, {}", on("cloud")));
    let mut planner = Planner::default();
    let mut step = |kb: &mut KnowledgeBase, is_interrupted: bool| {
        let interrupt: Interrupt = Rc::new(move || is_interrupted);
        let step = planner.draft((&*kb, &Inputs::default(), NOW_MS), &Measurements::default());
        let commands = planner.place(step, Some(&interrupt), || true).commands;
        for command in &commands {
            apply(kb, NOW_MS, command.clone()).unwrap();
        }
        (bound(&commands).join(" "), planner.is_between_passes())
    };
    assert_eq!(step(&mut kb, false), ("default/c/a#0".to_owned(), false));
    assert_eq!(step(&mut kb, true), (String::new(), false));
    let cluster = kb
        .bindings()
        .live(&slot("default/z/a#0"))
        .unwrap()
        .1
        .cluster
        .clone();
    apply(
        &mut kb,
        NOW_MS,
        Command::Lost {
            cluster,
            session: 1,
        },
    )
    .unwrap();
    for (app, is_last) in [("z", false), ("a", false), ("b", true)] {
        assert_eq!(
            step(&mut kb, false),
            (format!("default/{app}/a#0"), is_last)
        );
    }
}
