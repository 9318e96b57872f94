//! A lead's part in a drain or a rollout: it leaves without an election, and is ready only when it is back.

use std::fs;

use http::StatusCode;
use weft_lead::DATABASE;
use weft_testkit::wait::wait_until;

use crate::{
    create,
    mesh::{LIMIT, TestMesh},
    names,
};

async fn leads(mesh: &TestMesh, name: &str) -> bool {
    mesh.scrape(name).await[&format!("weft_lead_is_leader{{lead=\"{name}\"}}")] > 0.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_is_ready_once_the_leader_reaches_it_and_stays_so() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [unreached, other] = mesh.others(&leader);
    mesh.stop(&unreached).await;
    mesh.hears(&unreached, false);
    mesh.start_lead(&unreached).await;
    // This one starts later, and is ready earlier.
    mesh.stop(&other).await;
    mesh.start_lead(&other).await;
    wait_until("readiness", LIMIT, async || mesh.is_ready(&other).await).await;
    // It can still dial the others, so it may have won the election.
    assert!(!mesh.is_ready(&unreached).await || leads(&mesh, &unreached).await);

    mesh.hears(&unreached, true);
    wait_until("readiness", LIMIT, async || mesh.is_ready(&unreached).await).await;
    mesh.stop(&leader).await;
    mesh.stop(&other).await;
    wait_until("the loss of the group", LIMIT, async || {
        let (status, _) = mesh
            .ask_now(&unreached, ("GET", "/v1/applications"), "", None)
            .await;
        status == StatusCode::SERVICE_UNAVAILABLE
    })
    .await;
    assert!(mesh.is_ready(&unreached).await);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminated_leader_has_a_successor_when_it_exits() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    // A stalled machine can make one transfer fail.
    wait_until("a transfer", LIMIT, async || {
        let leader = mesh.leader().await;
        mesh.terminate(&leader).await;
        let mut has_successor = false;
        for other in mesh.others(&leader) {
            has_successor |= leads(&mesh, &other).await;
        }
        mesh.start_lead(&leader).await;
        has_successor
    })
    .await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_restored_from_a_disk_image_catches_up() {
    let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [restored, other] = mesh.others(&leader);
    let database = mesh.path().join(format!("data-{restored}/{DATABASE}"));
    mesh.stop(&restored).await;
    let image = fs::read(&database).unwrap();
    mesh.start_lead(&restored).await;
    create(&mesh, &leader, "one").await;
    assert_eq!(names(&mesh, &restored).await, ["shop/one"]);

    mesh.stop(&restored).await;
    fs::write(&database, image).unwrap();
    mesh.start_lead(&restored).await;
    // No majority can do without it.
    mesh.stop(&other).await;
    create(&mesh, &restored, "two").await;
    assert_eq!(names(&mesh, &restored).await, ["shop/one", "shop/two"]);
    mesh.end().await;
}

/// Its own connections carry the heartbeats, so no follower ever stands against it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_port_is_blocked_hands_over() {
    let mesh = TestMesh::start(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    mesh.hears(&leader, false);
    for follower in mesh.others(&leader) {
        create(&mesh, &follower, &format!("by-{follower}")).await;
    }
    mesh.hears(&leader, true);
    assert_eq!(names(&mesh, &leader).await.len(), 2);
    mesh.end().await;
}
