use kube::runtime::watcher::Event;
use serde_json::json;

use super::*;
use crate::{
    cluster::observed::{node, pod},
    manifest::{MANAGED_BY, NAME, PART_OF},
};

#[test]
fn a_node_has_what_the_pods_of_others_leave_and_a_cordoned_one_what_it_runs() {
    let (mut nodes, mut pods) = (Mirror::default(), Mirror::default());
    for (name, cordoned) in [("n1", false), ("n2", true)] {
        let object: Node = serde_json::from_value(json!({
            "metadata": { "name": name }, "spec": { "unschedulable": cordoned },
            "status": { "allocatable": { "cpu": "2", "memory": "4Gi", "pods": "110" } },
        }))
        .unwrap();
        nodes.take(Event::Apply(object), node);
    }
    for (at, name, labels) in [
        ("n1", "a", json!({})),
        (
            "n1",
            "b",
            json!({ NAME: "front", PART_OF: "web", MANAGED_BY: "weft" }),
        ),
        ("n2", "c", json!({})),
        (
            "n2",
            "d",
            json!({ NAME: "front", PART_OF: "web", MANAGED_BY: "weft" }),
        ),
    ] {
        let resources = json!({ "requests": { "cpu": "500m", "memory": "1Gi" } });
        let object: Pod = serde_json::from_value(json!({
            "metadata": { "name": name, "namespace": "shop", "uid": name, "labels": labels },
            "spec": { "nodeName": at, "containers": [{ "name": "front", "resources": resources }] },
        }))
        .unwrap();
        pods.take(Event::Apply(object), pod);
    }
    let capacity = capacity(&nodes, &pods);
    let cpu = ["n1", "n2"].map(|name| capacity[name].cpu.as_milli());
    assert_eq!(cpu, [1500, 500]);
    assert_eq!(capacity["n1"].memory.get(), 3 << 30);
}

#[test]
fn a_taint_that_repels_pods_leaves_no_room_beside_an_untainted_node() {
    for (key, effect, milli) in [
        ("node-role.kubernetes.io/control-plane", "NoSchedule", 0),
        ("dedicated", "NoExecute", 0),
        ("dedicated", "PreferNoSchedule", 2_000),
        (GPU, "NoSchedule", 2_000),
    ] {
        let object: Node = serde_json::from_value(json!({
            "metadata": { "name": "n1" }, "spec": { "taints": [{ "key": key, "effect": effect }] },
            "status": { "allocatable": { "cpu": "2" } },
        }))
        .unwrap();
        let mut nodes = Mirror::default();
        nodes.take(Event::Apply(object), node);
        let alone = capacity(&nodes, &Mirror::default())["n1"];
        assert_eq!(alone.cpu.as_milli(), 2_000, "{key}:{effect}");
        nodes.take(Event::Apply(Node::default()), node);
        let room = capacity(&nodes, &Mirror::default())["n1"];
        assert_eq!(room.cpu.as_milli(), milli, "{key}:{effect}");
    }
}

#[test]
fn a_pod_takes_what_the_scheduler_counts() {
    let cpu = |name: &str, milli: u32| json!({ "name": name, "resources": { "requests": { "cpu": format!("{milli}m") } } });
    let mut sidecar = cpu("sidecar", 200);
    sidecar["restartPolicy"] = json!("Always");
    for (field, value, milli) in [
        ("initContainers", json!([sidecar]), 300),
        ("initContainers", json!([cpu("first", 500), sidecar]), 500),
        ("initContainers", json!([sidecar, cpu("first", 500)]), 700),
        ("overhead", json!({ "cpu": "50m" }), 150),
        ("resources", json!({ "requests": { "cpu": "1" } }), 1_000),
        ("resources", json!({ "requests": { "memory": "1Gi" } }), 100),
    ] {
        let pod = json!({ "metadata": { "labels": { NAME: "front" } }, "spec": { "containers": [cpu("front", 100)], field: value } });
        let usage = PodUsage::of(&serde_json::from_value(pod).unwrap());
        assert_eq!(
            [usage.total, usage.booked].map(|it| it.cpu_milli),
            [milli, 100],
            "{value}"
        );
    }
}
