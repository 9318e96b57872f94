//! Routes that list, start and cancel migrations, and list past moves.

use std::time::Duration;

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{Changed, List, Migration, MigrationRequest, Move, Problem, ReadQuery};
use control_model::{
    copy::CopyName,
    feature::Feature,
    host::NodePath,
    mover::TransferLimits,
    name::{Name, Slot},
    secret::Value,
};
use control_planner::plan;
use control_state::{
    applications::MoveRecord,
    bindings::migration::{self, Event},
    command::Command,
    outcome,
    query::{copies, data},
    volumes::StartTransfer,
};
use tokio::time::timeout;
use weft_lead_access::{caller::Authorisation, problem::Refusal};
use weft_lead_leader::Lead;

use super::{
    Answer, JsonBody, Read, Shared, change, changed, json_body, list, parse_name,
    rollouts::no_application,
    scope::Scope,
    show,
    volumes::{SlotParts, copy_name, slot},
};
use crate::idempotency::Key;

/// Enough for two new peers to find a path and report it, and within a client's timeout.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(8);

/// The last migration of each slot that ever moved.
#[utoipa::path(get, path = "/v1/migrations", params(ReadQuery),
    responses((status = 200, body = List<Migration>)))]
pub(super) async fn migrations(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Migration>> {
    Ok(scope.confine(list(&lead, query, show::migrations).await?, |it| &it.slot))
}

/// The last 100 moves of an application that have ended, oldest first. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/moves/{namespace}/{application}",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery),
    responses((status = 200, body = List<Move>), (status = 404, body = Problem)))]
pub(super) async fn moves(
    State(lead): Shared,
    scope: Scope,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
) -> Answer<List<Move>> {
    let name = scope.application("application", &format!("{namespace}/{application}"))?;
    let mut is_known = false;
    let moves = list(&lead, query, |base| {
        is_known = base.applications().contains_key(&name);
        let now_ms = lead.clock.now_ms();
        base.applications()
            .moves_of(&name)
            .map(|it| ended(it, now_ms))
            .collect()
    });
    let Json(moves) = moves.await?;
    if !is_known {
        return Err(no_application(&name));
    }
    Ok(Json(moves))
}

fn ended(record: &MoveRecord, now_ms: u64) -> Move {
    Move {
        at_ms: record.at_ms,
        age_ms: now_ms.saturating_sub(record.at_ms),
        slot: record.slot.to_string(),
        from: record.from.to_string(),
        to: record.to.as_ref().map(Name::to_string),
        cause: show::cause(record.cause),
        gain: record.gain,
        failure: record.failure.clone(),
    }
}

/// Moves a slot to another cluster: make-before-break, or with its volumes and a short pause.
#[utoipa::path(post, path = "/v1/migrations", request_body = MigrationRequest,
    responses((status = 200, body = Changed),
        (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn migrate(
    State(lead): Shared,
    asking: Authorisation,
    key: Key,
    payload: JsonBody<MigrationRequest>,
) -> Answer<Changed> {
    let payload = json_body(payload)?;
    let slot: Slot = parse_name("slot", &payload.slot)?;
    asking.within(slot.service.namespace.as_str())?;
    let (to, node) = match payload.to.as_str() {
        "" => (None, None),
        text if text.contains('/') => {
            let path: NodePath = text
                .parse()
                .map_err(|error| Refusal::field("to", text, error))?;
            (Some(path.cluster), Some(path.node))
        }
        text => (Some(parse_name("to", text)?), None),
    };
    let abandon = if payload.abandon_data { " abandon" } else { "" };
    let request = key.request(
        format!(
            "{slot} {}{abandon}{}",
            payload.to,
            String::from_iter(
                payload
                    .snapshot
                    .iter()
                    .chain(&payload.copy)
                    .map(|it| format!(" {it}"))
            )
        )
        .as_bytes(),
    );
    lead.catch_up().await?;
    // Answer a retry from memory: the migration that it started would now refuse it.
    if let Some(outcomes) = request.recall(&lead, 1)? {
        return changed(outcomes, lead.replica.applied());
    }
    if let Some(text) = &payload.copy {
        if to.is_some() || payload.snapshot.is_some() {
            return Err(Refusal::field(
                "copy",
                text,
                "says where the slot starts, and on what: leave to empty, and snapshot out",
            ));
        }
        let copy = copy_name(text)?;
        return change(&lead, &request, Command::UseCopy { slot, copy }).await;
    }
    if let Some(to) = &to {
        measure_limits(&lead, &slot, to).await?;
    }
    let leaves_data = lead.replica.read(|base| {
        data::data_of(base, &slot).is_some_and(|it| {
            node.is_some() || Some(&it.cluster) != to.as_ref() || copies::is_split(base, &slot)
        })
    });
    if payload.snapshot.is_some() || leaves_data && !payload.abandon_data {
        let key = weft_lead_authority::random::<32>()
            .map_err(|error| Refusal::field("slot", &payload.slot, error))?;
        let start = StartTransfer {
            slot,
            cluster: to,
            node,
            limits: limits(&payload)?,
            snapshot: payload.snapshot,
            key: Value::new(&key),
            rationale: None,
        };
        return change(&lead, &request, Command::StartTransfer(Box::new(start))).await;
    }
    let has_data = lead.replica.read(|base| {
        let goal = base.applications().goal(&slot.service);
        goal.is_some_and(|goal| goal.runtime.local_volumes().next().is_some())
            || data::has_image_volumes(base, &slot)
            || data::has_own_host_path(base, &slot.service)
    });
    if let (Some(cluster), Some(_), true) = (&to, &node, payload.abandon_data && has_data) {
        let to = CopyName {
            cluster: cluster.clone(),
            node,
            aside: None,
        };
        return change(&lead, &request, Command::MoveToHost { slot, to }).await;
    }
    let to = to.filter(|_| node.is_none()).ok_or_else(|| {
        Refusal::field(
            "to",
            &payload.to,
            "is not a cluster, and only a replica with volumes takes a node: name a cluster",
        )
    })?;
    if payload.abandon_data && has_data {
        return change(&lead, &request, Command::MoveWithoutData { slot, to }).await;
    }
    let now = lead.clock.now_ms();
    if lead
        .replica
        .read(|base| plan::has_arrived(base, &slot, &to, now.max(base.meta().log_time_ms())))
    {
        return changed(Vec::new(), lead.replica.applied());
    }
    let command = lead
        .replica
        .read(|base| plan::request_move(base, &slot, &to, now.max(base.meta().log_time_ms())))?;
    let stays = lead.replica.read(|base| {
        let live = base.bindings().live(&slot);
        base.meta().supports(Feature::Renewals)
            && live.is_some_and(|(_, it)| it.cluster == to && !it.has_ended())
    });
    if stays {
        let done = lead.propose(vec![Command::KeepSlot { slot, cluster: to }]);
        let done = done.await?;
        done.outcomes.into_iter().try_for_each(|it| it.map(drop))?;
        // Clients take a change for a migration, and wait for it.
        return changed(Vec::new(), done.index);
    }
    change(&lead, &request, command).await
}

/// Waits until the round trips are measured that the slot's latency limits would have in `to`.
async fn measure_limits(lead: &Lead, slot: &Slot, to: &Name) -> Result<(), Refusal> {
    let unmeasured = || {
        let now_ms = lead.log_now_ms();
        (lead.replica).read(|base| plan::unmeasured_for_move(base, slot, to, now_ms))
    };
    let (mut applied, pairs) = (lead.replica.watch(), unmeasured());
    let Some((other, _)) = pairs.first().cloned() else {
        return Ok(());
    };
    lead.propose(vec![Command::MeasureRoundTrips { pairs }])
        .await?;
    let measured = async { while !unmeasured().is_empty() && applied.changed().await.is_ok() {} };
    timeout(MEASURE_TIMEOUT, measured).await.map_err(|_| {
        Refusal::from(outcome::Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!(
                "has a latency limit, and the round trip between {other} and {to} is still being measured: try again in a few seconds"
            ),
        })
    })
}

/// Checks the fields about volumes.
fn limits(request: &MigrationRequest) -> Result<TransferLimits, Refusal> {
    let is_snapshot = |it: &String| {
        it == "latest"
            || (8..=64).contains(&it.len()) && it.bytes().all(|it| it.is_ascii_hexdigit())
    };
    if let Some(text) = request.snapshot.as_ref().filter(|it| !is_snapshot(it)) {
        return Err(Refusal::field(
            "snapshot",
            text,
            "is no snapshot: write latest, or an ID that restic snapshots lists",
        ));
    }
    if let Some(bps) = request.bandwidth_bps.filter(|it| *it < 100_000) {
        return Err(Refusal::field(
            "bandwidth_bps",
            &bps.to_string(),
            "is too little: use at least 100kbps, or leave it out",
        ));
    }
    let max_pause_s = request
        .max_pause_s
        .unwrap_or(TransferLimits::default().max_pause_s);
    if !(1..=86_400).contains(&max_pause_s) {
        return Err(Refusal::field(
            "max_pause_s",
            &max_pause_s.to_string(),
            "is out of range: use 1 s to a day",
        ));
    }
    Ok(TransferLimits {
        bandwidth_bps: request.bandwidth_bps.unwrap_or(0),
        max_pause_s,
        any_platform: request.any_platform,
    })
}

/// Cancels a slot's move, unless it can no longer go back.
#[utoipa::path(delete, path = "/v1/migrations/{namespace}/{application}/{service}/{instance}", operation_id = "cancel_migration",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ("instance" = u32, Path)),
    responses((status = 200, body = Changed), (status = 409, body = Problem)))]
pub(super) async fn cancel(State(lead): Shared, key: Key, parts: SlotParts) -> Answer<Changed> {
    let (slot, request) = (slot(parts)?, key.request(b""));
    lead.catch_up().await?;
    if let Some(outcomes) = request.recall(&lead, 1)? {
        return changed(outcomes, lead.replica.applied());
    }
    let target = lead.replica.read(|base| {
        base.bindings()
            .migrating(&slot)
            .filter(|it| it.state != migration::State::Stopping)
            .map(|it| it.target)
    });
    let Some(target) = target else {
        return Err(outcome::Refusal::WrongEvent {
            slot,
            problem: "has no move that can be cancelled: see weft get migrations".to_owned(),
        }
        .into());
    };
    change(
        &lead,
        &request,
        Command::AdvanceMigration {
            slot,
            target,
            event: Event::Cancel,
        },
    )
    .await
}
