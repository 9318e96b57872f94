//! The status that the API gives of instances: on lost clusters, in updates, and before moves.

use control_api::{
    http::{Application, Binding, List},
    rollout::{Rollout, ServiceRevision, SlotState},
};
use control_model::report::{InstanceReport, Phase};
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, is_ready, running},
    clusters::{join, say, until},
    goal,
    mesh::{LIMIT, TestMesh},
};

async fn apply(mesh: &TestMesh, goal: &str) {
    mesh.ask_ok("a", "POST", "/v1/applications", goal).await;
}

async fn rollout(mesh: &TestMesh) -> Rollout {
    mesh.get("a", "/v1/rollouts/shop/one").await.1
}

/// One lead, and the agent of `edge` with a ready instance of `goal`.
async fn serving(goal: &str) -> Result<(TestMesh, TestAgent), String> {
    let mesh = TestMesh::elected(&["a"]).await;
    let mut edge = join(&mesh, "edge").await?;
    until(&mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
    apply(&mesh, goal).await;
    edge.hear("a run", |it| it.to_run().len() == 1).await?;
    edge.say(say("edge", edge.to_run().iter().map(running).collect()))
        .await?;
    wait_until("a ready instance", LIMIT, async || {
        is_ready(&mesh, "a").await
    })
    .await;
    assert_eq!(rollout(&mesh).await.waiting, []);
    Ok((mesh, edge))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_in_a_lost_cluster_is_not_ready_and_waits_for_its_data() {
    undisturbed(async || {
        let goal = goal("one") + "      volumes: [{ name: data, mountPath: /data }]\n";
        let (mesh, edge) = serving(&goal).await?;
        drop(edge);
        until(&mesh, "lost", |list| list[0].state == "lost").await?;
        let (_, applications): (_, List<Application>) = mesh.get("a", "/v1/applications").await;
        let application = &applications.items[0];
        assert_eq!((application.ready, application.wanted), (0, 1));
        assert!(application.updates[0].contains("waits for its volume data in cluster edge"));
        let (_, bindings): (_, List<Binding>) = mesh.get("a", "/v1/bindings").await;
        assert_eq!(bindings.items[0].phase, "unknown");
        let waiting = rollout(&mesh).await.waiting.remove(0);
        assert!(waiting.is_stuck && waiting.reason.contains("--abandon-data"));
        let metrics = mesh.scrape("a").await;
        assert_eq!(
            metrics["weft_lead_instances{lead=\"a\",state=\"ready\"}"],
            0.0
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_is_not_done_while_an_instance_must_move() {
    undisturbed(async || {
        let (mesh, _edge) = serving(&goal("one")).await?;
        apply(
            &mesh,
            &(goal("one") + "      constraints: { residency: [XX] }\n"),
        )
        .await;
        let waiting = rollout(&mesh).await.waiting.remove(0);
        assert!(
            waiting.is_stuck && waiting.reason.contains("residency"),
            "{waiting:?}"
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undone_update_fails_its_rollout_and_is_in_the_history() {
    undisturbed(async || {
        let (mesh, mut edge) = serving(&goal("one")).await?;
        apply(&mesh, &goal("one").replace("/bin/true", "/bin/ture")).await;
        edge.hear("a second run", |it| it.to_run().len() == 2)
            .await?;
        let ids = edge.to_run();
        let refused = InstanceReport {
            phase: Phase::Refused,
            endpoint: None,
            reason: "no such program".to_owned(),
            ..running(&ids[1])
        };
        edge.say(say("edge", vec![running(&ids[0]), refused]))
            .await?;
        edge.hear("a stop", |it| it.to_run().len() == 1).await?;
        let waiting = rollout(&mesh).await.waiting.remove(0);
        assert_eq!(waiting.state, SlotState::RolledBack);
        assert!(waiting.reason.contains("no such program"), "{waiting:?}");
        let (_, history): (_, List<ServiceRevision>) =
            mesh.get("a", "/v1/history/shop/one/web").await;
        let states: Vec<_> = history
            .items
            .iter()
            .map(|it| (it.revision, &*it.state))
            .collect();
        assert_eq!(states, [(1, "current"), (2, "failed")]);
        assert_eq!(history.items[1].changes, ["command"]);
        mesh.end().await;
        Ok(())
    })
    .await;
}
