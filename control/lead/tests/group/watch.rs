//! Watches on a group of leads: from one to the next, and to the end.

use bytes::Bytes;
use control_api::{
    http::{Application, List, Problem, Restored, Service},
    watch::{Revision, WatchEvent},
};
use http::{Request, StatusCode, header::AUTHORIZATION};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::transport::Channel;
use weft_identity::{Role, client_without_certificate, fingerprint};
use weft_lead::dial::{Lines, dial_by, follow};
use weft_testkit::wait::wait_until;

use crate::{
    apply, create,
    mesh::{LIMIT, TestMesh},
};

/// More than a lead keeps for who reads nothing, and what is on its way to them, bytes.
const MUCH: usize = 5 << 20;

/// An answer that is not read yet.
pub(crate) async fn open(
    channel: Channel,
    path: &str,
    bearer: Option<&str>,
) -> Option<(StatusCode, Lines)> {
    let mut request = Request::get(path);
    if let Some(bearer) = bearer {
        request = request.header(AUTHORIZATION, format!("Bearer {bearer}"));
    }
    let request = request.body(Bytes::new()).unwrap();
    let answer = timeout(LIMIT, follow(channel, request)).await.unwrap();
    answer.ok()
}

/// Watches at a lead, as soon as it is in touch with the others.
async fn watch(mesh: &TestMesh, lead: &str, kind: &str, from: Option<Revision>) -> Lines {
    let from = from.map(|from| format!("?from={from}"));
    let path = format!("/v1/watch/{kind}{}", from.unwrap_or_default());
    let mut lines = None;
    wait_until("a watch", LIMIT, async || {
        match open(mesh.channel("viewer", lead), &path, None).await {
            Some((StatusCode::OK, answer)) => lines = Some(answer),
            Some((StatusCode::SERVICE_UNAVAILABLE, _)) | None => {}
            Some((status, mut answer)) => panic!("{status}: {:?}", answer.next().await),
        }
        lines.is_some()
    })
    .await;
    lines.unwrap()
}

/// The next event; `None` after the connection ended.
async fn next<T: DeserializeOwned>(lines: &mut Lines) -> Option<WatchEvent<T>> {
    let line = timeout(LIMIT, lines.next()).await.unwrap().ok()??;
    Some(serde_json::from_slice(&line).unwrap())
}

/// Somebody who watches applications, at one lead after the other.
#[derive(Default)]
struct Reader {
    /// Each change as it was told: `+NAME` or `-NAME`.
    events: Vec<String>,
    at: Option<Revision>,
}

impl Reader {
    /// Reads until a revision with so many changes was told.
    async fn read(&mut self, lines: &mut Lines, changes: usize) {
        while !self.bookmark(lines).await || self.events.len() < changes {}
        assert_eq!(self.events.len(), changes, "{:?}", self.events);
    }

    /// Reads the next line; whether it was a bookmark.
    async fn bookmark(&mut self, lines: &mut Lines) -> bool {
        match next::<Application>(lines).await.unwrap() {
            WatchEvent::Put { key, item } => {
                assert_eq!(key, item.name);
                self.events.push(format!("+{key}"));
            }
            WatchEvent::Delete { key } => self.events.push(format!("-{key}")),
            WatchEvent::Bookmark { revision } => {
                assert!(self.at <= Some(revision), "{revision} after {:?}", self.at);
                self.at = Some(revision);
                return true;
            }
            end @ WatchEvent::End { .. } => panic!("{end:?}"),
        }
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_goes_on_at_another_lead_and_tells_every_change_once() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [x, y] = mesh.others(&leader);
    create(&mesh, &x, "one").await;
    let mut reader = Reader::default();
    let mut lines = watch(&mesh, &leader, "applications", None).await;
    reader.read(&mut lines, 1).await;
    create(&mesh, &x, "two").await;
    reader.read(&mut lines, 2).await;

    mesh.stop(&leader).await;
    create(&mesh, &x, "three").await;
    while let Some(event) = next::<Application>(&mut lines).await {
        let is_change = matches!(event, WatchEvent::Put { .. } | WatchEvent::Delete { .. });
        assert!(!is_change, "its lead has stopped: {event:?}");
    }
    // Nobody watched there before.
    let mut lines = watch(&mesh, &y, "applications", reader.at).await;
    reader.read(&mut lines, 3).await;
    mesh.ask_ok(&x, "DELETE", "/v1/applications/shop/one", "")
        .await;
    reader.read(&mut lines, 4).await;
    // The lead that comes back has to hear of it first.
    mesh.start_lead(&leader).await;
    let mut lines = watch(&mesh, &leader, "applications", reader.at).await;
    create(&mesh, &x, "four").await;
    reader.read(&mut lines, 5).await;
    let expected = [
        "+shop/one",
        "+shop/two",
        "+shop/three",
        "-shop/one",
        "+shop/four",
    ];
    assert_eq!(reader.events, expected);

    let (_, list): (_, List<Application>) = mesh.get(&y, "/v1/applications").await;
    let mut lines = watch(&mesh, &y, "applications", list.revision).await;
    let mut after = Reader::default();
    after.read(&mut lines, 0).await;
    assert!(after.at >= list.revision, "{:?}", after.at);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_cannot_begin_says_why_and_how_it_can() {
    let mesh = TestMesh::elected(&["a"]).await;
    // Until then nothing is said but that it is out of touch.
    drop(watch(&mesh, "a", "nodes", None).await);
    for (path, status, parts) in [
        (
            "applications?from=41",
            400,
            ["\"field\":\"from\"", "such as 0.41"],
        ),
        ("applicants", 400, ["\"field\":\"kind\"", "applicants"]),
        (
            "nodes?from=0.999999",
            503,
            ["not reached 0.999999", "another lead"],
        ),
        (
            "nodes?from=7.1",
            410,
            ["another incarnation", "without the from parameter"],
        ),
    ] {
        let path = format!("/v1/watch/{path}");
        let (found, text) = mesh.ask_now("a", ("GET", &path), "", None).await;
        assert_eq!(found.as_u16(), status, "{path}: {text}");
        serde_json::from_str::<Problem>(&text).unwrap();
        for part in parts {
            assert!(text.contains(part), "{path}: {part:?} in {text}");
        }
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_reads_nothing_is_cut_off_and_told_where_to_go_on() {
    let mesh = TestMesh::elected(&["a"]).await;
    let mut lines = watch(&mesh, "a", "services", None).await;
    let Some(WatchEvent::<Service>::Bookmark { .. }) = next(&mut lines).await else {
        panic!("there is no service yet");
    };
    // A service of a thousand addresses, and another port each time.
    let goal = |port: usize| {
        let policies = "policies: [instance]\n      replicas: 1000\n      ports";
        let goal = crate::goal("large").replace("ports", policies);
        goal.replace("port: 80,", &format!("port: {port},"))
    };
    let change = async |port: usize| {
        mesh.ask_ok("a", "POST", "/v1/applications", &goal(port))
            .await;
    };
    change(1).await;
    let (_, list) = mesh.ask("a", "GET", "/v1/services", "").await;
    let changes = MUCH / list.len();
    for port in 2..=changes {
        change(port).await;
    }
    let last = |service: &Service| usize::from(service.ports[0].port) == changes;
    let (mut at, mut from) = (None, None);
    while let Some(event) = next::<Service>(&mut lines).await {
        match event {
            WatchEvent::Put { item, .. } => assert!(!last(&item), "it was not cut off"),
            WatchEvent::Delete { key } => panic!("{key} is there"),
            WatchEvent::Bookmark { revision } => at = Some(revision),
            WatchEvent::End { from: end, problem } => {
                assert!(problem.error.contains("too slowly"), "{problem:?}");
                from = end;
            }
        }
    }
    assert!(from.is_some() && from == at, "{from:?} after {at:?}");
    let mut lines = watch(&mesh, "a", "services", from).await;
    let Some(WatchEvent::Put { item, .. }) = next(&mut lines).await else {
        panic!("it has changed since");
    };
    assert!(last(&item), "{item:?}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_watches_when_the_mesh_is_restored_begins_anew() {
    let mesh = TestMesh::elected(&["a"]).await;
    create(&mesh, "a", "one").await;
    let (_, backup) = mesh.ask("a", "GET", "/v1/backup", "").await;
    create(&mesh, "a", "two").await;
    let mut reader = Reader::default();
    let mut lines = watch(&mesh, "a", "applications", None).await;
    reader.read(&mut lines, 2).await;
    let (status, restored): (_, Restored) = mesh.post("a", "/v1/restore", &backup).await;
    assert_eq!((status, restored.incarnation), (StatusCode::OK, 1));
    let end = loop {
        match next::<Application>(&mut lines).await.unwrap() {
            WatchEvent::Bookmark { .. } => {}
            event => break event,
        }
    };
    let WatchEvent::End {
        from: None,
        problem,
    } = end
    else {
        panic!("{end:?}");
    };
    assert!(problem.error.contains("another incarnation"), "{problem:?}");
    let path = format!("/v1/watch/applications?from={}", reader.at.unwrap());
    let (status, text) = mesh.ask("a", "GET", &path, "").await;
    assert_eq!(status, StatusCode::GONE, "{text}");

    let mut reader = Reader::default();
    let mut lines = watch(&mesh, "a", "applications", None).await;
    reader.read(&mut lines, 1).await;
    assert_eq!(reader.events, ["+shop/one"]);
    assert_eq!(reader.at.unwrap().incarnation, 1);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_lost_its_group_ends_its_watches() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [x, y] = mesh.others(&leader);
    let mut lines = watch(&mesh, &leader, "clusters", None).await;
    mesh.stop(&x).await;
    mesh.stop(&y).await;
    let (mut at, mut from) = (None, None);
    while let Some(event) = next::<()>(&mut lines).await {
        match event {
            WatchEvent::Bookmark { revision } => at = Some(revision),
            WatchEvent::End { from: end, problem } => {
                assert!(problem.error.contains("lost contact"), "{problem:?}");
                from = end;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(from.is_some() && from == at, "{from:?} after {at:?}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_with_the_token_that_began_it() {
    let mesh = TestMesh::elected(&["a"]).await;
    let secret = "5".repeat(64);
    let hash = fingerprint(secret.as_bytes());
    let body = format!(r#"{{"name":"ci","hash":"{hash}","access":"viewer","days":1}}"#);
    mesh.ask_ok("a", "POST", "/v1/tokens", &body).await;
    let ca = mesh.path().join("ca/ca.crt");
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    let tls = client_without_certificate(&ca, &[b"h2"], is_lead).unwrap();
    let token = format!("ci.{secret}");
    let mut lines = None;
    wait_until("a watch", LIMIT, async || {
        let channel = dial_by(tls.clone(), mesh.token_address("a"));
        let answer = open(channel, "/v1/watch/applications", Some(&token)).await;
        lines = answer.filter(|(status, _)| status.is_success());
        lines.is_some()
    })
    .await;
    let (_, mut lines) = lines.unwrap();
    mesh.ask_ok("a", "DELETE", "/v1/tokens/ci", "").await;
    // Later changes must not reach this watcher.
    assert_eq!(apply(&mesh, "a", "one").await.0, StatusCode::OK);
    let mut error = String::new();
    while let Some(event) = next::<Application>(&mut lines).await {
        match event {
            WatchEvent::Bookmark { .. } => {}
            WatchEvent::End { problem, .. } => error = problem.error,
            other => panic!("{other:?}"),
        }
    }
    assert!(error.contains("unknown, expired or revoked"), "{error}");
    mesh.end().await;
}
