//! Clusters that grow: pending pods, and declared node pools.

use control_model::{
    facts::NodePool, fake_cluster::Node, host::HostFacts, placement::Load, report::NodeWait,
};
use control_state::{
    bindings::migration::Reason,
    command::{Command, StartMigration},
    fixture::{name, slot},
};

use super::rescue::{apply, mesh, place, preempted, run};
use crate::world::World;

fn kubelet() -> HostFacts {
    HostFacts {
        arch: "amd64".to_owned(),
        runtime: "containerd://2.1.0".to_owned(),
        knows_options: true,
        ..HostFacts::default()
    }
}

/// As [`mesh`], on Kubernetes.
pub(super) fn kubernetes(clusters: &[&str]) -> World {
    let mut world = mesh(clusters);
    for cluster in clusters {
        world.agent(cluster).node_wait = Some(NodeWait::Unschedulable);
        *world.host(&format!("{cluster}/n1")) = kubelet();
    }
    world.run(2);
    world
}

fn add_node(world: &mut World, cluster: &str) {
    let mut node = Node::default();
    node.report.host = kubelet();
    node.report.public_key = format!("{cluster}/n2");
    world
        .agent(cluster)
        .cluster
        .nodes
        .insert("n2".to_owned(), node);
}

pub(super) fn add_pool(world: &mut World, cluster: &str) {
    world.agent(cluster).facts.node_pools = vec![NodePool {
        labels: [("pool".to_owned(), "spare".to_owned())].into(),
        arch: "amd64".to_owned(),
        allocatable: Load {
            cpu_milli: 4_000,
            memory: 8 << 30,
            gpus: 0,
            disk: 0,
        },
        max_nodes: 1,
    }];
    world.register(cluster);
    world.run(2);
}

fn deploy(world: &mut World, app: &str, fields: &str) {
    apply(world, (app, 0), 3_000, &format!(", image: web{fields}"));
    run(world, 8);
}

/// The clusters of an application's pending pods.
fn pending(world: &World, app: &str) -> String {
    let bindings = world
        .kb
        .bindings()
        .get(&slot(&format!("default/{app}/a#0")));
    let waiting = bindings
        .into_iter()
        .flat_map(|it| it.values())
        .filter(|it| it.node_wait.is_some());
    Vec::from_iter(waiting.map(|it| it.cluster.as_str())).join(" ")
}

#[test]
fn an_instance_that_fits_nowhere_waits_as_a_pod_and_takes_a_new_node_in_any_cluster() {
    for grown in ["c1", "c2"] {
        let mut world = kubernetes(&["c1", "c2"]);
        for app in ["first", "second", "third"] {
            deploy(&mut world, app, "");
        }
        assert_eq!(
            [place(&world, "second"), pending(&world, "third")],
            ["c2", "c1"]
        );
        // The present room is left to those that it fits.
        apply(&mut world, ("small", 0), 500, ", image: web");
        run(&mut world, 200);
        assert_eq!(place(&world, "small"), "c1");
        assert_ne!(pending(&world, "third"), "");
        add_node(&mut world, grown);
        run(&mut world, 80);
        assert_eq!(
            [place(&world, "third"), pending(&world, "third")],
            [grown, ""]
        );
    }
}

#[test]
fn plain_hosts_and_constraints_get_no_pending_pod() {
    let mut world = mesh(&["c1"]);
    world.use_workers();
    let mut on_kubernetes = kubernetes(&["c1"]);
    for (world, fields) in [
        (&mut world, ""),
        (&mut on_kubernetes, ", constraints: { tier: [edge] }"),
    ] {
        deploy(world, "first", "");
        deploy(world, "second", fields);
        assert!(
            world
                .kb
                .bindings()
                .live(&slot("default/second/a#0"))
                .is_none()
        );
    }
}

#[test]
fn an_update_in_a_full_cluster_stops_first_only_if_no_node_comes() {
    for (wait, is_grown, has_gap) in [
        (NodeWait::Provisioning, true, false),
        (NodeWait::Unschedulable, false, true),
    ] {
        let mut world = kubernetes(&["c1"]);
        world.agent("c1").node_wait = Some(wait);
        deploy(&mut world, "app", "");
        deploy(&mut world, "app", ", env: { VERSION: two }");
        assert_eq!([place(&world, "app"), pending(&world, "app")], ["c1", "c1"]);
        let mut had_gap = false;
        for step in 0..240 {
            if is_grown && step == 180 {
                add_node(&mut world, "c1");
            }
            run(&mut world, 1);
            had_gap |= place(&world, "app").is_empty();
        }
        let slot = slot("default/app/a#0");
        let (_, live) = world.live(&slot);
        assert!(
            world.kb.applications().is_current(&slot.service, live),
            "{wait:?}"
        );
        assert_eq!((had_gap, &*place(&world, "app")), (has_gap, "c1"));
    }
}

#[test]
fn a_pool_without_nodes_is_room_for_a_placement_and_the_last_for_a_failover() {
    let mut world = kubernetes(&["c1", "c2", "c3"]);
    deploy(&mut world, "first", "");
    deploy(&mut world, "second", "");
    add_pool(&mut world, "c1");
    world.lose("c2");
    run(&mut world, 8);
    assert_eq!(place(&world, "second"), "c3");

    let mut world = kubernetes(&["c1", "c2"]);
    add_pool(&mut world, "c1");
    for app in ["first", "second", "third"] {
        deploy(&mut world, app, "");
    }
    assert_eq!(
        [pending(&world, "second"), place(&world, "third")],
        ["c1", "c2"]
    );
    assert_eq!(world.kb.clusters()[&name("c1")].nodes.len(), 1);
}

fn has_version_two(world: &World, app: &str) -> bool {
    let slot = slot(&format!("default/{app}/a#0"));
    let live = world.kb.bindings().live(&slot);
    live.is_some_and(|(_, it)| it.template.env.contains_key("TWO") && !it.node.is_empty())
}

#[test]
fn a_pending_pod_takes_no_room_that_was_freed_for_another() {
    let mut world = kubernetes(&["c1"]);
    deploy(&mut world, "z", ", maxSurge: 0");
    deploy(&mut world, "a", "");
    deploy(&mut world, "z", ", maxSurge: 0, env: { TWO: x }");
    run(&mut world, 30);
    assert!(has_version_two(&world, "z"));
    assert_eq!(pending(&world, "a"), "c1");

    apply(&mut world, ("zz", 1), 3_000, ", image: web");
    assert_eq!(preempted(&run(&mut world, 50)), ["z"]);
    assert_eq!(
        [
            place(&world, "zz"),
            pending(&world, "a"),
            pending(&world, "z")
        ],
        ["c1"; 3]
    );
}

#[test]
fn a_replica_without_a_node_undoes_no_update() {
    let mut world = kubernetes(&["c1"]);
    deploy(&mut world, "app", ", replicas: 2");
    deploy(&mut world, "app", ", replicas: 2, env: { TWO: x }");
    run(&mut world, 240);
    add_node(&mut world, "c1");
    run(&mut world, 120);
    assert!(has_version_two(&world, "app"));
    assert!(world.kb.applications().updates().is_empty());
}

#[test]
fn a_job_that_runs_once_waits_as_a_pod_only_without_a_choice() {
    for (clusters, wanted) in [(&["c1"][..], "c1"), (&["c1", "c2"], "")] {
        let mut world = kubernetes(clusters);
        for cluster in clusters {
            deploy(&mut world, &format!("in-{cluster}"), "");
        }
        deploy(&mut world, "job", ", restart: never");
        assert_eq!(pending(&world, "job"), wanted);
    }
}

#[test]
fn a_user_moves_nothing_to_a_full_cluster() {
    let mut world = kubernetes(&["c1", "c2"]);
    deploy(&mut world, "first", "");
    deploy(&mut world, "second", "");
    let slot = slot("default/first/a#0");
    let refusal = world.refusal(Command::StartMigration(Box::new(StartMigration {
        source: world.live(&slot).0,
        slot,
        to: name("c2"),
        session: world.agents[&name("c2")].session,
        generation: 1,
        reason: Reason::User,
        decision: None,
        stops_first: false,
    })));
    assert!(refusal.to_string().contains("cpu"), "{refusal}");
}

#[test]
fn no_instance_stops_for_an_update_while_a_job_would_take_its_room() {
    let mut world = kubernetes(&["c1"]);
    deploy(&mut world, "z", ", maxSurge: 0");
    deploy(&mut world, "job", ", restart: never");
    deploy(&mut world, "z", ", maxSurge: 0, env: { TWO: x }");
    run(&mut world, 30);
    assert_eq!([place(&world, "z"), pending(&world, "job")], ["c1"; 2]);
    add_node(&mut world, "c1");
    run(&mut world, 30);
    assert!(has_version_two(&world, "z"));
}
