//! Obtains a Kubernetes node's certificate and renews it when a third of its lifetime is left.
//!
//! `netmanager_api::enrol` defines the protocol. The key never leaves the node. While the agent is down, the node keeps
//! its certificate and keeps forwarding.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use netmanager_api::{
    causes::chain,
    enrol::{EnrolDoorClient, EnrolRequest},
};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::transport;
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, KeyRequest, Role, SERVER_NAME,
    client_without_certificate, files::Files,
};

use crate::follow::Agent;

/// Request timeout. The agent must call the API server and a lead.
const ANSWER: Duration = Duration::from_secs(30);
/// The pause between two tries while there is no certificate.
const PAUSE: Duration = Duration::from_secs(2);
/// Interval of expiry checks.
const LOOK: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Enrolment {
    /// The agent's enrolment address, `HOST:PORT`.
    pub address: String,
    /// The token of the pod's ServiceAccount, which the kubelet rotates.
    pub token: PathBuf,
    /// The mesh's authorities.
    pub authority: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum EnrolError {
    #[error("failed to read {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to generate a private key for this node's certificate: {0}")]
    Key(String),
    #[error("failed to reach the agent's enrolment server")]
    Knock(#[source] transport::Error),
    #[error("the agent refused this node's certificate request: {0}")]
    Refused(String),
    #[error("the agent did not answer this node's certificate request within {} s", ANSWER.as_secs())]
    Late,
    #[error("failed to load, verify or save this node's TLS credentials")]
    Identity(#[from] IdentityError),
}

impl Enrolment {
    /// True if the node's credentials and this installation have no CA in common. During a rotation they have one.
    pub(crate) fn replaces_mesh(&self, agent: &Agent) -> bool {
        let read = |path: &Path| {
            Vec::from_iter(
                CertificateDer::pem_file_iter(path)
                    .into_iter()
                    .flatten()
                    .map_while(Result::ok),
            )
        };
        let (own, given) = (
            read(&agent.credentials.join("ca.crt")),
            read(&self.authority),
        );
        !own.is_empty() && !given.is_empty() && !own.iter().any(|it| given.contains(it))
    }

    /// Waits until the node has a valid certificate of its own.
    pub async fn enrol(&self, agent: &Agent) {
        let mut last_logged = String::new();
        while !serves(agent) || self.replaces_mesh(agent) {
            match self.ask(agent).await {
                Ok(()) => tracing::info!(
                    node = agent.node,
                    "got a certificate for this node from the agent"
                ),
                Err(error) => {
                    let why = chain(&error);
                    if why != last_logged {
                        tracing::warn!(
                            why,
                            help = "normal for a moment after an install; if it lasts, get the weft-agent pods ready, and let this node reach them on TCP 7101",
                            "waiting for a certificate for this node: the request to the agent failed and will be retried"
                        );
                    }
                    last_logged = why;
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Renews the certificate whenever it is due.
    pub(crate) async fn renew(self, agent: Agent) {
        loop {
            sleep(LOOK).await;
            let shown = Credentials::load(&agent.credentials).map(|it| it.shown());
            if shown.is_ok_and(|shown| !is_due(&shown)) {
                continue;
            }
            match self.ask(&agent).await {
                Ok(()) => tracing::info!(node = agent.node, "renewed this node's certificate"),
                Err(error) => {
                    tracing::warn!(
                        why = chain(&error),
                        help = "it is retried; check that the weft-agent pods are ready, and that they reach a lead with an issuer",
                        "failed to renew this node's certificate"
                    )
                }
            }
        }
    }

    async fn ask(&self, agent: &Agent) -> Result<(), EnrolError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|source| EnrolError::File {
                path: path.clone(),
                source,
            })
        };
        let token = String::from_utf8_lossy(&read(&self.token)?)
            .trim()
            .to_owned();
        let authorities = read(&self.authority)?;
        let made =
            KeyRequest::new(&agent.node).map_err(|error| EnrolError::Key(error.to_string()))?;
        let request = EnrolRequest {
            token,
            request: made.request,
        };
        let asked = async {
            let mut client = EnrolDoorClient::new(self.connect().await?);
            let answer = client.enrol(request).await;
            answer.map_err(|status| EnrolError::Refused(status.message().to_owned()))
        };
        let answer = timeout(ANSWER, asked).await;
        let answer = answer.map_err(|_| EnrolError::Late)??;
        let files = Files {
            chain: answer.into_inner().chain.into(),
            key: made.key.into(),
            authorities,
        };
        files.check()?;
        fs::create_dir_all(&agent.credentials).map_err(|source| EnrolError::File {
            path: agent.credentials.clone(),
            source,
        })?;
        Ok(files.replace(&agent.credentials)?)
    }

    async fn connect(&self) -> Result<transport::Channel, EnrolError> {
        let is_agent = |role: &Role| matches!(role, Role::Agent { .. });
        let tls = client_without_certificate(&self.authority, &[b"h2"], is_agent)?;
        let address = self.address.clone();
        let connector = tower::service_fn(move |_: http::Uri| {
            let (address, tls) = (address.clone(), tls.clone());
            async move {
                let stream = TcpStream::connect(&address).await?;
                let name = ServerName::try_from(SERVER_NAME).expect("the name is a DNS name");
                let stream = TlsConnector::from(tls).connect(name, stream).await?;
                Ok::<_, io::Error>(TokioIo::new(stream))
            }
        });
        transport::Endpoint::from_static("http://weft.internal")
            .connect_with_connector(connector)
            .await
            .map_err(EnrolError::Knock)
    }
}

/// Whether the node has an unexpired certificate of its own.
fn serves(agent: &Agent) -> bool {
    Credentials::load(&agent.credentials).is_ok_and(|credentials| {
        let is_own =
            matches!(&credentials.identity.role, Role::Node { node, .. } if *node == agent.node);
        is_own && !credentials.shown().expires_in().is_zero()
    })
}

/// Whether a third of its life is left, or less.
fn is_due(shown: &CertificateInfo) -> bool {
    let lasts = shown.expires_ms.saturating_sub(shown.issued_ms);
    shown.expires_in() <= Duration::from_millis(lasts / 3)
}
