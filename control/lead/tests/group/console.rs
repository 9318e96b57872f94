//! The console on the token listener, as a browser behind a load balancer uses it.

use std::{collections::BTreeMap, fs, io, os::unix::fs::PermissionsExt, sync::Arc};

use axum::body::{Body, to_bytes};
use http::{Request, Response};
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, crypto::ring::default_provider};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use weft_identity::fingerprint;
use weft_lead::CertificateFiles;
use weft_testkit::{oidc::Signer, wait::wait_until};

use crate::{
    issuer::{CLIENT_SECRET, TestIssuer, parameters},
    mesh::{LIMIT, TestMesh, request_by},
    oidc::{self, claims},
};

const HOST: &str = "console.example";
const PAGE: (&str, &str) = ("x-weft-console", "1");
const READ: &str = "GET /v1/applications";

struct Browser<'a> {
    mesh: &'a TestMesh,
    lead: &'a str,
    tls: TlsConnector,
    cookies: BTreeMap<String, String>,
}

/// Writes a new certificate for the console, and returns a client that trusts no other.
fn certify(mesh: &TestMesh) -> TlsConnector {
    let files = mesh.console.certificate.as_ref().unwrap();
    let new = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    fs::write(&files.chain, new.cert.pem()).unwrap();
    fs::write(&files.key, new.signing_key.serialize_pem()).unwrap();
    fs::set_permissions(&files.key, fs::Permissions::from_mode(0o600)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(new.cert.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into()
}

impl<'a> Browser<'a> {
    /// Restarts leads a and b with the console's options.
    async fn open(mesh: &'a mut TestMesh) -> Self {
        let [chain, key] = ["console.crt", "console.key"].map(|it| mesh.path().join(it));
        mesh.console.certificate = Some(CertificateFiles { chain, key });
        mesh.console.hosts = vec![HOST.to_owned()];
        let tls = certify(mesh);
        for lead in ["a", "b"] {
            mesh.stop(lead).await;
            mesh.start_lead(lead).await;
        }
        mesh.leader().await;
        Self {
            mesh,
            lead: "a",
            tls,
            cookies: BTreeMap::new(),
        }
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let tcp = TcpStream::connect(self.mesh.token_address(self.lead)).await?;
        self.tls.connect(HOST.try_into().unwrap(), tcp).await
    }

    async fn send(
        &mut self,
        line: &str,
        headers: &[(&'static str, &str)],
        body: &str,
    ) -> Response<String> {
        let (method, path) = line.split_once(' ').unwrap();
        let cookies: Vec<_> = self.cookies.values().cloned().collect();
        let request = Request::builder().method(method).uri(path);
        let request = request
            .header("host", HOST)
            .header("cookie", cookies.join("; "));
        let mut request = request.body(body.to_owned()).unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let stream = TokioIo::new(self.connect().await.unwrap());
        let (mut sender, connection) = handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        for line in head.headers.get_all("set-cookie") {
            let (pair, attributes) = line.to_str().unwrap().split_once("; ").unwrap();
            assert!(pair.starts_with("__Host-") && pair.len() <= 4_096, "{pair}");
            assert!(attributes.starts_with("Path=/; HttpOnly; Secure; SameSite="));
            let (name, _) = pair.split_once('=').unwrap();
            match attributes.ends_with("Max-Age=0") {
                true => self.cookies.remove(name),
                false => self.cookies.insert(name.to_owned(), pair.to_owned()),
            };
        }
        let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
        Response::from_parts(head, String::from_utf8(body.into()).unwrap())
    }

    async fn status(&mut self, line: &str, headers: &[(&'static str, &str)]) -> u16 {
        self.send(line, headers, "").await.status().as_u16()
    }

    async fn session(&mut self) -> Value {
        serde_json::from_str(self.send("GET /auth/session", &[PAGE], "").await.body()).unwrap()
    }

    /// Navigates to `path`, and returns the target of its redirect.
    async fn visit(&mut self, path: &str) -> String {
        let response = self
            .send(&format!("GET {path}"), &[("accept", "text/html")], "")
            .await;
        response.headers()["location"].to_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_s_cookie_works_at_every_lead_from_the_page_alone_until_it_is_revoked() {
    let mut mesh = TestMesh::elected(&["a", "b"]).await;
    let mut browser = Browser::open(&mut mesh).await;
    let token =
        json!({ "name": "ci", "hash": fingerprint(b"secret"), "access": "viewer", "days": 1 });
    let (status, body): (_, Value) = browser
        .mesh
        .post("a", "/v1/tokens", &token.to_string())
        .await;
    assert_eq!(status, 200, "{body}");
    assert_eq!(browser.visit("/").await, "/ui/");
    assert_eq!(
        browser.session().await,
        json!({ "logged_in": false, "methods": ["token"] })
    );
    for (token, headers, want) in [
        ("ci.wrong", &[PAGE][..], 401),
        ("ci.secret", &[], 403),
        ("ci.secret\n", &[PAGE], 204),
    ] {
        let body = json!({ "token": token }).to_string();
        let response = browser.send("POST /auth/session", headers, &body).await;
        assert_eq!(response.status(), want, "{response:?}");
        assert_eq!(browser.cookies.is_empty(), want != 204);
    }

    browser.lead = "b";
    // A consistent read brings the token to this lead.
    let _: (_, Value) = browser.mesh.get("b", "/v1/tokens").await;
    let foreign = ("host", "other.example");
    for (line, headers, want) in [
        (
            READ,
            &[PAGE, ("origin", "https://console.example")][..],
            200,
        ),
        (READ, &[PAGE, ("origin", "https://other.example")], 403),
        (READ, &[PAGE, foreign], 403),
        (READ, &[], 401),
        (READ, &[foreign, ("authorization", "Bearer ci.secret")], 200),
        ("GET /ui/", &[("accept-encoding", "gzip")], 200),
        ("GET /ui/", &[foreign], 403),
        ("DELETE /v1/applications/shop/one", &[PAGE], 403),
    ] {
        assert_eq!(
            browser.status(line, headers).await,
            want,
            "{line} {headers:?}"
        );
    }
    // The CLI trusts only the mesh's CA.
    assert_eq!(
        oidc::ask(browser.mesh, "ci.secret", ("GET", "/v1/status"))
            .await
            .0,
        200
    );
    browser.tls = certify(browser.mesh);
    wait_until("the new certificate", LIMIT, async || {
        browser.connect().await.is_ok()
    })
    .await;

    let revoked = request_by(browser.mesh.channel("user", "b"), "DELETE", "/v1/tokens/ci");
    assert_eq!(revoked.await.ok(), Some(200));
    assert_eq!(browser.status(READ, &[PAGE]).await, 401);
    let session = browser.session().await;
    assert!(
        session["logged_in"] == false && session["reason"].is_string(),
        "{session}"
    );
    assert_eq!(browser.status("DELETE /auth/session", &[PAGE]).await, 204);
    assert!(browser.cookies.is_empty());
    mesh.end().await;
}

/// Starts two leads and their issuer.
async fn with_issuer(signer: &Signer) -> (TestMesh, TestIssuer) {
    let mut mesh = TestMesh::elected(&["a", "b"]).await;
    let issuer = TestIssuer::start(&mesh, signer).await;
    let [secret, file] = ["secret", "oidc.yaml"].map(|it| mesh.path().join(it));
    fs::write(&secret, format!("{CLIENT_SECRET}\n")).unwrap();
    let config = json!({
        "issuer": issuer.name, "audience": "weft", "ca": issuer.ca, "client_secret_file": secret,
        "scopes": ["groups"], "access": [{ "group": "all", "access": "viewer" }],
    });
    fs::write(&file, config.to_string()).unwrap();
    mesh.oidc = Some(file);
    (mesh, issuer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_is_renewed_at_any_lead_for_as_long_as_the_issuer_agrees() {
    let signer = Signer::new("one");
    let (mut mesh, issuer) = with_issuer(&signer).await;
    let mut browser = Browser::open(&mut mesh).await;
    let url = browser.visit("/auth/oidc").await;
    let mut asked = parameters(url.split_once('?').unwrap().1);
    let token = |lasts_s| {
        let mut claims = claims(&issuer, "all", lasts_s);
        claims["nonce"] = asked["nonce"].clone().into();
        signer.token(&claims)
    };
    let (valid, expired) = (token(600), token(-300));
    for _ in 0..2 {
        let refresh = issuer.grant(&asked, valid.clone());
        asked.insert("refresh_token".to_owned(), refresh);
    }
    let code = issuer.grant(&asked, valid);
    browser
        .visit(&format!(
            "/auth/callback?code={code}&state={}",
            asked["state"]
        ))
        .await;

    // Each refresh token counts once, and the second has no successor.
    for (lead, is_renewed) in [("b", true), ("a", true), ("b", false)] {
        browser.lead = lead;
        let name = "__Host-weft.0";
        browser
            .cookies
            .insert(name.to_owned(), format!("{name}={expired}"));
        assert_eq!(browser.status(READ, &[PAGE]).await, 401);
        let session = browser.session().await;
        assert_eq!(session["logged_in"], is_renewed, "{session}");
        assert_eq!(browser.status(READ, &[PAGE]).await == 200, is_renewed);
        assert!(
            is_renewed
                || session["reason"]
                    .to_string()
                    .contains("Token is not active")
        );
    }
    // An issuer that is down ends no session.
    issuer.stop().await;
    assert_eq!(browser.status("GET /auth/session", &[PAGE]).await, 503);
    assert_eq!(browser.status("DELETE /auth/session", &[PAGE]).await, 204);
    assert!(browser.cookies.is_empty());
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_without_an_identity_token_counts_if_the_userinfo_is_the_same() {
    let signer = Signer::new("one");
    let (mut mesh, issuer) = with_issuer(&signer).await;
    let mut browser = Browser::open(&mut mesh).await;
    let mut old = claims(&issuer, "all", -300);
    old["iat"] = (old["exp"].as_i64().unwrap() - 600).into();
    let expired = signer.token(&old);
    for (user, group, is_renewed) in [
        ("ann", "all", true),
        ("bob", "all", false),
        ("ann", "strangers", false),
    ] {
        let next = [("refresh_token".to_owned(), "next".to_owned())].into();
        let refresh = issuer.grant(&next, json!({ "sub": user, "groups": [group] }).to_string());
        let cookies = [
            ("__Host-weft.0", &expired),
            ("__Host-weft-refresh.0", &refresh),
        ];
        browser.cookies = cookies
            .map(|(name, value)| (name.to_owned(), format!("{name}={value}")))
            .into();
        browser.lead = "a";
        let session = browser.session().await;
        assert_eq!(session["logged_in"], is_renewed, "{session}");
        assert!(is_renewed || session["reason"].to_string().contains("userinfo"));
        assert!(browser.cookies["__Host-weft-refresh.0"].ends_with("=next"));
        browser.lead = "b";
        assert_eq!(browser.status(READ, &[PAGE]).await == 200, is_renewed);
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oidc_login_begins_at_one_lead_and_ends_at_another() {
    let signer = Signer::new("one");
    let (mut mesh, issuer) = with_issuer(&signer).await;
    let mut browser = Browser::open(&mut mesh).await;

    // Each case but the last changes one parameter on its way through the issuer, or the user.
    for (changed, group, padding, reason) in [
        ("state", "all", 0, Some("started elsewhere")),
        ("nonce", "all", 0, Some("nonce")),
        ("code_challenge", "all", 0, Some("invalid_grant")),
        ("", "strangers", 0, Some("oidc:ann")),
        ("", "all", 10_000, Some("fewer groups")),
        ("", "all", 7_000, None),
    ] {
        browser.lead = "a";
        let url = browser.visit("/auth/oidc?next=/ui/deploy").await;
        let query = url.strip_prefix(&format!("{}/authorize?", issuer.name));
        let mut asked = parameters(query.expect(&url));
        assert_eq!(asked["scope"], "openid groups");
        assert_eq!(
            asked["redirect_uri"],
            "https://console.example/auth/callback"
        );
        asked.insert(changed.to_owned(), "other".to_owned());
        let mut claims = claims(&issuer, group, 600);
        claims["nonce"] = asked["nonce"].clone().into();
        claims["padding"] = "x".repeat(padding).into();
        let code = issuer.grant(&asked, signer.token(&claims));

        browser.lead = "b";
        let end = browser
            .visit(&format!(
                "/auth/callback?code={code}&state={}",
                asked["state"]
            ))
            .await;
        let session = browser.session().await;
        assert_eq!(session["logged_in"], reason.is_none(), "{session}");
        match reason {
            Some(part) => assert!(
                end == "/ui/" && session["reason"].to_string().contains(part),
                "{session}"
            ),
            None => assert_eq!((&*end, session.get("reason")), ("/ui/deploy", None)),
        }
    }
    browser.lead = "a";
    assert_eq!(browser.status(READ, &[PAGE]).await, 200);
    mesh.end().await;
}
