use std::sync::Mutex;

use control_model::{
    assignment::Run,
    mover::{Mover, Role, TransferLimits},
};
use serde_json::{Value, from_value, json};

use super::*;
use crate::{
    api::{dry_run, fake_api},
    informers::Informers,
    manifest::{
        Attach, INSTANCE, INSTANCES, Manifest, Profile,
        tests::{run, with_claim},
    },
};

const DENIAL: &str = "denied request: a label team is required";

fn service() -> ServiceName {
    "shop/web/front".parse().unwrap()
}

fn id(epoch: u64) -> InstanceId {
    service().slot(0).at(epoch)
}

fn manifest(run: &Run) -> Manifest {
    Manifest::of(&service(), run, &Attach::Chained, Profile::Standard).unwrap()
}

/// The Deployment, or the StatefulSet and the claim, that an earlier agent wrote for epoch 7.
fn objects(run: &Run) -> Vec<Value> {
    let manifest = manifest(run);
    let Some(slot) = manifest.slot() else {
        let mut deployment = manifest.deployment(&service(), 1);
        deployment["metadata"]["annotations"][INSTANCES] =
            json!(format!("0@7={}", manifest.version));
        // The API server's own spelling.
        deployment["spec"].as_object_mut().unwrap().remove("paused");
        deployment["spec"]["revisionHistoryLimit"] = json!(10);
        return vec![deployment];
    };
    let claim = slot.claims[0].object(&service(), 0);
    vec![manifest.slot_workload(&service(), slot, 1), claim]
}

/// The objects with a ready pod of epoch 7.
fn serving(run: &Run) -> Vec<Value> {
    let mut objects = objects(run);
    let name = objects[0]["metadata"]["name"].as_str().unwrap();
    let mut pod = dry_run::pod(
        &objects[0]["spec"]["template"],
        ("apps/v1", "ReplicaSet"),
        name,
    );
    for (key, value) in [
        ("name", &*format!("{name}-0")),
        ("namespace", "shop"),
        ("uid", "pod"),
    ] {
        pod["metadata"][key] = json!(value);
    }
    pod["metadata"]["annotations"][INSTANCE] = json!("0@7");
    pod["spec"]["nodeName"] = json!("n1");
    pod["status"] =
        json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
    objects.push(pod);
    objects
}

/// A new agent at an API server that has `objects`, and changes none.
struct Agent {
    worker: Worker,
    /// The requests that would change something, as method and path.
    writes: Arc<Mutex<Vec<String>>>,
}

impl Agent {
    /// Creations and updates of the resource `denied` fail with `message`.
    fn new(objects: &[Value], (denied, message): (&'static str, &'static str)) -> Self {
        let (writes, all) = (Arc::<Mutex<Vec<String>>>::default(), objects.to_vec());
        let noted = writes.clone();
        let client = fake_api::by_request(move |request| {
            let (method, uri) = (request.method(), request.uri());
            let is_at = |it: &&Value| {
                let (kind, name) = (
                    dry_run::kind_of(it).1,
                    it["metadata"]["name"].as_str().unwrap(),
                );
                uri.path()
                    .ends_with(&format!("{}s/{name}", kind.to_lowercase()))
            };
            let found = all.iter().find(is_at).map(Value::to_string);
            if method == "GET" && uri.path().ends_with("/pods") {
                let pods = Vec::from_iter(all.iter().filter(|it| it["kind"] == "Pod"));
                return (200, json!({ "metadata": {}, "items": pods }).to_string());
            } else if method == "GET" {
                return found.map_or((404, "not found".to_owned()), |it| (200, it));
            }
            if !uri.to_string().contains("dryRun") {
                noted
                    .lock()
                    .unwrap()
                    .push(format!("{method} {}", uri.path()));
            }
            match method != "DELETE" && uri.path().contains(denied) {
                true => (403, message.to_owned()),
                false if uri.path().contains("/secrets/") => (404, "not found".to_owned()),
                false => (200, found.unwrap_or(json!({ "metadata": {} }).to_string())),
            }
        });
        let config = from_value(json!({ "namespaces": ["shop"] })).unwrap();
        let mut worker = Informers::new(client, &config).worker;
        for object in objects.iter().cloned() {
            let change = match dry_run::kind_of(&object).1 {
                "Pod" => Change::Pod(Event::Apply(from_value(object).unwrap())),
                "Node" => Change::Node(Event::Apply(from_value(object).unwrap())),
                "Event" => Change::PodEvent(Event::Apply(from_value(object).unwrap())),
                "Deployment" => Change::Deployment(Event::Apply(from_value(object).unwrap())),
                "StatefulSet" => Change::Claimed(ClaimedChange::Set(Box::new(Event::Apply(
                    from_value(object).unwrap(),
                )))),
                _ => continue,
            };
            worker.take(Ok(change)).unwrap();
        }
        worker.adopt_instances();
        worker.adopt();
        Self { worker, writes }
    }

    /// Orders an instance, and returns its status after two rounds.
    async fn run(&mut self, epoch: u64, run: &Run) -> Status {
        let shared = self.worker.shared.clone();
        let manifest = shared.manifest(&id(epoch), run).unwrap();
        shared.orders().insert(id(epoch), Order::Run(manifest));
        self.worker.work().await;
        self.worker.work().await;
        shared.statuses.borrow()[&id(epoch)].clone()
    }

    fn has_written(&self, method: &str, resource: &str) -> bool {
        let writes = self.writes.lock().unwrap();
        writes
            .iter()
            .any(|it| it.starts_with(method) && it.contains(resource))
    }
}

fn updated(mut run: Run) -> Run {
    run.image = Some("localhost/front:2".to_owned());
    run
}

/// The order of the check in epoch 8.
fn check(mut successor: Run) -> Run {
    successor
        .env
        .insert("WEFT_EPOCH".to_owned(), "8".to_owned());
    let mover = Mover {
        transfer: 8,
        role: Role::Check,
        volumes: Vec::new(),
        secret: Default::default(),
        limits: TransferLimits::default(),
        uses_host: false,
        user: None,
        is_pod: false,
        group: None,
        successor: Some(Box::new(successor)),
    };
    Run {
        mover: Some(Box::new(mover)),
        ..Run::default()
    }
}

#[tokio::test]
async fn a_new_agent_writes_nothing_that_is_unchanged() {
    for run in [run(), with_claim()] {
        let mut agent = Agent::new(&serving(&run), ("/", DENIAL));
        let status = agent.run(7, &run).await;
        assert_eq!((status.state, &*status.reason), (State::Serving, ""));
        assert_eq!(*agent.writes.lock().unwrap(), [""; 0]);
    }
}

#[tokio::test]
async fn a_denied_write_shows_and_ends_neither_a_serving_instance_nor_one_between_two_pods() {
    for run in [run(), with_claim()] {
        for (objects, state) in [
            (serving(&run), State::Serving),
            (objects(&run), State::Starting),
        ] {
            let mut agent = Agent::new(&objects, ("/apps/", DENIAL));
            let status = agent.run(7, &updated(run.clone())).await;
            assert_eq!(status.state, state);
            assert!(status.reason.ends_with(DENIAL), "{status:?}");
            assert_eq!(
                status.reason.starts_with(WRITE_DENIED),
                state == State::Serving
            );
            assert!(!agent.has_written("DELETE", ""));
        }
    }
}

#[tokio::test]
async fn a_denied_update_is_refused_unless_the_deployment_would_go_with_it() {
    let mut beside = Agent::new(&serving(&run()), ("/deployments", DENIAL));
    assert_eq!(beside.run(8, &updated(run())).await.state, State::Refused);
    assert!(!beside.has_written("DELETE", ""));

    let mut alone = Agent::new(&objects(&run()), ("/deployments", DENIAL));
    alone.worker.shared.orders().insert(id(7), Order::Stop);
    assert_eq!(alone.run(8, &updated(run())).await.state, State::Starting);
    assert!(!alone.has_written("DELETE", ""));
}

#[tokio::test]
async fn a_pod_whose_annotation_is_denied_is_its_instance_all_the_same() {
    let mut objects = serving(&run());
    let annotations = objects[1]["metadata"]["annotations"].as_object_mut();
    annotations.unwrap().remove(INSTANCE);
    let mut agent = Agent::new(&objects, ("/pods", DENIAL));
    assert_eq!(agent.run(7, &run()).await.state, State::Serving);
    assert_eq!(agent.worker.pods.borrow()["n1"].instances["pod"].epoch, 7);
}

#[tokio::test]
async fn a_registry_that_is_away_does_not_refuse_an_instance_that_has_run() {
    let mut objects = serving(&run());
    let waiting = json!({ "waiting": { "reason": "ImagePullBackOff" } });
    objects[1]["status"] = json!({ "containerStatuses": [{ "name": "front", "state": waiting }] });
    let mut agent = Agent::new(&objects, ("nothing", ""));
    assert_eq!(agent.run(7, &run()).await.state, State::Starting);
}

#[tokio::test]
async fn a_check_fails_if_any_write_of_the_start_would_and_writes_none_of_them() {
    let mut grown = with_claim();
    grown.runtime.volumes[0].name = "more".parse().unwrap();
    grown.runtime.files =
        vec![from_value(json!({ "path": "/a", "content": "a", "mode": 292 })).unwrap()];
    for denied in [
        "/statefulsets",
        "/persistentvolumeclaims",
        "/secrets",
        "/pods",
        "/jobs",
    ] {
        let mut agent = Agent::new(&serving(&with_claim()), (denied, DENIAL));
        let status = agent.run(8, &check(updated(grown.clone()))).await;
        assert_eq!(status.state, State::Refused, "{denied}");
        assert!(status.reason.contains(DENIAL), "{status:?}");
        assert!(!agent.has_written("P", denied) || denied == "/jobs");
    }
}

#[tokio::test]
async fn a_check_fails_without_the_claim_that_has_the_data() {
    let (mut objects, mut successor) = (serving(&with_claim()), with_claim());
    objects.remove(1);
    successor.existing_volumes = vec!["data".parse().unwrap()];
    let status = Agent::new(&objects, ("nothing", ""))
        .run(8, &check(successor))
        .await;
    assert_eq!(status.state, State::Refused);
    assert!(status.reason.contains("--abandon-data"), "{status:?}");
}

#[tokio::test]
async fn a_quota_fails_a_check_only_if_it_lacks_room_without_the_old_pod() {
    for (message, state) in [
        (
            "exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1",
            State::Completed(0),
        ),
        (
            "exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=0",
            State::Refused,
        ),
    ] {
        let mut agent = Agent::new(&serving(&with_claim()), ("/pods", message));
        assert_eq!(
            agent.run(8, &check(updated(with_claim()))).await.state,
            state
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_whose_pod_never_comes_has_not_passed() {
    let mut agent = Agent::new(&serving(&with_claim()), ("nothing", ""));
    let order = check(updated(with_claim()));
    assert_eq!(agent.run(8, &order).await.state, State::Starting);
    tokio::time::advance(Duration::from_secs(41)).await;
    assert_eq!(agent.run(8, &order).await.state, State::Refused);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_no_watch_shows_is_repeated_only_after_their_lag() {
    let mut unassigned = serving(&run());
    unassigned[1]["metadata"]["annotations"]
        .as_object_mut()
        .unwrap()
        .remove(INSTANCE);
    for (objects, run) in [
        (Vec::new(), run()),
        (unassigned, run()),
        (objects(&with_claim()), updated(with_claim())),
    ] {
        let mut agent = Agent::new(&objects, ("nothing", ""));
        let mut count = async |pause_s| {
            tokio::time::advance(Duration::from_secs(pause_s)).await;
            agent.run(7, &run).await;
            agent.writes.lock().unwrap().len()
        };
        let counts = [count(0).await, count(1).await, count(5).await];
        assert!(
            counts[0] > 0 && counts[1] == counts[0] && counts[2] > counts[0],
            "{counts:?}"
        );
    }
}

#[tokio::test]
async fn a_pod_that_does_not_serve_has_the_cause_that_kubectl_describe_shows() {
    use control_model::report::NodeWait::{Provisioning, Unschedulable};
    let event = |kind, reason| json!({ "kind": "Event", "type": kind, "reason": reason, "message": "m", "metadata": { "name": "e" }, "involvedObject": { "uid": "pod" } });
    let node = |ready: &str, label: &str| {
        json!({ "kind": "Node", "metadata": { "name": "n1", "labels": { label: "true" } },
        "status": { "conditions": [{ "type": "Ready", "status": ready, "message": "silent." }] } })
    };
    let unscheduled = json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "full." }] });
    let creating = json!({ "containerStatuses": [{ "name": "front", "state": { "waiting": { "reason": "ContainerCreating" } } }] });
    for (status, other, reason, wait) in [
        (
            &creating,
            node("Unknown", "a"),
            "its node is not ready (n1: silent)",
            None,
        ),
        (
            &creating,
            event("Warning", "FailedCreatePodSandBox"),
            "FailedCreatePodSandBox: m",
            None,
        ),
        (
            &creating,
            event("Normal", "Pulling"),
            "the kubelet pulls its image",
            None,
        ),
        (
            &unscheduled,
            event("Normal", "TriggeredScaleUp"),
            "Unschedulable: full; TriggeredScaleUp: m",
            Some(Provisioning),
        ),
        (
            &unscheduled,
            node("True", crate::manifest::UNATTACHABLE),
            "Unschedulable: full; no NetManager is ready on n1",
            Some(Unschedulable),
        ),
    ] {
        let mut objects = serving(&run());
        objects[1]["status"] = status.clone();
        objects.push(other);
        let status = Agent::new(&objects, ("nothing", "")).run(7, &run()).await;
        assert!(
            status.reason.starts_with(reason) && status.node_wait == wait,
            "{status:?}"
        );
    }
}
