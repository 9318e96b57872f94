//! Volumes and jobs on agents' streams.

use control_api::{http::ApplyResponse, stream::FromAgent};
use control_model::{
    assignment::Want,
    feature::Feature,
    report::{InstanceReport, Phase},
    volume::{VolumeId, VolumeReport},
};
use http::StatusCode;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, running},
    clusters::say,
    goal,
    mesh::{LIMIT, TestMesh},
    once::leveled,
};

async fn connect(mesh: &TestMesh, cluster: &str) -> Result<TestAgent, String> {
    let (agent, welcome) = TestAgent::open(mesh, "a", cluster, None).await;
    assert!(welcome.takes_volumes);
    agent.stay_alive();
    agent.say(say(cluster, Vec::new())).await?;
    Ok(agent)
}

/// Applies the one service `shop/app/web` with a further field.
async fn apply_with(mesh: &TestMesh, field: &str) {
    leveled(mesh, "a", Feature::Jobs.level()).await;
    let goal = format!("{}      {field}\n", goal("app"));
    let (status, _): (_, ApplyResponse) = mesh.post("a", "/v1/applications", &goal).await;
    assert_eq!(status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listed_volume_is_logged_once_the_feature_level_allows_it() {
    undisturbed(async || {
        // The level stays at 0 until every lead has answered.
        let mut mesh = TestMesh::start_some(&["a", "b", "c"], &["a", "b"]).await;
        mesh.leader().await;
        let mut agent = connect(&mesh, "edge").await?;
        let id = VolumeId {
            service: "shop/app/web".to_owned(),
            instance: 0,
            name: "data".parse().unwrap(),
        };
        let list = vec![VolumeReport {
            copy: Default::default(),
            backup: None,
            id,
            bytes: 4096,
            node: String::new(),
        }];
        agent.say(FromAgent::Volumes(list)).await?;
        agent.is_renewed("a renewal").await?;
        mesh.start_lead("c").await;
        apply_with(&mesh, "volumes: [{ name: data, mountPath: /data }]").await;
        let has_data = |agent: &TestAgent| {
            let mut wants = agent.assignments.list.iter().map(|order| &order.want);
            wants.any(|want| matches!(want, Want::Run(run) if !run.existing_volumes.is_empty()))
        };
        agent.hear("an order that names it", has_data).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_refused_in_the_name_of_an_agent_that_would_run_it_for_ever() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut old = connect(&mesh, "fog").await?;
        apply_with(&mesh, "restart: never").await;
        wait_until("the reason", LIMIT, async || {
            let (_, text) = mesh.ask("a", "GET", "/v1/bindings", "").await;
            text.contains("upgrade the agent")
        })
        .await;
        old.is_renewed("a renewal").await?;
        assert_eq!(old.assignments.list, []);
        let mut new = connect(&mesh, "edge").await?;
        let is_ordered = |agent: &TestAgent| !agent.assignments.list.is_empty();
        old.hear("its stop", is_ordered).await?;
        let stopped = old.assignments.list.iter().map(|order| InstanceReport {
            phase: Phase::Stopped,
            endpoint: None,
            ..running(&order.id)
        });
        old.say(say("fog", stopped.collect())).await?;
        new.hear("the job", |it| it.to_run().len() == 1).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}
