//! The present number of replicas, beside the goal as it was written.

use control_model::table::BindingState;
use control_state::{
    access::Quota,
    applications::{AppState, SCALINGS_KEPT, ScaleCause},
    declared::Declaration,
};

use super::*;

const FRONT: &str = "default/shop/front";

/// [`SHOP`] with these bounds for `front`.
fn shop(bounds: &str) -> String {
    let field = format!("command: [front]\n      autoscale: {{ {bounds}, cpu: 70% }}");
    SHOP.replace("command: [front]", &field)
}

fn running(bounds: &str) -> World {
    let mut world = World::newest();
    world.deploy(&shop(bounds));
    world
}

fn state(world: &World) -> &AppState {
    &world.kb.applications()[&service(FRONT).app()]
}

fn replicas(world: &World) -> u32 {
    world
        .kb
        .applications()
        .goal(&service(FRONT))
        .unwrap()
        .replicas
}

fn autoscale(world: &World, to: u32) -> Command {
    Command::Autoscale {
        service: service(FRONT),
        generation: state(world).generation,
        from: replicas(world),
        replicas: to,
        reason: ScaleCause::Cpu.into(),
    }
}

fn scale(replicas: u32) -> Command {
    Command::Scale {
        service: service(FRONT),
        replicas,
    }
}

#[test]
fn new_slots_are_bound_at_once_and_the_same_file_changes_nothing() {
    let mut world = running("max: 4");
    let before = state(&world).clone();
    let first = world.live(&service(FRONT).slot(0)).0;
    assert_eq!(world.one(autoscale(&world, 3)), Ok(Applied::Changed));
    world.step();
    assert!(world.kb.bindings().live(&service(FRONT).slot(2)).is_some());
    assert_eq!(world.live(&service(FRONT).slot(0)).0, first);
    assert_eq!(
        world.kb.applications().services()[&service(FRONT)]
            .instance4
            .len(),
        3
    );

    assert_eq!(world.apply(&shop("max: 4")), Ok(Applied::Unchanged));
    let after = state(&world);
    assert_eq!((replicas(&world), after.generation), (3, 1));
    assert_eq!(after.changed_ms, before.changed_ms);
    assert_eq!(
        (after.written(), after.requested()),
        (&before.spec, &before.spec)
    );

    world.one(autoscale(&world, 1)).unwrap();
    assert_eq!(*state(&world), before);
}

#[test]
fn a_cluster_that_keeps_the_goal_keeps_it_through_scaling() {
    let mut world = running("max: 4");
    world.grant_hosts("default");
    let sync = Command::Declare {
        cluster: name("edge"),
        session: world.agent("edge").session,
        declaration: Box::new(Declaration::Apply(state(&world).spec.clone())),
    };
    world.one(autoscale(&world, 2)).unwrap();
    assert_eq!(world.one(sync.clone()), Ok(Applied::Changed));
    world.one(autoscale(&world, 3)).unwrap();
    assert_eq!(world.one(sync), Ok(Applied::Unchanged));
    assert_eq!(replicas(&world), 3);
}

#[test]
fn a_changed_file_keeps_the_count_within_its_bounds_and_replaces_no_instance() {
    let mut world = running("max: 8");
    let template = world.kb.applications().services()[&service(FRONT)]
        .template
        .clone();
    world.one(autoscale(&world, 5)).unwrap();
    let placed = format!("{}  priority: 7\n  partition: {{ a: b }}\n", shop("max: 8"));
    for (file, expected) in [
        (placed, 5),
        (shop("max: 3"), 3),
        (shop("min: 4, max: 6"), 4),
        (shop("max: 6"), 4),
        (SHOP.to_owned(), 1),
    ] {
        assert!(matches!(world.apply(&file), Ok(Applied::Generation(_))));
        assert_eq!(replicas(&world), expected, "{file}");
        assert_eq!(
            world.kb.applications().services()[&service(FRONT)].template,
            template
        );
        assert_eq!(world.apply(&file), Ok(Applied::Unchanged));
    }
}

#[test]
fn a_rollback_keeps_the_count_and_leads_to_the_earlier_file() {
    let mut world = running("max: 4");
    world
        .apply(&shop("max: 4").replace("[front]", "[front, --new]"))
        .unwrap();
    world.one(autoscale(&world, 3)).unwrap();
    let back = Command::RollBack {
        service: service(FRONT),
        version: None,
    };
    world.one(back).unwrap();
    assert_eq!(world.apply(&shop("max: 4")), Ok(Applied::Unchanged));
    assert_eq!(replicas(&world), 3);
}

#[test]
fn a_rollback_to_a_version_that_cannot_autoscale_keeps_the_count() {
    let file = r"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop, namespace: default }
spec:
  services:
    - { name: front, command: [front], replicas: 3 }
";
    let mut world = World::newest();
    world.deploy(file);
    let scaling = "requests: { cpu: 100m }, autoscale: { max: 4, cpu: 70% }";
    world.apply(&file.replace("replicas: 3", scaling)).unwrap();
    let back = Command::RollBack {
        service: service(FRONT),
        version: None,
    };
    world.one(back).unwrap();
    let goal = world.kb.applications().goal(&service(FRONT)).unwrap();
    assert_eq!((goal.replicas, goal.autoscale), (3, None));
}

#[test]
fn an_instance_that_is_scaled_away_drains_before_it_stops() {
    let mut world = running("max: 4");
    world.one(autoscale(&world, 2)).unwrap();
    world.settle();
    world.flows = 1;
    world.one(autoscale(&world, 1)).unwrap();
    world.run(3);
    let second = service(FRONT).slot(1);
    let binding = world.kb.bindings()[&second].values().next().unwrap();
    assert!(matches!(binding.state, BindingState::Draining { .. }));
    world.flows = 0;
    world.settle();
    assert!(!world.kb.bindings().contains_key(&second));
}

#[test]
fn a_late_or_excessive_decision_is_refused() {
    let mut world = running("min: 2, max: 4");
    let late = autoscale(&world, 4);
    world.one(autoscale(&world, 3)).unwrap();
    for command in [late, autoscale(&world, 1), autoscale(&world, 5)] {
        assert!(matches!(world.refusal(command), Refusal::Invalid { .. }));
    }
    let late = autoscale(&world, 4);
    world.apply(&shop("min: 2, max: 5")).unwrap();
    assert!(matches!(
        world.refusal(late),
        Refusal::StaleGeneration { .. }
    ));
}

#[test]
fn a_user_scales_within_the_bounds_or_stops_the_service() {
    let mut world = running("min: 2, max: 4");
    assert_eq!(world.one(scale(4)), Ok(Applied::Changed));
    assert_eq!(world.apply(&shop("min: 2, max: 4")), Ok(Applied::Unchanged));
    assert_eq!(replicas(&world), 4);
    let refusal = world.refusal(scale(5)).to_string();
    assert!(refusal.contains("use 2 to 4, or 0"), "{refusal}");

    world.one(scale(0)).unwrap();
    world.refusal(autoscale(&world, 2));
    world.refusal(scale(5));
    assert_eq!(replicas(&world), 0);
    world.apply(&shop("min: 2, max: 4")).unwrap();
    assert_eq!(replicas(&world), 2);
}

#[test]
fn a_quota_counts_the_maximum() {
    let mut world = World::new();
    let quota = Quota {
        instances: Some(7),
        ..Quota::default()
    };
    let namespace = name("default");
    world.one(Command::SetQuota { namespace, quota }).unwrap();
    let refusal = world.apply(&shop("max: 5")).unwrap_err().to_string();
    assert!(refusal.contains("instances would be 8 of 7"), "{refusal}");
    world.apply(&shop("max: 4")).unwrap();
}

#[test]
fn the_history_has_each_change_of_replicas_with_its_cause_and_is_bounded() {
    let history = |world: &World| {
        let scalings = world.kb.applications().scalings_of(&service(FRONT));
        Vec::from_iter(scalings.map(|it| (it.from, it.to, it.reason.cause)))
    };
    let mut world = running("max: 8");
    world.one(autoscale(&world, 5)).unwrap();
    world.one(scale(6)).unwrap();
    world.refusal(scale(9));
    world.apply(&shop("max: 7")).unwrap();
    world.apply(&shop("max: 3")).unwrap();
    world.one(scale(0)).unwrap();
    let (cpu, user, goal) = (ScaleCause::Cpu, ScaleCause::User, ScaleCause::Goal);
    assert_eq!(
        history(&world),
        [(1, 5, cpu), (5, 6, user), (6, 3, goal), (3, 0, user)]
    );
    world.entry(
        [scale(1), scale(2)]
            .into_iter()
            .cycle()
            .take(SCALINGS_KEPT)
            .collect(),
    );
    assert_eq!(
        (history(&world).len(), history(&world)[0]),
        (SCALINGS_KEPT, (0, 1, user))
    );
}
