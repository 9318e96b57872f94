use k8s_openapi::{api::core::v1::Namespace, jiff::Timestamp};
use serde_json::{Value, from_value, json};
use weft_agent_driver::NodePods;

use super::*;
use crate::{
    api::node_marks::TAINT,
    manifest::{MANAGED_BY, PART_OF, UNATTACHABLE},
};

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

fn of_goal(mut pod: Value) -> Value {
    pod["metadata"]["labels"] = json!({ NAME: "front", PART_OF: "web", MANAGED_BY: "weft" });
    pod["metadata"]["annotations"] = json!({ "weft.dev/node-selector": "{}" });
    pod
}

#[test]
fn a_ready_pod_keeps_its_empty_dir_on_disk() {
    let with_scratch = |medium: &str| {
        let mut pod = rebooted("a");
        pod["spec"]["volumes"] = json!([{ "name": "v", "emptyDir": { "medium": medium } }]);
        pod
    };
    assert!(evicted(&[with_scratch("")]).is_empty());
    assert_eq!(evicted(&[with_scratch("Memory")]), ["a"]);
    assert_eq!(evicted(&[unready(with_scratch(""))]), ["a"]);
    let restarts = "/status/containerStatuses/0/restartCount";
    for (count, deleted) in [(0, 1), (1, 0)] {
        let own = with(of_goal(with_scratch("")), restarts, json!(count));
        assert_eq!(get(&Op::Delete, &[own, netmanager()], &[]).len(), deleted);
    }
}

/// The writes for n1 with their delays. `traits` names its marks and its state. It has a NetManager if that is `connected`.
fn marked(traits: &str, pod: &Value) -> String {
    let has = |it: &str| traits.contains(it);
    let labels = [
        (has("label"), UNATTACHABLE),
        (!has("left out"), "weft"),
        (has("karpenter"), "karpenter.sh/nodepool"),
    ];
    let labels = labels.into_iter().filter(|it| it.0);
    let labels: BTreeMap<_, _> = labels.map(|it| (it.1, "true")).collect();
    let taint = has("taint").then(|| json!({ "key": TAINT, "effect": "PreferNoSchedule" }));
    let ready = if has("unready") { "False" } else { "True" };
    let nodes = [
        json!({ "metadata": { "name": "n1", "labels": labels }, "spec": { "taints": Vec::from_iter(taint) },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] } }),
        json!({ "metadata": { "name": "n2" } }),
    ];
    let pod = Arc::new(PodFacts::of(&from_value(pod.clone()).unwrap()));
    let inventory = PodInventory {
        nodes: nodes
            .map(|it| NodeFacts::of(&from_value(it).unwrap()))
            .into(),
        node_selector: Arc::new([("weft".to_owned(), "true".to_owned())].into()),
        pods: [(String::new(), pod)].into(),
        ..PodInventory::default()
    };
    let attached = [("n1", has("connected")), ("n2", true)].map(|(name, is_current)| {
        let listed = NodePods {
            is_current,
            ..NodePods::default()
        };
        (name.to_owned(), listed)
    });
    let mut writes = Vec::new();
    inventory.mark_nodes(&attached.into(), "weft-system", &mut writes);
    let summaries = writes.iter().map(|it| {
        let verb = match it.op {
            Op::Mark(marks) => match (marks.has_label, marks.has_taint) {
                (true, true) => "both",
                (true, false) => "label",
                (false, true) => "taint",
                (false, false) => "clear",
            },
            _ => "delete",
        };
        format!("{verb} {}", it.delay.as_secs())
    });
    String::from_iter(summaries)
}

#[test]
fn a_mark_harms_no_running_pod_and_misleads_no_autoscaler() {
    let (other, running) = (pod("other", 0, 0), of_goal(pod("own", 0, 0)));
    let pending = with(running.clone(), "/status/phase", json!("Pending"));
    let job = with(pending.clone(), "/spec/restartPolicy", json!("Never"));
    let waiting_job = with(job.clone(), "/spec/nodeName", json!(""));
    let forwarder = with(running.clone(), "/metadata/labels", json!({}));
    for (traits, pod, wanted) in [
        ("connected", &netmanager(), ""),
        ("connected", &unready(netmanager()), "taint 5"),
        ("connected, label, taint", &netmanager(), "clear 0"),
        ("", &running, "taint 5"),
        ("taint", &running, ""),
        ("taint", &pending, "delete 30"),
        ("taint", &job, ""),
        // A new node.
        ("unready", &other, ""),
        ("karpenter", &other, ""),
        ("unready", &waiting_job, "label 0"),
        ("label", &waiting_job, "taint 45"),
        ("taint", &waiting_job, ""),
        // The labels of release 0.5.
        ("label", &running, "clear 0"),
        ("label, unready", &other, "clear 0"),
        ("left out, unready", &other, "label 0"),
        ("left out, taint", &other, "label 0"),
        ("left out, label", &other, ""),
        ("left out, label", &pending, "delete 30"),
        ("left out, label", &running, "clear 0"),
        ("left out", &running, "taint 5"),
        ("left out", &forwarder, "taint 5"),
    ] {
        assert_eq!(marked(traits, pod), wanted, "{traits}: {pod}");
    }
}
