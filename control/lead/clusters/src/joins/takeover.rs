//! Tells a host where its agent is, and makes it the agent if that one is gone.
//!
//! The choice decides only how soon a cluster recovers. A take-over is safe even if the old agent still runs.

use std::{sync::Arc, time::Duration};

use control_api::join::{AgentLocation, Candidacy, LocateRequest};
use control_model::name::Name;
use control_state::{
    access::{NodeRenewal, NodeSigning},
    base::KnowledgeBase,
    clusters::ClusterState,
    command::{Command, TakeOver},
    outcome::Refusal,
};
use tonic::{Code, Request, Status};
use weft_identity::{CertificateInfo, Identity, Role, fingerprint};
use weft_lead_authority::issuer::Renewable;
use weft_lead_leader::{
    Lead,
    ask::{Answer, Ask},
};

use super::{agent, commit, issue, parse_name, refused};
use crate::grpc::unavailable;

/// The part of a lease for which the leader must have missed an agent that its host's siblings miss too. An agent renews
/// three times per lease.
const SILENT_SHARE: f64 = 0.45;

pub(super) async fn locate(
    lead: &Lead,
    request: Request<LocateRequest>,
) -> Result<AgentLocation, Status> {
    let Some(Identity {
        role: Role::Node { cluster, node },
        ..
    }) = request.extensions().get()
    else {
        return Err(Status::permission_denied(
            "this request requires a node's certificate",
        ));
    };
    let (cluster, node) = (parse_name(cluster)?, parse_name(node)?);
    lead.catch_up().await.map_err(unavailable)?;
    let mut appointed = None;
    if let Some(candidacy) = &request.get_ref().candidacy
        && let Some(replaces) = session_to_replace(lead, (&cluster, &node), candidacy).await?
    {
        // There are no certificates where a lead runs without TLS.
        let shown = request.extensions().get::<Arc<CertificateInfo>>();
        let issued = shown
            .map(|_| issue(lead, agent(&cluster), &candidacy.request, Renewable::Yes))
            .transpose()?;
        let now_ms = lead.log_now_ms();
        let request = NodeRenewal {
            cluster: cluster.clone(),
            node: node.clone(),
            shown: shown.map_or_else(|| fingerprint(&[]), |it| it.fingerprint.clone()),
            shown_issued_ms: shown.map_or(now_ms, |it| it.issued_ms),
            shown_ends_ms: 0,
        };
        let signing = NodeSigning {
            request,
            issued_ms: issued.as_ref().map_or(now_ms, |it| it.shown.issued_ms),
        };
        let term = control_api::stream::new_session().max(1);
        let command = TakeOver {
            signing,
            replaces,
            term,
            port: candidacy.port,
        };
        match commit(lead, &cluster, Command::TakeOver(Box::new(command))).await {
            Ok(()) => {
                tracing::warn!(
                    %cluster,
                    %node,
                    help = "the old host goes on as a worker; find out why its agent was away",
                    "a worker takes over as its cluster's agent"
                );
                appointed = Some((term, issued.map(|it| it.chain).unwrap_or_default()));
            }
            // Another candidate was faster.
            Err(status) if status.code() == Code::FailedPrecondition => {
                lead.catch_up().await.map_err(unavailable)?
            }
            Err(status) => return Err(status),
        }
    }
    let location = |base: &KnowledgeBase| {
        let known = base.clusters().get(&cluster)?;
        Some(AgentLocation {
            term: known.term(),
            node: known
                .agent_nodes()
                .next()
                .map(|(name, ..)| name.to_string()),
            addresses: known.agent_addresses(),
            leads: Vec::new(),
            chain: appointed
                .filter(|(term, _)| *term == known.term())
                .map(|(_, chain)| chain),
        })
    };
    let location = lead
        .replica
        .read(location)
        .ok_or_else(|| refused(Refusal::UnknownCluster(cluster.clone())))?;
    Ok(AgentLocation {
        leads: lead.addresses(),
        ..location
    })
}

/// The cluster's session, if the candidate is to take its agent's place.
async fn session_to_replace(
    lead: &Lead,
    (cluster, node): (&Name, &Name),
    candidacy: &Candidacy,
) -> Result<Option<u64>, Status> {
    let now_ms = lead.log_now_ms();
    let found = lead.replica.read(|base| {
        let known = base
            .clusters()
            .get(cluster)
            .filter(|it| it.term() == candidacy.term && it.is_standby(node.as_str()))?;
        let is_over = known.state != ClusterState::Ready
            || known.reported_ms > 0 && known.hands_back_to(node.as_str(), now_ms);
        Some((
            known.session,
            is_over,
            Duration::from_millis(base.meta().mesh()?.lease_ms),
        ))
    });
    match found {
        Some((session, true, _)) => Ok(Some(session)),
        Some((session, false, lease)) if candidacy.is_host_silent => {
            let answer = lead
                .ask(Ask::Silence {
                    cluster: cluster.clone(),
                    session,
                })
                .await
                .map_err(unavailable)?;
            Ok(
                matches!(answer, Answer::Silence(time) if time >= lease.mul_f64(SILENT_SHARE))
                    .then_some(session),
            )
        }
        _ => Ok(None),
    }
}
