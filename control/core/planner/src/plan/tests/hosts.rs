//! A cluster needs a node with the architecture, the labels and the runtime that a service demands.

use control_state::eligibility::capture;

use super::*;

fn reason(world: &World, cluster: &str) -> String {
    let slots = explain::explain(&world.kb, &service(A), world.now_ms);
    refused(&slots.last().unwrap().now[&name(cluster)])
}

/// Cloud has no runtime, fog an arm64 node with a label, and edge an old agent.
fn mixed() -> World {
    let mut world = on_workers();
    for node in ["n1", "n2"] {
        world.host(&format!("cloud/{node}")).runtime.clear();
        *world.host(&format!("edge/{node}")) = control_model::host::HostFacts::default();
    }
    let pi = world.host("fog/n2");
    "arm64".clone_into(&mut pi.arch);
    pi.labels.extend(
        [("disk", "ssd"), ("hostname", "pi")]
            .map(|(key, value)| (key.to_owned(), value.to_owned())),
    );
    world.step();
    world
}

#[test]
fn each_demand_chooses_its_nodes_and_names_what_the_others_lack() {
    for (fields, place, cloud, edge) in [
        ("command: [a]", "cloud/n1", "", ""),
        ("command: [a], image: web:1", "cloud/n1", "", ""),
        (
            "image: web:1",
            "fog/n1",
            "image: no node that fits has a working container runtime (weft diagnose says why)",
            "",
        ),
        (
            "command: [a], constraints: { arch: aarch64 }",
            "fog/n2",
            "arch: needs arm64, has amd64",
            "arch: needs arm64, has unknown (upgrade the agent)",
        ),
        (
            "command: [a], nodeSelector: { disk: ssd }",
            "fog/n2",
            "nodeSelector: no usable node has disk=ssd",
            "nodeSelector: no usable node has disk=ssd",
        ),
        (
            "command: [a], constraints: { cluster: [edge, far] }",
            "edge/n1",
            "cluster: needs one of edge, far",
            "",
        ),
    ] {
        let mut world = mixed();
        deploy(&mut world, &format!("{fields}, requests: {{ cpu: 1 }}"));
        assert_eq!(world.places(A), [place], "{fields}");
        assert_eq!(
            [reason(&world, "cloud"), reason(&world, "edge")],
            [cloud, edge]
        );
    }
}

#[test]
fn one_node_must_meet_all_demands() {
    let mut world = mixed();
    deploy(
        &mut world,
        "command: [a], constraints: { arch: amd64 }, nodeSelector: { disk: ssd }",
    );
    assert_eq!(world.places(A), [""; 0]);
    assert_eq!(
        reason(&world, "fog"),
        "nodeSelector: no usable node of that architecture has disk=ssd"
    );
    world
        .host("fog/n1")
        .labels
        .insert("disk".to_owned(), "ssd".to_owned());
    world.settle();
    assert_eq!(world.places(A), ["fog/n1"]);
}

#[test]
fn a_pinned_image_keeps_later_replicas_to_its_architectures() {
    let mut world = mixed();
    world.registry.push("web:1", '1', &["arm64"]);
    for node in ["cloud/n1", "cloud/n2"] {
        "crun".clone_into(&mut world.host(node).runtime);
    }
    let fields = "image: web:1, requests: { cpu: 1 }";
    deploy(
        &mut world,
        &format!("{fields}, constraints: {{ cluster: fog }}"),
    );
    deploy(&mut world, &format!("{fields}, replicas: 2"));
    assert_eq!(world.places(A)[1], "fog/n2");
    let reason = reason(&world, "cloud");
    assert!(
        reason.starts_with("image: it is built for arm64, and the nodes that fit are amd64"),
        "{reason}"
    );
}

#[test]
fn only_the_nodes_that_fit_have_room() {
    for (fields, count, why) in [
        (
            "requests: { cpu: 1500m }",
            2,
            "cpu: needs 1500m, 1000m free of 4000m",
        ),
        (
            "spread: node",
            1,
            "spread: node: needs a node of its own, replicas take 1 of 1",
        ),
    ] {
        let mut world = mixed();
        deploy(
            &mut world,
            &format!("command: [a], replicas: 3, constraints: {{ arch: arm64 }}, {fields}"),
        );
        assert_eq!(world.places(A), vec!["fog/n2"; count]);
        let reason = reason(&world, "fog");
        assert!(reason.starts_with(why), "{reason}");
    }
}

#[test]
fn a_service_follows_its_cluster_constraint() {
    let mut world = on_workers();
    deploy(&mut world, "command: [a], constraints: { cluster: edge }");
    deploy(&mut world, "command: [a], constraints: { cluster: fog }");
    assert_eq!(world.backends(A), ["fog"]);
}

#[test]
fn the_grounds_hold_only_the_labels_that_a_goal_selects() {
    let mut world = mixed();
    let text = |world: &World| serde_json::to_string(&capture(&world.kb, world.now_ms)).unwrap();
    assert!(!text(&world).contains("ssd"));
    deploy(&mut world, "command: [a], nodeSelector: { disk: ssd }");
    assert!(text(&world).contains("ssd") && !text(&world).contains("hostname"));
    // The hash is of the text, whose keys must be sorted.
    let mut sorted: serde_json::Value = serde_json::from_str(&text(&world)).unwrap();
    sorted.sort_all_objects();
    assert_eq!(sorted.to_string(), text(&world));
}

#[test]
fn requests_for_ephemeral_storage_add_up_to_a_nodes_disk() {
    let mut world = on_workers();
    world.machine("fog/n2").report.disk_bytes = 10 << 30;
    world.step();
    deploy(
        &mut world,
        "command: [a], replicas: 3, requests: { ephemeralStorage: 4Gi }",
    );
    assert_eq!(world.backends(A), ["fog", "fog"]);
    let verdict = refused(&outlook(&world, A, world.now_ms).now[&name("cloud")]);
    assert!(verdict.contains("ephemeralStorage: needs 4Gi"), "{verdict}");
}
