//! Invitations of further hosts into a cluster.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::{
    http::{Changed, InvitationRequest, Problem},
    join::AgentListener,
};
use control_model::name::Name;
use control_state::{clusters::Cluster, command::Command, outcome};

use super::{
    Answer, JsonBody, Shared, change, clusters::checked_invitation, parse_name, scope::Scope,
};
use crate::idempotency::Key;

/// Keeps one operator from filling the mesh's limit on invitations.
const MAX_OPERATOR_INVITATIONS: usize = 100;

/// The addresses at which further hosts reach a cluster's agent.
#[utoipa::path(get, path = "/v1/clusters/{name}/agent", params(("name" = String, Path)),
    operation_id = "cluster_agent",
    responses((status = 200, body = AgentListener), (status = 404, body = Problem)))]
pub(super) async fn agent(
    State(lead): Shared,
    Path(cluster): Path<String>,
) -> Answer<AgentListener> {
    lead.catch_up().await?;
    let cluster: Name = parse_name("cluster", &cluster)?;
    let found = lead
        .replica
        .read(|base| base.clusters().get(&cluster).map(listener));
    Ok(Json(
        found.ok_or(outcome::Refusal::UnknownCluster(cluster))?,
    ))
}

fn listener(cluster: &Cluster) -> AgentListener {
    let nodes = cluster.nodes.values();
    let nodes = nodes.filter(|it| it.absent_since_ms.is_none());
    let reports: Vec<_> = nodes.map(|it| &it.report).collect();
    AgentListener {
        takes_hosts: reports.is_empty() || reports.iter().any(|it| it.host.managed_by.is_some()),
        addresses: cluster.agent_addresses(),
    }
}

/// Creates an invitation for one host to join a cluster, from the hash of its join secret.
#[utoipa::path(post, path = "/v1/clusters/{name}/node-invitations", params(("name" = String, Path)),
    operation_id = "invite_node",
    request_body = InvitationRequest,
    responses((status = 200, body = Changed), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(super) async fn invite(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(cluster): Path<String>,
    body: JsonBody<InvitationRequest>,
) -> Answer<Changed> {
    let invitation = checked_invitation(body)?;
    let request = key.request(format!("{invitation:?}").as_bytes());
    if invitation.sealed.is_some() {
        scope.deny_operator(
            ("sealed", "..."),
            "only an admin invites a lead: leave --as-lead out",
        )?;
    }
    let cluster: Name = parse_name("cluster", &cluster)?;
    let open = lead.replica.read(|base| {
        let all = base.access().security().node_invitations.values();
        all.filter(|it| {
            it.cluster == cluster && it.used.is_none() && it.expires_ms > base.meta().log_time_ms()
        })
        .count()
    });
    if open >= MAX_OPERATOR_INVITATIONS {
        scope.deny_operator(
            ("cluster", cluster.as_str()),
            &format!("it has {MAX_OPERATOR_INVITATIONS} unused join strings: use them, or end them with --withdraw"),
        )?;
    }
    let command = Command::InviteNode {
        cluster,
        hash: invitation.hash,
        lasts_ms: invitation.minutes * 60_000,
        sealed: invitation.sealed,
    };
    change(&lead, &request, command).await
}

/// Withdraws the unused invitations of a cluster's hosts.
#[utoipa::path(delete, path = "/v1/clusters/{name}/node-invitations", params(("name" = String, Path)),
    operation_id = "withdraw_node_invitations",
    responses((status = 200, body = Changed)))]
pub(super) async fn withdraw(
    State(lead): Shared,
    key: Key,
    Path(cluster): Path<String>,
) -> Answer<Changed> {
    let cluster: Name = parse_name("cluster", &cluster)?;
    change(&lead, &key.request(b""), Command::WithdrawNodes { cluster }).await
}
