//! Clusters that join by a token, and agents whose certificates are renewed.
//!
//! ```text
//!  JoinRequest{cluster, secret, request} --> the token counts? --> sign --> Join in the log --> what stands there is the answer
//!  RenewRequest{request}, by certificate ----------------------> sign --> Renew in the log -> the answer
//!  NodeRequest{node, request}, by the agent's certificate ------> sign --> for its own host, SignNode in the log --> the answer
//! ```
//!
//! A certificate for a token or a renewal is released only after the commit. Of two requests for a token's last use only one wins.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use control_api::join::{
    Certificate, JoinRequest, Joined, NodeJoinRequest, NodeRequest, RenewRequest, Sealed,
    UnsealRequest, join_door_server::JoinDoor, renew_door_server::RenewDoor,
};
use control_model::name::{Name, NameError};
use control_state::{
    access::{Join, NodeRenewal, NodeSigning, Renewal},
    base::KnowledgeBase,
    command::Command,
    outcome::{Applied, Outcome, Refusal},
    query::joins::{Applicant, may_join},
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use weft_identity::{CertificateInfo, Identity, Role, fingerprint, is_node_name};
use weft_lead_access::caller::Peer;
use weft_lead_authority::issuer::{
    IssueError, IssuedCertificate, Issuer, Renewable, issued_at, request_print,
};
use weft_lead_leader::Lead;

pub(crate) use self::nodes::MembershipService;
use crate::grpc::{cluster_of, unavailable};

mod nodes;
mod takeover;

/// Maximum wait for the local replica after a commit.
const FOLLOW: Duration = Duration::from_secs(5);
/// Minimum interval between one holder's renewals at one lead.
const RENEWS: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct JoinService(pub(crate) Arc<Lead>);

#[tonic::async_trait]
impl JoinDoor for JoinService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<Joined>, Status> {
        let peer = request.extensions().get::<Peer>().copied();
        let message = request.into_inner();
        let joined = join(&self.0, &message, None).await;
        match &joined {
            Ok(_) => tracing::info!(
                ?peer,
                cluster = message.cluster,
                "a cluster joined the mesh"
            ),
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    ?peer,
                    cluster = ?message.cluster,
                    why,
                    help = "usually the host needs a new string from weft cluster join-string",
                    "refused to let a cluster join the mesh"
                );
            }
        }
        joined.map(Response::new)
    }

    async fn unseal(&self, request: Request<UnsealRequest>) -> Result<Response<Sealed>, Status> {
        let (lead, hash) = (&self.0, fingerprint(request.into_inner().secret.as_bytes()));
        lead.catch_up().await.map_err(unavailable)?;
        let gone = || {
            Status::permission_denied(
                "the join string has expired, or has made a lead already; an admin makes a new one with weft node join-string --as-lead, or weft cluster join-string --as-lead",
            )
        };
        let invitation = lead.replica.read(|base| {
            let (cluster, sealed) = base.access().sealed_ca(&hash)?;
            Some((cluster.clone(), sealed.clone()))
        });
        let (cluster, sealed) = invitation.ok_or_else(gone)?;
        let command = lead.sign(&format!("cluster:{cluster}"), Command::Unseal { hash });
        match lead
            .propose(vec![command])
            .await
            .map_err(unavailable)?
            .outcomes[..]
        {
            [Ok(Applied::Changed)] => Ok(Response::new(Sealed { sealed })),
            _ => Err(gone()),
        }
    }

    async fn join_node(
        &self,
        request: Request<NodeJoinRequest>,
    ) -> Result<Response<Joined>, Status> {
        let peer = request.extensions().get::<Peer>().copied();
        let message = request.into_inner();
        let (cluster, node) = (&message.join.cluster, parse_name(&message.node)?);
        let joined = join(&self.0, &message.join, Some(&node)).await;
        match &joined {
            Ok(_) => tracing::info!(?peer, cluster, %node, "a host joined its cluster"),
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    ?peer,
                    ?cluster,
                    %node,
                    why,
                    help = "usually the host needs a new string from weft node join-string",
                    "refused to let a host join a cluster"
                );
            }
        }
        joined.map(Response::new)
    }
}

fn parse_name(text: &str) -> Result<Name, Status> {
    let name: Result<Name, NameError> = text.parse();
    name.map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Exchanges a token for the certificate of `node`, or of the cluster's agent.
async fn join(lead: &Lead, message: &JoinRequest, node: Option<&Name>) -> Result<Joined, Status> {
    let cluster = parse_name(&message.cluster)?;
    let role = node.map_or_else(|| agent(&cluster), |it| node_role(&cluster, it));
    let (hash, request) = (
        fingerprint(message.secret.as_bytes()),
        request_print(&message.request),
    );
    let applicant = Applicant {
        cluster: &cluster,
        node,
        hash: &hash,
        request: &request,
    };
    let answered = || {
        let now_ms = lead.clock.now_ms();
        lead.replica.read(|base: &KnowledgeBase| {
            let used = may_join(base, applicant, now_ms)?;
            Ok::<_, Refusal>(used.map(|used| used.chain.clone()))
        })
    };
    let known = match answered() {
        Ok(known) => known,
        // It may have been made, used or freed a moment ago.
        Err(_) => {
            lead.catch_up().await.map_err(unavailable)?;
            answered().map_err(refused)?
        }
    };
    let issuer = issuer(lead)?;
    let chain = match known {
        Some(chain) => chain,
        None => {
            let issued = issue(lead, role, &message.request, Renewable::Yes)?;
            let join = Box::new(Join {
                cluster: cluster.clone(),
                hash: hash.clone(),
                request: request.clone(),
                chain: issued.chain,
                issued_ms: issued.shown.issued_ms,
            });
            let string = (lead.replica).read(|base| Some(base.access().reusable(&hash)?.0.clone()));
            let command = match (node.cloned(), string) {
                (Some(node), _) => Command::JoinNode { node, join },
                (None, Some(string)) => Command::JoinAsNew { string, join },
                (None, None) => Command::Join(join),
            };
            commit(lead, &cluster, command).await?;
            let recorded = answered().map_err(refused)?;
            recorded.ok_or_else(|| {
                Status::unavailable("this lead lags behind the leader in applying the Raft log")
            })?
        }
    };
    let authorities = issuer.authorities().map_err(unsigned)?;
    Ok(Joined { chain, authorities })
}

#[derive(Clone, Debug)]
pub(crate) struct Renewals {
    lead: Arc<Lead>,
    /// The time of each holder's last attempt.
    last: Arc<Mutex<BTreeMap<Role, Instant>>>,
}

impl Renewals {
    pub(crate) fn new(lead: Arc<Lead>) -> Self {
        Self {
            lead,
            last: Arc::default(),
        }
    }

    /// Applies the rate limit of an agent or node: true if it may ask again. The call counts as a request.
    fn may_ask(&self, holder: &Role) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|_, at| at.elapsed() < RENEWS);
        let is_first = !last.contains_key(holder);
        last.entry(holder.clone()).or_insert_with(Instant::now);
        is_first
    }
}

#[tonic::async_trait]
impl RenewDoor for Renewals {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<Certificate>, Status> {
        let cluster = cluster_of(request.extensions().get::<Identity>())?;
        let shown = shown_in(&request)?;
        if !self.may_ask(&agent(&cluster)) {
            return Err(Status::resource_exhausted(format!(
                "cluster {cluster} requests certificates too often: retry later"
            )));
        }
        let renewed = renew(&self.lead, &cluster, &shown, &request.into_inner()).await;
        match &renewed {
            Ok(_) => tracing::info!(%cluster, "renewed an agent's certificate"),
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    %cluster,
                    why,
                    help = "give a lead an issuer (operations/clusters.md) if none has one; a revoked, superseded or long expired agent must join again",
                    "failed to renew an agent's certificate"
                );
            }
        }
        renewed.map(Response::new)
    }

    async fn sign_node(
        &self,
        request: Request<NodeRequest>,
    ) -> Result<Response<Certificate>, Status> {
        let cluster = cluster_of(request.extensions().get::<Identity>())?;
        let shown = shown_in(&request)?;
        let message = request.into_inner();
        let node = &message.node;
        if !is_node_name(node) {
            return Err(Status::invalid_argument(format!(
                "{node:?} is not a valid node name: use a-z, 0-9, '-' and '.'"
            )));
        }
        let signed = sign_node(&self.lead, &cluster, &shown, &message).await;
        match &signed {
            Ok(_) => tracing::info!(%cluster, node, "issued a node certificate"),
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    %cluster,
                    node,
                    why,
                    help = "give a lead an issuer (operations/clusters.md) if none has one, and check that the leads have a leader",
                    "failed to issue a node certificate"
                );
            }
        }
        let chain = signed?.chain;
        Ok(Response::new(Certificate { chain }))
    }
}

fn shown_in<T>(request: &Request<T>) -> Result<Arc<CertificateInfo>, Status> {
    let shown = request.extensions().get::<Arc<CertificateInfo>>().cloned();
    shown.ok_or_else(|| Status::permission_denied("no client certificate was presented"))
}

async fn sign_node(
    lead: &Lead,
    cluster: &Name,
    shown: &CertificateInfo,
    message: &NodeRequest,
) -> Result<IssuedCertificate, Status> {
    let role = Role::Node {
        cluster: cluster.to_string(),
        node: message.node.clone(),
    };
    let renewable = match message.is_renewable {
        true => Renewable::Yes,
        false => Renewable::No,
    };
    if !message.is_renewable
        && !lead.replica.read(|base| {
            base.access()
                .records_all_nodes(base.meta(), base.clusters(), cluster)
        })
    {
        return issue(lead, role, &message.request, renewable);
    }
    let request = NodeRenewal {
        cluster: cluster.clone(),
        node: parse_name(&message.node)?,
        shown: shown.fingerprint.clone(),
        shown_issued_ms: shown.issued_ms,
        shown_ends_ms: 0,
    };
    // The join of a moment ago may have revoked this name, and the certificate must be dated after that.
    lead.catch_up().await.map_err(unavailable)?;
    let issued = issue(lead, role, &message.request, renewable)?;
    let issued_ms = issued.shown.issued_ms;
    let signing = Box::new(NodeSigning { request, issued_ms });
    commit(lead, cluster, Command::SignNode(signing)).await?;
    Ok(issued)
}

async fn renew(
    lead: &Lead,
    cluster: &Name,
    shown: &CertificateInfo,
    message: &RenewRequest,
) -> Result<Certificate, Status> {
    let issued = reissue(lead, shown, message)?;
    let renewal = Renewal {
        cluster: cluster.clone(),
        shown: shown.fingerprint.clone(),
        shown_issued_ms: shown.issued_ms,
        shown_ends_ms: shown_ends_ms(shown, &issued),
        ends_ms: issued.shown.expires_ms,
    };
    commit(lead, cluster, Command::Renew(Box::new(renewal))).await?;
    let chain = issued.chain;
    Ok(Certificate { chain })
}

/// The expiry that a renewal records. The new certificate must not count as superseded if the old one outlasts it.
fn shown_ends_ms(shown: &CertificateInfo, issued: &IssuedCertificate) -> u64 {
    shown.expires_ms.min(issued.shown.expires_ms)
}

fn issuer(lead: &Lead) -> Result<&Issuer, Status> {
    let none = || unsigned(IssueError::None(lead.name.clone()));
    lead.issuer.get().ok_or_else(none)
}

fn agent(cluster: &Name) -> Role {
    Role::Agent {
        cluster: cluster.to_string(),
    }
}

fn node_role(cluster: &Name, node: &Name) -> Role {
    Role::Node {
        cluster: cluster.to_string(),
        node: node.to_string(),
    }
}

/// A certificate for an agent or a node.
fn issue(
    lead: &Lead,
    role: Role,
    request: &str,
    renewable: Renewable,
) -> Result<IssuedCertificate, Status> {
    issue_dated(lead, role, (request, renewable), None)
}

/// The certificate that follows `shown`.
fn reissue(
    lead: &Lead,
    shown: &CertificateInfo,
    message: &RenewRequest,
) -> Result<IssuedCertificate, Status> {
    let issued_ms = message.keeps_issue_time.then_some(shown.issued_ms);
    issue_dated(
        lead,
        shown.identity.role.clone(),
        (&message.request, Renewable::Yes),
        issued_ms,
    )
}

fn issue_dated(
    lead: &Lead,
    role: Role,
    (request, renewable): (&str, Renewable),
    at_most_ms: Option<u64>,
) -> Result<IssuedCertificate, Status> {
    // Not ahead of both the other leads and the log.
    let now_ms = lead.time_of_day.now_ms().min(lead.clock.now_ms());
    let mesh = lead
        .replica
        .read(|base| base.meta().mesh().map(|mesh| mesh.name.clone()));
    let identity = Identity {
        mesh: mesh.ok_or_else(|| Status::unavailable("the mesh is not initialised yet"))?,
        role,
    };
    let issued_ms = lead.replica.read(|base| {
        let revoked_until_ms = base.access().revoked_until(&identity.holder());
        issued_at(
            now_ms.min(at_most_ms.unwrap_or(now_ms)),
            base.meta().log_time_ms(),
            revoked_until_ms,
        )
    });
    let ahead_s = issued_ms.saturating_sub(now_ms) / 1_000;
    if ahead_s > 3_600 {
        return Err(Status::failed_precondition(format!(
            "{identity} was revoked while the leads' time was wrong, and stays so for {} more hours: use another name",
            ahead_s / 3_600
        )));
    }
    issuer(lead)?
        .sign_with(&identity, request, (now_ms, issued_ms), renewable)
        .map_err(unsigned)
}

/// Brings a command into the log, in the cluster's own name, and waits until it is seen here.
async fn commit(lead: &Lead, cluster: &Name, command: Command) -> Result<(), Status> {
    let command = lead.sign(&format!("cluster:{cluster}"), command);
    let done = lead.propose(vec![command]).await.map_err(unavailable)?;
    if let Some(refusal) = done.outcomes.into_iter().find_map(Outcome::err) {
        return Err(refused(refusal));
    }
    lead.replica.reach(done.index, FOLLOW).await;
    Ok(())
}

/// Errors that any other lead would return too.
fn refused(refusal: Refusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        Refusal::NotInvited { .. } | Refusal::NodeRefused { .. } => Status::permission_denied(text),
        Refusal::Exhausted { .. } => Status::resource_exhausted(text),
        _ => Status::failed_precondition(text),
    }
}

/// Signing errors. Another lead may have a working issuer.
fn unsigned(error: IssueError) -> Status {
    match error {
        IssueError::Request(_) => Status::invalid_argument(error.to_string()),
        IssueError::None(_) | IssueError::Issuer { .. } => Status::unimplemented(error.to_string()),
    }
}
