//! Volumes and jobs on agents' streams.

use control_api::{http::ApplyResponse, stream::FromAgent};
use control_model::{
    assignment::Want,
    volume::{VolumeId, VolumeReport},
};
use http::StatusCode;
use weft_testkit::wait::undisturbed;

use crate::{agents::TestAgent, clusters::say, goal, mesh::TestMesh};

async fn connect(mesh: &TestMesh, cluster: &str) -> Result<TestAgent, String> {
    let (agent, _) = TestAgent::open(mesh, "a", cluster, None).await;
    agent.stay_alive();
    agent.say(say(cluster, Vec::new())).await?;
    Ok(agent)
}

/// Applies the one service `shop/app/web` with a further field.
async fn apply_with(mesh: &TestMesh, field: &str) {
    let goal = format!("{}      {field}\n", goal("app"));
    let (status, _): (_, ApplyResponse) = mesh.post("a", "/v1/applications", &goal).await;
    assert_eq!(status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listed_volume_is_logged_and_its_order_names_it() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agent = connect(&mesh, "edge").await?;
        let id = VolumeId {
            service: "shop/app/web".to_owned(),
            instance: 0,
            name: "data".parse().unwrap(),
        };
        let list = vec![VolumeReport::new(id, 4096)];
        agent.say(FromAgent::Volumes(list)).await?;
        agent.is_renewed("a renewal").await?;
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
