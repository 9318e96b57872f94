//! The routes that explain the placement of a service or an application.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{ClusterScore, ExplainQuery, Explained, Problem, ReadQuery};
use control_model::{
    name::{AppName, ServiceName},
    placement::{Explanation, Verdict},
};
use control_planner::explain::Outlook;
use control_state::base::KnowledgeBase;
use weft_explain::show::explain::{Detail, body};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Params, Read, Users,
    measured::missing,
    outlook::{Budget, MAX_SLOTS},
    params, parse_name, read, rollouts,
    scope::Scope,
};

/// Clusters whose scores are listed for one slot.
const MAX_SCORES: usize = 12;

/// Explains a service's placement, and evaluates every cluster for it now.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}/{service}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery, ExplainQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn explain(
    State(users): State<Users>,
    scope: Scope,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
    options: Params<ExplainQuery>,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = parse_name("service", &text)?;
    let choose = |base: &KnowledgeBase| match base.applications().goal(&name) {
        Some(goal) if goal.replicas > 0 => Ok((vec![name.clone()], None)),
        Some(_) => Err(Refusal::no_replicas(&name.to_string())),
        None => Err(rollouts::no_service(base, &name)),
    };
    explained(
        &users,
        (&scope, query),
        params(options)?,
        (&name.app(), text),
        choose,
    )
    .await
}

/// Explains the placement of all services of an application. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}", operation_id = "explain_application",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery, ExplainQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem)))]
pub(super) async fn application(
    State(users): State<Users>,
    scope: Scope,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
    options: Params<ExplainQuery>,
) -> Answer<Explained> {
    let text = format!("{namespace}/{application}");
    let name = scope.application("application", &text)?;
    let choose = |base: &KnowledgeBase| first_services(base, &name);
    explained(
        &users,
        (&scope, query),
        params(options)?,
        (&name, text),
        choose,
    )
    .await
}

/// The services to explain, and a warning if they are not all that were asked for.
type Choice = (Vec<ServiceName>, Option<String>);

/// As many services of an application as one response lists.
fn first_services(base: &KnowledgeBase, app: &AppName) -> Result<Choice, Refusal> {
    let state = base.applications().get(app);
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
    ExplainQuery {
        sentences,
        instance,
    }: ExplainQuery,
    (app, subject): (&AppName, String),
    choose: impl FnOnce(&KnowledgeBase) -> Result<Choice, Refusal>,
) -> Answer<Explained> {
    let measurements = lead.measurements();
    let clock_ms = lead.clock.now_ms();
    let copy = read(lead, query, |base, fresh| {
        let now_ms = clock_ms.max(base.meta().log_time_ms());
        let outlook = |choice| (choice, Outlook::of(base, app, now_ms, &measurements));
        (
            choose(base).map(outlook),
            base.meta().index(),
            now_ms,
            fresh,
        )
    });
    let Json((chosen, index, now_ms, fresh)) = copy.await?;
    let ((services, unlisted), outlook) = chosen?;
    let slots = jobs.run(move |cancellation| {
        let mut budget = Budget::new(cancellation);
        let is_wanted = |it: &Explanation| instance.is_none_or(|number| number == it.slot.instance);
        let mut slots = outlook.explain(services, |it, evaluate| {
            is_wanted(it).then(|| budget.spend(evaluate)).flatten()
        });
        slots.retain(is_wanted);
        // Decisions have a budget of their own: they are cheap, and verdicts would leave nothing.
        let mut budget = budget.renewed();
        for slot in &mut slots {
            slot.decision = slot.decision.take().and_then(|it| budget.spend(|| it));
        }
        slots
    });
    let slots = slots.await?;
    if let Some(number) = instance.filter(|_| slots.is_empty()) {
        let hint = "instances are numbered from 0: weft get bindings lists them";
        return Err(Refusal::missing(
            "instance",
            &format!("{subject}#{number}"),
            hint,
        ));
    }
    let mut grounds = match sentences {
        true => BTreeMap::new(),
        false => lead.grounds_of(&slots).await,
    };
    // Applications that were planned together share their grounds.
    for it in grounds.values_mut().flatten() {
        it.measured.retain(|app, _| scope.sees(&app.namespace));
        it.partitions.retain(|app, _| scope.sees(&app.namespace));
    }
    let answer = Explained {
        service: subject,
        slots,
        grounds,
        sentences: BTreeMap::new(),
        scores: BTreeMap::new(),
        now_ms: Some(now_ms),
        warnings: unlisted.into_iter().chain(missing(fresh)).collect(),
        index,
        stale: fresh.stale,
        age_ms: fresh.age_ms,
    };
    match sentences {
        true => jobs.run(|_| with_sentences(answer)).await.map(Json),
        false => Ok(Json(answer)),
    }
}

fn with_sentences(mut answer: Explained) -> Explained {
    for slot in &answer.slots {
        let lines = body(&answer, slot, Detail::Sentences);
        answer.sentences.insert(slot.slot.to_string(), lines);
        answer.scores.insert(slot.slot.to_string(), scores(slot));
    }
    answer
}

fn scores(slot: &Explanation) -> Vec<ClusterScore> {
    let eligible = slot
        .now
        .iter()
        .filter_map(|(cluster, verdict)| match verdict {
            Verdict::Eligible(parts) => {
                Some((slot.bound.as_ref() != Some(cluster), cluster, parts))
            }
            Verdict::Refused(_) => None,
        });
    let mut eligible: Vec<_> = eligible.collect();
    eligible.sort_by_key(|(is_other, _, parts)| (*is_other, parts.total()));
    eligible.truncate(MAX_SCORES);
    eligible.sort_by_key(|(_, _, parts)| parts.total());
    let scores = eligible
        .into_iter()
        .map(|(_, cluster, parts)| ClusterScore {
            cluster: cluster.to_string(),
            total: parts.total(),
            terms: parts
                .terms()
                .map(|(name, term)| (name.to_owned(), term))
                .into(),
        });
    scores.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_scores_are_the_best_ones_and_that_of_the_slot_s_own_cluster() {
        let mut slot =
            json!({ "slot": "a/b/c#0", "bound": "c17", "now": { "full": { "refused": [] } } });
        for cost in 0..20 {
            let parts = json!({ "energy": 0, "cost": cost, "latency": 0, "performance": 0 });
            slot["now"][format!("c{cost}")] = json!({ "eligible": parts });
        }
        let scores = scores(&serde_json::from_value(slot).unwrap());
        let totals: Vec<_> = scores.iter().map(|it| it.total).collect();
        assert_eq!(totals, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 17]);
    }
}
