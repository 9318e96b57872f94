//! Placement gives a slot only the cluster of its volumes, and places the others around it.

use control_model::volume::{VolumeId, VolumeReport};

use super::*;

const DB: &str = "default/bank/db";
const WEB: &str = "default/bank/web";

fn goal(replicas: u32, link: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: bank }}
spec:
  services:
    - {{ name: web, command: [web], requests: {{ cpu: 500m }} }}
    - {{ name: db, command: [db], replicas: {replicas}, requests: {{ cpu: 500m }}, volumes: [{{ name: data, mountPath: /data }}] }}
  links: [{{ from: web, to: db, {link} }}]
  weights: {{ cost: 1 }}
"
    )
}

/// The agent of `cluster` finds the data of one slot.
fn find_data(world: &mut World, cluster: &str, instance: u32) {
    let id = VolumeId::of(&service(DB).slot(instance), &name("data"));
    let volumes = vec![VolumeReport::new(id, 4096)];
    world.report_volumes(cluster, volumes);
}

#[test]
fn each_slot_starts_where_its_own_data_is() {
    let mut world = World::newest();
    find_data(&mut world, "edge", 0);
    find_data(&mut world, "fog", 2);
    world.deploy(&goal(3, "rate: 1"));
    assert_eq!(world.backends(DB), ["edge", "cloud", "fog"]);
    let moved = request_move(&world.kb, &service(DB).slot(0), &name("fog"), world.now_ms);
    let refusal = moved.unwrap_err().to_string();
    assert!(refusal.contains("volume data is in edge"), "{refusal}");
}

#[test]
fn a_caller_with_a_limit_starts_near_the_data() {
    let mut world = World::newest();
    find_data(&mut world, "edge", 0);
    world.deploy(&goal(1, "maxLatency: 5ms"));
    assert_eq!(world.backends(DB), ["edge"]);
    assert_eq!(world.backends(WEB), ["edge"]);
}

#[test]
fn a_slot_waits_for_the_cluster_of_its_data_and_says_so() {
    let mut world = World::newest();
    find_data(&mut world, "edge", 0);
    world.lose("edge");
    world.deploy(&goal(1, "maxLatency: 5ms"));
    assert_eq!(world.backends(WEB), ["cloud"]);
    let waiting = explain::explain(&world.kb, &service(DB), world.now_ms).remove(0);
    assert_eq!(waiting.bound, None);
    let reason = refused(&waiting.now[&name("cloud")]);
    assert!(reason.contains("volume data is in edge"), "{reason}");
    world.register("edge");
    world.settle();
    assert_eq!(world.backends(DB), ["edge"]);
    assert_eq!(world.backends(WEB), ["edge"]);
}

#[test]
fn a_drain_leaves_the_data_and_moves_the_rest_as_far_as_the_limit_allows() {
    let mut world = World::newest();
    find_data(&mut world, "edge", 0);
    world.drain("fog");
    world.deploy(&goal(1, "maxLatency: 20ms"));
    assert_eq!(world.backends(WEB), ["edge"]);
    let cluster = name("fog");
    world.one(Command::UndrainCluster { cluster }).unwrap();
    world.drain("edge");
    world.settle();
    assert_eq!(world.backends(DB), ["edge"]);
    // The cloud is cheaper, but 40 ms from the data.
    assert_eq!(world.backends(WEB), ["fog"]);
}
