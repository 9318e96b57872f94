use k8s_openapi::{api::core::v1::Namespace, jiff::Timestamp};
use serde_json::{Value, from_value, json};
use weft_agent_driver::NodePods;

use super::*;

/// The namespace was annotated at this time, and the NetManager became ready at that.
const ANNOTATED: i64 = 1_000;
const READY: i64 = 5_000;

fn time(seconds: i64) -> String {
    Timestamp::from_second(seconds).unwrap().to_string()
}

/// A ready pod on n1, admitted and started at these times.
fn pod(name: &str, admitted: i64, started: i64) -> Value {
    json!({
        "metadata": { "name": name, "namespace": "shop", "uid": name, "ownerReferences": [
            { "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true },
        ]},
        "spec": { "nodeName": "n1", "restartPolicy": "Always", "containers": [{ "name": "c" }] },
        "status": {
            "phase": "Running", "startTime": time(admitted),
            "conditions": [{ "type": "Ready", "status": "True", "lastTransitionTime": time(started) }],
            "containerStatuses": [{ "name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
                "state": { "running": { "startedAt": time(started) } } }],
        },
    })
}

/// A pod older than the annotation, whose node was rebooted.
fn rebooted(name: &str) -> Value {
    pod(name, ANNOTATED - 500, READY - 5)
}

fn netmanager() -> Value {
    let mut pod = pod("netmanager", 0, READY);
    pod["metadata"]["namespace"] = json!("weft-system");
    pod["metadata"]["labels"] = json!({ NAME: NETMANAGER });
    pod
}

fn with(mut pod: Value, pointer: &str, value: Value) -> Value {
    *pod.pointer_mut(pointer).unwrap() = value;
    pod
}

fn unready(pod: Value) -> Value {
    with(pod, "/status/conditions/0/status", json!("False"))
}

/// The names of the pods that get `op`, where no pod is attached.
fn get(op: &Op, pods: &[Value], evictable: &[&str]) -> Vec<String> {
    let namespace: Namespace = from_value(json!({ "metadata": {
        "name": "shop", "annotations": { "weft.dev/attach": "true" },
        "managedFields": [
            { "time": time(READY * 2), "fieldsV1": { "f:metadata": { "f:labels": {} } } },
            { "time": time(ANNOTATED), "fieldsV1": { "f:metadata": { "f:annotations": { "f:weft.dev/attach": {} } } } },
        ],
    }}))
    .unwrap();
    let mut inventory = PodInventory::default();
    inventory
        .namespaces
        .extend([annotations::namespace(&namespace)]);
    for pod in pods {
        let facts = PodFacts::of(&from_value(pod.clone()).unwrap());
        inventory
            .pods
            .insert(facts.object.uid.clone(), Arc::new(facts));
    }
    let listed = NodePods {
        is_current: true,
        ..NodePods::default()
    };
    inventory.open.names = evictable.iter().map(|&it| it.to_owned()).collect();
    let mut writes = Vec::new();
    inventory.review(
        &[("n1".to_owned(), listed)].into(),
        "weft-system",
        &mut writes,
    );
    assert!(writes.iter().all(|it| it.delay == SETTLE));
    writes.retain(|it| it.op == *op);
    writes.into_iter().map(|it| it.object.name).collect()
}

fn evicted(pods: &[Value]) -> Vec<String> {
    get(&Op::Evict, &[pods, &[netmanager()]].concat(), &["shop"])
}

#[test]
fn a_pod_that_started_before_its_node_had_weft_is_evicted_and_its_successor_never() {
    assert_eq!(evicted(&[rebooted("a")]), ["a"]);
    // A new node, and a slow pull.
    assert_eq!(evicted(&[pod("a", READY - 5, READY + 100)]), ["a"]);
    assert!(evicted(&[pod("a", READY + 15, READY + 16)]).is_empty());
}

#[test]
fn an_annotation_evicts_only_pods_that_raced_with_it() {
    assert!(evicted(&[pod("a", ANNOTATED - 9, ANNOTATED - 8)]).is_empty());
    let old = with(
        pod("netmanager", 0, 1),
        "/metadata",
        netmanager()["metadata"].take(),
    );
    for (start, count) in [(ANNOTATED + 1, 1), (ANNOTATED + 15, 0)] {
        let pods = [pod("a", start, start), old.clone()];
        assert_eq!(get(&Op::Evict, &pods, &["shop"]).len(), count, "{start}");
    }
}

#[test]
fn the_default_spares_an_older_pod_whose_containers_restarted() {
    let shop: Namespace = from_value(json!({ "metadata": { "name": "shop" } })).unwrap();
    let (name, mut facts) = annotations::namespace(&shop);
    (facts.annotated_at, facts.is_by_default) = (Some(ANNOTATED), true);
    let mut inventory = PodInventory::default();
    inventory.namespaces.insert(name, facts);
    for (admitted, is_due) in [(ANNOTATED - 500, false), (ANNOTATED + 1, true)] {
        let facts = PodFacts::of(&from_value(pod("a", admitted, READY)).unwrap());
        assert_eq!(inventory.was_too_early(&facts, 0), is_due, "{admitted}");
    }
}

#[test]
fn a_pod_without_a_successor_stays() {
    for (pointer, value) in [
        ("/metadata/ownerReferences", json!([])),
        ("/metadata/ownerReferences/0/kind", json!("Node")),
        ("/spec/restartPolicy", json!("Never")),
    ] {
        assert!(
            evicted(&[with(rebooted("a"), pointer, value)]).is_empty(),
            "{pointer}"
        );
    }
}

#[test]
fn nothing_is_replaced_where_the_successor_would_fare_no_better() {
    let mut own = rebooted("own");
    own["metadata"]["labels"] = json!({ NAME: "web", "app.kubernetes.io/part-of": "site", "app.kubernetes.io/managed-by": "weft" });
    let pods = [rebooted("a"), own.clone(), unready(netmanager())];
    assert!(get(&Op::Evict, &pods, &["shop"]).is_empty());
    assert!(get(&Op::Delete, &pods, &["shop"]).is_empty());
    let mut job = own.clone();
    job["spec"]["restartPolicy"] = json!("Never");
    assert!(get(&Op::Delete, &[job, netmanager()], &[]).is_empty());
    assert_eq!(get(&Op::Delete, &[own, netmanager()], &[]), ["own"]);
    assert!(get(&Op::Evict, &[rebooted("a"), netmanager()], &[]).is_empty());
    let namesake = with(netmanager(), "/metadata/namespace", json!("default"));
    assert!(get(&Op::Evict, &[rebooted("a"), namesake], &["shop"]).is_empty());
}

#[test]
fn a_controller_loses_one_pod_at_a_time_and_unready_ones_first() {
    assert_eq!(evicted(&[rebooted("a"), rebooted("b")]), ["a"]);
    assert_eq!(evicted(&[rebooted("a"), unready(rebooted("b"))]), ["b"]);
    let successor = pod("c", READY + 15, READY + 16);
    assert!(evicted(&[rebooted("b"), unready(successor.clone())]).is_empty());
    assert_eq!(evicted(&[rebooted("b"), successor]), ["b"]);
    let other = with(rebooted("b"), "/metadata/ownerReferences/0/uid", json!("s"));
    assert_eq!(evicted(&[rebooted("a"), other]), ["a", "b"]);
}

#[test]
fn a_node_that_cannot_attach_is_labelled_as_soon_as_that_harms_no_pod() {
    use crate::manifest::{MANAGED_BY, PART_OF, UNATTACHABLE};
    let mut running = pod("own", 0, 0);
    running["metadata"]["labels"] = json!({ NAME: "front", PART_OF: "web", MANAGED_BY: "weft" });
    running["metadata"]["annotations"] = json!({ "weft.dev/node-selector": "{}" });
    let pending = with(running.clone(), "/status/phase", json!("Pending"));
    let job = with(pending.clone(), "/spec/restartPolicy", json!("Never"));
    for (label, is_current, ready, pod, wanted) in [
        ("a", true, "True", netmanager(), ""),
        ("a", true, "True", unready(netmanager()), "label 0"),
        ("a", false, "False", pod("other", 0, 0), "label 0"),
        ("a", false, "True", pending.clone(), "label 0"),
        ("a", false, "True", running.clone(), "label 30"),
        ("a", false, "Unknown", running.clone(), ""),
        ("a", false, "True", job.clone(), "label 30"),
        (
            "a",
            false,
            "True",
            with(job.clone(), "/status/phase", json!("Running")),
            "",
        ),
        (UNATTACHABLE, false, "True", pending, "delete 15"),
        (UNATTACHABLE, false, "True", running, ""),
        (UNATTACHABLE, false, "True", job, ""),
        (UNATTACHABLE, true, "True", netmanager(), "unlabel 0"),
    ] {
        let node = json!({ "metadata": { "name": "n1", "labels": { label: "true" } }, "status": { "conditions": [{ "type": "Ready", "status": ready }] } });
        let inventory = PodInventory {
            nodes: vec![NodeFacts::of(&from_value(node).unwrap())],
            pods: [(
                String::new(),
                Arc::new(PodFacts::of(&from_value(pod.clone()).unwrap())),
            )]
            .into(),
            ..PodInventory::default()
        };
        assert!(inventory.pods.values().all(|it| it.mistake.is_none()));
        let (listed, mut writes) = (
            NodePods {
                is_current,
                ..NodePods::default()
            },
            Vec::new(),
        );
        inventory.label_nodes(
            &[("n1".to_owned(), listed)].into(),
            "weft-system",
            &mut writes,
        );
        let said = writes.iter().map(|it| {
            let verb = match &it.op {
                Op::Metadata(patch) if patch["labels"][UNATTACHABLE].is_null() => "unlabel",
                Op::Metadata(_) => "label",
                _ => "delete",
            };
            format!("{verb} {}", it.delay.as_secs())
        });
        assert_eq!(
            String::from_iter(said),
            wanted,
            "{label} {is_current} {ready} {pod}"
        );
    }
}
