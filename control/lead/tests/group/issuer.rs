//! An issuer of identity tokens: publishes its keys on the loopback over TLS, as an identity provider does.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{Json, Router, routing::get};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use rustls::{ServerConfig, crypto::ring::default_provider};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::TlsAcceptor;

use crate::{mesh::TestMesh, signer::Signer};

pub(crate) struct TestIssuer {
    pub(crate) name: String,
    /// The certificate that its own is checked against.
    pub(crate) ca: PathBuf,
    keys: Arc<Mutex<Vec<Value>>>,
    serving: JoinHandle<()>,
}

impl TestIssuer {
    /// Starts one that signs with `signer`; its certificate goes to the files of `mesh`.
    pub(crate) async fn start(mesh: &TestMesh, signer: &Signer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let name = format!("https://localhost:{port}/staff");
        let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let ca = mesh.path().join("issuer.crt");
        std::fs::write(&ca, certified.cert.pem()).unwrap();
        let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key)
            .unwrap();
        let keys = Arc::new(Mutex::new(vec![signer.published()]));
        let discovery = json!({ "issuer": name, "jwks_uri": format!("{name}/keys") });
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
            .route("/staff/keys", get(publish));
        let serving = tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(tls)), routes));
        Self {
            name,
            ca,
            keys,
            serving,
        }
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
