//! Published and forwarded ports, between the control API and an agent.

use control_api::{
    call::{CallOperation, Frame, Frames, PortForwardQuery},
    http::{AuditEntry, List, Service},
    rollout::Rollout,
    stream::FromAgent,
};
use control_model::publish::PortStatus;
use http::StatusCode;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, report, running},
    calls::{answer, serving},
    goal,
    mesh::{LIMIT, TestMesh},
};

const FORWARD: &str = "/v1/port-forward/shop/one/web/http";

/// The agent's report, with its ordered port open or else closed for this reason.
fn with_port(agent: &TestAgent, error: &str) -> FromAgent {
    let FromAgent::Report(mut report) = report(agent.to_run().iter().map(running).collect()) else {
        panic!("it is a report");
    };
    let order = &agent.assignments.published[0];
    for node in report.nodes.values_mut() {
        node.host.ports = vec![PortStatus {
            service: order.service.clone(),
            protocol: order.protocol,
            port: order.port,
            addresses: Vec::new(),
            error: error.to_owned(),
        }];
    }
    FromAgent::Report(report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_is_done_only_once_its_published_port_is_open() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = serving(&mesh, "a", "edge").await?;
        let published = |name| goal(name).replace("8080 }", "8080, publish: 443 }");
        let apply = async |text: String| mesh.ask("a", "POST", "/v1/applications", &text).await;
        let (status, text) = apply(published("one")).await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{text}");
        mesh.ask_ok("a", "POST", "/v1/publishers/shop", "").await;

        let (status, text) = apply([published("one"), published("two")].join("---")).await;
        assert_eq!(status, StatusCode::CONFLICT, "{text}");
        assert!(text.contains("taken by shop/one/web"), "{text}");
        assert_eq!(apply(published("one")).await.0, StatusCode::OK);
        let is_ordered = |it: &TestAgent| !it.assignments.published.is_empty();
        agent.hear("the port", is_ordered).await?;

        let rollout = async || mesh.get::<Rollout>("a", "/v1/rollouts/shop/one").await.1;
        for error in ["sshd has it", ""] {
            agent.say(with_port(&agent, error)).await?;
            wait_until(
                "the rollout to show the port",
                LIMIT,
                async || match rollout().await.waiting.first() {
                    Some(it) => it.is_stuck && it.reason.ends_with(&format!(": {error}")),
                    None => error.is_empty(),
                },
            )
            .await;
        }
        let (_, services): (_, List<Service>) = mesh.get("a", "/v1/services").await;
        assert_eq!(services.items[0].published[0].addresses, ["192.0.2.1:443"]);
        let (_, audit): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
        let mut entries = audit.items.iter();
        assert!(entries.any(|it| it.what == "allow namespace shop to publish ports"));
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_lead_forwards_to_the_target_port_and_the_audit_log_has_it_once() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let mut agent = serving(&mesh, "b", "edge").await?;
        let page = Frame::Output("page".into());
        let frames = [Frame::Taken, page, Frame::OutputEnds, Frame::Ended(0)];
        for lead in ["a", "b"] {
            let asked = mesh.ask(lead, "POST", FORWARD, "");
            let answered = answer(&mesh, "b", &mut agent, frames.to_vec());
            let ((status, text), operation) = tokio::join!(asked, answered);
            assert_eq!(status, StatusCode::OK, "{text}");
            let query = PortForwardQuery { port: 8080 };
            assert_eq!(operation?, CallOperation::PortForward(query));
            let mut body = Frames::default();
            body.push(text.as_bytes());
            let body: Vec<_> = std::iter::from_fn(|| body.take().unwrap()).collect();
            assert_eq!(body, frames[1..]);
        }
        let (_, audit): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
        let is_it = |it: &&AuditEntry| {
            it.what
                .starts_with("forward to port 8080 of shop/one/web#0")
        };
        assert_eq!(audit.items.iter().filter(is_it).count(), 1, "{audit:?}");
        mesh.end().await;
        Ok(())
    })
    .await;
}
