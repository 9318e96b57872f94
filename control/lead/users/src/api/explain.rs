//! The route that explains a service's placement.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{Explained, Problem, ReadQuery};
use control_core::{name::ServiceName, placement};
use weft_lead_access::problem::Refusal;

use super::{Answer, Read, Shared, read, rollouts};

/// Why a service is where it is, and what every cluster would mean for it now.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}/{service}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn explain(
    State(lead): Shared,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = text
        .parse()
        .map_err(|error| Refusal::name("service", &text, &error))?;
    let now = lead.clock.now_ms();
    let explained = read(&lead, query, |base, fresh| Explained {
        slots: placement::explain(base, &name, now.max(base.log_time_ms)),
        grounds: Default::default(),
        service: text.clone(),
        index: base.index,
        stale: fresh.stale,
        age_ms: fresh.age_ms,
    });
    let Json(mut explained) = explained.await?;
    if explained.slots.is_empty() {
        return Err(lead.replica.read(|base| rollouts::no_service(base, &name)));
    }
    explained.grounds = lead.grounds_of(&explained.slots).await;
    Ok(Json(explained))
}
