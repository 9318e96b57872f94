//! Plans, measurements, moves, partitions and reports, with their access.

use std::time::Duration;

use control_api::{
    http::{
        ApplyResponse, ApplyResult, Cluster, Explained, InstanceAction, Link, List, Move, Plan,
        Problem, Report, ServiceLoad,
    },
    stream::FromAgent,
};
use control_model::usage::{LinkUsage, Rate, Usage};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::running,
    calls::serving,
    clusters::{join, say, until},
    goal,
    mesh::{LIMIT, TestMesh},
};

pub(crate) const CALLER: &str = "    - { name: client, command: [/bin/true], ports: [{ name: http, port: 80 }], autoscale: { max: 2, callsPerInstance: 50 } }
  links: [{ from: client, to: web, rate: 7 }]
";
/// More often than an agent reports, so that no step of the leader lacks a report.
pub(crate) const USAGE_INTERVAL: Duration = Duration::from_millis(500);
/// A loaded machine may need more than the default time.
const PLAN: (&str, &str) = ("POST", "/v1/plan?limit_ms=8000");

pub(crate) async fn apply(mesh: &TestMesh, yaml: &str) -> ApplyResponse {
    let (status, answer) = mesh.post("a", "/v1/applications", yaml).await;
    assert_eq!(status, StatusCode::OK);
    answer
}

async fn plan(mesh: &TestMesh, who: &str, request: Value) -> Plan {
    let (status, text) = mesh.ask_with(who, "a", PLAN, &request.to_string()).await;
    assert_eq!(status, StatusCode::OK, "{text}");
    serde_json::from_str(&text).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_changes_nothing_and_the_apply_does_what_it_said() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let _edge = serving(&mesh, "a", "edge").await?;
        let goals = goal("one").replace("100m", "200m") + "---" + &goal("two");
        let planned = plan(&mesh, "deployer", json!({ "goals": goals })).await;
        assert!(
            planned.is_complete && planned.warnings.is_empty(),
            "{planned:?}"
        );
        let [one, two] = &planned.applications[..] else {
            panic!("{planned:?}");
        };
        assert_eq!(
            (one.result, two.result),
            (ApplyResult::Configured, ApplyResult::Created)
        );
        assert_eq!(
            (one.diff.len(), &*one.diff[0].path),
            (1, "services.web.requests.cpu")
        );
        let actions = [one, two].map(|it| it.instances[0].action);
        assert_eq!(actions, [InstanceAction::Replace, InstanceAction::Start]);
        assert_eq!(
            (planned.before.power_mw, planned.after.power_mw),
            (400, 1_200)
        );

        let lost = plan(&mesh, "viewer", json!({ "lose": ["edge"] })).await;
        assert_eq!((lost.pending, lost.after.instances), (1, 0));
        until(&mesh, "ready", |list| list[0].state == "ready").await?;

        let applied = apply(&mesh, &goal("two")).await;
        assert_eq!(applied.applications[0].result, ApplyResult::Created);
        let slot = &applied.applications[0].slots[0];
        assert_eq!(slot.cluster, two.instances[0].to);
        assert_eq!(slot.footprint.unwrap().cost_ueur_h, two.after.cost_ueur_h);
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_plan_period_or_page_is_refused_by_field_and_value() {
    let mesh = TestMesh::elected(&["a"]).await;
    for (method, path, body, field, value) in [
        (
            "POST",
            "/v1/plan",
            r#"{"set":{"edge.co2":"1"}}"#,
            "set",
            "edge.co2=1",
        ),
        (
            "POST",
            "/v1/plan",
            r#"{"weights":{"energy":"-1"}}"#,
            "weights",
            "energy=-1",
        ),
        (
            "POST",
            "/v1/plan",
            r#"{"lose":["No_Name"]}"#,
            "lose",
            "No_Name",
        ),
        (
            "POST",
            "/v1/plan",
            r#"{"applications":["shop/one"]}"#,
            "applications",
            "shop/one",
        ),
        ("POST", "/v1/plan?limit_ms=0", "{}", "limit_ms", "0"),
        ("GET", "/v1/report?from_ms=9&to_ms=5", "", "from_ms", "9"),
        ("GET", "/v1/report?from_ms=9&last_ms=5", "", "last_ms", "5"),
        ("GET", "/v1/report?step_ms=0", "", "step_ms", "0"),
        (
            "GET",
            "/v1/report?step_ms=5400000",
            "",
            "step_ms",
            "5400000",
        ),
        (
            "GET",
            "/v1/report?from_ms=0&step_ms=3600000",
            "",
            "step_ms",
            "3600000",
        ),
        ("GET", "/v1/overview?limit=101", "", "limit", "101"),
        ("GET", "/v1/services?cluster=A_", "", "cluster", "A_"),
        (
            "GET",
            "/v1/applications/a/b/status?limit=201",
            "",
            "limit",
            "201",
        ),
        ("GET", "/v1/services?offset=-1", "", "query", ""),
    ] {
        let (status, text) = mesh.ask("a", method, path, body).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{path} {body}: {text}");
        let problem: Problem = serde_json::from_str(&text).unwrap();
        let named = (problem.field.as_deref(), problem.value.as_deref());
        assert_eq!(named, (Some(field), Some(value)));
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployer_sees_nothing_of_other_namespaces() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let _edge = join(&mesh, "edge").await?;
        until(&mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
        let own = goal("one") + CALLER;
        let foreign = own.replace("namespace: shop", "namespace: vault");
        apply(&mesh, &format!("{own}---{foreign}")).await;
        let weights = r#"{"weights":{"energy":"3"}}"#;
        for (ask, body) in [
            (("GET", "/v1/links"), ""),
            (("GET", "/v1/loads"), ""),
            (("GET", "/v1/partitions"), ""),
            (("GET", "/v1/applications?limit=9"), ""),
            (("GET", "/v1/services?q=web"), ""),
            (PLAN, weights),
        ] {
            for (who, sees_all) in [("viewer", true), ("deployer", false)] {
                let (_, text) = mesh.ask_with(who, "a", ask, body).await;
                let seen = (text.contains("shop/one"), text.contains("vault"));
                assert_eq!(seen, (true, sees_all), "{who} {ask:?}: {text}");
            }
        }
        let goals = |yaml: &str| json!({ "goals": yaml }).to_string();
        let named = r#"{"weights":{"energy":"3"},"applications":["vault/one"]}"#;
        for (who, ask, body) in [
            ("deployer", ("GET", "/v1/explain/vault/one"), ""),
            ("deployer", ("GET", "/v1/moves/vault/none"), ""),
            ("deployer", ("GET", "/v1/applications/vault/one/status"), ""),
            ("deployer", ("GET", "/v1/report?application=vault/one"), ""),
            ("deployer", PLAN, named),
            ("deployer", PLAN, goals(&foreign).as_str()),
            ("viewer", PLAN, goals(&own).as_str()),
        ] {
            let (status, text) = mesh.ask_with(who, "a", ask, body).await;
            assert_eq!(status, StatusCode::FORBIDDEN, "{who} {ask:?}: {text}");
        }
        let (_, explained): (_, Explained) = mesh.get("a", "/v1/explain/shop/one").await;
        let slots = explained.slots.iter().map(|it| it.slot.to_string());
        assert_eq!(
            slots.collect::<Vec<_>>(),
            ["shop/one/client#0", "shop/one/web#0"]
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_shows_the_leader_s_measurements_and_says_when_they_are_missing() {
    undisturbed(async || {
        let mut mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let mut edge = join(&mesh, "edge").await?;
        apply(&mesh, &(goal("one") + CALLER)).await;
        edge.hear("two runs", |it| it.to_run().len() == 2).await?;
        edge.say(say("edge", edge.to_run().iter().map(running).collect()))
            .await?;
        let usage = Usage {
            links: vec![LinkUsage {
                from: "shop/one/client".parse().unwrap(),
                to: "shop/one/web".parse().unwrap(),
                policy: serde_json::from_value(json!("balanced")).unwrap(),
                rate: Rate {
                    milli_calls_s: 90_000,
                    bytes_s: 9_000,
                },
            }],
            counts_traffic: true,
            ..Usage::default()
        };
        let leader = mesh.leader().await;
        let [follower, other] = mesh.others(&leader);
        let mut sent = Ok(());
        wait_until("the link's traffic", LIMIT, async || {
            sent = edge.say(FromAgent::Usage(usage.clone())).await;
            sleep(USAGE_INTERVAL).await;
            let (_, links): (_, List<Link>) = mesh.get(&follower, "/v1/links").await;
            let measured = links.items[0].measured.as_ref();
            sent.is_err() || measured.is_some_and(|it| it.milli_calls_s > 0)
        })
        .await;
        sent?;
        let (_, loads): (_, List<ServiceLoad>) = mesh.get(&follower, "/v1/loads").await;
        assert_eq!(loads.items[0].autoscaler.as_ref().map(|it| it.max), Some(2));
        assert!(loads.items[1].milli_calls_s > Some(0), "{loads:?}");

        mesh.stop(&other).await;
        mesh.stop(&leader).await;
        let stale =
            async || -> List<Link> { mesh.get(&follower, "/v1/links?consistent=false").await.1 };
        wait_until("the warning", LIMIT, async || {
            !stale().await.warnings.is_empty()
        })
        .await;
        let links = stale().await;
        assert!(
            links.warnings[0].contains("measurements are missing"),
            "{links:?}"
        );
        let link = &links.items[0];
        assert_eq!(
            (link.declared.as_ref().unwrap().calls_s, &link.measured),
            (7, &None)
        );
        let (_, report): (_, Report) = mesh.get(&follower, "/v1/report").await;
        assert_eq!(report.gaps[0].from_ms, report.period.from_ms);
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_is_among_the_moves() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let edge = serving(&mesh, "a", "edge").await?;
        let _fog = join(&mesh, "fog").await?;
        until(&mesh, "two clusters", |list| {
            list.iter().filter(|it| it.ready == 1).count() == 2
        })
        .await?;
        drop(edge);
        let moves = async || -> List<Move> { mesh.get("a", "/v1/moves/shop/one").await.1 };
        wait_until("the failover", LIMIT, async || {
            !moves().await.items.is_empty()
        })
        .await;
        let moved = moves().await.items.remove(0);
        let shown = (&*moved.from, moved.to.as_deref(), &*moved.cause.code);
        assert_eq!(shown, ("edge", Some("fog"), "cluster_lost"));
        let (_, clusters): (_, List<Cluster>) = mesh.get("a", "/v1/clusters").await;
        let carbon = clusters.items[1]
            .figures
            .iter()
            .find(|it| it.name == "carbon_g_kwh");
        assert_eq!(
            carbon.map(|it| (it.value, &*it.source)),
            Some((300, "declared"))
        );
        assert_eq!(clusters.items[1].downtime_ppm, Some(0));
        mesh.end().await;
        Ok(())
    })
    .await;
}
