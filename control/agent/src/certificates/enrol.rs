//! The enrolment server for Kubernetes nodes whose certificate is missing or about to expire.
//!
//! The API server resolves the presented token to its pod's node, and a lead signs a certificate for that node only.
//! `netmanager_api::enrol` defines the protocol.

use std::{sync::Arc, time::Duration};

use control_api::{
    join::{NodeRequest, RenewDoorClient},
    preface::PrefaceTimeout,
};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::{Api, Client, api::PostParams};
use netmanager_api::{
    causes::chain,
    dial::AddressBook,
    enrol::{
        AUDIENCE, EnrolRequest, Enrolled,
        enrol_door_server::{EnrolDoor, EnrolDoorServer},
    },
};
use rustls::ServerConfig;
use tokio::{
    net::TcpListener,
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, transport::Server};

use crate::connector::{LeadConnector, connect};

/// The TokenReview key that holds the node of the token's pod (Kubernetes 1.30 and later).
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Limit of concurrent clients.
const CALLERS: usize = 64;
/// Timeout for requests to the API server or a lead.
const ANSWER: Duration = Duration::from_secs(10);
/// The longest token and request, bytes.
const MESSAGE_LIMIT: usize = 32 * 1024;

/// Vouches for the nodes of its cluster.
#[derive(Clone)]
pub(crate) struct Enrolment {
    pub(crate) client: Client,
    /// `NAMESPACE/NAME` of the ServiceAccount whose pods are NetManagers.
    pub(crate) account: String,
    pub(crate) leads: AddressBook,
    pub(crate) lines: Arc<dyn LeadConnector>,
}

impl Enrolment {
    /// Serves until it is dropped.
    pub(crate) async fn serve(self, listener: TcpListener, tls: Arc<ServerConfig>) {
        let (sender, receiver) = mpsc::channel(8);
        let service = EnrolDoorServer::new(self).max_decoding_message_size(MESSAGE_LIMIT);
        let serving = Server::builder()
            .add_service(service)
            .serve_with_incoming(ReceiverStream::new(receiver));
        let accepting = async move {
            let slots = Arc::new(Semaphore::new(CALLERS));
            let tls = TlsAcceptor::from(tls);
            loop {
                let slot = slots.clone().acquire_owned().await;
                let Ok((tcp, peer)) = listener.accept().await else {
                    // Out of descriptors: let some close.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                };
                let (tls, sender) = (tls.clone(), sender.clone());
                tokio::spawn(async move {
                    let _slot = slot;
                    match timeout(control_api::line::HANDSHAKE_TIMEOUT, tls.accept(tcp)).await {
                        Ok(Ok(stream)) => {
                            let stream = Ok::<_, std::io::Error>(PrefaceTimeout::new(stream));
                            let _ = sender.send(stream).await;
                        }
                        _ => tracing::debug!(%peer, "refused a connection at the TLS handshake"),
                    }
                });
            }
        };
        tokio::select! {
            result = serving => if let Err(error) = result {
                tracing::error!(error = chain(&error), "the node enrolment server failed");
            },
            () = accepting => {}
        }
    }

    /// The node on which the pod of this token runs.
    async fn node_of(&self, token: String) -> Result<String, Status> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![AUDIENCE.to_owned()]),
                token: Some(token),
            },
            ..TokenReview::default()
        };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let params = PostParams::default();
        let reviewed = timeout(ANSWER, reviews.create(&params, &review)).await;
        let reviewed = reviewed
            .map_err(|_| Status::unavailable("the API server does not answer"))?
            .map_err(|error| {
                Status::unavailable(format!("the TokenReview request failed: {}; check the API server, and restore the agent's rights with helm upgrade", chain(&error)))
            })?;
        node(&self.account, reviewed.status.unwrap_or_default())
    }

    async fn sign(&self, node: &str, request: &str) -> Result<String, Status> {
        let mut failures = Vec::new();
        for lead in &self.leads.known() {
            let asked = async {
                let channel = connect(lead, self.lines.clone()).await;
                let channel = channel.map_err(|error| Status::unavailable(chain(&error)))?;
                let request = NodeRequest {
                    node: node.to_owned(),
                    request: request.to_owned(),
                    is_renewable: false,
                };
                let mut client = RenewDoorClient::new(channel);
                Ok::<_, Status>(client.sign_node(request).await?.into_inner().chain)
            };
            match timeout(ANSWER, asked).await {
                Ok(Ok(chain)) => return Ok(chain),
                Ok(Err(status)) => failures.push(format!("{lead}: {}", status.message())),
                Err(_) => failures.push(format!("{lead}: no answer within {ANSWER:?}")),
            }
        }
        Err(Status::unavailable(format!(
            "no lead signed the certificate: {}",
            failures.join("; ")
        )))
    }
}

impl std::fmt::Debug for Enrolment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Enrolment")
            .field("account", &self.account)
            .finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl EnrolDoor for Enrolment {
    async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<Enrolled>, Status> {
        let EnrolRequest { token, request } = request.into_inner();
        let node = self.node_of(token).await;
        let node = node.inspect_err(|status| {
            tracing::warn!(
                reason = status.message(),
                "refused a node's request for a certificate"
            );
        })?;
        let chain = self.sign(&node, &request).await;
        let chain = chain.inspect_err(|status| {
            tracing::warn!(
                node,
                reason = status.message(),
                help = "get the leads ready and within this agent's reach; one of them needs an issuer",
                "failed to issue a node certificate"
            );
        })?;
        tracing::info!(node, "issued a node certificate");
        Ok(Response::new(Enrolled { chain }))
    }
}

/// The node that a review names, if the token is one of `account`.
fn node(account: &str, status: TokenReviewStatus) -> Result<String, Status> {
    if status.authenticated != Some(true) {
        let why = status.error.unwrap_or_default();
        return Err(Status::unauthenticated(format!(
            "the API server does not know the token: {why}; delete the NetManager's pod, so that it gets a new one"
        )));
    }
    // An API server without audience support accepts every token.
    if !status
        .audiences
        .unwrap_or_default()
        .iter()
        .any(|it| it == AUDIENCE)
    {
        return Err(Status::unauthenticated(format!(
            "the token is not for audience {AUDIENCE}; undo changes to the DaemonSet's projected token, and delete the pod"
        )));
    }
    let user = status.user.unwrap_or_default();
    let name = user.username.unwrap_or_default();
    if name != format!("system:serviceaccount:{}", account.replace('/', ":")) {
        return Err(Status::permission_denied(format!(
            "the token belongs to {name}, but nodes must use ServiceAccount {account}; undo changes to the DaemonSet's account, and delete the pod"
        )));
    }
    let extra = user.extra.unwrap_or_default();
    match extra.get(NODE_NAME).map(Vec::as_slice) {
        Some([node]) => Ok(node.clone()),
        _ => Err(Status::permission_denied(
            "the token names no node: it needs Kubernetes 1.30 or later, and a pod's own projected token",
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_counts_for_the_node_of_its_pod_alone() {
        let good = json!({ "authenticated": true, "audiences": [AUDIENCE], "user": {
            "username": "system:serviceaccount:weft-system:weft-netmanager", "extra": { NODE_NAME: ["n1"] },
        }});
        let ask = |status: &serde_json::Value| {
            node(
                "weft-system/weft-netmanager",
                serde_json::from_value(status.clone()).unwrap(),
            )
        };
        assert_eq!(ask(&good).unwrap(), "n1");
        type Change = fn(&mut serde_json::Value);
        let cases: [(&str, Change); 5] = [
            ("not for audience", |it| it["audiences"] = json!(["api"])),
            ("does not know", |it| it["authenticated"] = json!(false)),
            ("belongs to system:serviceaccount:shop:x", |it| {
                it["user"]["username"] = json!("system:serviceaccount:shop:x");
            }),
            ("names no node", |it| it["user"]["extra"] = json!({})),
            ("names no node", |it| {
                it["user"]["extra"][NODE_NAME] = json!(["n1", "n2"])
            }),
        ];
        for (needle, change) in cases {
            let mut status = good.clone();
            change(&mut status);
            let error = ask(&status).unwrap_err();
            assert!(error.message().contains(needle), "{error}");
        }
    }
}
