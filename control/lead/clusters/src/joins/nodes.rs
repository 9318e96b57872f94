//! The lead's service for nodes on hosts: a node renews its own certificate, reads its own status and looks for its
//! agent.

use std::sync::Arc;

use control_api::join::{
    AgentLocation, Certificate, LocateRequest, NodeStatus, RenewRequest, StatusRequest,
    membership_server::Membership,
};
use control_model::name::Name;
use control_state::{
    access::NodeRenewal, base::KnowledgeBase, clusters::ClusterState, command::Command,
};
use tonic::{Request, Response, Status};
use weft_identity::{CertificateInfo, Role};

use super::{Renewals, commit, parse_name, reissue, shown_ends_ms, shown_in, takeover};
use crate::grpc::unavailable;

#[derive(Clone, Debug)]
pub(crate) struct MembershipService(pub(crate) Renewals);

/// The node behind a request.
struct CallingNode {
    cluster: Name,
    node: Name,
    shown: Arc<CertificateInfo>,
}

impl CallingNode {
    fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let shown = shown_in(request)?;
        let Role::Node { cluster, node } = &shown.identity.role else {
            return Err(Status::permission_denied(
                "this request requires a node's certificate",
            ));
        };
        Ok(Self {
            cluster: parse_name(cluster)?,
            node: parse_name(node)?,
            shown: shown.clone(),
        })
    }
}

impl MembershipService {
    async fn renewed(
        &self,
        caller: &CallingNode,
        request: &RenewRequest,
    ) -> Result<Certificate, Status> {
        let (lead, shown) = (&self.0.lead, &caller.shown);
        if !shown.is_renewable() {
            return Err(Status::permission_denied(
                "this certificate was not issued by a join: use weft cert renew; on Kubernetes the agent renews it",
            ));
        }
        if !self.0.may_ask(&shown.identity.role) {
            return Err(Status::resource_exhausted(
                "this node requests certificates too often: retry later",
            ));
        }
        let issued = reissue(lead, shown, request)?;
        let renewal = Box::new(NodeRenewal {
            cluster: caller.cluster.clone(),
            node: caller.node.clone(),
            shown: shown.fingerprint.clone(),
            shown_issued_ms: shown.issued_ms,
            shown_ends_ms: shown_ends_ms(shown, &issued),
        });
        commit(lead, &caller.cluster, Command::RenewNode(renewal)).await?;
        Ok(Certificate {
            chain: issued.chain,
        })
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<Certificate>, Status> {
        let caller = CallingNode::of(&request)?;
        let renewed = self.renewed(&caller, request.get_ref()).await;
        let CallingNode { cluster, node, .. } = &caller;
        match &renewed {
            Ok(_) => tracing::info!(%cluster, %node, "renewed a node's certificate"),
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    %cluster,
                    %node,
                    why,
                    help = "give a lead an issuer (operations/clusters.md) if none has one; a revoked, superseded or long expired host must join again",
                    "failed to renew a node's certificate"
                );
            }
        }
        renewed.map(Response::new)
    }

    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<AgentLocation>, Status> {
        takeover::locate(&self.0.lead, request)
            .await
            .map(Response::new)
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<NodeStatus>, Status> {
        let (caller, lead) = (CallingNode::of(&request)?, &self.0.lead);
        lead.catch_up().await.map_err(unavailable)?;
        let status = lead.replica.read(|base| status_of(base, &caller));
        status.map(Response::new)
    }
}

fn status_of(base: &KnowledgeBase, caller: &CallingNode) -> Result<NodeStatus, Status> {
    let CallingNode {
        cluster,
        node,
        shown,
    } = caller;
    // The listeners learn of a revocation a moment later.
    if base.access().revoked_until(&shown.identity.holder()) >= shown.issued_ms {
        return Err(Status::permission_denied(
            "this certificate is revoked; join the host again with a new string from weft node join-string",
        ));
    }
    let known = base.clusters().get(cluster);
    // Before the first report of a session, the nodes are those of the previous agent.
    let known = known.filter(|it| it.state == ClusterState::Ready && it.reported_ms > 0);
    let listed = known.and_then(|it| it.nodes.get(node.as_str()));
    let listed = listed.filter(|it| it.absent_since_ms.is_none());
    let not_ready = match (known, listed) {
        (None, _) => Some(format!(
            "the agent of cluster {cluster} is not connected to a lead"
        )),
        (_, None) => Some(format!(
            "node {node} has not reached the agent of cluster {cluster}; open the agent's port, by default TCP 7001, and read journalctl -u 'weft-*' on the node"
        )),
        (_, Some(it)) if it.report.ready => None,
        _ => Some(format!(
            "the NetManager or the worker of node {node} is not connected to its agent; open the agent's port, by default TCP 7001, and read journalctl -u 'weft-*' on the node"
        )),
    };
    let runtime = listed.map(|it| it.report.host.runtime.clone());
    Ok(NodeStatus {
        not_ready,
        runtime: runtime.unwrap_or_default(),
    })
}
