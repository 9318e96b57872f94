//! Changes of a forwarder's targets.

use control_model::{
    assignment::{Assignment, Want},
    feature::LEVEL,
    goal::external::External,
};
use control_planner::world::World;
use control_state::{
    assignment::project,
    command::Command,
    fixture::{name, service},
    table::has_ready_backend,
};

use crate::settled;

fn goal(target: &str) -> String {
    format!(
        "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: site }}, spec: {{ services: [
            {{ name: db, externalName: {target}, ports: [{{ name: p, port: 80 }}], constraints: {{ cluster: edge }} }}] }} }}"
    )
}

/// The live order, and its target.
fn order(world: &World) -> (Assignment, External) {
    let mut orders = project(&world.kb, &name("edge")).into_iter();
    let order = orders.find(|it| it.is_live).unwrap();
    let Want::Run(run) = &order.want else {
        panic!("{order:?}");
    };
    let target = run.targets().unwrap().target;
    (order, target)
}

#[test]
fn a_forwarder_takes_a_new_target_and_its_rollback_unless_its_node_or_the_leads_are_old() {
    for (level, release, stays) in [
        (LEVEL, "0.6.0", true),
        (LEVEL, "0.5.0", false),
        (15, "0.6.0", false),
    ] {
        let mut world = settled(World::at_level(level), &goal("a.example"));
        for node in ["edge/n1", "edge/n2"] {
            release.clone_into(&mut world.machine(node).report.version);
        }
        world.run(2);
        let (first, old) = order(&world);
        let mut world = settled(world, &goal("b.example"));
        let (second, new) = order(&world);
        assert_eq!(new, External::Name("b.example".to_owned()));
        let is_same = (&first.id, first.template_hash) == (&second.id, second.template_hash);
        assert_eq!(is_same, stays, "{level} {release}");
        world.run(30);
        let (service, version) = (service("default/site/db"), None);
        world.one(Command::RollBack { service, version }).unwrap();
        world.run(30);
        let (third, back) = order(&world);
        assert_eq!((third.id == first.id, back), (stays, old));
    }
}

#[test]
fn an_unready_forwarder_gets_calls_unless_its_callers_have_another_way() {
    let other = "{ name: other, command: [x], ports: [{ name: p, port: 80 }] }";
    let group = "{ name: all, backends: [db, other], ports: [{ name: p, port: 80 }] }";
    for (ending, gets_calls) in [
        (" }]".to_owned(), true),
        (format!(", fallback: other }}, {other}]"), false),
        (format!(" }}, {other}, {group}]"), false),
    ] {
        let world = World::newest();
        let text = goal("a.example").replace("edge } }]", &format!("edge }}{ending}"));
        let mut world = settled(world, &text);
        let publishes = |world: &World| {
            let mut orders = project(&world.kb, &name("edge")).into_iter();
            orders.any(|it| matches!(it.want, Want::Run(run) if run.publishes_unready))
        };
        assert!(!publishes(&world));
        let mut report = world.agent("edge").cluster.report();
        for instance in &mut report.instances {
            instance.phase = control_model::report::Phase::NotReady;
        }
        world.report_as("edge", report);
        assert_eq!(publishes(&world), gets_calls, "{ending}");
        assert!(!has_ready_backend(&world.kb, &service("default/site/db")));
    }
}
