//! The route that explains a service's placement.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{Explained, Problem, ReadQuery};
use control_core::{name::ServiceName, placement::Outlook};
use weft_lead_access::problem::Refusal;

use super::{Answer, Read, Users, outlook::Budget, read, rollouts};

/// Why a service is where it is, and what every cluster would mean for it now.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}/{service}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn explain(
    State(Users { lead, jobs, .. }): State<Users>,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = text
        .parse()
        .map_err(|error| Refusal::name("service", &text, &error))?;
    let now = lead.clock.now_ms();
    let copy = read(&lead, query, |base, fresh| {
        (Outlook::of(base, &name.app(), now), base.index, fresh)
    });
    let Json((outlook, index, fresh)) = copy.await?;
    let service = name.clone();
    let slots = jobs.run(move |cancellation| {
        let mut budget = Budget::new(cancellation);
        let mut slots = outlook.explain([service], |_, evaluate| budget.spend(evaluate));
        // Decisions have a budget of their own: they are cheap, and verdicts would leave nothing.
        let mut budget = budget.renewed();
        for slot in &mut slots {
            slot.decision = slot.decision.take().and_then(|it| budget.spend(|| it));
        }
        slots
    });
    let mut explained = Explained {
        slots: slots.await?,
        grounds: Default::default(),
        service: text,
        index,
        stale: fresh.stale,
        age_ms: fresh.age_ms,
    };
    if explained.slots.is_empty() {
        return Err(lead.replica.read(|base| rollouts::no_service(base, &name)));
    }
    explained.grounds = lead.grounds_of(&explained.slots).await;
    Ok(Json(explained))
}
