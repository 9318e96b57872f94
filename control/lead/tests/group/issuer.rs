//! An issuer of identity tokens: publishes its keys on the loopback over TLS, as an identity provider does.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{
    Json, Router,
    extract::State,
    routing::{get, post},
};
use http::{HeaderMap, StatusCode};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::TlsAcceptor;
use weft_testkit::{authority::Authority, oidc::Signer};

use crate::mesh::TestMesh;

pub(crate) const CLIENT_SECRET: &str = "a:b";
/// `weft:a%3Ab` in base64.
const CLIENT_CREDENTIALS: &str = "Basic d2VmdDphJTNBYg==";

type Parameters = BTreeMap<String, String>;
/// The authorization request and the identity token of each unused code.
type Grants = Arc<Mutex<BTreeMap<String, (Parameters, String)>>>;

pub(crate) struct TestIssuer {
    pub(crate) name: String,
    /// The certificate that its own is checked against.
    pub(crate) ca: PathBuf,
    keys: Arc<Mutex<Vec<Value>>>,
    grants: Grants,
    serving: JoinHandle<()>,
}

impl TestIssuer {
    /// Starts one that signs with `signer`; its certificate goes to the files of `mesh`.
    pub(crate) async fn start(mesh: &TestMesh, signer: &Signer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let name = format!("https://localhost:{port}/staff");
        let authority = Authority::new();
        let ca = mesh.path().join("issuer.crt");
        std::fs::write(&ca, &authority.certificate).unwrap();
        let tls = authority.server("localhost");
        let keys = Arc::new(Mutex::new(vec![signer.published()]));
        let discovery = json!({
            "issuer": name, "jwks_uri": format!("{name}/keys"),
            "authorization_endpoint": format!("{name}/authorize"), "token_endpoint": format!("{name}/token"),
            "userinfo_endpoint": format!("{name}/userinfo"),
        });
        let grants = Grants::default();
        let published = keys.clone();
        let publish = async move || {
            let keys = published.lock().unwrap_or_else(PoisonError::into_inner);
            Json(json!({ "keys": *keys }))
        };
        let routes = Router::new()
            .route(
                "/staff/.well-known/openid-configuration",
                get(async || Json(discovery)),
            )
            .route("/staff/token", post(redeem).with_state(grants.clone()))
            .route("/staff/userinfo", get(userinfo))
            .route("/staff/keys", get(publish));
        let serving = tokio::spawn(serve(listener, TlsAcceptor::from(tls), routes));
        Self {
            name,
            ca,
            keys,
            grants,
            serving,
        }
    }

    /// Approves an authorization request, and returns the code for `token`, which is also a refresh token for it.
    /// The request's `refresh_token` comes with the answer. A `token` in JSON is sent as an access token with that userinfo.
    pub(crate) fn grant(&self, request: &Parameters, token: String) -> String {
        let code = weft_console::random_secret();
        let mut grants = self.grants.lock().unwrap();
        grants.insert(code.clone(), (request.clone(), token));
        code
    }

    /// From now on it signs with `signer` only.
    pub(crate) fn rotate(&self, signer: &Signer) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        *keys = vec![signer.published()];
    }

    /// It answers nobody any more.
    pub(crate) async fn stop(self) {
        self.serving.abort();
        assert!(self.serving.await.unwrap_err().is_cancelled());
    }
}

pub(crate) fn parameters(query: &str) -> Parameters {
    form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect()
}

async fn redeem(
    State(grants): State<Grants>,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, Json<Value>) {
    let form = parameters(&body);
    let code = form.get("code").or(form.get("refresh_token"));
    let grant = grants.lock().unwrap().remove(code.unwrap());
    let grant = grant.filter(|(request, _)| {
        let is_login = || {
            form["grant_type"] == "authorization_code"
                && form["redirect_uri"] == request["redirect_uri"]
                && weft_console::digest(&form["code_verifier"]) == request["code_challenge"]
        };
        headers["authorization"] == CLIENT_CREDENTIALS
            && (form["grant_type"] == "refresh_token" || is_login())
    });
    match grant {
        Some((request, token)) if token.starts_with('{') => (
            StatusCode::OK,
            Json(json!({ "access_token": token, "refresh_token": request.get("refresh_token") })),
        ),
        Some((request, token)) => (
            StatusCode::OK,
            Json(json!({ "id_token": token, "refresh_token": request.get("refresh_token") })),
        ),
        None => (
            StatusCode::BAD_REQUEST,
            Json(json!({ "error": "invalid_grant", "error_description": "Token is not active" })),
        ),
    }
}

async fn userinfo(headers: HeaderMap) -> String {
    let credentials = headers["authorization"].to_str().unwrap();
    credentials.strip_prefix("Bearer ").unwrap().to_owned()
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, routes: Router) {
    let mut connections = JoinSet::new();
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        let (tls, routes) = (tls.clone(), TowerToHyperService::new(routes.clone()));
        connections.spawn(async move {
            let stream = TokioIo::new(tls.accept(tcp).await.unwrap());
            let builder = Builder::new(TokioExecutor::new());
            let served = builder.serve_connection(stream, routes).await;
            served.map_err(|error| println!("the issuer's connection broke: {error}"))
        });
    }
}
