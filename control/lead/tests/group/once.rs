//! Changes with idempotency keys.

use control_api::http::{Application, ApplyResponse, ApplyResult, Problem};
use http::StatusCode;

use crate::{goal, mesh::TestMesh, names};

const APPLY: (&str, &str) = ("POST", "/v1/applications");
const DELETE: (&str, &str) = ("DELETE", "/v1/applications/shop/one");

async fn generation(mesh: &TestMesh, lead: &str) -> u64 {
    mesh.list::<Application>(lead, "/v1/applications").await[0].generation
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_key_answers_the_same_on_every_lead_and_after_a_restart() {
    let mut mesh = TestMesh::elected(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let [x, y] = mesh.others(&leader);
    let apply = async |mesh: &TestMesh, lead: &str, body: &str| {
        let (status, text) = mesh.ask_once(lead, APPLY, body, "first").await;
        (status, text)
    };
    let result = |text: &str| {
        let answer: ApplyResponse = serde_json::from_str(text).unwrap();
        answer.applications[0].result
    };
    let (status, text) = apply(&mesh, &x, &goal("one")).await;
    assert_eq!(
        (status, result(&text)),
        (StatusCode::OK, ApplyResult::Created)
    );
    let other = goal("one").replace("100m", "200m");
    let (status, _): (_, ApplyResponse) = mesh.post(&y, "/v1/applications", &other).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(generation(&mesh, &x).await, 2);

    // Asked again, it neither undoes the second change nor says that it did something else.
    for lead in [&x, &y, &leader] {
        let (status, text) = apply(&mesh, lead, &goal("one")).await;
        assert_eq!(
            (status, result(&text)),
            (StatusCode::OK, ApplyResult::Created)
        );
    }
    assert_eq!(generation(&mesh, &x).await, 2);
    let (status, text) = apply(&mesh, &x, &other).await;
    let problem: Problem = serde_json::from_str(&text).unwrap();
    assert_eq!(status, StatusCode::CONFLICT, "{text}");
    assert!(
        problem
            .error
            .contains("user/first was used for another request"),
        "{text}"
    );

    // Retries repeat the stored outcome, for refusals and deletions alike.
    let (status, _) = mesh.ask_once(&x, DELETE, "", "gone").await;
    assert_eq!(status, StatusCode::OK);
    let (status, _) = mesh.ask("a", DELETE.0, DELETE.1, "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    for name in ["a", "b", "c"] {
        mesh.stop(name).await;
        mesh.start_lead(name).await;
    }
    mesh.leader().await;
    let (status, text) = mesh.ask_once(&y, DELETE, "", "gone").await;
    assert_eq!(status, StatusCode::OK, "{text}");
    assert!(names(&mesh, &y).await.is_empty());
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_has_bounds() {
    let mesh = TestMesh::elected(&["a"]).await;
    let long = "k".repeat(65);
    let (status, text) = mesh.ask_once("a", APPLY, &goal("one"), &long).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{text}");
    assert!(text.contains("idempotency-key"), "{text}");
    assert!(names(&mesh, "a").await.is_empty());
    mesh.end().await;
}
