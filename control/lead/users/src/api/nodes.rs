//! Routes that drain a node, use it again, and take it out of its cluster.

use std::{cell::LazyCell, collections::BTreeMap};

use axum::extract::{Path, Query, State, rejection::QueryRejection};
use control_api::{
    http::{Changed, NodeDrain, NodeRemovalQuery, Problem, ReadQuery, RemainingInstance},
    rollout::NAMED,
    volume::DrainQuery,
};
use control_model::{host::NodePath, name::Slot, placement::Reservation, table::BindingState};
use control_planner::plan::drain_obstacle;
use control_state::{
    base::KnowledgeBase,
    bindings::Binding,
    command::{Command, NodeData},
    eligibility::{Unfit, View},
    outcome,
    pace::Pace,
    query::{data, nodes},
    recovery::Orphan,
    volumes::VolumeState,
};
use weft_lead_access::problem::Refusal;

use super::{Answer, FOLLOW, Read, Shared, bad_query, change, changed, read, scope::Scope};
use crate::idempotency::Key;

type NodeParts = Path<(String, String)>;

fn node_path(Path((cluster, node)): NodeParts) -> Result<NodePath, Refusal> {
    let text = format!("{cluster}/{node}");
    let path = text.parse::<NodePath>();
    path.map_err(|error| Refusal::field("node", &text, error.to_string()))
}

fn data(scope: &Scope, is_abandoned: bool) -> Result<NodeData, Refusal> {
    match is_abandoned {
        true => scope.check_may_abandon_data().map(|()| NodeData::Abandon),
        false => Ok(NodeData::Keep),
    }
}

/// Drains a node: it gets no new instances, and its instances are replaced, except jobs and those with volumes there.
#[utoipa::path(post, path = "/v1/nodes/{cluster}/{node}/drain", operation_id = "drain_node",
    params(("cluster" = String, Path), ("node" = String, Path), DrainQuery),
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn drain(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    parts: NodeParts,
    query: Result<Query<DrainQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let (node, data) = (node_path(parts)?, data(&scope, query.abandon_data)?);
    let request = key.request(format!("{data:?}").as_bytes());
    change(&lead, &request, Command::DrainNode { node, data }).await
}

/// Makes a drained node schedulable again.
#[utoipa::path(delete, path = "/v1/nodes/{cluster}/{node}/drain", operation_id = "undrain_node",
    params(("cluster" = String, Path), ("node" = String, Path)),
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn undrain(State(lead): Shared, key: Key, parts: NodeParts) -> Answer<Changed> {
    let node = node_path(parts)?;
    change(&lead, &key.request(b""), Command::UndrainNode { node }).await
}

/// Takes a joined host that is empty or dead out of its cluster, and revokes its certificates. It is listed until its
/// agent has forgotten it.
#[utoipa::path(delete, path = "/v1/nodes/{cluster}/{node}", operation_id = "remove_node",
    params(("cluster" = String, Path), ("node" = String, Path), NodeRemovalQuery),
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn remove(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    parts: NodeParts,
    query: Result<Query<NodeRemovalQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let (node, data) = (node_path(parts)?, data(&scope, query.abandon_data)?);
    let request = key.request(format!("{data:?}").as_bytes());
    let command = Command::RemoveNode { node, data };
    let mut done = lead.propose(request.once(&lead, vec![command])).await?;
    lead.replica.reach(done.index, FOLLOW).await;
    // The reason for keeping a volume may name the cluster of its other copy.
    if let Some(Err(outcome::Refusal::NodeInUse { node, problem })) = done.outcomes.first_mut()
        && scope.is_operator()
        && (lead.replica).read(|base| base.volumes().volumes_on(node).next().is_some())
    {
        "it is in use, and has tenants' volumes: ask an admin to move or delete them"
            .clone_into(problem);
    }
    changed(done.outcomes, done.index)
}

/// The instances that are still on a node, and why.
#[utoipa::path(get, path = "/v1/nodes/{cluster}/{node}/drain", operation_id = "node_drain",
    params(("cluster" = String, Path), ("node" = String, Path), ReadQuery),
    responses((status = 200, body = NodeDrain), (status = 404, body = Problem)))]
pub(super) async fn progress(
    State(lead): Shared,
    scope: Scope,
    parts: NodeParts,
    query: Read,
) -> Answer<NodeDrain> {
    scope.check_unconfined()?;
    let (path, now_ms) = (node_path(parts)?, lead.log_now_ms());
    let found = read(&lead, query, |base, _| {
        node_drain(base, &scope, &path, now_ms)
    })
    .await?;
    Ok(axum::Json(found.0?))
}

fn node_drain(
    base: &KnowledgeBase,
    scope: &Scope,
    path: &NodePath,
    now_ms: u64,
) -> Result<NodeDrain, outcome::Refusal> {
    nodes::reported_node(base, path)?;
    let is_drained = base
        .clusters()
        .node_drain(&path.cluster, &path.node)
        .is_some();
    let mut tied = BTreeMap::new();
    for (slot, record) in base.volumes().volumes_on(path) {
        if base.applications().is_wanted(slot)
            && record.state == VolumeState::Current
            && data::is_tied(base, slot, &path.cluster)
        {
            tied.insert(slot, &record.name);
        }
    }
    let mut others = base.bindings_on(path);
    others.retain(|(slot, _, it)| !it.has_ended() && !tied.contains_key(slot));
    let mut unreported = nodes::unreported_at_drain(base, path, now_ms);
    unreported.retain(|slot| !tied.contains_key(slot) && others.iter().all(|it| it.0 != slot));
    let is_here = |it: &Orphan| it.cluster == path.cluster && it.report.node == *path.node;
    let orphans = Vec::from_iter(
        base.recovery()
            .orphans()
            .filter(|it| is_here(it.1))
            .map(|it| it.0),
    );
    let remaining = others.len() + tied.len() + unreported.len() + orphans.len();
    let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
    // Those that are under way come first and need no placement, which bounds the work while a drain goes on.
    others.sort_by_key(|(slot, _, it)| {
        it.state == BindingState::Active && base.bindings().migrating(slot).is_none()
    });
    let view = LazyCell::new(|| View::new(base, now_ms));
    let others = others.iter().take(NAMED).map(|(slot, _, binding)| {
        let obstacle = (binding.state == BindingState::Active && is_drained)
            .then(|| drain_obstacle(base, &view, slot));
        // An obstacle gives the reasons of every cluster.
        let redact = |reason| match scope.is_operator() {
            true => {
                let mut here = view
                    .refusals(slot, &binding.cluster, Reservation::New)
                    .into_iter();
                let own = here.find(|it| matches!(it, Unfit::Total(_) | Unfit::MissingRequest(_)));
                own.map_or_else(
                    || "it cannot be replaced now: an admin sees why with weft explain".to_owned(),
                    |it| format!("it fits on no other node ({it})"),
                )
            }
            false => reason,
        };
        match obstacle.flatten().map(redact) {
            Some(reason) => RemainingInstance {
                is_stuck: base
                    .bindings()
                    .planned(&slot.service.app())
                    .next()
                    .is_none(),
                ..instance(slot, reason)
            },
            None => leaving(base, scope, (slot, binding), now_ms),
        }
    });
    let tied = tied
        .into_iter()
        .take(NAMED)
        .map(|(slot, volume)| RemainingInstance {
            is_stuck: true,
            has_data: true,
            ..instance(slot, format!("it stays with its volume {volume}"))
        });
    let unreported = unreported
        .iter()
        .take(NAMED)
        .map(|slot| instance(slot, "its node is not known yet".to_owned()));
    let orphans = orphans.iter().take(NAMED).map(|slot| RemainingInstance {
        is_stuck: !base.applications().is_wanted(slot),
        ..instance(slot, "it is an orphan: see weft diagnose".to_owned())
    });
    let mut instances: Vec<_> = others
        .chain(unreported)
        .chain(tied)
        .chain(orphans)
        .collect();
    instances.sort_by_key(|it| it.is_stuck);
    instances.truncate(NAMED);
    Ok(NodeDrain {
        node: path.to_string(),
        is_drained,
        remaining,
        instances,
        index: base.meta().index(),
    })
}

fn instance(slot: &Slot, reason: String) -> RemainingInstance {
    RemainingInstance {
        slot: slot.to_string(),
        reason,
        is_stuck: false,
        has_data: false,
        is_pulling: false,
    }
}

/// An instance that nothing keeps on its node for good.
fn leaving(
    base: &KnowledgeBase,
    scope: &Scope,
    (slot, binding): (&Slot, &Binding),
    now_ms: u64,
) -> RemainingInstance {
    let migration = base.bindings().migrating(slot);
    let target = migration.and_then(|it| base.bindings().get(slot)?.get(&it.target));
    let reason = match (binding.state, target) {
        _ if base.clusters().is_lost(&binding.cluster) => {
            format!("cluster {} is lost", binding.cluster)
        }
        (BindingState::Stopping, _) => "it is stopping".to_owned(),
        (BindingState::Draining { .. }, _) => "it is draining its connections".to_owned(),
        (_, Some(_)) if scope.is_operator() => "its replacement is starting".to_owned(),
        (_, Some(target)) if target.reason.is_empty() => {
            format!("its replacement starts in {}", target.cluster)
        }
        (_, Some(target)) => format!(
            "its replacement starts in {}: {}",
            target.cluster, target.reason
        ),
        _ if binding.is_job() => "it is a job, and runs to completion".to_owned(),
        _ if !base.clusters().is_on_drained_node(binding) => "its node is not drained".to_owned(),
        _ => match Pace::of(base, &slot.service, now_ms).way(slot) {
            Err(hold) if !scope.is_operator() => format!("it waits for its turn: {hold}"),
            _ => "it waits for its turn".to_owned(),
        },
    };
    RemainingInstance {
        is_pulling: target.is_some_and(|it| it.is_pulling()),
        ..instance(slot, reason)
    }
}
