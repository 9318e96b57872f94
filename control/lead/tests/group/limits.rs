//! Per-caller limits.

use std::num::NonZeroU32;

use weft_identity::{Role, client_without_certificate};
use weft_lead::dial::dial_by;
use weft_testkit::wait::wait_until;

use crate::mesh::{LIMIT, TestMesh, send};

const STATUS: (&str, &str) = ("GET", "/v1/status");

async fn ask(mesh: &TestMesh, who: &str) -> (u16, String) {
    let (status, text) = mesh.ask_as(who, "a", STATUS.0, STATUS.1).await;
    (status.as_u16(), text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_asks_too_often_is_told_to_wait_and_nobody_else_is() {
    let mut mesh = TestMesh::elected(&["a"]).await;
    mesh.stop("a").await;
    mesh.requests_per_second = NonZeroU32::MIN;
    mesh.start_lead("a").await;
    // Faster than one in a second, on whatever machine: until it is too much.
    let refused = async {
        loop {
            let (status, text) = ask(&mesh, "user").await;
            match status {
                200 => {}
                429 => return text,
                other => panic!("{other}: {text}"),
            }
        }
    };
    let refused = tokio::time::timeout(LIMIT, refused).await.unwrap();
    for part in [
        "weft://demo/user/user exceeded the rate limit",
        "retry in",
        "--requests-per-second",
    ] {
        assert!(refused.contains(part), "{part}: {refused}");
    }
    assert_eq!(ask(&mesh, "viewer").await.0, 200);
    wait_until("it may ask again", LIMIT, async || {
        ask(&mesh, "user").await.0 == 200
    })
    .await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_guesses_tokens_is_told_to_wait() {
    let mesh = TestMesh::elected(&["a"]).await;
    let ca = mesh.path().join("ca/ca.crt");
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    let tls = client_without_certificate(&ca, &[b"h2"], is_lead).unwrap();
    let channel = dial_by(tls, mesh.token_address("a"));
    let guess = async |number: u32| {
        let headers = [("authorization", format!("Bearer ci.{number}"))];
        let answer = mesh.request_with(channel.clone(), STATUS, "", &headers);
        answer.await.0.as_u16()
    };
    assert_eq!(guess(0).await, 401);
    let refused = async {
        let mut number = 0;
        // A further guess may find the limit refilled.
        loop {
            match guess(number).await {
                401 => number += 1,
                status => return status,
            }
        }
    };
    assert_eq!(tokio::time::timeout(LIMIT, refused).await.unwrap(), 429);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_goal_file_may_be_sent_as_utf_16_with_a_byte_order_mark() {
    let mesh = TestMesh::elected(&["a"]).await;
    let goal = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: wide }\n\
                spec: { services: [{ name: web, command: [web] }] }\n";
    let utf16: String = goal.chars().flat_map(|ascii| [ascii, '\0']).collect();
    let (status, text) = mesh.ask("a", "POST", "/v1/applications", &utf16).await;
    assert!(status.is_client_error(), "{text}");
    assert!(text.contains("save the file as UTF-8"), "{text}");
    let marked = [b"\xff\xfe", utf16.as_bytes()].concat();
    wait_until("the goal to be accepted", LIMIT, async || {
        let channel = mesh.channel("user", "a");
        let answer = send(channel, ("POST", "/v1/applications"), &marked, &[]).await;
        answer.is_ok_and(|(status, text)| status.is_success() && text.contains("default/wide"))
    })
    .await;
}
