//! Routes that list and start migrations.

use axum::{
    Json,
    extract::{State, rejection::JsonRejection},
};
use control_api::http::{Changed, List, Migration, MigrationRequest, Problem, ReadQuery};
use control_core::{
    command::Command,
    feature::Feature,
    name::{Name, Slot},
    plan,
};
use weft_lead_access::{caller::Authorisation, problem::Refusal};

use super::{Answer, Read, Shared, change, changed, list, show};
use crate::idempotency::Key;

/// The last migration of each slot that ever moved.
#[utoipa::path(get, path = "/v1/migrations", params(ReadQuery),
    responses((status = 200, body = List<Migration>)))]
pub(super) async fn migrations(State(lead): Shared, query: Read) -> Answer<List<Migration>> {
    list(&lead, query, show::migrations).await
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
