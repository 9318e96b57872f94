//! Identity tokens at the control API, of an issuer that is asked over real TLS.

use std::time::{SystemTime, UNIX_EPOCH};

use control_api::http::{AuditEntry, List};
use http::StatusCode;
use serde_json::{Value, json};
use weft_identity::{Role, client_without_certificate};
use weft_lead::dial::dial_by;
use weft_testkit::{log::Log, oidc::Signer, wait::wait_until};

use crate::{
    goal,
    issuer::TestIssuer,
    mesh::{LIMIT, TestMesh},
};

const READ: (&str, &str) = ("GET", "/v1/applications");
const APPLY: (&str, &str) = ("POST", "/v1/applications");

/// Claims for a member of `group`, valid for `lasts_s` from now.
pub(crate) fn claims(issuer: &TestIssuer, group: &str, lasts_s: i64) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let now_s = i64::try_from(now.as_secs()).unwrap();
    json!({
        "iss": issuer.name, "aud": "weft", "sub": "ann", "groups": [group],
        "iat": now_s - 600, "exp": now_s + lasts_s,
    })
}

pub(crate) async fn ask(mesh: &TestMesh, token: &str, ask: (&str, &str)) -> (StatusCode, String) {
    let ca = mesh.path().join("ca/ca.crt");
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    let tls = client_without_certificate(&ca, &[b"h2"], is_lead).unwrap();
    let channel = dial_by(tls, mesh.token_address("a"));
    let headers = [("authorization", format!("Bearer {token}"))];
    let body = match ask == APPLY {
        true => goal("one"),
        false => String::new(),
    };
    mesh.request_with(channel, ask, &body, &headers).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_identity_token_opens_the_api_as_far_as_the_rules_say() {
    let mut mesh = TestMesh::elected(&["a"]).await;
    mesh.stop("a").await;
    // The foreign key has the name of the second, as an impostor would choose it.
    let [first, second, foreign] = ["one", "two", "two"].map(Signer::new);
    let issuer = TestIssuer::start(&mesh, &first).await;
    let config = mesh.path().join("oidc.yaml");
    let text = format!(
        "{{ issuer: '{}', audience: weft, ca: '{}', access: [{}, {}] }}",
        issuer.name,
        issuer.ca.display(),
        "{ group: all, access: viewer }",
        "{ group: shop, access: deployer/shop }",
    );
    std::fs::write(&config, text).unwrap();
    mesh.oidc = Some(config);
    mesh.start_lead("a").await;
    mesh.leader().await;

    mesh.grant_hosts().await;
    let viewer = first.token(&claims(&issuer, "all", 600));
    let deployer = first.token(&claims(&issuer, "shop", 600));
    let nobody = first.token(&claims(&issuer, "bank", 600));
    let expired = first.token(&claims(&issuer, "all", -300));
    for (token, what, status, part) in [
        (&viewer, READ, 200, "items"),
        (&viewer, APPLY, 403, "oidc:ann (viewer) may not do this"),
        (&viewer, ("POST", "/raft/v1/vote"), 404, ""),
        (&deployer, APPLY, 200, "created"),
        (&deployer, ("GET", "/v1/tokens"), 403, "admin"),
        (&nobody, READ, 403, "oidc:ann has no access"),
        (&expired, READ, 401, "has expired"),
    ] {
        let (got, text) = ask(&mesh, token, what).await;
        assert_eq!(got.as_u16(), status, "{what:?}: {text}");
        assert!(text.contains(part), "{what:?}: {text}");
    }
    let (_, log): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
    let entries: Vec<_> = log.items.iter().map(|it| (&*it.by, &*it.what)).collect();
    assert_eq!(
        entries,
        [
            ("oidc:ann", "apply shop/one"),
            ("user", "grant hosts to namespace shop")
        ]
    );

    // An unknown key triggers a fetch, which drops the old key.
    issuer.rotate(&second);
    let new = second.token(&claims(&issuer, "all", 600));
    wait_until("the new key to count", LIMIT, async || {
        ask(&mesh, &new, READ).await.0 == StatusCode::OK
    })
    .await;
    let refused = async |token: &str, why: &str| {
        let (status, text) = ask(&mesh, token, READ).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{text}");
        assert!(text.contains("was rejected"), "{text}");
        assert!(!text.contains("key"), "{text}");
        Log::says(&["refused", "an identity token", why]).await;
    };
    refused(&viewer, "the OIDC issuer has no key").await;
    let foreign = foreign.token(&claims(&issuer, "all", 600));
    refused(
        &foreign,
        "the token's signature matches no key of the OIDC issuer",
    )
    .await;

    // Nobody needs the issuer for a key that is known.
    let third = Signer::new("three").token(&claims(&issuer, "all", 600));
    issuer.stop().await;
    refused(&third, "the OIDC issuer has no key").await;
    Log::says(&["failed to fetch the OIDC issuer's signing keys"]).await;
    assert_eq!(ask(&mesh, &new, READ).await.0, StatusCode::OK);
    mesh.end().await;
}
