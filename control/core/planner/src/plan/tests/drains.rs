//! Draining and removing nodes.

use control_model::{
    assignment::Want,
    host::{ManagedBy, NodeOrder},
    volume::{VolumeId, VolumeReport},
};
use control_state::{
    apply, assignment,
    command::NodeData::{self, Abandon, Keep},
    eligibility::capture,
    volumes::VolumeState,
};

use super::*;

const SLOT: &str = "default/app/a#0";
const DB: &str = "command: [db], requests: { cpu: 1 }, volumes: [{ name: data, mountPath: /data }]";
const REVOKED: &str = "weft://test/node/cloud/n1";

fn drain(node: &str, data: NodeData) -> Command {
    let node = node.parse().unwrap();
    Command::DrainNode { node, data }
}

fn undrain(node: &str) -> Command {
    let node = node.parse().unwrap();
    Command::UndrainNode { node }
}

fn remove(node: &str, data: NodeData) -> Command {
    let node = node.parse().unwrap();
    Command::RemoveNode { node, data }
}

fn serving(fields: &str) -> World {
    let mut world = on_workers();
    deploy(&mut world, fields);
    assert_eq!(world.places(A)[0], "cloud/n1");
    world
}

fn status(world: &World) -> String {
    let mut slots = explain::explain(&world.kb, &service(A), world.now_ms);
    slots.remove(0).status.unwrap_or_default()
}

fn copies(world: &World) -> Vec<(&str, VolumeState)> {
    let records = world.kb.volumes().volumes_of(&slot(SLOT)).iter();
    records.map(|it| (&*it.node, it.state)).collect()
}

fn list(world: &mut World, nodes: &[&str]) {
    let volumes = nodes.iter().map(|node| VolumeReport {
        node: (*node).to_owned(),
        ..VolumeReport::new(VolumeId::of(&slot(SLOT), &name("data")), 4096)
    });
    let volumes: Vec<_> = volumes.collect();
    world.report_volumes("cloud", volumes.clone());
    assert!(!apply::volumes::would_change_volumes(
        &world.kb,
        &name("cloud"),
        &volumes
    ));
}

#[test]
fn a_drain_replaces_instances_within_the_cluster_at_their_pace_and_without_a_gap() {
    let mut world = serving("command: [a], replicas: 4, maxSurge: 1, requests: { cpu: 1 }");
    assert_eq!(world.one(drain("cloud/n1", Keep)), Ok(Applied::Changed));
    assert_eq!(world.one(drain("cloud/n1", Keep)), Ok(Applied::Unchanged));
    assert_eq!(
        world.kb.clusters().node_orders(&name("cloud")),
        [("n1".to_owned(), NodeOrder::Drain)].into()
    );
    for _ in 0..30 {
        world.step();
        assert_eq!(world.backends(A).len(), 4);
        assert!(world.running("cloud") <= 5);
    }
    assert_eq!(world.places(A), ["cloud/n2"; 4]);

    // The drained node adds no room, until it is used again.
    let scale = |replicas| Command::Scale {
        service: service(A),
        replicas,
    };
    world.one(scale(5)).unwrap();
    world.run(3);
    assert!(world.places(A)[4].starts_with("fog/"));
    assert_eq!(world.one(undrain("cloud/n1")), Ok(Applied::Changed));
    world.one(scale(6)).unwrap();
    world.run(3);
    assert_eq!(world.places(A)[5], "cloud/n1");
}

#[test]
fn an_instance_without_room_in_its_cluster_leaves_it_and_one_that_fits_nowhere_stays() {
    for fields in [
        "requests: { cpu: 3 }",
        "requests: { cpu: 3 }, pinned: true",
        "requests: { cpu: 1 }, spread: node",
    ] {
        let fields = format!("command: [a], replicas: 2, {fields}");
        let mut world = serving(&format!("{fields}, constraints: {{ cluster: cloud }}"));
        world.one(drain("cloud/n1", Keep)).unwrap();
        world.run(20);
        assert_eq!(world.places(A), ["cloud/n1", "cloud/n2"], "{fields}");
        let status = status(&world);
        assert!(
            status.starts_with("its node is drained, and it fits nowhere else (cloud: "),
            "{status}"
        );
        deploy(&mut world, &fields);
        assert_eq!(world.places(A), ["fog/n1", "cloud/n2"], "{fields}");
    }
}

#[test]
fn services_that_must_be_near_each_other_leave_a_cluster_s_last_node_together() {
    let mut world = on_workers();
    let goal = SHOP.replace(
        "{ from: front, to: stock, rate: 200 }",
        "{ from: front, to: stock, rate: 200, maxLatency: 1ms }",
    );
    world.deploy(&goal);
    for node in ["cloud/n1", "cloud/n2"] {
        world.one(drain(node, Keep)).unwrap();
    }
    world.run(40);
    for service in ["front", "stock", "store"] {
        assert_eq!(world.backends(&format!("default/shop/{service}")), ["fog"]);
    }
}

#[test]
fn single_writers_that_stop_first_do_not_count_on_the_same_room() {
    let mut world = on_workers();
    world.machine("cloud/n1").report.cpu_milli = 8_000;
    world.machine("cloud/n2").alive = false;
    world.step();
    let writer = single("command: [a], writers: one, requests: { cpu: 3 }");
    for name in ["name: one", "name: two"] {
        world.apply(&writer.replace("name: app", name)).unwrap();
    }
    world.settle();
    world.machine("cloud/n2").alive = true;
    world.step();
    world.one(drain("cloud/n1", Keep)).unwrap();
    world
        .agent("cloud")
        .lingers
        .insert("default/one/a".to_owned());
    world.run(10);
    world.agent("cloud").lingers.clear();
    world.settle();
    assert_eq!(world.places("default/one/a"), ["cloud/n2"]);
    assert_eq!(world.places("default/two/a"), ["fog/n1"]);
    let targets = world
        .kb
        .bindings()
        .migrations()
        .values()
        .map(|it| it.to.as_str());
    assert_eq!(targets.collect::<Vec<_>>(), ["cloud", "fog"]);
}

#[test]
fn an_instance_that_does_not_serve_leaves_at_once_and_bars_no_cluster() {
    for (cpu, place) in [("1", "cloud/n2"), ("3", "fog/n1")] {
        let mut world = on_workers();
        world.agent("cloud").loads.insert(A.to_owned());
        deploy(
            &mut world,
            &format!("command: [a], replicas: 2, requests: {{ cpu: {cpu} }}"),
        );
        world.one(drain("cloud/n1", Keep)).unwrap();
        world.run(3);
        assert_eq!(world.places(A), [place, "cloud/n2"]);
        assert!(
            world.kb.applications().services()[&service(A)]
                .refused_by
                .is_empty()
        );
    }
}

#[test]
fn a_job_runs_to_its_end_on_a_drained_node() {
    let mut world = on_workers();
    world
        .apply(&single("command: [exit, 0], restart: never"))
        .unwrap();
    world.run(2);
    let place = world.places(A).remove(0);
    world.one(drain(&place, Keep)).unwrap();
    world.settle();
    assert_eq!(
        world
            .kb
            .applications()
            .completion(&slot(SLOT))
            .unwrap()
            .exit_code,
        Some(0)
    );
    assert!(world.kb.bindings().is_empty() && world.kb.bindings().migrations().is_empty());
}

#[test]
fn a_slot_stays_and_restarts_with_its_volume_until_that_is_abandoned() {
    let mut world = serving(DB);
    list(&mut world, &["n1"]);
    for node in ["cloud/n1", "cloud/n2"] {
        world.one(drain(node, Keep)).unwrap();
    }
    let first = world.live(&slot(SLOT)).0;
    world.restart(A);
    world.run(30);
    assert_ne!(world.live(&slot(SLOT)).0, first);
    assert_eq!(
        (world.places(A), world.backends(A).len()),
        (vec!["cloud/n1".to_owned()], 1)
    );
    assert!(status(&world).starts_with("it stays with its volume data on node cloud/n1"));
    world.one(undrain("cloud/n2")).unwrap();
    world.run(10);
    assert_eq!(world.places(A), ["cloud/n1"]);
    let refusal = world.refusal(remove("cloud/n1", Keep)).to_string();
    assert!(
        refusal.contains("it has volumes (data of default/app/a#0)"),
        "{refusal}"
    );

    world.one(drain("cloud/n1", Abandon)).unwrap();
    while world
        .kb
        .bindings()
        .live(&slot(SLOT))
        .is_none_or(|(_, it)| !it.node.is_empty())
    {
        world.step();
        list(&mut world, &["n1"]);
    }
    let orders = assignment::project(&world.kb, &name("cloud"));
    let Want::Run(run) = &orders[0].want else {
        panic!("{orders:?}");
    };
    assert_eq!((&run.volume_node, run.existing_volumes.len()), (&None, 0));
    world.settle();
    list(&mut world, &["n1", "n2"]);
    assert_eq!(
        copies(&world),
        [("n1", VolumeState::Abandoned), ("n2", VolumeState::Current)]
    );
    world.one(remove("cloud/n1", Keep)).unwrap();
    world.run(2);
    assert_eq!(copies(&world), [("n2", VolumeState::Current)]);
}

#[test]
fn an_instance_that_waits_for_its_node_gets_new_volumes_once_the_data_is_abandoned() {
    let mut world = serving(DB);
    list(&mut world, &["n1"]);
    let restart = Command::Restart {
        service: service(A),
    };
    world.one(restart).unwrap();
    let is_unplaced = |world: &World| {
        let mut bindings = world.kb.bindings().values().flat_map(|it| it.values());
        bindings.any(|it| it.node.is_empty())
    };
    let has_waited = (0..30).any(|_| {
        world.step();
        is_unplaced(&world)
    });
    assert!(has_waited);
    let awaited = |world: &World| {
        let orders = assignment::project(&world.kb, &name("cloud"));
        let nodes = orders.into_iter().filter_map(|it| match it.want {
            Want::Run(run) => Some(run.volume_node),
            Want::Stop => None,
        });
        nodes.collect::<Vec<_>>()
    };
    assert_eq!(awaited(&world), [Some("n1".to_owned())]);
    world.one(drain("cloud/n1", Abandon)).unwrap();
    assert_eq!(awaited(&world), [None]);
}

#[test]
fn undraining_takes_back_the_permission_to_leave_data() {
    let mut world = serving(DB);
    world.entry(vec![drain("cloud/n1", Abandon), undrain("cloud/n1")]);
    world.run(10);
    assert_eq!(copies(&world), [("n1", VolumeState::Current)]);
}

#[test]
fn a_removed_node_is_revoked_and_forgotten_and_its_name_is_free() {
    let mut world = serving("command: [a], requests: { cpu: 1 }");
    let refusal = world.refusal(remove("cloud/n1", Keep)).to_string();
    assert!(
        refusal.starts_with("node cloud/n1: it runs default/app/a#0"),
        "{refusal}"
    );
    world.one(drain("cloud/n1", Keep)).unwrap();
    world.settle();
    let machine = world.machine("cloud/n1").clone();
    let number = world.kb.clusters()[&name("cloud")].nodes["n1"].number;
    world.one(remove("cloud/n1", Keep)).unwrap();
    assert!(world.kb.access().security().holders.contains_key(REVOKED));
    assert_eq!(
        world.kb.clusters().node_orders(&name("cloud"))["n1"],
        NodeOrder::Remove
    );
    assert_eq!(world.one(remove("cloud/n1", Keep)), Ok(Applied::Unchanged));
    assert!(
        world
            .refusal(undrain("cloud/n1"))
            .to_string()
            .contains("join-string")
    );
    world.step();
    assert!(world.kb.clusters().node_orders(&name("cloud")).is_empty());
    assert!(matches!(
        world.refusal(drain("cloud/n1", Keep)),
        Refusal::UnknownNode(_)
    ));

    world
        .agent("cloud")
        .cluster
        .nodes
        .insert("n1".to_owned(), machine);
    world.step();
    assert!(world.kb.clusters()[&name("cloud")].nodes["n1"].number > number);
    assert!(
        world
            .kb
            .clusters()
            .node_drain(&name("cloud"), "n1")
            .is_none()
    );
}

#[test]
fn a_dead_host_is_forgotten_only_once_its_single_writer_is_fenced() {
    let mut world = serving(&format!("{DB}, writers: one"));
    let dead = world.machine("cloud/n1");
    (dead.alive, dead.report.host) = (false, control_model::host::HostFacts::default());
    world.agent("cloud").lingers.insert(A.to_owned());
    world.step();
    assert!(status(&world).starts_with("it waits for its volume data on node cloud/n1"));
    world.one(remove("cloud/n1", Abandon)).unwrap();
    // The lease, a tenth of it and the grace.
    for _ in 0..15 {
        world.step();
        assert_eq!(
            world.kb.clusters().node_orders(&name("cloud"))["n1"],
            NodeOrder::Drain
        );
        assert_eq!(world.places(A), [""; 0]);
    }
    world.run(2);
    world.agent("cloud").lingers.clear();
    world.settle();
    assert!(world.kb.access().security().holders.contains_key(REVOKED));
    assert_eq!(world.places(A), ["cloud/n2"]);
    assert_eq!(copies(&world), [("n2", VolumeState::Current)]);
}

#[test]
fn nodes_that_have_not_joined_are_refused_with_the_way_out() {
    let mut world = World::newest();
    world.host("fog/n1").managed_by = Some(ManagedBy::Agent);
    world.step();
    for (command, way_out) in [
        (drain("cloud/n1", Keep), "kubectl drain n1"),
        (remove("cloud/n1", Abandon), "kubectl delete node n1"),
        (remove("fog/n1", Abandon), "driver.local.nodes"),
        (drain("fog/n9", Keep), "no node fog/n9"),
        (drain("far/n1", Keep), "no cluster far"),
    ] {
        let refusal = world.refusal(command).to_string();
        assert!(refusal.contains(way_out), "{refusal}");
    }
    world.one(drain("fog/n1", Keep)).unwrap();
    world.register("fog");
    assert!(world.kb.clusters().node_drain(&name("fog"), "n1").is_some());
}

#[test]
fn an_instance_that_its_agent_moves_to_another_node_takes_its_room_along() {
    let mut world = serving("command: [a], requests: { cpu: 3 }");
    let id = slot(SLOT).at(world.live(&slot(SLOT)).0);
    world.machine("cloud/n1").alive = false;
    world.run(2);
    world.agent("cloud").cluster.kill(&id);
    world.run(20);
    assert_eq!(world.live(&slot(SLOT)).0, id.epoch);
    assert_eq!(world.places(A), ["cloud/n2"]);
    let grounds = capture(&world.kb, world.now_ms);
    assert_eq!(grounds.clusters[&name("cloud")].freest.cpu_milli, 1_000);
}
