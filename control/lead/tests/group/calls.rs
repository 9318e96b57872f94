//! Calls to instances, asked of any lead, answered by an agent at one of them.

use control_api::{
    call::{CallDoorClient, CallOperation, ExecQuery, Frame, Frames, LogsQuery},
    http::{AuditEntry, List, Problem},
};
use http::StatusCode;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, is_ready, report, running},
    apply,
    mesh::{LIMIT, TestMesh},
};

const LOGS: &str = "/v1/logs/shop/one/web/0";
const EXEC: &str = "/v1/exec/shop/one/web/0";

/// An agent at `lead` that runs the one instance of `shop/one`.
pub(crate) async fn serving(
    mesh: &TestMesh,
    lead: &str,
    cluster: &str,
) -> Result<TestAgent, String> {
    let (mut agent, _) = TestAgent::open(mesh, lead, cluster, None).await;
    agent.stay_alive();
    agent.say(report(Vec::new())).await?;
    assert_eq!(apply(mesh, lead, "one").await.0, StatusCode::OK);
    let its = |agent: &TestAgent| {
        let mut runs = agent.to_run().into_iter();
        runs.find(|id| id.service == "shop/one/web")
    };
    agent.hear("its run", |it| its(it).is_some()).await?;
    let id = its(&agent).unwrap();
    agent.say(report(vec![running(&id)])).await?;
    wait_until("the instance to be ready", LIMIT, async || {
        is_ready(mesh, lead).await
    })
    .await;
    Ok(agent)
}

/// Answers the next call with these frames; what was wished.
pub(crate) async fn answer(
    mesh: &TestMesh,
    lead: &str,
    agent: &mut TestAgent,
    frames: Vec<Frame>,
) -> Result<CallOperation, String> {
    agent.hear("a call", |it| !it.calls.is_empty()).await?;
    let call = agent.calls.remove(0);
    assert_eq!(call.instance, agent.to_run()[0]);
    let (to, outbound) = mpsc::channel(16);
    to.send(Frame::Answer(call.number)).await.unwrap();
    for frame in frames {
        to.send(frame).await.unwrap();
    }
    let mut client = CallDoorClient::new(mesh.channel("agent", lead));
    let heard = client.answer(ReceiverStream::new(outbound)).await;
    let mut heard = heard.map_err(|status| status.to_string())?.into_inner();
    // Until the lead has heard it all.
    while let Ok(Some(_)) = heard.message().await {}
    drop(to);
    Ok(call.operation)
}

fn output(text: &'static str) -> Frame {
    Frame::Output(text.into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_lead_shows_the_output_of_an_instance_whose_agent_is_at_one_of_them() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let mut agent = serving(&mesh, "b", "edge").await?;
        for lead in ["a", "b", "c"] {
            let path = format!("{LOGS}?tail=2");
            let asked = mesh.ask(lead, "GET", &path, "");
            let frames = vec![
                Frame::Taken,
                output("one\n"),
                output("two\n"),
                Frame::Ended(0),
            ];
            let answered = answer(&mesh, "b", &mut agent, frames);
            let ((status, text), operation) = tokio::join!(asked, answered);
            assert_eq!((status, &*text), (StatusCode::OK, "one\ntwo\n"), "{lead}");
            let CallOperation::Logs(LogsQuery { tail: Some(2), .. }) = operation? else {
                panic!("another operation");
            };
        }
        let refused = Frame::Refused(Box::new(Problem {
            error: "it has written nothing yet".to_owned(),
            ..Problem::default()
        }));
        let asked = mesh.ask("a", "GET", LOGS, "");
        let answered = answer(&mesh, "b", &mut agent, vec![refused.clone()]);
        let ((status, text), _) = tokio::join!(asked, answered);
        assert_eq!(status, StatusCode::CONFLICT, "{text}");
        assert!(text.contains("written nothing"), "{text}");
        // A failure after the first output breaks the response off.
        let asked = mesh.ask_now("b", ("GET", LOGS), "", None);
        let frames = vec![Frame::Taken, output("one\n"), refused];
        let ((status, text), _) = tokio::join!(asked, answer(&mesh, "b", &mut agent, frames));
        assert_ne!(status, StatusCode::OK, "{text}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_runs_inside_for_who_may_deploy_and_it_is_noted() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let mut agent = serving(&mesh, "b", "edge").await?;
        let query = ExecQuery {
            command: vec!["cat".to_owned(), "/etc/hosts".to_owned()],
            ..ExecQuery::default()
        };
        let mut body = serde_json::to_string(&query).unwrap();
        body.push('\n');
        let (status, text) = mesh.ask_with("viewer", "a", ("POST", EXEC), &body).await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{text}");

        let asked = mesh.ask("a", "POST", EXEC, &body);
        let frames = vec![Frame::Taken, output("hosts"), Frame::Ended(7)];
        let answered = answer(&mesh, "b", &mut agent, frames);
        let ((status, text), operation) = tokio::join!(asked, answered);
        assert_eq!(status, StatusCode::OK, "{text}");
        let CallOperation::Exec(ExecQuery { command, .. }) = operation? else {
            panic!("another operation");
        };
        assert_eq!(command, query.command);
        let mut frames = Frames::default();
        frames.push(text.as_bytes());
        assert_eq!(frames.take(), Ok(Some(output("hosts"))));
        assert_eq!(frames.take(), Ok(Some(Frame::Ended(7))));

        let (_, audit): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
        let mut entries = audit.items.iter();
        let is_it = |it: &AuditEntry| it.what.ends_with(": cat /etc/hosts");
        assert!(entries.any(is_it), "{audit:?}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_cannot_be_called_says_why_and_what_to_do() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        assert_eq!(apply(&mesh, "a", "two").await.0, StatusCode::OK);
        let refusal = async |path: &str| mesh.ask("a", "GET", path, "").await;
        for (path, status, part) in [
            ("/v1/logs/shop/none/web/0", 404, "shop/two/web"),
            ("/v1/logs/shop/two/web/1", 404, "numbered from 0"),
            ("/v1/logs/shop/two/web/0", 409, "weft explain shop/two/web"),
            ("/v1/logs/shop/two/web/0?epoch=9", 409, "has ended"),
            ("/v1/services/shop/none/web/instances", 404, "shop/two/web"),
        ] {
            let (got, text) = refusal(path).await;
            assert_eq!(got.as_u16(), status, "{path}: {text}");
            assert!(text.contains(part), "{path}: {text}");
        }
        mesh.end().await;
        Ok(())
    })
    .await;
}
