//! Each version runs one digest, and pulling it does not count against the start.

use control_model::{
    assignment::Want,
    image::{ImageStatus, ResolvedImage},
    secret::Value,
};
use control_state::assignment;

use super::*;
use crate::world::Pull;

/// The last digit of the digest that each instance is ordered to run, or `-`.
fn pins(world: &World) -> String {
    let orders = world
        .kb
        .clusters()
        .keys()
        .flat_map(|it| assignment::project(&world.kb, it));
    let digit = |it: ResolvedImage| it.digest.chars().last();
    let pins = orders.filter_map(|it| match it.want {
        Want::Run(run) => Some(run.pinned_image.and_then(digit).unwrap_or('-')),
        Want::Stop => None,
    });
    pins.collect()
}

fn update(world: &mut World, command: Command) {
    world.one(command).unwrap();
    world.run(40);
}

fn version(world: &mut World, fields: &str) {
    world.apply(&single(fields)).unwrap();
    world.run(40);
}

#[test]
fn later_instances_run_the_first_digest_until_a_restart() {
    let mut world = on_workers();
    deploy(&mut world, "image: web:1");
    assert_eq!(pins(&world), "1");
    world.registry.push("web:1", 'a', &["amd64"]);
    update(
        &mut world,
        Command::Scale {
            service: service(A),
            replicas: 3,
        },
    );
    assert_eq!(pins(&world), "111");
    let backup = control_state::backup::write(&world.kb).unwrap();
    world.lose("cloud");
    world.run(10);
    assert_eq!(
        (pins(&world), world.backends(A).len()),
        ("111".to_owned(), 3)
    );

    update(
        &mut world,
        Command::Restart {
            service: service(A),
        },
    );
    assert_eq!(pins(&world), "aaa");
    // The restore repeats no restart, so it keeps that one's digest.
    world.one(Command::RestoreText(backup.clone())).unwrap();
    assert_eq!(pins(&world), "aaa");
    let mut anew = control_state::fixture::founded();
    control_state::fixture::apply(
        &mut anew,
        2_000,
        Command::RaiseLevel {
            level: world.kb.meta().level(),
        },
    )
    .unwrap();
    control_state::fixture::apply(&mut anew, 3_000, Command::RestoreText(backup)).unwrap();
    world.kb = anew;
    assert_eq!(pins(&world), "111");
}

#[test]
fn a_rollback_runs_the_old_digest_and_an_old_file_resolves_anew() {
    let mut world = on_workers();
    deploy(&mut world, "image: web:1");
    world.registry.push("web:1", 'a', &["amd64"]);
    world.apply(&single("image: web:2")).unwrap();
    world.run(3);
    assert_eq!(pins(&world), "12", "each version has its own");
    world.run(40);
    update(
        &mut world,
        Command::RollBack {
            service: service(A),
            version: None,
        },
    );
    assert_eq!(pins(&world), "1");

    // The instance that stays is not given another digest.
    world.apply(&single("image: web:2")).unwrap();
    version(&mut world, "image: web:1");
    assert_eq!(pins(&world), "1");
    version(&mut world, "image: web:2");
    version(&mut world, "image: web:1");
    assert_eq!(pins(&world), "a");
}

#[test]
fn a_failed_version_is_tried_again_with_the_image_that_was_pushed_since() {
    let mut world = on_workers();
    deploy(&mut world, "image: web:1");
    world.registry.push("web:1", 'a', &["amd64"]);
    let broken = "image: web:2, entrypoint: [crash]";
    world.apply(&single(broken)).unwrap();
    world.run(80);
    assert!(world.kb.applications().updates().is_empty());
    assert_eq!(pins(&world), "1");
    world.registry.push("web:2", 'b', &["amd64"]);
    world.apply(&single(broken)).unwrap();
    world.run(3);
    assert_eq!(pins(&world), "1b");
}

#[test]
fn only_the_bound_cluster_pins_and_only_what_the_goal_allows_and_at_its_level() {
    let named = format!("image: \"web@sha256:{}\"", "7".repeat(64));
    for (level, image, cluster, digit, want) in [
        (12, "image: other", "cloud", '7', "7"),
        (12, "image: other", "fog", '7', "-"),
        (11, "image: other", "cloud", '7', "-"),
        (12, "command: [a]", "cloud", '7', "-"),
        (12, &named, "cloud", '7', "7"),
        (12, &named, "cloud", '8', "-"),
    ] {
        let mut world = World::at_level(level);
        deploy(&mut world, &format!("{image}, requests: {{ cpu: 1 }}"));
        let mut report = world.agent(cluster).cluster.report();
        report.instances = world.agent("cloud").cluster.report().instances;
        report.instances[0].image = ImageStatus {
            resolved: Some(ResolvedImage {
                is_pushed: false,
                digest: format!("sha256:{}", digit.to_string().repeat(64)),
                architectures: ["amd64".to_owned()].into(),
                is_loaded: false,
                is_stale: false,
            }),
            ..ImageStatus::default()
        };
        world.report_as(cluster, report);
        assert_eq!(pins(&world), want, "{level} {image}");
    }
}

#[test]
fn a_long_pull_keeps_its_instance_and_a_failing_one_has_the_usual_time() {
    let mut world = on_workers();
    world.step_ms = 5_000;
    world.registry.pull = Pull::Advances;
    world.apply(&single("image: web:1")).unwrap();
    world.step();
    let epoch = |world: &World| world.live(&slot("default/app/a#0")).0;
    let first = epoch(&world);
    world.run(40);
    world.registry.pull = Pull::Fails;
    world.run(10);
    assert_eq!(epoch(&world), first, "55 of its 60 s are over");
    world.run(3);
    assert_ne!(epoch(&world), first);
}

#[test]
fn a_long_pull_fails_neither_an_update_nor_a_move() {
    for fields in ["", ", writers: one"] {
        let mut world = on_workers();
        deploy(&mut world, &format!("image: web:1{fields}"));
        world.step_ms = 5_000;
        world.registry.pull = Pull::Advances;
        world
            .apply(&single(&format!("image: web:2{fields}")))
            .unwrap();
        world.run(40);
        world.registry.pull = Pull::Ends;
        world.run(12);
        assert_eq!(
            (pins(&world), world.kb.applications().updates().len()),
            ("2".to_owned(), 0),
            "{fields}"
        );

        world.registry.pull = Pull::Advances;
        let to_fog = request_move(
            &world.kb,
            &slot("default/app/a#0"),
            &name("fog"),
            world.now_ms,
        );
        world.one(to_fog.unwrap()).unwrap();
        world.run(40);
        world.registry.pull = Pull::Ends;
        world.run(8);
        assert_eq!(world.backends(A), ["fog"], "{fields}");
    }
}

#[test]
fn a_failing_pull_undoes_an_update() {
    let mut world = on_workers();
    deploy(&mut world, "image: web:1");
    world.registry.pull = Pull::Fails;
    world.apply(&single("image: web:2")).unwrap();
    world.run(70);
    let failed = world
        .kb
        .applications()
        .values()
        .next()
        .unwrap()
        .failed
        .as_ref();
    let reason = &failed.unwrap().reasons[&name("a")];
    assert!(reason.ends_with("the registry is down"), "{reason}");
}

#[test]
fn a_service_waits_for_its_pull_secret_and_gets_each_new_value() {
    let mut world = on_workers();
    deploy(&mut world, "image: web:1, imagePullSecrets: [login]");
    let known = explain::explain(&world.kb, &service(A), world.now_ms);
    let reason = refused(&known[0].now[&name("cloud")]);
    assert_eq!(
        reason,
        "secret login: not set, see weft secret set default/login"
    );
    for value in [b"ann:one", b"ann:two"] {
        let (namespace, value) = (name("default"), Value::new(value));
        let set = Command::SetSecret {
            namespace,
            name: name("login"),
            value: value.clone(),
        };
        world.one(set).unwrap();
        world.settle();
        let orders = assignment::project(&world.kb, &name("cloud"));
        let Want::Run(run) = &orders[0].want else {
            panic!("{orders:?}");
        };
        assert_eq!(run.secrets, [(name("login"), value)].into());
    }
}

/// Only fog is arm64, and `web:2` is built for nothing else.
fn with_arm_in_fog() -> World {
    let mut world = on_workers();
    for node in ["fog/n1", "fog/n2"] {
        "arm64".clone_into(&mut world.host(node).arch);
    }
    world.registry.push("web:2", '2', &["arm64"]);
    world.step();
    world
}

#[test]
fn a_first_instance_follows_its_image_and_bars_no_cluster_for_the_next_version() {
    let mut world = with_arm_in_fog();
    world
        .apply(&single("image: web:2, requests: { cpu: 1 }"))
        .unwrap();
    world.run(10);
    assert_eq!(world.backends(A), ["fog"]);
    let verdict = |world: &World| {
        let slots = explain::explain(&world.kb, &service(A), world.now_ms);
        refused(&slots[0].now[&name("cloud")])
    };
    assert!(verdict(&world).contains("another platform"));
    world
        .apply(&single("image: web:1, requests: { cpu: 1 }"))
        .unwrap();
    assert_eq!(verdict(&world), "");
}

#[test]
fn an_update_follows_its_image_to_another_cluster_or_is_undone() {
    for (fields, arch, cluster, pin) in [
        ("", "arm64", "fog", "2"),
        (", writers: one", "arm64", "fog", "2"),
        (", pinned: true", "arm64", "cloud", "1"),
        ("", "riscv64", "cloud", "1"),
    ] {
        let mut world = with_arm_in_fog();
        world.registry.push("web:2", '2', &[arch]);
        let goal = |tag| format!("image: web:{tag}, requests: {{ cpu: 1 }}{fields}");
        deploy(&mut world, &goal(1));
        assert_eq!(world.backends(A), ["cloud"]);
        world.apply(&single(&goal(2))).unwrap();
        world.run(50);
        assert_eq!(world.backends(A), [cluster], "{fields} {arch}");
        assert_eq!(pins(&world), pin, "{fields} {arch}");
        assert!(
            world.kb.applications().updates().is_empty(),
            "{fields} {arch}"
        );
    }
}

#[test]
fn a_cluster_that_could_not_pull_is_barred_with_the_reason() {
    let mut world = on_workers();
    world.registry.pull = Pull::Fails;
    world
        .apply(&single("image: web:1, requests: { cpu: 1 }"))
        .unwrap();
    world.run(70);
    assert_eq!(
        world.kb.applications().services()[&service(A)].refused_by[&name("cloud")].reason,
        "it did not become ready there: the registry is down"
    );
}
