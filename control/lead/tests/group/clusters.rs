//! Emptying a cluster, using it again, and taking it out of the mesh.

use control_api::{
    http::{Changed, Cluster, List},
    stream::FromAgent,
};
use control_model::{
    assignment::Want,
    report::{InstanceReport, Phase},
};
use http::StatusCode;
use weft_testkit::wait::{ensure, try_for, undisturbed};

use crate::{
    agents::{TestAgent, report, report_of, running},
    apply,
    backup::status,
    mesh::{LIMIT, TestMesh},
};

/// A report with a node key and address unique to the cluster.
pub(crate) fn say(cluster: &str, instances: Vec<InstanceReport>) -> FromAgent {
    let mut message = report(instances);
    if let (FromAgent::Report(report), "fog") = (&mut message, cluster) {
        for node in report.nodes.values_mut() {
            node.public_key = "Zm9n".to_owned();
            node.tunnel = Some("192.0.2.2:51900".parse().unwrap());
            node.underlay = vec!["192.0.2.2".parse().unwrap()];
        }
    }
    message
}

/// An agent that is connected and has reported its node.
pub(crate) async fn join(mesh: &TestMesh, cluster: &str) -> Result<TestAgent, String> {
    let follow = TestAgent::follow(mesh, "a", cluster, None).await;
    let (agent, _) = follow.map_err(|status| status.to_string())?;
    agent.stay_alive();
    agent.say(say(cluster, Vec::new())).await?;
    Ok(agent)
}

async fn clusters(mesh: &TestMesh) -> Vec<Cluster> {
    let (status, list): (_, List<Cluster>) = mesh.get("a", "/v1/clusters").await;
    assert_eq!(status, StatusCode::OK);
    list.items
}

/// Asks for a change of a cluster.
async fn change(mesh: &TestMesh, method: &str, path: &str) -> Result<bool, (StatusCode, String)> {
    let path = format!("/v1/clusters/{path}");
    let (status, text) = mesh.ask("a", method, &path, "").await;
    if status != StatusCode::OK {
        return Err((status, text));
    }
    let changed: Changed = serde_json::from_str(&text).unwrap();
    Ok(changed.changed)
}

/// Waits until the list of clusters is so.
pub(crate) async fn until(
    mesh: &TestMesh,
    what: &str,
    so: impl Fn(&[Cluster]) -> bool,
) -> Result<(), String> {
    try_for(LIMIT, async || {
        let clusters = clusters(mesh).await;
        ensure(so(&clusters), format!("not {what}: {clusters:?}"))
    })
    .await
}

/// The agents of edge and fog, which are ready, and an application that is to run.
async fn two_clusters(mesh: &TestMesh) -> Result<(TestAgent, TestAgent), String> {
    mesh.leader().await;
    let agents = (join(mesh, "edge").await?, join(mesh, "fog").await?);
    until(mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
    assert_eq!(apply(mesh, "a", "one").await.0, StatusCode::OK);
    Ok(agents)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_drained_used_again_and_forgotten_once_it_is_lost() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let (mut edge, mut fog) = two_clusters(&mesh).await?;
        // A tie goes to the smaller name.
        edge.hear("a run", |it| it.to_run().len() == 1).await?;
        let old = edge.to_run().remove(0);
        edge.say(say("edge", vec![running(&old)])).await?;

        assert_eq!(change(&mesh, "POST", "edge/drain").await, Ok(true));
        assert_eq!(change(&mesh, "POST", "edge/drain").await, Ok(false));
        fog.hear("a run", |it| it.to_run().len() == 1).await?;
        // Make before break.
        ensure(edge.to_run() == [old.clone()], "it is stopped first")?;
        let new = fog.to_run().remove(0);
        fog.say(say("fog", vec![running(&new)])).await?;
        let stops = |it: &TestAgent| {
            let mut list = it.assignments.list.iter();
            list.any(|it| it.id == old && matches!(it.want, Want::Stop))
        };
        edge.hear("a stop", stops).await?;
        let stopped = InstanceReport {
            phase: Phase::Stopped,
            ..running(&old)
        };
        edge.say(say("edge", vec![stopped])).await?;
        let empty = |list: &[Cluster]| list[0].bindings == 0;
        until(&mesh, "empty", empty).await?;
        ensure(
            clusters(&mesh).await[0].drained_since_ms.is_some(),
            "drained",
        )?;

        assert_eq!(change(&mesh, "DELETE", "edge/drain").await, Ok(true));
        assert_eq!(clusters(&mesh).await[0].drained_since_ms, None);
        let (status, _) = change(&mesh, "POST", "moon/drain").await.unwrap_err();
        assert_eq!(status, StatusCode::NOT_FOUND);
        let (status, text) = change(&mesh, "DELETE", "edge").await.unwrap_err();
        assert_eq!(status, StatusCode::CONFLICT);
        assert!(text.contains("its agent is connected"), "{text}");

        drop(edge);
        until(&mesh, "lost", |list| list[0].state == "lost").await?;
        assert_eq!(change(&mesh, "DELETE", "edge").await, Ok(true));
        let left = clusters(&mesh).await;
        assert_eq!(left.len(), 1);
        assert_eq!(left[0].name, "fog");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_would_forget_one_of_many_lost_clusters_is_told_how_to_give_it_up() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let (mut edge, fog) = two_clusters(&mesh).await?;
        edge.hear("a run", |it| it.to_run().len() == 1).await?;
        // If one is lost before the other, nothing must move there.
        fog.say(report_of(&[], Vec::new())).await?;
        until(&mesh, "no node", |list| list[1].ready == 0).await?;
        drop((edge, fog));
        let are_lost = |list: &[Cluster]| list.iter().all(|it| it.state == "lost");
        until(&mesh, "lost", are_lost).await?;
        ensure(status(&mesh, "a").await.failover == "paused", "one by one")?;
        let (code, text) = change(&mesh, "DELETE", "edge").await.unwrap_err();
        assert_eq!(code, StatusCode::CONFLICT);
        assert!(text.contains("weft cluster drain edge"), "{text}");
        assert_eq!(change(&mesh, "POST", "edge/drain").await, Ok(true));
        let (code, text) = change(&mesh, "DELETE", "edge").await.unwrap_err();
        assert_eq!(code, StatusCode::CONFLICT);
        assert!(text.contains("wait until it is placed"), "{text}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fleets_lost_site_is_forgotten_by_following_the_advice() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut edge = join(&mesh, "edge").await?;
        let facts = r#"{"set":{"labels":{"kind":"shop"}}}"#;
        mesh.ask_ok("a", "POST", "/v1/clusters/edge/facts", facts)
            .await;
        let selector = "spec:\n  fleet: { clusterSelector: { matchLabels: { kind: shop } } }";
        let fleet = crate::goal("tills").replace("spec:", selector);
        mesh.ask_ok("a", "POST", "/v1/applications", &fleet).await;
        edge.hear("a run", |it| it.to_run().len() == 1).await?;
        drop(edge);
        until(&mesh, "lost", |list| list[0].state == "lost").await?;
        let (_, text) = change(&mesh, "DELETE", "edge").await.unwrap_err();
        assert!(
            text.contains("fleet shop/tills: run weft cluster drain edge"),
            "{text}"
        );
        assert_eq!(change(&mesh, "POST", "edge/drain").await, Ok(true));
        try_for(LIMIT, async || {
            let forgotten = change(&mesh, "DELETE", "edge?abandon=true").await;
            ensure(forgotten == Ok(true), format!("{forgotten:?}"))
        })
        .await?;
        // The machine that takes its place must not get the thief's values.
        let path = "/v1/secrets/shop/key/clusters/edge?generate=true";
        mesh.ask_ok("a", "POST", path, "").await;
        mesh.end().await;
        Ok(())
    })
    .await;
}
