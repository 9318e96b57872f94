//! Placement decisions, their grounds, and replanning after a refusal.

use std::fs;

use control_api::http::Explained;
use control_model::{
    placement::{Grounds, Verdict},
    report::{InstanceReport, Phase},
};
use http::StatusCode;
use weft_testkit::wait::{ensure, try_for, try_until, undisturbed};

use crate::{
    agents::{is_ready, running},
    apply,
    clusters::{join, say, until},
    mesh::{LIMIT, TestMesh},
};

const WEB: &str = "/v1/explain/shop/one/web";
const REASON: &str = "its operator takes no instances of shop (accepts.namespaces)";

/// The grounds of the decision about the one slot, once the lead has them.
async fn grounds(mesh: &TestMesh, lead: &str) -> Result<(Explained, Grounds), String> {
    try_for(LIMIT, async || {
        let (status, explained): (_, Explained) = mesh.get(lead, WEB).await;
        assert_eq!(status, StatusCode::OK);
        let decision = explained.slots[0].decision.clone();
        let hash = decision.and_then(|decision| decision.grounds);
        let known = hash.and_then(|hash| explained.grounds.get(&*hash).cloned()?);
        let known = known.ok_or(format!("{lead} has none: {explained:?}"))?;
        Ok((explained, known))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_refuses_another_is_chosen_and_every_lead_says_why_and_by_what() {
    undisturbed(async || {
        let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let mut edge = join(&mesh, "edge").await?;
        let mut fog = join(&mesh, "fog").await?;
        until(&mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
        assert_eq!(apply(&mesh, "a", "one").await.0, StatusCode::OK);
        // A tie goes to the smaller name.
        edge.hear("a run", |it| it.to_run().len() == 1).await?;
        let refused = InstanceReport::new(edge.to_run().remove(0), "", Phase::Refused, REASON);
        edge.say(say("edge", vec![refused])).await?;
        fog.hear("a run", |it| it.to_run().len() == 1).await?;
        let web = fog.to_run().remove(0);
        fog.say(say("fog", vec![running(&web)])).await?;
        let holds = async || is_ready(&mesh, &leader).await;
        try_until("a ready binding", LIMIT, holds).await?;

        let [x, y] = mesh.others(&leader);
        let (explained, known) = grounds(&mesh, &leader).await?;
        let slot = &explained.slots[0];
        assert_eq!(slot.bound.as_ref().unwrap().as_str(), "fog");
        let Verdict::Refused(reasons) = &slot.now[&"edge".parse().unwrap()] else {
            return Err(format!(
                "it took longer than the cluster is barred: {explained:?}"
            ));
        };
        assert_eq!(reasons[0], format!("refused here: {REASON}"));
        assert!(reasons[1].starts_with("it is retried in that cluster in "));
        let fog_then = &known.clusters[&"fog".parse().unwrap()];
        assert_eq!(
            (fog_then.carbon_g_kwh, fog_then.capacity.cpu_milli),
            (300, 4_000)
        );

        // Each has its own, which is there after a restart; one that has lost it asks another.
        for lead in [&x, &y] {
            assert_eq!(grounds(&mesh, lead).await?.1, known);
        }
        let mut leaders = 0.0;
        for lead in [&leader, &x, &y] {
            let metric = mesh.scrape(lead).await;
            let metric = |series: &str| metric.get(&series.replace("LEAD", lead)).copied();
            let bound = metric("weft_lead_instances{lead=\"LEAD\",state=\"ready\"}");
            assert_eq!(bound, Some(1.0), "{lead}");
            leaders += metric("weft_lead_is_leader{lead=\"LEAD\"}").unwrap();
            let left = metric("weft_lead_certificate_left_seconds{lead=\"LEAD\"}");
            assert!(left > Some(3_600.0), "{left:?}");
        }
        assert_eq!(leaders, 1.0);
        let folder = |lead: &str| mesh.path().join(format!("data-{lead}/grounds"));
        for lead in [&leader, &x, &y] {
            ensure(folder(lead).exists(), format!("{lead} keeps none"))?;
        }
        let folder = folder(&x);
        mesh.stop(&x).await;
        fs::remove_dir_all(folder).unwrap();
        mesh.start_lead(&x).await;
        assert_eq!(grounds(&mesh, &x).await?.1, known);
        mesh.stop(&leader).await;
        assert_eq!(grounds(&mesh, &y).await?.1, known);
        mesh.end().await;
        Ok(())
    })
    .await;
}
