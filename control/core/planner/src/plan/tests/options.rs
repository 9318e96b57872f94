//! Containers with privileges, devices and an end of their own.

use control_state::query::slots;

use super::*;

const STICK: &str = "image: web:1, devices: [{ hostPath: /dev/ttyUSB0 }]";

fn attempt(world: &mut World, fields: &str) -> Result<Applied, String> {
    let head = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: app }";
    let goal = format!("{head}\nspec: {{ services: [{{ name: a, {fields} }}] }}");
    world.apply(&goal).map_err(|it| it.to_string())
}

/// Only `fog/n2` is upgraded.
fn partly_upgraded() -> World {
    let mut world = on_workers();
    world.host("fog/n2").knows_options = true;
    world.step();
    world
}

#[test]
fn privileges_need_an_admins_word_which_cannot_be_taken_back_while_they_are_in_use() {
    let mut world = partly_upgraded();
    let refusal = attempt(&mut world, STICK).unwrap_err();
    assert!(
        refusal.contains("a.devices (/dev/ttyUSB0)")
            && refusal.ends_with("weft privileges allow default"),
        "{refusal}"
    );
    let namespace = || name("default");
    world
        .one(Command::AllowPrivileges {
            namespace: namespace(),
        })
        .unwrap();
    attempt(&mut world, STICK).unwrap();
    world.settle();
    assert!(slots::must_stop_first(&world.kb, &service(A).slot(0)));
    let deny = |world: &mut World| {
        world.one(Command::DenyPrivileges {
            namespace: namespace(),
        })
    };
    assert!(deny(&mut world).unwrap_err().to_string().contains(A));
    attempt(&mut world, "image: web:1").unwrap();
    assert!(deny(&mut world).is_err(), "its instance still runs");
    world.run(60);
    assert_eq!(deny(&mut world), Ok(Applied::Changed));
    let rollback = world.one(Command::RollBack {
        service: service(A),
        version: None,
    });
    assert!(
        rollback
            .unwrap_err()
            .to_string()
            .contains("weft privileges allow")
    );
}

#[test]
fn no_field_hands_over_the_host_without_an_admins_word() {
    for fields in [
        "hostNetwork: true",
        "securityContext: { privileged: true }",
        "securityContext: { capabilities: { add: [SYS_ADMIN] } }",
        "volumes: [{ name: a, mountPath: /a, hostPath: /dev }]",
        "volumes: [{ name: a, mountPath: /a, hostPath: /dev/bus/usb }]",
    ] {
        let refusal =
            attempt(&mut partly_upgraded(), &format!("image: web:1, {fields}")).unwrap_err();
        assert!(
            refusal.contains("weft privileges allow"),
            "{fields}: {refusal}"
        );
    }
}

#[test]
fn options_keep_a_service_off_the_nodes_that_would_ignore_them() {
    let mut world = partly_upgraded();
    deploy(
        &mut world,
        "image: web:1, hostTimeZone: true, requests: { cpu: 1 }",
    );
    assert_eq!(world.places(A), ["cloud/n1"]);
    deploy(
        &mut world,
        "image: web:1, hostname: station, requests: { cpu: 1 }",
    );
    world.run(60);
    assert_eq!(world.places(A), ["fog/n2"]);
}

fn outlast_all_deadlines(world: &mut World) {
    world.step_ms = 10_000;
    world.run(70);
}

#[test]
fn a_service_that_may_complete_runs_once_for_each_version() {
    let seed =
        |version: u32| format!("image: web:{version}, command: [exit, '0'], mayComplete: true");
    let mut world = on_workers();
    let first = world.kb.meta().next_epoch();
    for version in 1..=2 {
        attempt(&mut world, &seed(version)).unwrap();
        outlast_all_deadlines(&mut world);
        assert!(
            world
                .kb
                .applications()
                .completion(&service(A).slot(0))
                .is_some()
        );
        assert_eq!(world.kb.meta().next_epoch() - first, u64::from(version));
    }
}

#[test]
fn an_update_whose_version_completes_has_worked() {
    for fields in [
        "replicas: 2",
        "maxSurge: 0, maxUnavailable: 1",
        "volumes: [{ name: d, mountPath: /d }]",
    ] {
        let mut world = on_workers();
        for command in ["serve", "exit, '0'"] {
            let service =
                format!("image: web:1, command: [{command}], mayComplete: true, {fields}");
            attempt(&mut world, &service).unwrap();
            outlast_all_deadlines(&mut world);
        }
        assert!(world.kb.applications().updates().is_empty(), "{fields}");
        assert!(
            world
                .kb
                .applications()
                .completion(&service(A).slot(0))
                .is_some(),
            "{fields}"
        );
        let mut bindings = world.kb.bindings().values().flat_map(|it| it.values());
        assert!(bindings.all(|it| it.phase == Phase::Completed), "{fields}");
    }
}

#[test]
fn only_the_single_instance_of_an_open_service_takes_its_names_for_itself() {
    for (fields, names) in [
        ("anyPort: true, aliases: [store]", &["a", "store"][..]),
        ("anyPort: true, replicas: 2", &[]),
        (
            "anyPort: true, ports: [{ name: p, port: 80, targetPort: 8080 }]",
            &[],
        ),
        ("ports: [{ name: p, port: 80 }]", &[]),
    ] {
        let mut world = World::newest();
        attempt(&mut world, &format!("image: web:1, {fields}")).unwrap();
        world.settle();
        let cluster = &world.live(&service(A).slot(0)).1.cluster;
        let order = control_state::assignment::project(&world.kb, cluster).remove(0);
        assert!(
            matches!(order.want, control_model::assignment::Want::Run(run) if run.own_names == names),
            "{fields}"
        );
    }
}

#[test]
fn only_the_node_of_a_service_with_the_hosts_network_may_call_its_links() {
    let mut world = partly_upgraded();
    let namespace = name("default");
    world.one(Command::AllowPrivileges { namespace }).unwrap();
    let services =
        "[{ name: a, image: a, hostNetwork: true }, { name: b, image: b, anyPort: true }]";
    let head = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: app }";
    world.deploy(&format!(
        "{head}\nspec: {{ services: {services}, links: all }}"
    ));
    for place in ["fog/n2".to_owned(), world.places("default/app/b").remove(0)] {
        let (cluster, node) = place.split_once('/').unwrap();
        let table = control_state::table::project(&world.kb, &name(cluster), node).unwrap();
        let callee = table
            .services
            .iter()
            .find(|it| it.name == "default/app/b")
            .unwrap();
        assert_eq!(callee.callers.as_ref().unwrap().hosts, place == "fog/n2");
    }
    assert_ne!(world.places("default/app/b"), ["fog/n2"]);
}
