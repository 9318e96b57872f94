//! The clusters: which there are, inviting one, emptying one, using it again, and taking it out of the mesh.

use axum::{
    Json,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use control_api::{
    http::{
        Changed, Cluster, ForgetQuery, InvitationRequest, List, Problem, ReadQuery,
        StatementRequest, StatementResult,
    },
    volume::DrainQuery,
};
use control_model::{facts::stated::Fact, feature::Feature, name::Name, text::listed};
use control_planner::plan::is_given_up;
use control_state::{
    access::check_hash, base::KnowledgeBase, clusters::Statement, command::Command, outcome,
    query::fleets,
};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::{Lead, leases::failover};

use super::{
    Answer, JsonBody, Read, Shared, bad_query, change, check_level, json_body, list, parse_name,
    scope::Scope, show,
};
use crate::idempotency::{Key, Request};

/// The longest life of an invitation, minutes.
const MINUTES: u64 = 24 * 60;

/// The clusters. An operator gets its own, with the facts that its agent reports.
#[utoipa::path(get, path = "/v1/clusters", params(ReadQuery),
    operation_id = "clusters",
    responses((status = 200, body = List<Cluster>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Cluster>> {
    let mut all = list(&lead, query, |base| {
        let mut all = show::clusters(base, &lead.measurements(), lead.clock.now_ms());
        let known = base.clusters().values();
        for (shown, known) in all.iter_mut().zip(known).filter(|_| scope.is_operator()) {
            let own = known.reported_facts();
            (shown.tier, shown.region, shown.labels) = (own.tier, own.region, own.labels);
        }
        all
    })
    .await?;
    for cluster in all.items.iter_mut().filter(|_| scope.is_confined) {
        cluster.overdue_backups.retain(|slot, _| scope.lists(slot));
        cluster.orphans.retain(|it| scope.lists(it));
        (
            cluster.notices,
            cluster.stated,
            cluster.unguarded,
            cluster.pending_facts,
        ) = Default::default();
    }
    Ok(scope.narrow(all))
}

/// States facts of a cluster that exists or is invited. They override those that its agent reports.
#[utoipa::path(post, path = "/v1/clusters/{name}/facts", params(("name" = String, Path)),
    request_body = StatementRequest,
    responses((status = 200, body = StatementResult), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn state_facts(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
    body: JsonBody<StatementRequest>,
) -> Answer<StatementResult> {
    let payload = json_body(body)?;
    if payload.set.share.is_some() || payload.unset.contains(&Fact::Share) {
        check_level(&lead, "a cluster's share", Feature::Sites.level())?;
    }
    if !payload.labels.is_empty() {
        check_level(&lead, "changing single labels", Feature::Sites.level())?;
        if payload.set.labels.is_some() || payload.unset.contains(&Fact::Labels) {
            let problem =
                "single labels cannot change together with all labels: leave one of them out";
            return Err(Refusal::field("labels", "", problem));
        }
    }
    let cluster: Name = parse_name("cluster", &name)?;
    let request = key.request(format!("{payload:?}").as_bytes());
    let statement = Statement {
        cluster: cluster.clone(),
        set: payload.set.into(),
        unset: payload.unset,
        labels: payload.labels,
    };
    lead.catch_up().await?;
    let ended = lead.replica.read(|base| fleets::ended_by(base, &statement));
    if !ended.is_empty() && !payload.yes {
        let members = Vec::from_iter(ended.iter().map(ToString::to_string));
        return Err(Refusal::stops_members(&listed(
            members.iter().map(String::as_str),
        )));
    }
    let command = Command::StateFacts(Box::new(statement));
    let Json(Changed { changed, index }) = change(&lead, &request, command).await?;
    Ok(Json(lead.replica.read(|base| {
        StatementResult {
            changed,
            index,
            stated: base
                .clusters()
                .stated()
                .get(&cluster)
                .cloned()
                .unwrap_or_default()
                .into(),
            ruled_out: Vec::from_iter(
                base.clusters()
                    .ruled_out_slots(base.meta(), base.bindings(), base.applications(), &cluster)
                    .iter()
                    .map(ToString::to_string),
            ),
        }
    })))
}

/// Drains a cluster: it gets no new instances, and its instances move away, except those with volumes there.
#[utoipa::path(post, path = "/v1/clusters/{name}/drain", params(("name" = String, Path), DrainQuery),
    operation_id = "drain_cluster",
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn drain(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(cluster): Path<String>,
    query: Result<Query<DrainQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(DrainQuery { abandon_data }) = query.map_err(|error| bad_query(&error))?;
    if abandon_data {
        scope.check_may_abandon_data()?;
        let command = |cluster| Command::AbandonVolumes { cluster };
        return ask(&lead, key.request(b"abandon"), &cluster, command).await;
    }
    let command = |cluster| Command::DrainCluster { cluster };
    ask(&lead, key.request(b""), &cluster, command).await
}

/// Makes a drained cluster schedulable again.
#[utoipa::path(delete, path = "/v1/clusters/{name}/drain", params(("name" = String, Path)),
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn undrain(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(cluster): Path<String>,
) -> Answer<Changed> {
    if scope.is_operator() {
        let name: Name = parse_name("cluster", &cluster)?;
        lead.catch_up().await?;
        let leaving_since = |base: &KnowledgeBase| base.clusters().get(&name)?.leaving_since_ms;
        if lead.replica.read(leaving_since).is_some() {
            let hint = "it is leaving the mesh, which only an admin calls off";
            scope.deny_operator(("cluster", &cluster), hint)?;
        }
    }
    let command = |cluster| Command::UndrainCluster { cluster };
    ask(&lead, key.request(b""), &cluster, command).await
}

/// Creates a single-use invitation for a cluster, from the hash of its join secret.
#[utoipa::path(post, path = "/v1/clusters/{name}/invitation", params(("name" = String, Path)),
    request_body = InvitationRequest,
    responses((status = 200, body = Changed),
        (status = 409, body = Problem)))]
pub(super) async fn invite(
    State(lead): Shared,
    key: Key,
    Path(cluster): Path<String>,
    payload: JsonBody<InvitationRequest>,
) -> Answer<Changed> {
    let payload = checked_invitation(payload)?;
    let request = key.request(format!("{payload:?}").as_bytes());
    let command = |cluster| Command::Invite {
        cluster,
        sealed: payload.sealed,
        hash: payload.hash,
        lasts_ms: payload.minutes * 60_000,
    };
    ask(&lead, request, &cluster, command).await
}

pub(super) fn checked_invitation(
    body: JsonBody<InvitationRequest>,
) -> Result<InvitationRequest, Refusal> {
    let request = json_body(body)?;
    if !(1..=MINUTES).contains(&request.minutes) {
        let rule = format!("an invitation's lifetime must be 1 to {MINUTES} minutes");
        return Err(Refusal::field(
            "minutes",
            &request.minutes.to_string(),
            rule,
        ));
    }
    check_hash("hash", &request.hash)?;
    Ok(request)
}

/// Withdraws a cluster's invitation.
#[utoipa::path(delete, path = "/v1/clusters/{name}/invitation", params(("name" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn withdraw(
    State(lead): Shared,
    key: Key,
    Path(cluster): Path<String>,
) -> Answer<Changed> {
    let command = |cluster| Command::Withdraw { cluster };
    let request = key.request(b"");
    ask(&lead, request, &cluster, command).await
}

/// Marks a cluster as leaving the mesh, and drains it.
#[utoipa::path(post, path = "/v1/clusters/{name}/leave", params(("name" = String, Path)),
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn leave(
    State(lead): Shared,
    key: Key,
    Path(cluster): Path<String>,
) -> Answer<Changed> {
    let command = |cluster| Command::LeaveCluster { cluster };
    let request = key.request(b"");
    ask(&lead, request, &cluster, command).await
}

/// Asks for a change of a cluster. `what` names it if the feature level is too low.
async fn ask(
    lead: &Lead,
    request: Request,
    cluster: &str,
    command: impl FnOnce(Name) -> Command,
) -> Answer<Changed> {
    let cluster = parse_name("cluster", cluster)?;
    change(lead, &request, command(cluster)).await
}

/// Refuses to forget a cluster whose instances wait for an operator's word; they would be waited for in vain.
fn check_given_up(base: &KnowledgeBase, cluster: &Name) -> Result<(), Refusal> {
    let lease_ms = base.meta().lease_ms();
    let waits = base.clusters().contains_key(cluster)
        && base.clusters().is_lost(cluster)
        && base.bound_to(cluster) > 0
        && !is_given_up(base, failover(base, lease_ms), cluster);
    if !waits {
        return Ok(());
    }
    let problem = format!(
        "instances are bound there, and failover is paused because many clusters were lost at once: if this one is gone for good, \
         weft cluster drain {cluster} has them placed elsewhere"
    );
    Err(outcome::Refusal::ClusterInUse {
        cluster: cluster.clone(),
        problem,
    }
    .into())
}

/// Removes a lost cluster that has no bindings from the mesh.
#[utoipa::path(delete, path = "/v1/clusters/{name}", params(("name" = String, Path), ForgetQuery),
    responses((status = 200, body = Changed), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(super) async fn forget(
    State(lead): Shared,
    key: Key,
    Path(cluster): Path<String>,
    query: Result<Query<ForgetQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(ForgetQuery { abandon }) = query.map_err(|error| bad_query(&error))?;
    if let Ok(cluster) = cluster.parse() {
        lead.catch_up().await?;
        lead.replica.read(|base| check_given_up(base, &cluster))?;
        lead.replica.read(|base| check_no_member(base, &cluster))?;
    }
    let command = |cluster| Command::ForgetCluster { cluster, abandon };
    ask(&lead, key.request(b""), &cluster, command).await
}

/// A fleet's member is never placed elsewhere, so waiting would not help.
fn check_no_member(base: &KnowledgeBase, cluster: &Name) -> Result<(), outcome::Refusal> {
    let is_kept = base.clusters().is_lost(cluster)
        && base
            .clusters()
            .get(cluster)
            .is_some_and(|it| it.drained_since_ms.is_none());
    match base
        .fleets()
        .iter()
        .find(|it| is_kept && it.1.sites.contains_key(cluster))
    {
        Some((fleet, _)) => Err(outcome::Refusal::ClusterInUse {
            cluster: cluster.clone(),
            problem: format!(
                "it has a member of fleet {fleet}: run weft cluster drain {cluster} first"
            ),
        }),
        None => Ok(()),
    }
}
