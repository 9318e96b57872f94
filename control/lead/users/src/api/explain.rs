//! The routes that explain the placement of a service or an application.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{Explained, Problem, ReadQuery};
use control_core::{
    base::KnowledgeBase,
    name::{AppName, ServiceName},
    placement::Outlook,
};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Read, Users,
    measured::missing,
    outlook::{Budget, MAX_SLOTS},
    read, rollouts,
    scope::Scope,
};

/// Explains a service's placement, and evaluates every cluster for it now.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}/{service}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn explain(
    State(users): State<Users>,
    scope: Scope,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = text
        .parse()
        .map_err(|error| Refusal::name("service", &text, &error))?;
    let choose = |base: &KnowledgeBase| match base.goal(&name) {
        Some(goal) if goal.replicas > 0 => Ok((vec![name.clone()], None)),
        _ => Err(rollouts::no_service(base, &name)),
    };
    explained(&users, (&scope, query), (&name.app(), text), choose).await
}

/// Explains the placement of all services of an application. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}", operation_id = "explain_application",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn application(
    State(users): State<Users>,
    scope: Scope,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}");
    let name = scope.application("application", &text)?;
    let choose = |base: &KnowledgeBase| first_services(base, &name);
    explained(&users, (&scope, query), (&name, text), choose).await
}

/// The services to explain, and a warning if they are not all that were asked for.
type Choice = (Vec<ServiceName>, Option<String>);

/// As many services of an application as one response lists.
fn first_services(base: &KnowledgeBase, app: &AppName) -> Result<Choice, Refusal> {
    let state = base.applications.get(app);
    let state = state.ok_or_else(|| rollouts::no_application(app))?;
    let (mut services, mut slots) = (Vec::new(), 0);
    for (name, goal) in &state.spec.services {
        if slots >= MAX_SLOTS {
            let warning = format!("the services from {name} on are not listed: explain each alone");
            return Ok((services, Some(warning)));
        }
        slots += goal.replicas as usize;
        services.push(app.service(name));
    }
    Ok((services, None))
}

/// Explains the services of `app` that `choose` gives. `subject` is the name that was asked for.
async fn explained(
    Users { lead, jobs, .. }: &Users,
    (scope, query): (&Scope, Read),
    (app, subject): (&AppName, String),
    choose: impl FnOnce(&KnowledgeBase) -> Result<Choice, Refusal>,
) -> Answer<Explained> {
    let measurements = lead.measurements();
    let clock_ms = lead.clock.now_ms();
    let copy = read(lead, query, |base, fresh| {
        let now_ms = clock_ms.max(base.log_time_ms);
        let outlook = |choice| (choice, Outlook::of(base, app, now_ms, &measurements));
        (choose(base).map(outlook), base.index, now_ms, fresh)
    });
    let Json((chosen, index, now_ms, fresh)) = copy.await?;
    let ((services, unlisted), outlook) = chosen?;
    let slots = jobs.run(move |cancellation| {
        let mut budget = Budget::new(cancellation);
        let mut slots = outlook.explain(services, |_, evaluate| budget.spend(evaluate));
        // Decisions have a budget of their own: they are cheap, and verdicts would leave nothing.
        let mut budget = budget.renewed();
        for slot in &mut slots {
            slot.decision = slot.decision.take().and_then(|it| budget.spend(|| it));
        }
        slots
    });
    let slots = slots.await?;
    let mut grounds = lead.grounds_of(&slots).await;
    // Applications that were planned together share their grounds.
    for it in grounds.values_mut().flatten() {
        it.measured.retain(|app, _| scope.sees(&app.namespace));
        it.partitions.retain(|app, _| scope.sees(&app.namespace));
    }
    Ok(Json(Explained {
        service: subject,
        slots,
        grounds,
        now_ms: Some(now_ms),
        warnings: unlisted.into_iter().chain(missing(lead, fresh)).collect(),
        index,
        stale: fresh.stale,
        age_ms: fresh.age_ms,
    }))
}
