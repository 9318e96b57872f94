//! The views that the console polls: overview, pages of lists, an application's status, diagnosis.

use control_api::stream::FromAgent;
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
    placement::{CALLER, USAGE_INTERVAL, apply},
};

async fn get_as(mesh: &TestMesh, who: &str, route: &str) -> Value {
    let (status, text) = mesh.ask_as(who, "a", "GET", &format!("/v1/{route}")).await;
    assert_eq!(status, StatusCode::OK, "{route}: {text}");
    serde_json::from_str(&text).unwrap()
}

async fn get(mesh: &TestMesh, route: &str) -> Value {
    get_as(mesh, "viewer", route).await
}

/// One text field of each item, with spaces between.
fn column(list: &Value, field: &str) -> String {
    let items = list.as_array().unwrap().iter();
    Vec::from_iter(items.map(|it| it[field].as_str().unwrap())).join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn totals_and_pages_follow_every_change() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let totals = async |who| {
            let overview = get_as(&mesh, who, "overview").await;
            ["applications", "services", "instances", "ready"]
                .map(|it| overview[it].as_u64().unwrap())
        };
        assert_eq!(totals("viewer").await, [0; 4]);
        let edge = serving(&mesh, "a", "edge").await?;
        assert_eq!(totals("viewer").await, [1; 4]);
        let unplaceable = goal("two").replace("100m", "100");
        apply(&mesh, &unplaceable).await;
        apply(&mesh, &unplaceable.replace("shop", "vault")).await;
        assert_eq!(totals("viewer").await, [3, 3, 3, 1]);
        assert_eq!(totals("deployer").await, [2, 2, 2, 1]);
        for (route, total, names) in [
            ("applications", None, "shop/one shop/two vault/two"),
            ("applications?offset=1&limit=1", Some(3), "shop/two"),
            ("applications?offset=9", Some(3), ""),
            ("applications?q=SHOP&unready=true", Some(1), "shop/two"),
            ("applications?cluster=edge", Some(1), "shop/one"),
            ("services?cluster=edge", Some(1), "shop/one/web"),
            ("services?cluster=fog", Some(0), ""),
            ("services?unready=true&offset=1", Some(2), "vault/two/web"),
            ("services?q=one/w", Some(1), "shop/one/web"),
        ] {
            let list = get(&mesh, route).await;
            assert_eq!(
                (list["total"].as_u64(), &*column(&list["items"], "name")),
                (total, names),
                "{route}"
            );
        }
        mesh.ask("a", "DELETE", "/v1/applications/vault/two", "")
            .await;
        assert_eq!(totals("viewer").await, [2, 2, 2, 1]);

        let _fog = join(&mesh, "fog").await?;
        for (query, matching, names) in [
            ("limit=1", 2, "edge"),
            ("offset=1", 2, "fog"),
            ("q=fo", 1, "fog"),
            ("limit=1&cluster=fog", 2, "edge fog"),
        ] {
            let overview = get(&mesh, &format!("overview?{query}")).await;
            assert_eq!(column(&overview["clusters"], "name"), names, "{query}");
            assert_eq!(overview["tiers"][2]["matching"], matching, "{query}");
        }
        assert_eq!(
            get(&mesh, "overview").await["clusters"][0]["cpu_requested_milli"],
            100
        );
        edge.say(say("edge", Vec::new())).await?;
        wait_until("the loss of the instance", LIMIT, async || {
            totals("viewer").await[3] == 0
        })
        .await;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_is_shown_explained_and_planned_in_parts() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let _edge = serving(&mesh, "a", "edge").await?;
        apply(
            &mesh,
            &(goal("two") + &CALLER.replace("to: web", "to: shop/one/web")),
        )
        .await;
        let status = get(&mesh, "applications/shop/two/status?limit=1").await;
        assert_eq!(
            (&status["total"], &status["wanted"]),
            (&json!(2), &json!(2))
        );
        assert_eq!(column(&status["loads"], "service"), "shop/two/client");
        assert_eq!(column(&status["links"], "to"), "shop/one/web");
        let status = get(&mesh, "applications/shop/one/status?service=web").await;
        assert_eq!(column(&status["links"], "from"), "shop/two/client");
        assert_eq!(column(&status["instances"], "slot"), "shop/one/web#0");
        assert_eq!(column(&status["clusters"], "name"), "edge");
        assert_eq!(status["weights"]["cost"], 1.0);

        let explained = get(&mesh, "explain/shop/one/web?sentences=true&instance=0").await;
        assert!(
            explained["sentences"]["shop/one/web#0"]
                .to_string()
                .contains("EUR/h"),
            "{explained}"
        );
        assert_eq!(
            column(&explained["scores"]["shop/one/web#0"], "cluster"),
            "edge"
        );
        assert_eq!(explained["grounds"], json!({}));
        for path in [
            "/v1/applications/shop/none/status",
            "/v1/applications/shop/one/status?service=none",
            "/v1/explain/shop/one/web?instance=1",
        ] {
            assert_eq!(
                mesh.ask("a", "GET", path, "").await.0,
                StatusCode::NOT_FOUND,
                "{path}"
            );
        }

        let request = json!({ "goals": goal("one") + "---" + &goal("three") }).to_string();
        let (_, plan): (_, Value) = mesh
            .post("a", "/v1/plan?limit_ms=8000&limit=1", &request)
            .await;
        assert_eq!(column(&plan["applications"], "name"), "shop/three");
        assert!(plan["after"]["instances"].as_u64() > Some(1), "{plan}");
        assert!(
            plan["warnings"].to_string().contains("more applications"),
            "{plan}"
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_shows_refused_calls_traffic_between_clusters_and_cost_over_time() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let edge = serving(&mesh, "a", "edge").await?;
        let _fog = join(&mesh, "fog").await?;
        until(&mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
        let mut report = say("edge", edge.to_run().iter().map(running).collect());
        if let FromAgent::Report(it) = &mut report {
            it.nodes.get_mut("n1").unwrap().rtt_us.insert(2, 31_000);
        }
        edge.say(report).await?;
        let usage = json!({
            "refused": [{ "service": "shop/one/web", "cause": "not_linked", "milli_packets_s": 400 }],
            "peers": [{ "cluster": "fog", "bytes_s": 9_000 }],
        });
        let [follower, _] = mesh.others(&mesh.leader().await);
        let read = async |path| -> Value { mesh.get(&follower, path).await.1 };
        let (mut sent, mut views) = (Ok(()), <[Value; 3]>::default());
        wait_until("the measurements", LIMIT, async || {
            sent = edge.say(FromAgent::Usage(serde_json::from_value(usage.clone()).unwrap())).await;
            sleep(USAGE_INTERVAL).await;
            views = [
                read("/v1/overview").await["paths"][0].clone(),
                read("/v1/applications/shop/one/status").await["refusals"][0].clone(),
                read("/v1/report?limit=0&step_ms=172800000").await,
            ];
            let [path, refusal, report] = &views;
            // The leader may book between the sums and the series.
            let is_booked = report["actual"]["cost_ueur"].as_u64() > Some(0) && report["series"][0]["actual"] == report["actual"];
            sent.is_err() || path["bytes_s"] == 9_000 && refusal["milli_packets_s"] == 400 && is_booked
        }).await;
        sent?;
        let [path, refusal, report] = views;
        assert_eq!((&path["clusters"], &path["rtt_us"]), (&json!(["edge", "fog"]), &json!(31_000)));
        assert_eq!(refusal["reason"]["code"], "not_linked");
        assert_eq!((&report["total"], &report["applications"]), (&json!(1), &json!([])));
        mesh.end().await;
        Ok(())
    }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_without_a_quorum_diagnoses_that_and_still_knows_its_callers() {
    let mut mesh = TestMesh::elected(&["a", "b", "c"]).await;
    let healthy = get(&mesh, "diagnosis").await.to_string();
    assert!(healthy.contains("the mesh has no cluster"), "{healthy}");
    assert!(
        !healthy.contains("this machine") && !healthy.contains("your "),
        "{healthy}"
    );
    mesh.stop("b").await;
    mesh.stop("c").await;
    wait_until("the finding", LIMIT, async || {
        let worst = &get(&mesh, "diagnosis").await["findings"][0];
        worst["verdict"] == "fault" && worst["message"].as_str().unwrap().starts_with("no quorum")
    })
    .await;
    assert_eq!(get(&mesh, "overview?consistent=false").await["stale"], true);
    for (who, role, namespaces) in [
        ("viewer", "viewer", json!([])),
        ("deployer", "deployer", json!(["shop"])),
        ("user", "admin", json!([])),
    ] {
        let caller = get_as(&mesh, who, "whoami").await;
        assert_eq!(
            (&caller["role"], &caller["namespaces"]),
            (&json!(role), &namespaces)
        );
    }
    mesh.end().await;
}
