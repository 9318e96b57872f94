//! Routes that show fleets, steer their rollouts, and set the clusters' values.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::{
    fleet::{Fleet, FleetAction, FleetPreview, FleetRequest, ValuesRequest, ValuesResult},
    http::{Changed, List, Problem, ReadQuery},
};
use control_model::{
    feature::Feature,
    goal::Application,
    name::{AppName, Name},
};
use control_planner::{fleets, measured::Calls, whatif};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    fleets::{Fate, FleetStep},
    outcome,
};
use weft_lead_access::problem::Refusal;
use weft_lead_clusters::fleet::fleet;
use weft_lead_leader::Lead;

use super::{
    Answer, JsonBody, Read, Shared, change, check_level, count, json_body, list,
    page::optional_name, parse_name, read, scope::Scope,
};
use crate::idempotency::Key;

/// The fleets, with their sites counted by state.
#[utoipa::path(get, path = "/v1/fleets", params(ReadQuery), operation_id = "fleets",
    responses((status = 200, body = List<Fleet>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Fleet>> {
    let now_ms = lead.log_now_ms();
    let all = list(&lead, query, |base| {
        let brief = base.fleets().values().map(|it| Fleet {
            sites: Vec::new(),
            revisions: Vec::new(),
            ..fleet(base, it, now_ms)
        });
        brief.collect()
    });
    Ok(scope.confine(all.await?, |it| &it.name))
}

/// A fleet with its sites, its revisions and the verdicts on their waves.
#[utoipa::path(get, path = "/v1/fleets/{namespace}/{name}", operation_id = "fleet",
    params(("namespace" = String, Path), ("name" = String, Path), ReadQuery),
    responses((status = 200, body = Fleet), (status = 404, body = Problem)))]
pub(super) async fn show(
    State(lead): Shared,
    Path((namespace, name)): Path<(String, String)>,
    query: Read,
) -> Answer<Fleet> {
    let name: AppName = parse_name("fleet", &format!("{namespace}/{name}"))?;
    let now_ms = lead.log_now_ms();
    let find = |base: &KnowledgeBase, _| {
        let state = base.fleets().get(&name)?;
        Some((fleet(base, state, now_ms), state.clone()))
    };
    let Json(found) = read(&lead, query, find).await?;
    let (mut shown, state) = found.ok_or(outcome::Refusal::UnknownFleet(name))?;
    // Goals are compared outside the replica's lock. Viewers get no values of theirs.
    let mut finished: Option<&Application> = None;
    for (shown, revision) in shown.revisions.iter_mut().zip(state.revisions.values()) {
        let changes = finished.map(|it| whatif::diff(Some(it), &revision.goal));
        shown.changes = changes.into_iter().flatten().map(|it| it.path).collect();
        if revision.fate == Fate::Finished {
            finished = Some(&revision.goal);
        }
    }
    Ok(Json(shown))
}

/// Pauses, promotes or aborts a fleet's rollout, restarts the fleet or rolls it back, pins or releases a site, or confirms the removal of members.
#[utoipa::path(post, path = "/v1/fleets/{namespace}/{name}/rollout", operation_id = "steer_fleet",
    params(("namespace" = String, Path), ("name" = String, Path)),
    request_body = FleetRequest,
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn steer(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path((namespace, name)): Path<(String, String)>,
    body: JsonBody<FleetRequest>,
) -> Answer<Changed> {
    let request = json_body(body)?;
    let site = || {
        check_level(&lead, "a pinned site", Feature::Renewals.level())?;
        let site = optional_name("site", request.site.as_deref())?;
        site.ok_or_else(|| Refusal::field("site", "", "is missing: name a cluster of the fleet"))
    };
    let step = match request.action {
        FleetAction::Pin => FleetStep::Pin(site()?, request.revision),
        FleetAction::Release => FleetStep::Release(site()?),
        FleetAction::Pause => FleetStep::Pause,
        FleetAction::Promote => FleetStep::Promote,
        FleetAction::Abort => FleetStep::Abort,
        FleetAction::Prune => FleetStep::Prune,
        FleetAction::Rollback => FleetStep::RollBack(request.revision),
        FleetAction::Restart => {
            check_level(&lead, "a restart of a fleet", Feature::Renewals.level())?;
            FleetStep::Restart {
                service: optional_name("service", request.service.as_deref())?,
                skips_waves: request.now,
            }
        }
    };
    for (field, value, actions) in [
        (
            "revision",
            request.revision.map(|it| it.to_string()),
            &[FleetAction::Rollback, FleetAction::Pin][..],
        ),
        (
            "site",
            request.site.clone(),
            &[FleetAction::Pin, FleetAction::Release],
        ),
        ("service", request.service.clone(), &[FleetAction::Restart]),
        (
            "now",
            request.now.then(|| "true".to_owned()),
            &[FleetAction::Restart],
        ),
    ] {
        if let Some(value) = value.filter(|_| !actions.contains(&request.action)) {
            let problem =
                format!("{:?} does not take it: leave it out", request.action).to_lowercase();
            return Err(Refusal::field(field, &value, problem));
        }
    }
    let fleet = parse_name("fleet", &format!("{namespace}/{name}"))?;
    if let FleetStep::RollBack(revision) | FleetStep::Pin(_, revision @ Some(_)) = step
        && !scope.is_admin()
    {
        (lead.replica).read(|base| base.check_fleet_rollback(&fleet, revision))?;
    }
    if let FleetStep::Pin(site, Some(revision)) = &step {
        (lead.replica).read(|base| check_no_stand_in(base, &fleet, site, *revision))?;
    }
    let command = Command::Fleet {
        fleet,
        generation: None,
        step,
    };
    change(
        &lead,
        &key.request(format!("{request:?}").as_bytes()),
        command,
    )
    .await
}

/// Refuses to take a rollout's revision from its only site, since another would get it instead.
fn check_no_stand_in(
    base: &KnowledgeBase,
    name: &AppName,
    site: &Name,
    revision: u64,
) -> Result<(), Refusal> {
    let Some(fleet) = base.fleets().get(name) else {
        return Ok(());
    };
    let target = fleet.target();
    let updated = fleet.sites.iter().filter(|it| it.1.revision == target);
    let goes_on = fleet.rollout.as_ref().is_some_and(|it| !it.is_paused);
    if goes_on && revision != target && updated.map(|it| it.0).eq([site]) {
        let problem = format!(
            "is the only site with revision {target}, so another would take its place: first run weft rollout abort {name}, or weft rollout pause {name}"
        );
        return Err(Refusal::field("site", site.as_str(), problem));
    }
    Ok(())
}

/// Sets the values that fleets give a cluster's members. Those are updated at once, without waves. The cluster need not have joined.
#[utoipa::path(post, path = "/v1/clusters/{name}/values", params(("name" = String, Path)),
    request_body = ValuesRequest,
    responses((status = 200, body = ValuesResult), (status = 404, body = Problem)))]
pub(super) async fn set_values(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
    body: JsonBody<ValuesRequest>,
) -> Answer<ValuesResult> {
    let ValuesRequest { values } = json_body(body)?;
    let name: Name = parse_name("cluster", &name)?;
    let (request, cluster) = (key.request(format!("{values:?}").as_bytes()), name.clone());
    let Json(Changed { changed, index }) =
        change(&lead, &request, Command::SetValues { cluster, values }).await?;
    let (values, has_joined) = (lead.replica).read(|base| {
        (
            base.fleets().site_values().get(&name).cloned(),
            base.clusters().contains_key(&name),
        )
    });
    Ok(Json(ValuesResult {
        changed,
        index,
        has_not_joined: !has_joined,
        values: (*values.unwrap_or_default()).clone(),
    }))
}

/// The leader's view of the calls, if a preview of these goals needs it and it is to be had.
pub(super) async fn calls_for(lead: &Lead) -> Option<Calls> {
    if lead.replica.read(|base| base.fleets().is_empty()) {
        return None;
    }
    Some(lead.live(None).await.ok()?.calls.clone())
}

/// The effect of a goal that `base` has just taken, if it is a fleet's, and the warnings about that and about standbys.
pub(super) fn preview(
    base: &KnowledgeBase,
    goal: &Application,
    calls: Option<&Calls>,
) -> (Option<FleetPreview>, Vec<String>) {
    let mut warnings = standby_warnings(base, goal);
    let Some(it) = fleets::preview(base, &goal.name, calls) else {
        return (None, warnings);
    };
    warnings.extend(it.warnings);
    let preview = FleetPreview {
        revision: it.revision,
        sites: count(it.sites),
        joining: count(it.joining),
        leaving: it.leaving.iter().map(Name::to_string).collect(),
        needs_confirmation: it.needs_confirmation,
        waves: it.waves.into_iter().map(count).collect(),
    };
    (Some(preview), warnings)
}

fn standby_warnings(base: &KnowledgeBase, goal: &Application) -> Vec<String> {
    let warnings = goal.services.iter().filter_map(|(name, service)| {
        let standby = service.fallback.as_ref()?;
        let known = match standby.is_of(&goal.name) {
            true => goal.services.get(&standby.service),
            false => base.applications().goal(standby),
        };
        let Some(known) = known else {
            return Some(format!("spec.services.{name}.fallback: there is no service {standby} yet"));
        };
        let mut ports = service.ports.iter().map(|it| (it.protocol, it.port));
        let lacking = ports.find(|it| known.ports.iter().all(|own| (own.protocol, own.port) != *it))?;
        Some(format!(
            "spec.services.{name}.fallback: {standby} does not declare port {}, so it takes no calls to that",
            lacking.1
        ))
    });
    warnings.collect()
}
