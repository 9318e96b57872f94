//! Backup, restore, and recovery from the loss of a majority.

use control_api::{
    http::{Binding, List, Node, Problem, Restored, Service, Status, Vip},
    stream::{FromAgent, ResumePoint},
};
use control_model::{
    assignment::{Assignment, Want},
    name::InstanceId,
};
use http::StatusCode;
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, report, running},
    apply,
    members::{add, leads},
    mesh::{LIMIT, TestMesh},
    names,
};

pub(crate) async fn status(mesh: &TestMesh, lead: &str) -> Status {
    mesh.get(lead, "/v1/status").await.1
}

async fn incarnation(mesh: &TestMesh, lead: &str) -> u64 {
    status(mesh, lead).await.mesh.unwrap().incarnation
}

async fn vips(mesh: &TestMesh, lead: &str, service: &str) -> Vec<Vip> {
    let (_, list): (_, List<Service>) = mesh.get(lead, "/v1/services").await;
    let service = list.items.into_iter().find(|it| it.name == service);
    service.unwrap().vips
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_brings_a_deleted_application_back_with_its_addresses() {
    let mesh = TestMesh::elected(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [asked, _] = mesh.others(&leader);
    assert_eq!(apply(&mesh, &asked, "one").await.0, StatusCode::OK);
    assert_eq!(apply(&mesh, &asked, "two").await.0, StatusCode::OK);
    let before = vips(&mesh, &asked, "shop/one/web").await;
    assert!(!before.is_empty());
    let (code, backup) = mesh.ask(&asked, "GET", "/v1/backup", "").await;
    assert_eq!(code, StatusCode::OK, "{backup}");

    let (code, _) = mesh
        .ask(&asked, "DELETE", "/v1/applications/shop/one", "")
        .await;
    assert_eq!(code, StatusCode::OK);
    assert_eq!(apply(&mesh, &asked, "three").await.0, StatusCode::OK);
    let (code, restored): (_, Restored) = mesh.post(&asked, "/v1/restore", &backup).await;
    assert_eq!((code, restored.incarnation), (StatusCode::OK, 1));
    for lead in ["a", "b", "c"] {
        assert_eq!(names(&mesh, lead).await, ["shop/one", "shop/two"], "{lead}");
        assert_eq!(incarnation(&mesh, lead).await, 1);
    }
    assert_eq!(vips(&mesh, &asked, "shop/one/web").await, before);
    // Asked again because an answer was lost, at another lead.
    for lead in [&leader, &asked] {
        let ask = ("POST", "/v1/restore");
        let (code, again) = mesh.ask_once(lead, ask, &backup, "again").await;
        assert_eq!(code, StatusCode::OK, "{again}");
        assert_eq!(incarnation(&mesh, lead).await, 2);
    }

    let (code, problem): (_, Problem) = mesh.post(&asked, "/v1/restore", "{}").await;
    assert_eq!(code, StatusCode::BAD_REQUEST, "{problem:?}");
    assert!(
        problem.error.contains("not written by weft backup"),
        "{problem:?}"
    );
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_that_no_goal_asks_for_is_listed_until_its_application_is_deleted() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let (mut agent, _) = TestAgent::open(&mesh, "a", "edge", None).await;
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        agent.hear("a table", |it| !it.tables.is_empty()).await?;
        let id = InstanceId {
            service: "shop/one/web".to_owned(),
            instance: 0,
            epoch: 0,
        };
        agent.say(report(vec![running(&id)])).await?;
        wait_until("it to be listed", LIMIT, async || {
            let bindings: Vec<Binding> = mesh.list("a", "/v1/bindings").await;
            bindings.iter().any(|it| it.state == "orphan")
        })
        .await;
        let diagnosis = mesh.ask_ok("a", "GET", "/v1/diagnosis", "").await;
        assert!(diagnosis.contains("weft delete shop/one"), "{diagnosis}");
        let path = "/v1/applications/shop/one";
        mesh.ask_ok("a", "DELETE", path, "").await;
        let stop = |it: &Assignment| it.id == id && it.want == Want::Stop;
        agent
            .hear("its stop", |it| it.assignments.list.iter().any(stop))
            .await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_of_three_becomes_a_group_and_grows_again() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    assert_eq!(apply(&mesh, &leader, "one").await.0, StatusCode::OK);
    let [survivor, lost] = mesh.others(&leader);
    // It has the change for certain: it answered a consistent read.
    assert_eq!(names(&mesh, &survivor).await, ["shop/one"]);
    for name in [&leader, &lost, &survivor] {
        mesh.stop(name).await;
    }
    mesh.lose_disk(&leader);
    mesh.lose_disk(&lost);

    let recovered = mesh.recover(&survivor);
    assert_eq!(
        (recovered.incarnation, recovered.members),
        (1, vec![survivor.clone()])
    );
    mesh.start_lead(&survivor).await;
    wait_until("it to lead", LIMIT, async || {
        let status = status(&mesh, &survivor).await;
        status.leader.as_ref() == Some(&survivor) && !status.stale
    })
    .await;
    assert_eq!(names(&mesh, &survivor).await, ["shop/one"]);
    assert_eq!(incarnation(&mesh, &survivor).await, 1);
    assert_eq!(leads(&mesh, &survivor).await.len(), 1);

    for name in [&leader, &lost] {
        add(&mut mesh, &survivor, name, None).await;
    }
    assert_eq!(apply(&mesh, &lost, "two").await.0, StatusCode::OK);
    assert_eq!(names(&mesh, &leader).await, ["shop/one", "shop/two"]);
    mesh.stop(&survivor).await;
    wait_until("the others to go on", LIMIT, async || {
        apply(&mesh, &lost, "three").await.0 == StatusCode::OK
    })
    .await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_leads_send_nothing_to_a_cluster_that_has_seen_more_until_a_user_goes_on() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let (mut agent, _) = TestAgent::open(&mesh, "a", "edge", None).await;
        agent.stay_alive();
        let ahead = |instances| {
            let mut message = report(instances);
            if let FromAgent::Report(report) = &mut message {
                report
                    .nodes
                    .values_mut()
                    .for_each(|it| it.applied = (0, 1_000));
            }
            message
        };
        let states = async || {
            let nodes: Vec<Node> = mesh.list("a", "/v1/nodes").await;
            Vec::from_iter(
                nodes
                    .iter()
                    .map(|it| (it.ready, it.table_failure.is_some())),
            )
        };
        agent.say(ahead(Vec::new())).await?;
        wait_until("the node is not ready", LIMIT, async || {
            states().await == [(false, true)]
        })
        .await;
        assert_eq!(apply(&mesh, "a", "one").await.0, StatusCode::OK);
        agent.hear("a table", |it| !it.tables.is_empty()).await?;
        assert_eq!(agent.tables["n1"].revision.incarnation, 1);
        agent.say(report(Vec::new())).await?;
        wait_until("the node is ready", LIMIT, async || {
            states().await == [(true, false)]
        })
        .await;
        let audit = mesh.ask_ok("a", "GET", "/v1/audit", "").await;
        assert!(audit.contains("node n1 has revision 0.1000"), "{audit}");

        let reached = ResumePoint {
            state: (2, 1),
            by: String::new(),
            revoked: None,
        };
        let fog = TestAgent::go_on(&mesh, "a", "fog", (None, Some(reached)));
        let _fog = fog.await.unwrap();
        assert_eq!(incarnation(&mesh, "a").await, 3);
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_brings_back_the_deleted_value_of_one_site() {
    let mesh = TestMesh::elected(&["a"]).await;
    let _agent = TestAgent::open(&mesh, "a", "edge", None).await;
    let (shared, own) = ("/v1/secrets/shop/key", "/v1/secrets/shop/key/clusters/edge");
    for path in [shared, own] {
        mesh.ask_ok("a", "POST", path, "text").await;
    }
    let typo = mesh
        .ask("a", "POST", &own.replace("edge", "egde"), "text")
        .await;
    assert_eq!(typo.0, StatusCode::NOT_FOUND);
    let backup = mesh.ask_ok("a", "GET", "/v1/backup", "").await;
    mesh.ask_ok("a", "DELETE", own, "").await;
    mesh.ask_ok("a", "POST", "/v1/restore", &backup).await;
    let listed = mesh.ask_ok("a", "GET", "/v1/secrets", "").await;
    assert!(listed.contains(r#""clusters":["edge"]"#), "{listed}");
    mesh.end().await;
}
