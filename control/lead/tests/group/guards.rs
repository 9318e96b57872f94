//! The limits that the leads hold against a deployer of a restricted namespace, and against an agent.

use control_api::{
    declared::GoalPhase,
    http::{Cluster, List},
    stream::FromAgent,
};
use http::StatusCode;
use serde_json::{Value, from_value, json};
use tokio::time::timeout;
use weft_lead::dial::Lines;
use weft_testkit::wait::undisturbed;

use crate::{
    GOAL,
    agents::{TestAgent, report, running},
    mesh::{LIMIT, TestMesh},
    watch::open,
};

/// The other namespace. The deployer's own is shop.
const OTHER: &str = "zebra";

fn goal(namespace: &str) -> String {
    let goal = GOAL.replace("shop", namespace).replace("NAME", "one");
    let fields = "image: 'web:1'\n      secrets: [{ name: key, env: KEY }]\n      volumes: [{ name: data, mountPath: /data }]";
    goal.replace("command: [/bin/true]", fields)
}

/// A cluster that runs one application of each namespace.
async fn two_tenants(mesh: &TestMesh) -> Result<TestAgent, String> {
    let (mut agent, _) = TestAgent::open(mesh, "a", "edge", None).await;
    agent.stay_alive();
    agent.say(report(Vec::new())).await?;
    for namespace in ["shop", OTHER] {
        for (path, body) in [
            (format!("/v1/secrets/{namespace}/key"), "text"),
            (format!("/v1/quotas/{namespace}"), r#"{"cpu":"2"}"#),
            (format!("/v1/publishers/{namespace}"), ""),
            (format!("/v1/privileges/{namespace}"), ""),
            ("/v1/applications".to_owned(), &goal(namespace)),
        ] {
            mesh.ask_ok("a", "POST", &path, body).await;
        }
    }
    agent
        .hear("both orders", |it| it.to_run().len() == 2)
        .await?;
    agent
        .say(report(agent.to_run().iter().map(running).collect()))
        .await?;
    Ok(agent)
}

async fn watch_as_deployer(mesh: &TestMesh, kind: &str) -> Result<Lines, String> {
    match open(
        mesh.channel("deployer", "a"),
        &format!("/v1/watch/{kind}"),
        None,
    )
    .await
    {
        Some((StatusCode::OK, lines)) => Ok(lines),
        other => Err(format!("no watch of {kind}: {:?}", other.map(|it| it.0))),
    }
}

/// The lines of a watch up to the first event of this kind.
async fn until(lines: &mut Lines, event: &str) -> String {
    let mut text = String::new();
    let reading = async {
        while !text.contains(&format!(r#""event":"{event}""#)) {
            let line = lines.next().await.unwrap().unwrap();
            text += &String::from_utf8_lossy(&line);
        }
    };
    timeout(LIMIT, reading).await.unwrap();
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reading_route_shows_a_restricted_deployer_another_namespace() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let _agent = two_tenants(&mesh).await?;
        let facts = json!({ "set": { "namespaces": ["shop", OTHER] } }).to_string();
        mesh.ask_ok("a", "POST", "/v1/clusters/edge/facts", &facts)
            .await;
        let mut earlier = watch_as_deployer(&mesh, "services").await?;
        assert!(until(&mut earlier, "bookmark").await.contains(OTHER));
        for namespace in ["shop", "zebra-2"] {
            mesh.ask_ok("a", "POST", &format!("/v1/restrictions/{namespace}"), "")
                .await;
        }
        assert!(
            until(&mut earlier, "end")
                .await
                .contains("restricted namespace")
        );

        let document: Value = mesh.get("a", "/openapi.json").await.1;
        let paths = document["paths"].as_object().unwrap().iter();
        let paths = paths.filter(|it| it.1.get("get").is_some() && !it.0.contains("watch"));
        for (route, _) in paths {
            let mut path = route.replace("{namespace}/{name}", "{namespace}/one");
            for (name, value) in [
                ("{namespace}", OTHER),
                ("{application}", "one"),
                ("{service}", "web"),
                ("{instance}", "0"),
                ("{name}", "edge"),
                ("{cluster}", "edge"),
                ("{node}", "n1"),
            ] {
                path = path.replace(name, value);
            }
            let (status, text) = mesh.ask_as("deployer", "a", "GET", &path).await;
            match route.contains("{namespace}") {
                true => assert_eq!(status, StatusCode::FORBIDDEN, "{path}: {text}"),
                false => assert!(!text.contains(OTHER), "{path}: {text}"),
            }
        }
        for kind in ["applications", "services", "bindings"] {
            let text = until(&mut watch_as_deployer(&mesh, kind).await?, "bookmark").await;
            assert!(text.contains("shop/one") && !text.contains(OTHER), "{text}");
            let (_, text) = mesh
                .ask_as("deployer", "a", "GET", &format!("/v1/{kind}"))
                .await;
            assert!(text.contains("shop/one"), "{text}");
        }
        for (path, expected) in [
            ("/v1/rollouts/shop/one", StatusCode::OK),
            ("/v1/watch/clusters", StatusCode::FORBIDDEN),
            ("/v1/diagnosis", StatusCode::FORBIDDEN),
            ("/v1/nodes/edge/n1/drain", StatusCode::FORBIDDEN),
        ] {
            assert_eq!(
                mesh.ask_as("deployer", "a", "GET", path).await.0,
                expected,
                "{path}"
            );
        }
        let upload = format!(
            "/v1/uploads/shop/sha256:{}?bytes={}",
            "0".repeat(64),
            11_u64 << 30
        );
        let (_, text) = mesh.ask_as("deployer", "a", "POST", &upload).await;
        assert!(text.contains("restricted to 10Gi"), "{text}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_neither_gets_secrets_nor_deploys_outside_its_stated_namespaces() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = two_tenants(&mesh).await?;
        let facts = json!({ "set": { "namespaces": [OTHER], "region": "FR" } }).to_string();
        let result = mesh
            .ask_ok("a", "POST", "/v1/clusters/edge/facts", &facts)
            .await;
        assert!(
            result.contains(r#""ruled_out":["shop/one/web#0"]"#),
            "{result}"
        );
        let secrets = |it: &TestAgent| {
            serde_json::to_string(&it.assignments)
                .unwrap()
                .matches("dGV4dA==")
                .count()
        };
        agent
            .hear("orders with one secret", |it| secrets(it) == 1)
            .await?;
        let (_, clusters): (_, List<Cluster>) = mesh.get("a", "/v1/clusters").await;
        assert_eq!(clusters.items[0].region, "FR");

        // The leads share shop with all clusters.
        let goals =
            json!({ "shop/two": { "version": "1", "document": GOAL.replace("NAME", "two") } });
        agent
            .say(FromAgent::Goals(from_value(goals).unwrap()))
            .await?;
        agent
            .hear("the goal's state", |it| !it.goals.is_empty())
            .await?;
        assert!(
            agent
                .goals
                .values()
                .all(|it| it.phase == GoalPhase::Refused)
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployer_leaves_its_namespace_only_by_a_grant() {
    let mesh = TestMesh::elected(&["a"]).await;
    let on_host = GOAL.replace("NAME", "one").replace(
        "command: [/bin/true]",
        "command: [/bin/true]\n      secrets: [{ name: key, env: KEY }]",
    );
    mesh.ask_ok("a", "POST", "/v1/applications", &on_host).await;
    let in_image = goal("shop").replace("name: one", "name: back");
    for goal in [&GOAL.replace("NAME", "back"), &in_image] {
        mesh.ask_ok("a", "POST", "/v1/applications", goal).await;
    }
    let urgent = goal("shop")
        .replace("name: one", "name: two")
        .replace("\nspec:", "\nspec:\n  priority: 9");
    let logs = format!("/v1/logs/{OTHER}/one/web/0");
    for (grant, requests) in [
        ("preemption", vec![("POST", "/v1/applications", &*urgent)]),
        ("logs", vec![("GET", &*logs, "")]),
        (
            "hosts",
            vec![
                ("POST", "/v1/applications", &*on_host),
                ("POST", "/v1/secrets/shop/key", "text"),
                ("POST", "/v1/services/shop/back/web/rollback", "{}"),
                (
                    "POST",
                    "/v1/exec/shop/one/web/0",
                    "{\"command\":[\"id\"]}\n",
                ),
            ],
        ),
    ] {
        for is_granted in [false, true] {
            for (method, path, body) in &requests {
                let (status, text) = mesh.ask_with("deployer", "a", (method, path), body).await;
                assert_eq!(
                    status != StatusCode::FORBIDDEN,
                    is_granted,
                    "{path}: {text}"
                );
                assert!(
                    is_granted || text.contains("weft namespace grant"),
                    "{text}"
                );
            }
            mesh.ask_ok("a", "POST", &format!("/v1/grants/shop/{grant}"), "")
                .await;
        }
    }
    mesh.end().await;
}
