use serde_json::json;

use super::*;
use crate::manifest::{MANAGED_BY, NAME, PART_OF};

fn seen(value: serde_json::Value) -> CachedPod {
    let object: Pod = serde_json::from_value(value).unwrap();
    pod(&object).1
}

fn own(status: serde_json::Value) -> (State, String) {
    let seen = seen(json!({
        "metadata": {
            "name": "p", "namespace": "shop", "uid": "u",
            "labels": { NAME: "front", PART_OF: "web", MANAGED_BY: "weft" },
            "annotations": { INSTANCE: "1@7", VERSION: "v" },
            "ownerReferences": [{ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "x" }],
        },
        "spec": { "nodeName": "n1", "containers": [{ "name": "front" }] },
        "status": status,
    }));
    let (service, pod) = seen.own.unwrap();
    assert_eq!(service.to_string(), "shop/web/front");
    assert_eq!(
        (pod.instance, pod.replica_set.as_deref()),
        (Some((1, 7)), Some("r"))
    );
    (pod.state, pod.reason)
}

#[test]
fn a_pod_stands_as_its_container_does() {
    let container = |state: serde_json::Value| {
        json!({ "containerStatuses": [{
            "name": "front", "image": "i", "imageID": "", "ready": false, "restartCount": 2, "state": state,
            "lastState": { "terminated": { "exitCode": 137, "reason": "OOMKilled" } },
        }]})
    };
    let waiting =
        |reason: &str| container(json!({ "waiting": { "reason": reason, "message": "m" } }));
    let unscheduled = json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "message": "no room" }] });
    for (status, state, reason) in [
        (
            json!({ "conditions": [{ "type": "Ready", "status": "True" }] }),
            State::Serving,
            "",
        ),
        (unscheduled, State::Starting, "no room"),
        (
            json!({ "containerStatuses": [{ "name": "front", "image": "i", "imageID": "", "ready": true, "restartCount": 0 }]}),
            State::Starting,
            POD_UNREADY,
        ),
        (waiting("ContainerCreating"), State::Starting, "m"),
        (
            waiting("ImagePullBackOff"),
            State::Refused,
            "ImagePullBackOff: m",
        ),
        (
            waiting("CrashLoopBackOff"),
            State::Restarting,
            "out of memory (limits.memory)",
        ),
        (
            container(json!({ "running": {} })),
            State::Starting,
            "it is not ready yet",
        ),
        (
            container(json!({ "terminated": { "exitCode": 3 } })),
            State::Restarting,
            "it ended with exit code 3",
        ),
    ] {
        assert_eq!(own(status.clone()), (state, reason.to_owned()), "{status}");
    }
}

#[test]
fn a_refusal_of_pods_is_bounded_and_about_the_current_generation() {
    let read = |observed: i64, message: &str| {
        let object: Deployment = serde_json::from_value(json!({
            "metadata": { "generation": 2 },
            "status": { "observedGeneration": observed, "conditions": [
                { "type": "Progressing", "status": "True", "message": "created" },
                { "type": "ReplicaFailure", "status": "True", "message": message },
            ]},
        }))
        .unwrap();
        deployment(&object).1.refusal
    };
    let quota = "failed quota: team: must specify limits.cpu for: web";
    assert_eq!(read(2, quota).as_deref(), Some(quota));
    assert_eq!(read(1, quota), None);
    assert_eq!(read(2, &"€".repeat(1_000)), Some("€".repeat(341)));
}

#[test]
fn a_new_list_takes_the_place_of_all_that_was_known() {
    let object = |name: &str| Node {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        ..Node::default()
    };
    let mut nodes = Mirror::default();
    nodes.take(Event::Apply(object("old")), node);
    for event in [Event::Init, Event::InitApply(object("new"))] {
        nodes.take(event, node);
        assert_eq!(nodes.known.keys().collect::<Vec<_>>(), ["old"]);
    }
    assert!(!nodes.is_complete);
    nodes.take(Event::InitDone, node);
    assert_eq!(nodes.known.keys().collect::<Vec<_>>(), ["new"]);
    assert!(nodes.is_complete);
}

#[test]
fn an_exit_counts_once_from_the_crash_to_the_next_start() {
    let ended = json!({ "terminated": { "exitCode": 3, "finishedAt": "1970-01-01T00:01:00Z" } });
    for (count, state, last) in [
        (0, &ended, &json!({})),
        (0, &json!({ "waiting": {} }), &ended),
        (1, &json!({ "running": {} }), &ended),
    ] {
        let pod = json!({ "metadata": { "labels": { NAME: "web" } }, "status": { "containerStatuses": [
            { "name": "web", "restartCount": count, "state": state, "lastState": last }] } });
        let reason = "it ended with exit code 3".to_owned();
        assert_eq!(
            exits(&serde_json::from_value(pod).unwrap()),
            Some((
                1,
                LastExit {
                    at_ms: 60_000,
                    reason
                }
            ))
        );
    }
}
