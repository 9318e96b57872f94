//! Routes for rollout status, restarts and scaling.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::{
    http::{Changed, Problem, ReadQuery},
    rollout::{Rollout, ScaleRequest},
};
use control_model::name::{AppName, ServiceName};
use control_planner::{
    health::{Judge, caller_warnings},
    plan::Lookahead,
};
use control_state::{base::KnowledgeBase, command::Command};
use weft_lead_access::problem::Refusal;
use weft_lead_clusters::rollout::{add_moves, rollout};
use weft_lead_leader::Lead;

use super::{Answer, JsonBody, Read, Shared, Users, change, json_body, parse_name, read};
use crate::idempotency::Key;

/// Maximum number of names in a hint.
const NAMES: usize = 10;

/// An application's rollout progress, with the reason why each unfinished slot waits.
#[utoipa::path(get, path = "/v1/rollouts/{namespace}/{application}",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery),
    responses((status = 200, body = Rollout), (status = 404, body = Problem)))]
pub(super) async fn show(
    State(Users { lead, jobs, .. }): State<Users>,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
) -> Answer<Rollout> {
    let name: AppName = parse_name("application", &format!("{namespace}/{application}"))?;
    let (now_ms, observed) = (lead.log_now_ms(), lead.observations());
    let shown = read(&lead, query, |base, _| {
        let judge = Judge::around(base, observed.evidence(None), now_ms, vec![name.clone()]);
        let mut rollout = rollout(base, &judge, &name)?;
        rollout.warnings.extend(caller_warnings(base, &name));
        let looks_done = rollout.waiting.is_empty();
        Some((
            rollout,
            looks_done
                .then(|| Lookahead::measured(base, &name, now_ms, &observed.measurements))
                .flatten(),
        ))
    });
    let Json(shown) = shown.await?;
    let (mut rollout, lookahead) = shown.ok_or_else(|| no_application(&name))?;
    if let Some(lookahead) = lookahead {
        add_moves(&mut rollout, jobs.run(|_| lookahead.moves()).await?);
    }
    Ok(Json(rollout))
}

/// Starts a rolling restart of a service's instances.
#[utoipa::path(post, path = "/v1/services/{namespace}/{application}/{service}/restart",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn restart(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String, String)>,
) -> Answer<Changed> {
    let service = known(&lead, path).await?;
    let request = key.request(b"");
    change(&lead, &request, Command::Restart { service }).await
}

/// Scales a service, until a goal file with a different number of replicas is applied.
#[utoipa::path(post, path = "/v1/services/{namespace}/{application}/{service}/scale",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    request_body = ScaleRequest,
    responses((status = 200, body = Changed),
        (status = 404, body = Problem)))]
pub(super) async fn scale(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String, String)>,
    payload: JsonBody<ScaleRequest>,
) -> Answer<Changed> {
    let ScaleRequest { replicas } = json_body(payload)?;
    let service = known(&lead, path).await?;
    let request = key.request(replicas.to_string().as_bytes());
    change(&lead, &request, Command::Scale { service, replicas }).await
}

/// The service that a path names, or an error that lists existing ones.
pub(super) async fn known(
    lead: &Lead,
    (namespace, application, service): (String, String, String),
) -> Result<ServiceName, Refusal> {
    let name: ServiceName = parse_name("service", &format!("{namespace}/{application}/{service}"))?;
    lead.catch_up().await?;
    lead.replica.read(
        |base| match base.applications().services().contains_key(&name) {
            true => Ok(name),
            false => Err(no_service(base, &name)),
        },
    )
}

/// Says that there is no such service, and which there are: of its application, else of its namespace, else of all.
pub(super) fn no_service(base: &KnowledgeBase, name: &ServiceName) -> Refusal {
    let near: [&dyn Fn(&ServiceName) -> bool; 3] = [
        &|it| it.app() == name.app(),
        &|it| it.namespace == name.namespace,
        // The caller may be a deployer of a restricted namespace.
        &|_| base.access().restricted().is_empty(),
    ];
    let found = near.iter().find_map(|is_near| {
        let names = base
            .applications()
            .services()
            .keys()
            .filter(|it| is_near(it));
        let names: Vec<_> = names.take(NAMES + 1).map(ToString::to_string).collect();
        (!names.is_empty()).then_some(names)
    });
    let hint = match found {
        None if !base.applications().services().is_empty() => {
            "its namespace has none: see weft get services".to_owned()
        }
        None => "there are no services: create one with weft apply".to_owned(),
        Some(names) if names.len() > NAMES => {
            format!(
                "there are {} and more: weft get services",
                names[..NAMES].join(", ")
            )
        }
        Some(names) => format!("there are: {}", names.join(", ")),
    };
    Refusal::missing("service", &name.to_string(), &hint)
}

pub(super) fn no_application(name: &AppName) -> Refusal {
    Refusal::missing(
        "application",
        &name.to_string(),
        "see weft get applications",
    )
}
