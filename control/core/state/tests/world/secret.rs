use control_model::{
    assignment::Want,
    placement::Verdict,
    secret::{LONGEST, Value},
};
use control_planner::world::World;
use control_state::{
    access::{History, TOGETHER},
    applications::HISTORY,
    assignment, backup,
    command::Command,
    fixture::{name, service, slot},
    outcome::{Applied, Refusal},
};

const GOAL: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: db
      command: [db]
      secrets: [{ name: password, env: PASSWORD }]
"#;
const DB: &str = "default/shop/db";
const SWORDFISH: &[u8] = b"swordfish";

fn set(namespace: &str, value: &[u8]) -> Command {
    Command::SetSecret {
        namespace: name(namespace),
        name: name("password"),
        value: Value::new(value),
    }
}

fn delete() -> Command {
    Command::DeleteSecret {
        namespace: name("default"),
        name: name("password"),
    }
}

/// The secret values of all running instances.
fn given(world: &World) -> Vec<Option<Value>> {
    let orders = world.kb.clusters().keys();
    let orders = orders.flat_map(|cluster| assignment::project(&world.kb, cluster));
    let runs = orders.filter_map(|order| match order.want {
        Want::Run(run) => Some(run.secrets.get(&name("password")).cloned()),
        Want::Stop => None,
    });
    runs.collect()
}

#[test]
fn a_service_that_names_a_secret_waits_for_it_and_says_how_it_is_set() {
    let mut world = World::new();
    world.apply(GOAL).unwrap();
    // A secret of this name in another namespace is a different secret.
    assert_eq!(world.one(set("bank", b"other")), Ok(Applied::Changed));
    world.run(5);
    assert_eq!(given(&world), []);
    let explained = control_planner::explain::explain(&world.kb, &service(DB), world.now_ms);
    for (cluster, verdict) in &explained[0].now {
        let Verdict::Refused(reasons) = verdict else {
            panic!("{cluster} takes it");
        };
        let text = reasons.join(" ");
        assert!(text.contains("weft secret set default/password"), "{text}");
    }

    assert_eq!(world.one(set("default", SWORDFISH)), Ok(Applied::Changed));
    assert_eq!(world.one(set("default", SWORDFISH)), Ok(Applied::Unchanged));
    world.settle();
    assert_eq!(given(&world), [Some(Value::new(SWORDFISH))]);
}

#[test]
fn a_running_instance_goes_on_without_its_secret_and_a_new_value_restarts_nothing() {
    let mut world = World::new();
    world.one(set("default", SWORDFISH)).unwrap();
    world.deploy(GOAL);
    let live = |world: &World| {
        world
            .kb
            .bindings()
            .live(&slot("default/shop/db#0"))
            .map(|it| it.0)
    };
    let before = live(&world);
    world.one(set("default", b"other")).unwrap();
    world.settle();
    assert_eq!(given(&world), [Some(Value::new(b"other"))]);
    assert_eq!(world.one(delete()), Ok(Applied::Changed));
    assert_eq!(world.one(delete()), Ok(Applied::Unchanged));
    world.settle();
    assert_eq!((live(&world), given(&world)), (before, vec![None]));
}

#[test]
fn a_value_is_in_no_backup_and_no_debug_output_and_a_restore_keeps_it() {
    let mut world = World::new();
    world.one(set("default", SWORDFISH)).unwrap();
    world.deploy(GOAL);
    let text = backup::write(&world.kb).unwrap();
    let (_, backup) = backup::read(&text).unwrap();
    let names: Vec<_> = backup
        .access()
        .secrets()
        .iter()
        .map(|(_, name, _)| name.as_str())
        .collect();
    assert_eq!(names, ["password"]);
    let written = serde_json::to_string(&backup).unwrap();
    let encoded = String::from(Value::new(SWORDFISH));
    assert!(!written.contains(&encoded) && !written.contains("swordfish"));
    for shown in [
        format!("{:?}", world.kb),
        format!("{:?}", set("default", SWORDFISH)),
        set("default", SWORDFISH).what(),
        format!("{:?}", given(&world)),
    ] {
        assert!(
            !shown.contains("swordfish") && !shown.contains(&encoded),
            "{shown}"
        );
        // Nor as a list of bytes.
        assert!(!shown.contains("115, 119"), "{shown}");
    }
    world.one(Command::Restore(Box::new(backup))).unwrap();
    world.settle();
    assert_eq!(given(&world), [Some(Value::new(SWORDFISH))]);
}

#[test]
fn values_are_bounded_one_by_one_and_together() {
    let mut world = World::new();
    let mut too_much = |value: &[u8], number: usize| {
        world.one(Command::SetSecret {
            namespace: name("default"),
            name: name(&format!("s{number}")),
            value: Value::new(value),
        })
    };
    let long = vec![b'x'; LONGEST + 1];
    assert!(matches!(too_much(&long, 0), Err(Refusal::Invalid { .. })));
    for number in 0..TOGETHER / LONGEST {
        assert_eq!(too_much(&long[1..], number), Ok(Applied::Changed));
    }
    let refused = too_much(b"x", 9_999).unwrap_err().to_string();
    assert!(refused.contains("weft secret delete"), "{refused}");
}

/// Stages a value and applies the goal with a program, as an import does.
fn import(world: &mut World, program: &str, value: &[u8]) -> Applied {
    let history = Box::new(History {
        application: name("shop"),
        earlier: [].into(),
        is_staged: false,
    });
    let before = given(world);
    let stage = Command::StageSecret {
        namespace: name("default"),
        name: name("password"),
        value: Value::new(value),
        history,
    };
    world.one(stage).unwrap();
    assert_eq!(given(world), before);
    world
        .apply(&GOAL.replace("[db]", &format!("[{program}]")))
        .unwrap()
}

/// Runs the goal with a value that was set as by 0.4.0.
fn imported() -> World {
    let (mut world, level) = (World::new(), control_model::feature::LEVEL);
    world.one(Command::RaiseLevel { level }).unwrap();
    world.one(set("default", SWORDFISH)).unwrap();
    world.deploy(GOAL);
    world
}

fn runs_with(world: &mut World, value: &[u8]) -> bool {
    world.run(40);
    given(world) == [Some(Value::new(value))]
}

#[test]
fn a_version_keeps_the_value_that_it_was_imported_with() {
    let mut world = imported();
    assert_eq!(import(&mut world, "db", SWORDFISH), Applied::Unchanged);
    import(&mut world, "crash", b"second");
    world.run(2);
    let both = given(&world);
    assert!(
        [SWORDFISH, b"second"]
            .iter()
            .all(|it| both.contains(&Some(Value::new(it))))
    );
    world.run(40);
    assert!(
        runs_with(&mut world, SWORDFISH),
        "after the update is undone"
    );
    // The goal in force, as `weft get application -o goal` prints it.
    assert_eq!(world.apply(GOAL), Ok(Applied::Unchanged));
    assert_eq!(import(&mut world, "db", SWORDFISH), Applied::Unchanged);

    import(&mut world, "db", b"third");
    assert!(runs_with(&mut world, b"third"));
    assert_eq!(import(&mut world, "db", b"third"), Applied::Unchanged);
    let backup = serde_json::to_string(&world.kb.sketch()).unwrap();
    assert!(!backup.contains(&String::from(Value::new(SWORDFISH))));
    let (service, version) = (service(DB), None);
    world.one(Command::RollBack { service, version }).unwrap();
    assert!(runs_with(&mut world, SWORDFISH));
    world.one(set("default", b"by hand")).unwrap();
    assert!(runs_with(&mut world, b"by hand"));
}

#[test]
fn an_earlier_value_goes_with_its_last_version() {
    let kept = |world: &World| {
        let secret = world
            .kb
            .access()
            .secrets()
            .get(&name("default"), &name("password"));
        secret
            .unwrap()
            .history
            .as_ref()
            .map_or(0, |it| it.earlier.len())
    };
    let mut world = imported();
    for number in 0..HISTORY as u8 + 3 {
        import(&mut world, "db", &[number]);
        assert!(runs_with(&mut world, &[number]));
    }
    assert_eq!(kept(&world), HISTORY);
    let application = service(DB).app();
    world.one(Command::Delete { application }).unwrap();
    assert_eq!(kept(&world), 0);
}
