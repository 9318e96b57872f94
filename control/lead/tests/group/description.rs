//! The OpenAPI document against real requests and responses.

use std::{cell::RefCell, collections::BTreeSet};

use boon::{Compiler, Schemas};
use bytes::Bytes;
use control_api::{call::Frame, stream::FromAgent};
use control_model::{
    report::NodeReport,
    volume::{VolumeId, VolumeReport},
};
use http::Request;
use serde_json::{Value, json};
use weft_lead::dial::follow;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, report, running},
    calls::{answer, serving},
    goal,
    mesh::{LIMIT, TestMesh, send},
};

const URL: &str = "urn:weft:openapi";

/// A client of lead `a` that checks each exchange against the lead's own description.
struct Checker<'a> {
    mesh: &'a TestMesh,
    api: Value,
    schemas: RefCell<(Compiler, Schemas)>,
    /// Method and path of the operations that returned 200.
    succeeded: RefCell<BTreeSet<(String, String)>>,
    faults: RefCell<BTreeSet<String>>,
}

/// Forbids undescribed properties, which JSON Schema allows by default.
fn close(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            fields.values_mut().for_each(close);
            if fields.contains_key("properties") {
                fields.entry("additionalProperties").or_insert(json!(false));
            }
        }
        Value::Array(items) => items.iter_mut().for_each(close),
        _ => {}
    }
}

impl<'a> Checker<'a> {
    async fn of(mesh: &'a TestMesh) -> Self {
        let (_, mut api): (_, Value) = mesh.get("a", "/openapi.json").await;
        close(&mut api);
        let mut compiler = Compiler::new();
        compiler.add_resource(URL, api.clone()).unwrap();
        Self {
            mesh,
            api,
            schemas: RefCell::new((compiler, Schemas::new())),
            succeeded: RefCell::default(),
            faults: RefCell::default(),
        }
    }

    /// Method and path of each operation.
    fn operations(&self) -> Vec<(String, String)> {
        let paths = self.api["paths"].as_object().unwrap().iter();
        let all = paths.flat_map(|(path, item)| {
            let methods = item.as_object().unwrap().keys();
            methods.map(move |method| (method.to_uppercase(), path.clone()))
        });
        all.collect()
    }

    /// The JSON pointer to the operation that serves a request, and its path.
    fn operation(&self, method: &str, uri: &str) -> (String, String) {
        let asked: Vec<_> = uri.split('?').next().unwrap().split('/').collect();
        let serves = |(its, path): &(String, String)| {
            let mut parts = path.split('/').zip(&asked);
            its == method
                && path.split('/').count() == asked.len()
                && parts.all(|(part, asked)| part.starts_with('{') || part == *asked)
        };
        let (_, path) = self.operations().into_iter().find(serves).unwrap();
        let pointer = format!(
            "/paths/{}/{}",
            path.replace('/', "~1"),
            method.to_lowercase()
        );
        (pointer, path)
    }

    fn fault(&self, fault: String) {
        println!("{fault}");
        self.faults.borrow_mut().insert(fault);
    }

    /// Checks `text` against the request body or response at `pointer`.
    fn validate(&self, pointer: &str, text: &str) {
        let Some(Value::Object(content)) = self.api.pointer(&format!("{pointer}/content")) else {
            return self.fault(format!("{pointer} is not documented: {text:.200}"));
        };
        let Some(kind) = content.keys().find(|kind| kind.ends_with("json")) else {
            return;
        };
        let Ok(value) = serde_json::from_str(text) else {
            if content.contains_key("application/yaml") {
                return;
            }
            return self.fault(format!("{pointer} is not JSON: {text:.200}"));
        };
        let (compiler, schemas) = &mut *self.schemas.borrow_mut();
        let at = format!("{URL}#{pointer}/content/{}/schema", kind.replace('/', "~1"));
        let at = at.replace('{', "%7B").replace('}', "%7D");
        let schema = compiler.compile(&at, schemas).unwrap();
        if let Err(error) = schemas.validate(&value, schema) {
            self.fault(format!("{pointer}: {error:#}"));
        }
    }

    fn check(&self, (method, uri): (&str, &str), status: u16, text: &str) {
        let (operation, path) = self.operation(method, uri);
        self.validate(&format!("{operation}/responses/{status}"), text);
        if status == 200 {
            self.succeeded
                .borrow_mut()
                .insert((method.to_owned(), path));
        }
    }

    /// Sends `METHOD URI` as an admin, with an idempotency key if one follows, and expects a status.
    async fn expect(&self, wanted: u16, request: &str, body: &str) -> String {
        let words: Vec<_> = request.split(' ').collect();
        let ask = (words[0], words[1]);
        let (status, text) = match words.get(2) {
            Some(key) => self.mesh.ask_once("a", ask, body, key).await,
            None => self.mesh.ask_with("user", "a", ask, body).await,
        };
        self.check(ask, status.as_u16(), &text);
        if status != wanted {
            self.fault(format!(
                "{request}: {status} in place of {wanted}: {text:.200}"
            ));
        } else if wanted == 200 && !body.is_empty() {
            let (operation, _) = self.operation(ask.0, ask.1);
            self.validate(&format!("{operation}/requestBody"), body);
        }
        text
    }

    async fn ok(&self, request: &str, body: &str) -> String {
        self.expect(200, request, body).await
    }

    /// Repeats a request for as long as the state forbids it.
    async fn eventually(&self, ask: (&str, &str)) {
        wait_until(ask.1, LIMIT, async || {
            let (status, text) = self.mesh.ask_with("user", "a", ask, "").await;
            self.check(ask, status.as_u16(), &text);
            status != 409
        })
        .await;
    }

    /// Checks a watch up to its first bookmark, before which there must be an object.
    async fn watch(&self, kind: &str) -> Result<(), String> {
        let uri = format!("/v1/watch/{kind}");
        let request = Request::get(&uri).body(Bytes::new()).unwrap();
        let channel = self.mesh.channel("viewer", "a");
        let (status, mut lines) = follow(channel, request).await.unwrap();
        let mut count = 0;
        // A lead that loses contact with the others ends its watches.
        while let Some(line) = lines.next().await.unwrap() {
            let line = str::from_utf8(&line).unwrap();
            self.check(("GET", &uri), status.as_u16(), line);
            if line.contains("bookmark") {
                assert!(count > 0, "no {kind}");
                return Ok(());
            }
            count += 1;
        }
        Err(format!("the watch of {kind} has ended"))
    }

    fn finish(self) {
        let faults = Vec::from_iter(self.faults.into_inner());
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }
}

fn changed(mut report: FromAgent, change: impl Fn(&mut NodeReport)) -> FromAgent {
    if let FromAgent::Report(report) = &mut report {
        report.nodes.values_mut().for_each(change);
    }
    report
}

/// Exercises the routes for the one instance of `shop/one`, which `agent` runs.
async fn use_application(api: &Checker<'_>, agent: &mut TestAgent) -> Result<(), String> {
    for (request, body) in [
        ("GET /v1/logs/shop/one/web/0", ""),
        ("POST /v1/exec/shop/one/web/0", "{\"command\":[\"id\"]}\n"),
        ("POST /v1/port-forward/shop/one/web/80", ""),
    ] {
        let answered = answer(api.mesh, "a", agent, vec![Frame::Taken, Frame::Ended(0)]);
        tokio::join!(api.ok(request, body), answered).1?;
    }
    let unplaceable = goal("two").replace("100m", "100");
    api.ok("POST /v1/applications?dry_run=true", &goal("two"))
        .await;
    api.ok("POST /v1/applications key", &unplaceable).await;
    api.expect(409, "POST /v1/applications key", &goal("two"))
        .await;
    api.expect(409, "DELETE /v1/quotas/shop key", "").await;
    api.expect(409, "GET /v1/logs/shop/two/web/0", "").await;
    let to_fog = r#"{"slot":"shop/one/web#0","to":"fog"}"#;
    api.expect(404, "POST /v1/migrations", to_fog).await;

    let (fog, _) = TestAgent::open(api.mesh, "a", "fog", None).await;
    fog.stay_alive();
    fog.say(changed(report(Vec::new()), |node| {
        node.public_key = "Zm9n".to_owned();
    }))
    .await?;
    let runs = report(agent.to_run().iter().map(running).collect());
    agent
        .say(changed(runs, |node| {
            node.rtt_us.extend([(1, 31_000), (2, 31_000)])
        }))
        .await?;
    wait_until("both reports", LIMIT, async || {
        let nodes = api.ok("GET /v1/nodes", "").await;
        nodes.contains("31000") && nodes.contains("fog")
    })
    .await;
    api.ok("POST /v1/migrations", to_fog).await;
    api.expect(409, "POST /v1/migrations", to_fog).await;
    for kind in [
        "applications",
        "services",
        "bindings",
        "clusters",
        "nodes",
        "migrations",
    ] {
        api.ok(&format!("GET /v1/{kind}"), "").await;
        api.watch(kind).await?;
    }
    api.ok("DELETE /v1/migrations/shop/one/web/0", "").await;
    api.expect(409, "DELETE /v1/migrations/shop/two/web/0", "")
        .await;
    for name in ["one", "two"] {
        api.ok(&format!("GET /v1/explain/shop/{name}/web"), "")
            .await;
        for route in ["explain", "moves", "rollouts"] {
            api.ok(&format!("GET /v1/{route}/shop/{name}"), "").await;
        }
    }
    for route in [
        "links",
        "loads",
        "losses",
        "drops",
        "conditions",
        "problems",
        "events?workload=shop/one&limit=5",
        "node-usage",
        "services/shop/one/web/calls",
        "partitions",
        "report",
        "report?limit=1&step_ms=3600000",
        "report?by=cluster",
        "whoami",
        "overview",
        "diagnosis",
        "services?limit=1",
        "applications/shop/one/status",
        "explain/shop/one/web?sentences=true",
    ] {
        api.ok(&format!("GET /v1/{route}"), "").await;
    }
    let files = crate::convert::request(&crate::convert::PROJECT);
    api.ok("POST /v1/convert", &files).await;
    let plan = json!({ "goals": goal("three"), "lose": ["fog"], "set": { "edge.carbon": "450" } });
    api.ok("POST /v1/plan", &plan.to_string()).await;
    let plan = json!({ "goals": unplaceable, "weights": { "energy": "3" } });
    api.ok("POST /v1/plan", &plan.to_string()).await;
    api.expect(404, "POST /v1/plan", r#"{"lose":["moon"]}"#)
        .await;
    api.ok("GET /v1/services/shop/one/web/instances", "").await;
    api.ok("POST /v1/services/shop/two/web/restart", "").await;
    api.ok("POST /v1/services/shop/two/web/scale", r#"{"replicas":2}"#)
        .await;
    api.ok("GET /v1/scalings/shop/two", "").await;
    let rollback = "POST /v1/services/shop/two/web/rollback";
    api.expect(400, rollback, r#"{"revision":9}"#).await;
    api.ok(rollback, r#"{"revision":1}"#).await;
    api.ok("GET /v1/history/shop/two/web", "").await;
    api.ok("GET /v1/applications/shop/two/goal", "").await;
    api.ok("DELETE /v1/applications/shop/two", "").await;
    let id = VolumeId::of(&"shop/two/web#0".parse().unwrap(), &"data".parse().unwrap());
    let volumes = vec![VolumeReport::new(id, 4096)];
    agent.say(FromAgent::Volumes(volumes)).await?;
    wait_until("the volume", LIMIT, async || {
        api.ok("GET /v1/volumes", "").await.contains("unused")
    })
    .await;
    api.expect(409, "DELETE /v1/volumes/shop/two/web/0?cluster=fog", "")
        .await;
    api.ok("DELETE /v1/volumes/shop/two/web/0?name=data", "")
        .await;
    Ok(())
}

/// Exercises the routes for backups, with a slot on the only host of `agent`.
async fn back_up(api: &Checker<'_>, agent: &mut TestAgent) -> Result<(), String> {
    let as_host = |agent: &TestAgent| {
        let report = crate::hosts::workers(&["n1"], agent.to_run().iter().map(running).collect());
        changed(report, |node| node.host.knows_options = true)
    };
    let fields = "      volumes: [{ name: data, mountPath: /data }]
      backup: { every: 6h, keep: 2, repository: 's3:https://s3.example.com/b', secret: restic }";
    api.ok("POST /v1/clusters/fog/drain", "").await;
    agent.say(as_host(agent)).await?;
    api.ok("POST /v1/secrets/shop/restic", "RESTIC_PASSWORD=a")
        .await;
    api.ok("POST /v1/applications", &(goal("db") + fields))
        .await;
    let has_it = |it: &TestAgent| it.to_run().iter().any(|id| id.service == "shop/db/web");
    agent.hear("its run", has_it).await?;
    agent.say(as_host(agent)).await?;
    api.eventually(("POST", "/v1/volumes/shop/db/web/0/backups"))
        .await;
    let listed = api.ok("GET /v1/volumes/shop/db/web/0/backups", "").await;
    assert!(listed.contains(r#""awaits_backup":true"#), "{listed}");
    api.expect(409, "POST /v1/volumes/shop/one/web/0/backups", "")
        .await;
    Ok(())
}

/// Exercises the routes for nodes on a further host of `agent`.
async fn remove_node(api: &Checker<'_>, agent: &TestAgent) -> Result<(), String> {
    agent
        .say(crate::hosts::workers(
            &["n1", "n2"],
            agent.to_run().iter().map(running).collect(),
        ))
        .await?;
    wait_until("the host", LIMIT, async || {
        api.ok("GET /v1/nodes", "").await.contains("\"n2\"")
    })
    .await;
    for (status, request) in [
        (200, "POST /v1/nodes/edge/n2/drain"),
        (200, "GET /v1/nodes/edge/n1/drain"),
        (200, "DELETE /v1/nodes/edge/n2/drain"),
        (200, "DELETE /v1/nodes/edge/n2?abandon_data=true"),
        (409, "DELETE /v1/nodes/edge/n2/drain"),
        (404, "GET /v1/nodes/edge/n9/drain"),
        (400, "POST /v1/nodes/edge/N_1/drain"),
    ] {
        api.expect(status, request, "").await;
    }
    Ok(())
}

async fn use_fleet(api: &Checker<'_>) {
    let fleet = "\nspec:\n  fleet: { clusterSelector: { matchLabels: { kind: shop } } }";
    for (request, body) in [
        (
            "POST /v1/applications",
            &*goal("tills").replace("\nspec:", fleet),
        ),
        ("POST /v1/clusters/edge/values", r#"{"values":{"a":"b"}}"#),
        ("GET /v1/fleets", ""),
        ("GET /v1/fleets/shop/tills", ""),
        (
            "POST /v1/fleets/shop/tills/rollout",
            r#"{"action":"prune"}"#,
        ),
    ] {
        api.ok(request, body).await;
    }
}

async fn administer(api: &Checker<'_>) {
    let hash = "1".repeat(64);
    let abc = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let token = json!({ "name": "ci", "hash": hash, "access": "viewer", "days": 1 }).to_string();
    let invitation = json!({ "hash": hash, "minutes": 1 }).to_string();
    let reusable = json!({ "hash": hash, "minutes": 1, "uses": 2 }).to_string();
    for (request, body) in [
        ("GET /openapi.json", ""),
        ("GET /v1/status", ""),
        ("POST /v1/tokens", &token),
        ("GET /v1/tokens", ""),
        ("DELETE /v1/tokens/ci", ""),
        ("POST /v1/quotas/shop", r#"{"cpu":"2"}"#),
        ("GET /v1/quotas", ""),
        ("DELETE /v1/quotas/shop", ""),
        ("POST /v1/publishers/shop", ""),
        ("GET /v1/publishers", ""),
        ("DELETE /v1/publishers/shop", ""),
        ("POST /v1/privileges/shop", ""),
        ("GET /v1/privileges", ""),
        ("DELETE /v1/privileges/shop", ""),
        ("POST /v1/grants/team/hosts", ""),
        ("GET /v1/grants", ""),
        ("DELETE /v1/grants/team/hosts", ""),
        ("POST /v1/secrets/team/key/generate", ""),
        ("POST /v1/secrets/team/key/clusters/fog?generate=true", ""),
        ("DELETE /v1/secrets/team/key/clusters/fog", ""),
        ("POST /v1/restrictions/team", ""),
        ("GET /v1/restrictions", ""),
        ("DELETE /v1/lost-history", ""),
        ("DELETE /v1/restrictions/team", ""),
        (
            "POST /v1/clusters/fog/facts",
            r#"{"set":{"region":"DE","tier":"fog"},"unset":["labels"]}"#,
        ),
        (&format!("POST /v1/uploads/shop/{abc}?bytes=3"), "abc"),
        (
            "POST /v1/images/shop",
            &json!({ "name": "web:1", "digest": abc }).to_string(),
        ),
        ("POST /v1/secrets/shop/password", "text"),
        ("GET /v1/secrets", ""),
        ("DELETE /v1/secrets/shop/password", ""),
        (
            "POST /v1/revocations",
            r#"{"holder":"weft://demo/user/bob"}"#,
        ),
        ("GET /v1/revocations", ""),
        ("GET /v1/audit", ""),
        ("POST /v1/clusters/dune/invitation", &invitation),
        ("DELETE /v1/clusters/dune/invitation", ""),
        ("POST /v1/join-strings/shops", &reusable),
        ("GET /v1/join-strings", ""),
        ("DELETE /v1/join-strings/shops", ""),
        ("GET /v1/clusters/edge/agent", ""),
        ("POST /v1/clusters/edge/node-invitations", &invitation),
        ("DELETE /v1/clusters/edge/node-invitations", ""),
        ("POST /v1/clusters/fog/drain", ""),
        ("POST /v1/clusters/fog/drain?abandon_data=true", ""),
        ("DELETE /v1/clusters/fog/drain", ""),
        ("POST /v1/clusters/fog/leave", ""),
        ("DELETE /v1/applications/shop/one", ""),
    ] {
        api.ok(request, body).await;
    }
    api.expect(409, "DELETE /v1/clusters/edge", "").await;
    api.eventually(("DELETE", "/v1/clusters/fog?abandon=true"))
        .await;
    let backup = api.ok("GET /v1/backup", "").await;
    api.ok("POST /v1/restore", &backup).await;
    api.expect(410, "GET /v1/watch/nodes?from=0.1", "").await;
}

/// A route without a request here fails the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_answers_as_described() {
    undisturbed(async || {
        let mut mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let address = mesh.join_lead("d").await;
        let api = Checker::of(&mesh).await;
        let mut agent = serving(&mesh, "a", "edge").await?;
        use_application(&api, &mut agent).await?;
        back_up(&api, &mut agent).await?;
        remove_node(&api, &agent).await?;
        use_fleet(&api).await;
        administer(&api).await;
        api.ok("GET /v1/leads", "").await;
        api.eventually(("POST", "/v1/leads/drain")).await;
        api.eventually(("POST", "/v1/leads/b/drain")).await;
        let lead = json!({ "name": "d", "address": address });
        api.ok("POST /v1/leads", &lead.to_string()).await;
        api.eventually(("DELETE", "/v1/leads/d")).await;
        for operation in api.operations() {
            if !api.succeeded.borrow().contains(&operation) {
                api.fault(format!("no request here succeeds with {operation:?}"));
            }
        }
        api.finish();
        // Lead d was removed, and may have stopped by itself.
        for name in ["a", "b", "c"] {
            mesh.stop(name).await;
        }
        Ok(())
    })
    .await;
}

/// Fills a path's parameters with `value`, except the namespace.
fn fill(path: &str, value: &str) -> String {
    let parts = path.split('/').map(|part| match part {
        "{namespace}" => "shop",
        _ if part.starts_with('{') => value,
        _ => part,
    });
    parts.collect::<Vec<_>>().join("/")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_refuses_as_described() {
    let mesh = TestMesh::elected(&["a"]).await;
    let api = Checker::of(&mesh).await;
    let bad_query = "?consistent=x&dry_run=x&abandon=x&abandon_data=x&tail=x&from=x";
    let bad_key = [("idempotency-key", "k".repeat(65))];
    let large = "x".repeat((2 << 20) + 1);
    for (method, path) in api.operations() {
        let unknown = fill(&path, "7");
        let operation = &api.api["paths"][&path][method.to_lowercase()];
        let mut cases = vec![
            (unknown.clone(), "", &[][..]),
            (unknown.clone(), "", &bad_key),
            (format!("{unknown}{bad_query}"), "", &[]),
            (fill(&path, "No_Name"), "", &[]),
            (fill(&path, "%FF"), "", &[]),
        ];
        if operation.get("requestBody").is_some() {
            cases.extend(["{", "{}", &large].map(|body| (unknown.clone(), body, &[][..])));
        }
        for (uri, body, headers) in cases {
            let ask = (method.as_str(), uri.as_str());
            let sent = send(mesh.channel("user", "a"), ask, body, headers).await;
            let (status, text) = sent.unwrap();
            api.check(ask, status.as_u16(), &text);
        }
        let accesses = ["agent", "viewer", "deployer", "admin"];
        let least = accesses
            .iter()
            .position(|it| operation["x-weft-access"] == *it);
        for (rank, who) in accesses[..3].iter().enumerate() {
            let (status, text) = mesh.ask_as(who, "a", &method, &unknown).await;
            api.check((&method, &unknown), status.as_u16(), &text);
            assert_eq!(
                status == 403,
                rank < least.unwrap(),
                "{who}: {method} {path}"
            );
        }
    }
    api.finish();
    mesh.end().await;
}
