//! Two operators and a tenant: each operator manages its own cluster, and learns nothing of the other.

use std::collections::BTreeSet;

use control_api::{
    http::{Account, Binding, Report},
    stream::FromAgent,
};
use control_model::goal::Cpu;
use serde_json::{Value, json};
use weft_identity::fingerprint;
use weft_testkit::wait::{try_until, undisturbed};

use crate::{
    agents::{TestAgent, facts, running},
    clusters::until,
    goal,
    hosts::workers,
    mesh::{LIMIT, TestMesh},
    oidc,
};

/// Each cluster with the other one. The tenant's application in a cluster is `at-CLUSTER`.
const PAIRS: [(&str, &str); 2] = [("edge", "fog"), ("fog", "edge")];

/// The routes that admit an operator, in an order in which they succeed. It is refused on all others.
const ADMITTED: [&str; 18] = [
    "GET /openapi.json",
    "GET /v1/whoami",
    "GET /v1/leads",
    "GET /v1/clusters",
    "GET /v1/nodes",
    "GET /v1/node-usage",
    "GET /v1/bindings",
    "GET /v1/volumes",
    "GET /v1/report",
    "GET /v1/clusters/{name}/agent",
    "POST /v1/clusters/{name}/node-invitations",
    "DELETE /v1/clusters/{name}/node-invitations",
    "POST /v1/clusters/{name}/drain",
    "DELETE /v1/clusters/{name}/drain",
    "POST /v1/nodes/{cluster}/{node}/drain",
    "GET /v1/nodes/{cluster}/{node}/drain",
    "DELETE /v1/nodes/{cluster}/{node}/drain",
    "DELETE /v1/nodes/{cluster}/{node}",
];

/// Reports the hosts `n1` and `n2` of a cluster, with all that it was told to run on `n1`.
async fn report(agent: &TestAgent, cluster: &str) -> Result<(), String> {
    let mut message = workers(&["n1", "n2"], agent.to_run().iter().map(running).collect());
    if let FromAgent::Report(report) = &mut message {
        for (name, node) in &mut report.nodes {
            node.public_key = format!("key of {cluster}/{name}");
            node.rtt_us.extend((1..=4).map(|peer| (peer, 31_000)));
        }
    }
    agent.say(message).await
}

async fn join(mesh: &TestMesh, cluster: &str) -> Result<TestAgent, String> {
    let (agent, _) = TestAgent::open(mesh, "a", cluster, None).await;
    agent.stay_alive();
    report(&agent, cluster).await?;
    let is_there = |it: &control_api::http::Cluster| it.name == cluster && it.ready == 2;
    until(mesh, "its nodes", |all| all.iter().any(is_there)).await?;
    Ok(agent)
}

async fn ask(mesh: &TestMesh, who: &str, request: &str, body: &str) -> (u16, String) {
    let request = request.split_once(' ').unwrap();
    let (status, text) = mesh.ask_with(who, "a", request, body).await;
    (status.as_u16(), text)
}

async fn ok(mesh: &TestMesh, who: &str, request: &str, body: &str) -> String {
    let (status, text) = ask(mesh, who, request, body).await;
    assert_eq!(status, 200, "{who}: {request}: {text}");
    text
}

async fn deploy(mesh: &TestMesh, name: &str, fields: &str) {
    mesh.grant_hosts().await;
    // The old agent of cluster fog runs no command in an image.
    let goal = match fields.contains("image:") {
        true => goal(name).replace("command: [/bin/true]", ""),
        false => goal(name),
    };
    ok(mesh, "deployer", "POST /v1/applications", &(goal + fields)).await;
}

async fn costs(mesh: &TestMesh, who: &str, query: &str) -> Report {
    serde_json::from_str(&ok(mesh, who, &format!("GET /v1/report?{query}"), "").await).unwrap()
}

/// Both clusters, each with stated facts, and with two services of the tenant that may run only there. One has a volume.
async fn shared_mesh() -> Result<(TestMesh, Vec<TestAgent>), String> {
    let (mesh, mut agents) = (TestMesh::elected(&["a"]).await, Vec::new());
    for (cluster, _) in PAIRS {
        let mut agent = join(&mesh, cluster).await?;
        let stated = r#"{"set":{"region":"stated-region"}}"#;
        ok(
            &mesh,
            "user",
            &format!("POST /v1/clusters/{cluster}/facts"),
            stated,
        )
        .await;
        let only = format!("constraints: {{ cluster: [{cluster}] }}");
        let fields = format!(
            "      {only}\n      image: private-image\n      env: {{ KEY: private-value }}\n    \
             - {{ name: db, command: [db], {only}, volumes: [{{ name: data, mountPath: /data }}] }}\n"
        );
        deploy(&mesh, &format!("at-{cluster}"), &fields).await;
        agent.hear("its runs", |it| it.to_run().len() == 2).await?;
        report(&agent, cluster).await?;
        agents.push(agent);
    }
    let has_both = async || {
        let groups = costs(&mesh, "viewer", "by=cluster").await.groups;
        groups.iter().filter(|it| it.actual.cost_ueur > 0).count() == 2
    };
    try_until("the costs of both clusters", LIMIT, has_both).await?;
    Ok((mesh, agents))
}

/// A request of a route, with every parameter filled by a name from `cluster`.
fn fill(route: &str, cluster: &str) -> String {
    let application = format!("at-{cluster}");
    let parts = route.split('/').map(|part| match part {
        "{cluster}" => cluster,
        "{name}" if route.contains("/clusters/") => cluster,
        "{node}" => "n2",
        "{namespace}" => "shop",
        "{kind}" => "nodes",
        "{service}" => "web",
        "{application}" | "{name}" => &application,
        _ if part.starts_with('{') => "0",
        _ => part,
    });
    Vec::from_iter(parts).join("/")
}

/// Asks as the operator of `own`, and checks that the answer has nothing that is not its business.
async fn operate(
    mesh: &TestMesh,
    (own, other): (&str, &str),
    request: &str,
    body: &str,
) -> (u16, String) {
    let (status, text) = ask(mesh, &format!("operator-{own}"), request, body).await;
    // The description is the same in every mesh, and a refusal may repeat the request.
    if !request.contains("openapi") && !request.contains(other) {
        // `edge` is also a tier.
        let text = text.replace(r#""tier":"edge""#, "");
        for hidden in [other, "private-", "stated", "31000"] {
            assert!(!text.contains(hidden), "{own}: {request}: {text}");
        }
    }
    (status, text)
}

/// A new route fails this test if it admits operators and is not in [`ADMITTED`].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_operator_is_refused_on_every_route_for_the_other_s_cluster() {
    undisturbed(async || {
        let (mesh, _agents) = shared_mesh().await?;
        let (_, api): (_, Value) = mesh.get("a", "/openapi.json").await;
        let (mut routes, mut marked) = (Vec::new(), BTreeSet::new());
        for (path, item) in api["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                let route = format!("{} {path}", method.to_uppercase());
                marked.extend(operation.get("x-weft-operator").map(|_| route.clone()));
                routes.push(route);
            }
        }
        assert_eq!(marked, ADMITTED.map(str::to_owned).into());
        println!(
            "{} routes, of which {} admit an operator",
            routes.len(),
            marked.len()
        );
        for pair @ (own, other) in PAIRS {
            let invitation =
                json!({ "hash": fingerprint(own.as_bytes()), "minutes": 1 }).to_string();
            let body = |route: &str| match route.starts_with("POST") {
                true => invitation.as_str(),
                false => "",
            };
            for route in &routes {
                let refused: &[&str] = match marked.contains(route) {
                    false => &[own, other, "nowhere"],
                    true if route.contains('{') => &[other, "nowhere"],
                    true => &[],
                };
                for cluster in refused {
                    let (status, text) =
                        operate(&mesh, pair, &fill(route, cluster), body(route)).await;
                    assert_eq!(status, 403, "{own}: {route} for {cluster}: {text}");
                }
            }
            for route in ADMITTED {
                let (status, text) = operate(&mesh, pair, &fill(route, own), body(route)).await;
                assert_eq!(status, 200, "{own}: {route}: {text}");
                let is_general = ["openapi", "leads", "{"]
                    .iter()
                    .any(|it| route.contains(it));
                assert!(is_general || text.contains(own), "{route}: {text}");
            }
            // Neither a search nor a count tells whether another cluster exists.
            for list in ["node-usage", "volumes", "report"] {
                let (_, text) =
                    operate(&mesh, pair, &format!("GET /v1/{list}?q={other}"), "").await;
                assert!(text.contains(r#""total":0"#), "{list}: {text}");
            }
        }
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_s_drain_names_no_other_cluster_and_gives_up_no_data() {
    undisturbed(async || {
        let (mesh, mut agents) = shared_mesh().await?;
        let pair = PAIRS[0];
        // A tie goes to the smaller name.
        deploy(&mesh, "free", "").await;
        agents[0]
            .hear("its run", |it| it.to_run().len() == 3)
            .await?;
        report(&agents[0], "edge").await?;
        for node in ["n2", "n1"] {
            let request = format!("POST /v1/nodes/edge/{node}/drain");
            assert_eq!(operate(&mesh, pair, &request, "").await.0, 200);
        }
        let progress = "GET /v1/nodes/edge/n1/drain";
        try_until("the reasons that name fog", LIMIT, async || {
            let text = ok(&mesh, "user", progress, "").await;
            text.contains("starts in fog") && text.contains("fog: cluster: needs edge")
        })
        .await?;
        let (_, text) = operate(&mesh, pair, progress, "").await;
        for reason in [
            "its replacement is starting",
            "cannot be replaced",
            "its volume data",
        ] {
            assert!(text.contains(reason), "{text}");
        }
        let as_lead = json!({ "hash": "1".repeat(64), "minutes": 1, "sealed": "ca" }).to_string();
        ok(&mesh, "user", "POST /v1/clusters/edge/leave", "").await;
        for (wanted, request, body) in [
            (403, "DELETE /v1/clusters/edge/drain", ""),
            (409, "DELETE /v1/nodes/edge/n1", ""),
            (404, "DELETE /v1/nodes/edge/n9", ""),
            (403, "DELETE /v1/nodes/edge/n1?abandon_data=true", ""),
            (403, "POST /v1/nodes/edge/n1/drain?abandon_data=true", ""),
            (403, "POST /v1/clusters/edge/drain?abandon_data=true", ""),
            (403, "POST /v1/clusters/edge/node-invitations", &as_lead),
            (403, "GET /v1/report?by=namespace", ""),
            (403, "GET /v1/report?by=application", ""),
            (400, "GET /v1/report?step_ms=3600000", ""),
        ] {
            let (status, text) = operate(&mesh, pair, request, body).await;
            assert_eq!(status, wanted, "{request}: {text}");
        }
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reports_by_cluster_and_by_namespace_have_the_same_sum() {
    undisturbed(async || {
        let (mesh, _agents) = shared_mesh().await?;
        let to_ms = costs(&mesh, "viewer", "").await.period.to_ms;
        let sum = |rows: &[Account]| rows.iter().map(|it| it.actual.cost_ueur).sum::<u64>();
        let names = |it: &Report| Vec::from_iter(it.groups.iter().map(|it| it.name.clone()));
        let query = |by: &str| format!("to_ms={to_ms}&by={by}");
        // The ledger may grow between two requests, which changes the share of a partial hour.
        try_until("equal sums", LIMIT, async || {
            let clusters = costs(&mesh, "viewer", &query("cluster")).await;
            let namespaces = costs(&mesh, "deployer", &query("namespace")).await;
            let own = costs(&mesh, "operator-fog", &query("cluster")).await;
            assert_eq!(
                [names(&clusters), names(&namespaces)].concat(),
                ["edge", "fog", "shop"]
            );
            (clusters.actual, clusters.staying_put) == (namespaces.actual, namespaces.staying_put)
                && sum(&clusters.groups) == sum(&namespaces.groups)
                && (own.actual, &own.groups[..])
                    == (clusters.groups[1].actual, &clusters.groups[1..])
        })
        .await?;
        assert_eq!(
            ask(&mesh, "deployer", "GET /v1/report?by=cluster", "")
                .await
                .0,
            403
        );
        let (status, text) = ask(&mesh, "viewer", "GET /v1/report?by=node", "").await;
        assert!(
            status == 400 && text.contains("node") && text.contains("cluster"),
            "{text}"
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_makes_an_operator_too() {
    let mesh = TestMesh::elected(&["a"]).await;
    let token = json!({ "name": "ops", "hash": fingerprint(b"secret"), "access": "operator/edge", "days": 1 });
    ok(&mesh, "user", "POST /v1/tokens", &token.to_string()).await;
    let (_, text) = oidc::ask(&mesh, "ops.secret", ("GET", "/v1/whoami")).await;
    assert!(
        text.contains(r#""role":"operator""#) && text.contains(r#""cluster":"edge""#),
        "{text}"
    );
    assert_eq!(
        oidc::ask(&mesh, "ops.secret", ("GET", "/v1/services"))
            .await
            .0,
        403
    );
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_total_of_an_agent_s_hello_outlasts_new_facts_and_a_failover() {
    undisturbed(async || {
        let mut mesh = TestMesh::elected(&["a"]).await;
        mesh.totals.entry("edge".to_owned()).or_default().cpu = Some(Cpu::milli(250));
        let (mut edge, mut fog) = (join(&mesh, "edge").await?, join(&mesh, "fog").await?);
        let mut newer = facts();
        newer.region = "at".to_owned();
        edge.say(FromAgent::Facts(newer)).await?;
        until(&mesh, "the new facts", |all| {
            all[0].pending_facts.as_deref() == Some("--region at")
        })
        .await?;
        deploy(&mesh, "one", "      replicas: 6\n").await;
        fog.hear("the rest", |it| it.to_run().len() >= 4).await?;
        drop(fog);
        until(&mesh, "the loss", |all| all[1].state == "lost").await?;
        edge.hear("its share", |it| it.to_run().len() == 2).await?;
        try_until("the reason", LIMIT, async || {
            let text = ok(&mesh, "deployer", "GET /v1/explain/shop/one/web", "").await;
            text.contains("needs 100m, 50m free of the 250m that its operator lends")
        })
        .await?;
        let bindings = mesh.list::<Binding>("a", "/v1/bindings").await;
        assert_eq!(bindings.iter().filter(|it| it.cluster == "edge").count(), 2);
        mesh.end().await;
        Ok(())
    })
    .await;
}
