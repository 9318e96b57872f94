//! Routes that list and start migrations, and list past moves.

use axum::{
    Json,
    extract::{Path, State, rejection::JsonRejection},
};
use control_api::http::{Changed, List, Migration, MigrationRequest, Move, Problem, ReadQuery};
use control_model::{
    feature::Feature,
    name::{Name, Slot},
};
use control_planner::plan;
use control_state::{base::MoveRecord, command::Command};
use weft_lead_access::{caller::Authorisation, problem::Refusal};

use super::{
    Answer, Read, Shared, change, changed, list, rollouts::no_application, scope::Scope, show,
};
use crate::idempotency::Key;

/// The last migration of each slot that ever moved.
#[utoipa::path(get, path = "/v1/migrations", params(ReadQuery),
    responses((status = 200, body = List<Migration>)))]
pub(super) async fn migrations(State(lead): Shared, query: Read) -> Answer<List<Migration>> {
    list(&lead, query, show::migrations).await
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
    let (mut is_known, mut is_recorded) = (false, false);
    let moves = list(&lead, query, |base| {
        is_known = base.applications.contains_key(&name);
        is_recorded = base.supports(Feature::MoveHistory);
        let now_ms = lead.clock.now_ms();
        base.moves_of(&name).map(|it| ended(it, now_ms)).collect()
    });
    let Json(mut moves) = moves.await?;
    if !is_known {
        return Err(no_application(&name));
    }
    if !is_recorded {
        let warning = "moves are recorded only once every lead is upgraded: see weft lead list";
        moves.warnings.push(warning.to_owned());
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

/// Moves a slot to another cluster, make-before-break.
#[utoipa::path(post, path = "/v1/migrations", request_body = MigrationRequest,
    responses((status = 200, body = Changed),
        (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn migrate(
    State(lead): Shared,
    asking: Authorisation,
    key: Key,
    wish: Result<Json<MigrationRequest>, JsonRejection>,
) -> Answer<Changed> {
    let Json(wish) = wish.map_err(|error| Refusal::field("body", "", error.body_text()))?;
    let slot: Slot = wish
        .slot
        .parse()
        .map_err(|error| Refusal::name("slot", &wish.slot, &error))?;
    asking.within(slot.service.namespace.as_str())?;
    let to: Name = wish
        .to
        .parse()
        .map_err(|error| Refusal::name("to", &wish.to, &error))?;
    let abandon = if wish.abandon_data { " abandon" } else { "" };
    let request = key.request(format!("{slot} {to}{abandon}").as_bytes());
    lead.catch_up().await?;
    // Answer a retry from memory: the migration that it started would now refuse it.
    if let Some(outcomes) = request.recall(&lead, 1)? {
        return changed(outcomes, lead.replica.applied());
    }
    let has_data = lead.replica.read(|base| {
        let goal = base
            .goal(&slot.service)
            .filter(|_| base.supports(Feature::Volumes));
        goal.is_some_and(|goal| goal.runtime.local_volumes().next().is_some())
            || base.has_image_volumes(&slot)
    });
    if wish.abandon_data && has_data {
        return change(&lead, &request, Command::MoveWithoutData { slot, to }).await;
    }
    let now = lead.clock.now_ms();
    let command = lead
        .replica
        .read(|base| plan::request_move(base, &slot, &to, now.max(base.log_time_ms)))?;
    change(&lead, &request, command).await
}
