//! The limits of what a cluster may declare. The leads share namespace shop with all clusters, and bank with another one.

use std::net::Ipv6Addr;

use control_api::{declared::GoalPhase, stream::FromAgent};
use netmanager_api::table::BackendState;
use serde_json::{from_value, json};
use weft_testkit::wait::undisturbed;

use crate::{
    GOAL,
    agents::{TestAgent, report},
    mesh::TestMesh,
};

async fn edge(mesh: &TestMesh) -> Result<TestAgent, String> {
    let (mut agent, _) = TestAgent::open(mesh, "a", "edge", None).await;
    agent.stay_alive();
    agent.say(report(Vec::new())).await?;
    agent
        .hear("its table", |it| it.tables.contains_key("n1"))
        .await?;
    Ok(agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shares_that_a_lead_has_changed_last_hold_at_all_leads() {
    undisturbed(async || {
        let mut mesh = TestMesh::elected(&["a"]).await;
        mesh.shares.clear();
        crate::members::add(&mut mesh, "a", "b", None).await;
        crate::members::add(&mut mesh, "a", "c", None).await;
        let (mut agent, _) = TestAgent::open(&mesh, "b", "edge", None).await;
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        let export = json!({ "ports": [], "policies": ["balanced"], "namespaces": [], "hosts": false, "pods": [] });
        let exports = json!({ "services": { "bank/kubernetes/web": export, "shop/kubernetes/web": export }, "clients": {} });
        agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
        let exported = |it: &TestAgent| Vec::from_iter(it.addresses.values().map(Result::is_ok));
        agent.hear("the shares of a", |it| exported(it) == [false, true]).await?;

        mesh.stop("c").await;
        mesh.shares = vec!["bank"];
        mesh.start_lead("c").await;
        agent.hear("the shares of c", |it| exported(it) == [true, false]).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_exports_only_its_own_pods_and_only_in_shared_namespaces() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let mut agent = edge(&mesh).await?;
        let table = &agent.tables["n1"];
        let on = |node| Ipv6Addr::from_bits(table.mesh.prefix6.addr().to_bits() | u128::from(node) << 32 | 9);
        let (own, foreign) = (on(table.node.number), on(table.node.number + 1));
        let pods = [own, foreign].map(|it| json!({ "node": "n1", "endpoint": { "addr6": it }, "is_ready": true }));
        let export = json!({ "ports": [], "policies": ["balanced"], "namespaces": ["shop"], "hosts": false, "pods": pods });
        let exports = json!({ "services": { "bank/kubernetes/web": export, "shop/kubernetes/web": export }, "clients": {} });
        agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
        let is_exported = |it: &TestAgent| it.addresses.values().any(Result::is_ok) && !it.tables["n1"].services.is_empty();
        agent.hear("the export", is_exported).await?;

        let refusal = agent.addresses.pop_first().unwrap().1.unwrap_err();
        assert!(refusal.contains("do not share namespace bank"), "{refusal}");
        let backends = agent.tables["n1"].services.iter().flat_map(|it| &it.backends);
        assert_eq!(backends.map(|it| it.addr6).collect::<Vec<_>>(), [own]);

        // The next agent has not heard of the node yet, and the annotation has a typo.
        let export = json!({ "ports": [], "policies": [], "namespaces": [], "hosts": true, "pods": [] });
        let exports = json!({ "services": { "shop/kubernetes/web": export }, "clients": {}, "unlisted": ["n1"] });
        agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
        let is_open = |it: &TestAgent| it.tables["n1"].services[0].callers.as_ref().unwrap().hosts;
        agent.hear("the grant", is_open).await?;
        let web = &agent.tables["n1"].services[0];
        assert_eq!((web.backends.len(), web.vips.len()), (1, 1));

        // The selector moves away from the pod, and later the pod ends.
        for (running, states) in [(vec![own], vec![BackendState::Draining]), (vec![], vec![])] {
            let exports = json!({ "services": { "shop/kubernetes/web": export }, "clients": {}, "running": running });
            agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
            let follows = |it: &TestAgent| it.tables["n1"].services[0].backends.iter().map(|it| &it.state).eq(&states);
            agent.hear("the pod's state", follows).await?;
        }

        for elected_ms in [20, 10] {
            // The withdrawal shows that the lead has taken the message.
            let exports = json!({ "services": {}, "clients": {}, "elected_ms": elected_ms });
            agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
            agent.hear("the withdrawal", |it| it.tables["n1"].services.is_empty()).await?;
        }
        agent.hear("the later election", |it| it.elected_ms == Some(20)).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_gets_imports_only_when_it_asks_for_them() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let mut agent = edge(&mesh).await?;
        let export = json!({ "ports": [], "policies": [], "namespaces": [], "hosts": false, "pods": [], "multicluster": { "has_affinity": true } });
        let mut exports = json!({ "services": { "bank/kubernetes/web": export, "shop/kubernetes/web": export }, "clients": {} });
        agent.say(FromAgent::Exports(from_value(exports.clone()).unwrap())).await?;
        agent.hear("the export", |it| it.addresses.values().any(Result::is_ok)).await?;
        assert_eq!(agent.imports, None);

        exports["wants_imports"] = json!(true);
        agent.say(FromAgent::Exports(from_value(exports).unwrap())).await?;
        agent.hear("the imports", |it| it.imports.is_some()).await?;
        let imports = agent.imports.iter().flatten();
        let imports: Vec<_> = imports.map(|(name, it)| format!("{name} {}", it.vip.policy)).collect();
        assert_eq!(imports, ["shop/kubernetes/web sticky"]);
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_applies_goals_only_in_shared_namespaces_whatever_it_calls_them() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let mut agent = edge(&mesh).await?;
        mesh.grant_hosts().await;
        let goal = |namespace, name| json!({ "version": "1", "document": GOAL.replace("shop", namespace).replace("NAME", name) });
        let goals = json!({ "bank/a": goal("bank", "a"), "shop/b": goal("bank", "b"), "shop/c": goal("shop", "c") });
        agent.say(FromAgent::Goals(from_value(goals).unwrap())).await?;
        let is_placed = |it: &TestAgent| it.goals.values().any(|it| !it.clusters.is_empty());
        agent.hear("a placement", is_placed).await?;
        let phases: Vec<_> = agent.goals.values().map(|it| it.phase).collect();
        assert_eq!(phases, [GoalPhase::Refused, GoalPhase::Refused, GoalPhase::Progressing]);
        mesh.end().await;
        Ok(())
    })
    .await;
}
