//! Digests, pulls, and draining and removing nodes, from the agent's stream to the API.

use control_api::{
    http::{ApplyResponse, AuditEntry, Binding, List, Node, NodeDrain, RevocationResult, Service},
    rollout::{Rollout, ServiceRevision},
    stream::FromAgent,
};
use control_model::{
    assignment::Want,
    host::{HostFacts, ManagedBy, NodeOrder},
    image::{ImageStatus, ResolvedImage},
    report::{InstanceReport, Phase},
};
use http::StatusCode;
use serde::de::DeserializeOwned;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, report_of, running},
    clusters::join,
    goal,
    mesh::{LIMIT, TestMesh},
};

/// A report of joined arm64 hosts.
pub(crate) fn workers(nodes: &[&str], instances: Vec<InstanceReport>) -> FromAgent {
    let mut message = report_of(nodes, instances);
    if let FromAgent::Report(report) = &mut message {
        for (name, node) in report.nodes.iter_mut() {
            if name != "n1" {
                node.public_key = format!("key of {name}");
            }
            node.host = HostFacts {
                arch: "arm64".to_owned(),
                runtime: "runc 1.1".to_owned(),
                managed_by: Some(ManagedBy::Worker),
                ..HostFacts::default()
            };
        }
    }
    message
}

async fn get<T: DeserializeOwned>(mesh: &TestMesh, path: &str) -> T {
    mesh.get("a", path).await.1
}

async fn items<T: DeserializeOwned>(mesh: &TestMesh, path: &str) -> Vec<T> {
    get::<List<T>>(mesh, path).await.items
}

/// Applies `shop/one` with other fields in place of its command.
async fn deploy(mesh: &TestMesh, fields: &str) -> Vec<String> {
    let goal = goal("one").replace("command: [/bin/true]", "") + "      " + fields;
    let (_, mut answer): (_, ApplyResponse) = mesh.post("a", "/v1/applications", &goal).await;
    answer.applications.remove(0).warnings
}

fn pinned(agent: &TestAgent) -> Option<&ResolvedImage> {
    match &agent.assignments.list.first()?.want {
        Want::Run(run) => run.pinned_image.as_ref(),
        Want::Stop => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reported_digest_comes_back_pinned_and_users_see_it_with_the_pull() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = join(&mesh, "edge").await?;
        agent.say(workers(&["n1"], Vec::new())).await?;
        let warnings = deploy(&mesh, "image: web:1\n      command: [web]").await;
        assert_eq!(warnings, [""; 0]);
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let order = &agent.assignments.list[0].want;
        assert!(matches!(order, Want::Run(run) if run.runtime.in_image));
        let id = agent.to_run().remove(0);
        let image = |digest: &str| ResolvedImage {
            is_pushed: false,
            digest: digest.to_owned(),
            architectures: ["arm64".to_owned()].into(),
            is_loaded: false,
            is_stale: false,
        };
        let pulling = |digest: &str| InstanceReport {
            phase: Phase::Starting,
            endpoint: None,
            reason: "pulling web:1: 40%".to_owned(),
            image: ImageStatus {
                resolved: Some(image(digest)),
                is_pulling: true,
                has_data: None,
            },
            ..running(&id)
        };
        agent
            .say(workers(&["n1"], vec![pulling("../../etc")]))
            .await?;
        wait_until("the pull", LIMIT, async || {
            get::<Rollout>(&mesh, "/v1/rollouts/shop/one")
                .await
                .is_pulling
        })
        .await;
        assert_eq!(
            items::<Binding>(&mesh, "/v1/bindings").await[0].digest,
            None
        );
        let notes = items::<Service>(&mesh, "/v1/services")
            .await
            .remove(0)
            .notes;
        assert_eq!(notes, ["shop/one/web#0: pulling web:1: 40%"]);

        let digest = format!("sha256:{}", "a".repeat(64));
        agent.say(workers(&["n1"], vec![pulling(&digest)])).await?;
        agent
            .hear("the pin", |it| pinned(it) == Some(&image(&digest)))
            .await?;
        let binding = items::<Binding>(&mesh, "/v1/bindings").await.remove(0);
        let revision = items::<ServiceRevision>(&mesh, "/v1/history/shop/one/web")
            .await
            .remove(0);
        assert_eq!(
            [binding.digest, revision.digest],
            [Some(digest.clone()), Some(digest)]
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_drains_and_removes_a_node() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = join(&mesh, "edge").await?;
        deploy(&mesh, "command: [web]").await;
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let first = running(&agent.to_run()[0]);
        agent.say(workers(&["n1"], vec![first.clone()])).await?;
        wait_until("the host", LIMIT, async || {
            items::<Node>(&mesh, "/v1/nodes").await[0].arch.is_some()
        })
        .await;

        let (drain, node) = ("/v1/nodes/edge/n1/drain", "/v1/nodes/edge/n1");
        for ask in [("POST", drain), ("DELETE", drain), ("DELETE", node)] {
            assert_eq!(
                mesh.ask_with("viewer", "a", ask, "").await.0,
                StatusCode::FORBIDDEN
            );
        }
        for _ in 0..2 {
            let (_, answer) = mesh.ask_once("a", ("POST", drain), "", "k").await;
            assert!(answer.contains("\"changed\":true"), "{answer}");
        }
        let order = |it: &TestAgent| it.assignments.nodes.get("n1").copied();
        agent
            .hear("the drain", |it| order(it) == Some(NodeOrder::Drain))
            .await?;
        let left = get::<NodeDrain>(&mesh, drain).await.instances.remove(0);
        assert!(
            left.is_stuck
                && left
                    .reason
                    .starts_with("it fits nowhere else (edge: node: "),
            "{left:?}"
        );
        assert_eq!(
            mesh.ask("a", "DELETE", node, "").await.0,
            StatusCode::CONFLICT
        );

        agent
            .say(workers(&["n1", "n2"], vec![first.clone()]))
            .await?;
        agent
            .hear("the replacement", |it| it.to_run().len() == 2)
            .await?;
        let second = InstanceReport {
            node: "n2".to_owned(),
            ..running(&agent.to_run()[1])
        };
        agent
            .say(workers(&["n1", "n2"], vec![first.clone(), second.clone()]))
            .await?;
        agent.hear("the stop", |it| it.to_run().len() == 1).await?;
        let stopped = InstanceReport {
            phase: Phase::Stopped,
            ..first
        };
        agent
            .say(workers(&["n1", "n2"], vec![stopped, second.clone()]))
            .await?;
        wait_until("an empty node", LIMIT, async || {
            get::<NodeDrain>(&mesh, drain).await.remaining == 0
        })
        .await;

        assert_eq!(mesh.ask("a", "DELETE", node, "").await.0, StatusCode::OK);
        agent
            .hear("the removal", |it| order(it) == Some(NodeOrder::Remove))
            .await?;
        let mut revoked = agent.assignments.revoked.holders.keys();
        assert!(revoked.any(|it| it.ends_with("/node/edge/n1")));
        agent.say(workers(&["n2"], vec![second])).await?;
        agent
            .hear("the end of the order", |it| order(it).is_none())
            .await?;
        assert_eq!(items::<Node>(&mesh, "/v1/nodes").await.len(), 1);
        let audit = items::<AuditEntry>(&mesh, "/v1/audit").await;
        for what in ["drain node edge/n1", "remove node edge/n1"] {
            assert_eq!(
                audit.iter().filter(|it| it.what == what).count(),
                1,
                "{audit:?}"
            );
        }
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_names_the_secrets_to_change_and_never_their_values() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = join(&mesh, "edge").await?;
        agent.say(workers(&["n1", "n2"], Vec::new())).await?;
        for name in ["db", "login", "unused"] {
            let path = format!("/v1/secrets/shop/{name}");
            mesh.ask_ok("a", "POST", &path, "user:marker").await;
        }
        let fields = "image: web:1
      imagePullSecrets: [login]
      secrets: [{ name: db, env: DB }]";
        deploy(&mesh, fields).await;
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let instance = running(&agent.to_run()[0]);
        agent.say(workers(&["n1", "n2"], vec![instance])).await?;
        wait_until("the instance", LIMIT, async || {
            items::<Binding>(&mesh, "/v1/bindings").await[0].phase == "ready"
        })
        .await;
        for (holder, want, note) in [
            ("node/edge/n2", "db? login?", "no record"),
            ("node/edge/n1", "db login", "weft restart"),
            ("agent/fog", "", "no record"),
            ("agent/edge", "db login", "no record"),
            ("lead/gone", "db login unused", "rotate the CA"),
        ] {
            let body = format!(r#"{{"holder":"weft://demo/{holder}"}}"#);
            let text = mesh.ask_ok("a", "POST", "/v1/revocations", &body).await;
            assert!(text.contains(note) && !text.contains("marker"), "{text}");
            let result: RevocationResult = serde_json::from_str(&text).unwrap();
            let names = result.secrets.iter().map(|it| match it.is_held {
                true => it.name.clone(),
                false => format!("{}?", it.name),
            });
            assert_eq!(Vec::from_iter(names).join(" "), want, "{holder}");
        }
        // One site's values are changed alone.
        mesh.ask_ok("a", "DELETE", "/v1/secrets/shop/db", "").await;
        for (path, body) in [("db/generate", ""), ("login/clusters/edge", "user:own")] {
            let path = format!("/v1/secrets/shop/{path}");
            mesh.ask_ok("a", "POST", &path, body).await;
        }
        let body = r#"{"holder":"weft://demo/agent/edge"}"#;
        let (_, result): (_, RevocationResult) = mesh.post("a", "/v1/revocations", body).await;
        let values =
            (result.secrets.iter()).map(|it| (&*it.name, it.cluster.as_deref(), it.generated));
        let edge = Some("edge");
        let want = [
            ("db", edge, true),
            ("login", None, false),
            ("login", edge, false),
        ];
        assert_eq!(Vec::from_iter(values), want);
        let body = r#"{"holder":"weft://demo/user/bbo"}"#;
        let text = mesh.ask_ok("a", "POST", "/v1/revocations", body).await;
        assert!(text.contains("if that is a typo"), "{text}");
        mesh.end().await;
        Ok(())
    })
    .await;
}
