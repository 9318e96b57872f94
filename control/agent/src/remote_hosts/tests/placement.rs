//! The choice among hosts.

use control_model::image::ResolvedImage;

use super::*;

#[test]
fn a_slot_stays_with_its_data_through_a_dead_host_an_update_and_a_restart() {
    for host_path in [None, Some("/srv/db")] {
        let (mut mesh, old, new) = (Mesh::new(), id("s", 1), id("s", 2));
        mesh.serve(&old, with_volume(host_path));
        mesh.kill("w1");
        mesh.pass(40_000);
        assert_eq!(mesh.of(&old).node, "w1");
        mesh.order(&old, None);
        assert_eq!(mesh.of(&old).phase, Phase::Stopped);
        mesh.order(&new, Some(with_volume(host_path)));
        mesh.restart();
        mesh.pass(40_000);
        let reason = &mesh.of(&new).reason;
        assert!(reason.contains("its volumes on node w1"), "{reason}");
        mesh.connect("w1", hello("w1")).unwrap();
        mesh.step();
        assert_eq!(mesh.ordered_on("w1"), [new]);
    }
}

#[test]
fn a_drained_node_takes_only_the_slots_whose_data_it_has() {
    let mut mesh = Mesh::new();
    mesh.orders.nodes.insert("w1".into(), NodeOrder::Drain);
    let mut tied = with_volume(None);
    tied.volume_node = Some("w1".to_owned());
    mesh.order(&id("s", 1), Some(tied));
    mesh.order(&id("t", 1), Some(server()));
    assert_eq!(mesh.ordered_on("w1"), [id("s", 1)]);
    assert_eq!(mesh.ordered_on("w2"), [id("t", 1)]);
}

#[test]
fn an_instance_tries_every_host_before_the_cluster_refuses_it() {
    let (mut mesh, a) = (Mesh::new(), id("s", 1));
    mesh.order(&a, Some(server()));
    mesh.report_all("w1", State::Refused);
    assert_eq!(mesh.of(&a).node, "w2");
    mesh.report_all("w2", State::Refused);
    assert_eq!(mesh.of(&a).node, "n1");
    mesh.driver.set(&a, State::Refused);
    mesh.step();
    let refused = mesh.of(&a);
    let reason = "no node takes it: n1 refused it: ; w1 refused it: why; w2 refused it: why";
    assert_eq!((refused.phase, &*refused.reason), (Phase::Refused, reason));
}

#[test]
fn a_refusal_names_what_each_node_lacks() {
    let image = |architecture: &str| Run {
        image: Some("nginx".to_owned()),
        command: Vec::new(),
        requests: needs(1_500),
        pinned_image: Some(ResolvedImage {
            is_pushed: false,
            digest: String::new(),
            architectures: [architecture.to_owned()].into(),
            is_loaded: false,
            is_stale: false,
        }),
        ..server()
    };
    let (mut riscv, mut labelled) = (server(), server());
    riscv.runtime.arch.insert("riscv64".to_owned());
    labelled
        .runtime
        .node_selector
        .insert("a".into(), "b".into());
    for (run, reason) in [
        (
            image("amd64"),
            "w1 is arm64, and the image is for amd64; w2 has no container runtime",
        ),
        (riscv, "w2 is amd64, not riscv64 (constraints.arch)"),
        (labelled, "w1 lacks the label a=b (nodeSelector)"),
        (image("arm64"), ""),
    ] {
        let mut mesh = Mesh::new();
        mesh.order(&id("s", 1), Some(run));
        let found = mesh.of(&id("s", 1));
        assert!(found.reason.contains(reason), "{}", found.reason);
        assert_eq!(found.node == "w1", reason.is_empty());
    }
}

#[test]
fn an_operator_may_forbid_host_paths_and_host_programs() {
    let mut mesh = Mesh::new();
    mesh.cluster.policy.host_programs = Some(false);
    mesh.cluster.policy.host_paths = Some(false);
    let in_image = |run| Run {
        image: Some("busybox".to_owned()),
        ..run
    };
    mesh.order(&id("s", 1), Some(server()));
    assert!(
        mesh.of(&id("s", 1))
            .reason
            .contains("accepts.host_programs")
    );
    mesh.order(&id("t", 1), Some(in_image(with_volume(Some("/etc")))));
    assert!(mesh.of(&id("t", 1)).reason.contains("accepts.host_paths"));
    mesh.order(&id("u", 1), Some(in_image(server())));
    let sent = mesh.cluster.worker_orders("w1").remove(0).want;
    assert!(matches!(sent, WorkerWant::Run(run) if run.runtime.in_image));
}
