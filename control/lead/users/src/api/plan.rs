//! The route that plans goal files and assumptions without changing anything.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use axum::{
    Json,
    body::Bytes,
    extract::{
        Query, State,
        rejection::{BytesRejection, QueryRejection},
    },
};
use control_api::http::{
    ApplyResult, FieldChange, InstanceAction, InstanceChange, Plan, PlanQuery, PlanRequest,
    PlannedApplication, Problem, ReadQuery, Totals,
};
use control_model::{
    goal::fleet::member_name,
    goal::{self, Application as Goal},
    name::{AppName, Name},
    text::listed,
};
use control_planner::{
    measured::Calls,
    plan::{Failover, Inputs},
    whatif::{self, Action, AppOutcome, Context, Outcome, Scenario, Setting, Weight},
};
use control_state::{
    base::KnowledgeBase, command::Command, eligibility::Interrupt, query::fleets::requested,
};
use tokio::time::Instant;
use weft_lead_access::problem::Refusal;
use weft_lead_leader::{Lead, leases::failover};

use super::{
    Answer, Freshness, Read, Users, applications, bad_query, check_level, count, fleets,
    measured::missing, parse_name, scope::Scope,
};
use crate::jobs::Cancellation;

/// The largest request, bytes: the largest goal file, with room for JSON's escapes.
pub(super) const MAX_REQUEST_BYTES: usize = 2 * goal::size::MAX_FILE_BYTES;
/// Instances listed in one response, and likewise changed fields.
const MAX_ROWS: usize = 10_000;
/// Instances listed per application if the request has a `limit`.
const LIMITED_INSTANCES: usize = 200;
/// Slots named in the warning about later moves.
const NAMED: usize = 16;

/// Previews the effect of goal files, lost clusters, or changed figures and weights. It changes nothing.
#[utoipa::path(post, path = "/v1/plan", params(PlanQuery, ReadQuery), request_body = PlanRequest,
    responses((status = 200, body = Plan), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn plan(
    State(Users { lead, previews, .. }): State<Users>,
    scope: Scope,
    read: Read,
    query: Result<Query<PlanQuery>, QueryRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Answer<Plan> {
    let Query(read) = read.map_err(|error| bad_query(&error))?;
    let Query(PlanQuery { limit_ms, limit }) = query.map_err(|error| bad_query(&error))?;
    let hint = "plan its applications as several files";
    let body = body.map_err(|error| Refusal::bytes(&error, MAX_REQUEST_BYTES, hint))?;
    if !(1..=PlanQuery::MAX_LIMIT_MS).contains(&limit_ms) {
        let error = format!(
            "{limit_ms} is out of range: use 1 to {}",
            PlanQuery::MAX_LIMIT_MS
        );
        return Err(Refusal::field("limit_ms", &limit_ms.to_string(), error));
    }
    let fresh = Freshness::of(&lead, read).await?;
    let calls = fleets::calls_for(&lead).await;
    let job = move |cancellation: Cancellation| {
        let start = Instant::now();
        let after = |percent: u64| -> Interrupt {
            let deadline = start + Duration::from_millis(limit_ms * percent / 100);
            let cancellation = cancellation.clone();
            Rc::new(move || cancellation.is_due(deadline))
        };
        let request: PlanRequest =
            serde_json::from_slice(&body).map_err(|error| Refusal::field("body", "", error))?;
        let mut scenario = scenario(&lead, &scope, &request)?;
        let base = lead.replica.read_long(KnowledgeBase::sketch);
        let defaults = changed_defaults(&base, &scenario.goals);
        let fleets = Vec::from_iter(scenario.goals.extract_if(.., |it| it.fleet.is_some()));
        let mut planned = planned_fleets(&base, &fleets, &scenario.goals, calls.as_ref())?;
        let revisions = planned
            .iter()
            .map(|it| it.fleet.as_ref().map_or(0, |it| it.revision));
        scenario.fleets = fleets.into_iter().zip(revisions).collect();
        let clusters = Vec::from_iter(base.clusters().keys().cloned());
        if !scenario.weights.is_empty() && scenario.weighted.is_empty() {
            scenario.weighted = weighted_by_default(&base, &scope, &scenario.goals);
        }
        let (index, measurements) = (base.meta().index(), lead.measurements());
        let context = Context {
            now_ms: lead.clock.now_ms(),
            inputs: &inputs,
            measurements: &measurements,
            is_visible: &|app| scope.sees(&app.namespace),
            stop_planning: after(75),
            stop_comparing: after(90),
        };
        let losses = scratch_losses(&base, &scenario.goals);
        let mut outcome = whatif::run(base, &scenario, &context).map_err(|refusals| {
            let refusals = refusals.into_iter().map(Refusal::from).collect();
            Refusal::all(refusals).expect("a what-if fails only with a refusal")
        })?;
        let mut sums = [whatif::Totals::default(); 2];
        for ((goal, _), it) in scenario.fleets.iter().zip(&mut planned) {
            let own = take_members(&mut outcome, &goal.name, &clusters, it);
            sums.iter_mut().zip(own).for_each(|(sum, it)| *sum += it);
        }
        let mut plan = show(outcome, (&scenario.goals, sums), index, limit);
        plan.applications.extend(planned);
        let lack = missing(fresh);
        plan.lacks_measurements = lack.is_some();
        plan.warnings
            .extend(losses.into_iter().chain(defaults).chain(lack));
        if fresh.stale {
            let stale =
                "the plan is based on this lead's local state, which may lack the latest changes";
            plan.warnings.push(stale.to_owned());
        }
        Ok::<_, Refusal>(plan)
    };
    previews.run(job).await?.map(Json)
}

/// Takes a fleet's members out of the outcome, and gives the fleet their totals and a warning about those that do not fit.
fn take_members(
    outcome: &mut Outcome,
    fleet: &AppName,
    clusters: &[Name],
    planned: &mut PlannedApplication,
) -> [whatif::Totals; 2] {
    let ([mut before, mut after], mut misfits) = ([whatif::Totals::default(); 2], Vec::new());
    for site in clusters {
        let Some(member) = outcome.applications.remove(&member_name(fleet, site)) else {
            continue;
        };
        before += member.before;
        after += member.after;
        let pending = member
            .instances
            .iter()
            .find(|it| it.action == Action::Pending);
        let pending = pending.map(|it| {
            let reason = it
                .refusals
                .get(site)
                .map_or_else(|| it.reason.clone(), |it| it.join(", "));
            (&it.slot.service.service, reason)
        });
        let stuck = member.undone.iter().chain(&member.stalled).next();
        let misfit = pending.or(stuck.map(|it| (it.0, it.1.clone())));
        misfits.extend(
            misfit.map(|(service, reason)| (site.as_str(), format!("{service}: {reason}"))),
        );
    }
    if let Some((site, reason)) = misfits.first() {
        let sites = listed(misfits.iter().map(|it| it.0));
        (planned.warnings).push(format!(
            "it would not run in these sites: {sites}; in {site}, {reason}"
        ));
    }
    (planned.before, planned.after) = (totals(before), totals(after));
    [before, after]
}

/// The sites and waves of fleets, beside the `others` of their file.
fn planned_fleets(
    base: &KnowledgeBase,
    goals: &[Goal],
    others: &[Goal],
    calls: Option<&Calls>,
) -> Result<Vec<PlannedApplication>, Refusal> {
    if goals.is_empty() {
        return Ok(Vec::new());
    }
    let (mut after, now_ms) = (base.clone(), base.meta().log_time_ms());
    let apply =
        |all: &[Goal]| Vec::from_iter(all.iter().map(|it| Command::Apply(it.clone().into())));
    // The what-if reports their refusals.
    applications::try_out(&mut after, apply(others), now_ms);
    let outcomes = applications::try_out(&mut after, apply(goals), now_ms).into_iter();
    let refusals = outcomes.filter_map(Result::err).map(Refusal::from);
    Refusal::all(refusals.collect()).map_or(Ok(()), Err)?;
    let planned = goals.iter().map(|goal| {
        let (fleet, warnings) = fleets::preview(&after, goal, calls);
        let before = base.fleets().get(&goal.name).map(|it| it.goal_in_force());
        let before = before.as_deref();
        PlannedApplication {
            name: goal.name.to_string(),
            result: applications::result(base, goal),
            diff: whatif::diff(before, goal).into_iter().map(field).collect(),
            instances: Vec::new(),
            unchanged: 0,
            before: Totals::default(),
            after: Totals::default(),
            fleet,
            warnings: [goal.warnings(), warnings].concat(),
        }
    });
    Ok(planned.collect())
}

fn field(it: whatif::FieldChange) -> FieldChange {
    FieldChange {
        path: it.path,
        before: it.before,
        after: it.after,
    }
}

/// The settings that the leader would plan `base` with.
fn inputs(base: &KnowledgeBase) -> Inputs {
    let lease_ms = base.meta().lease_ms();
    Inputs {
        failover: failover(base, lease_ms),
        ..Inputs::default()
    }
}

/// Checks a request, and the caller's access to all that it names.
fn scenario(lead: &Lead, scope: &Scope, request: &PlanRequest) -> Result<Scenario, Refusal> {
    let mut scenario = Scenario::default();
    if let Some(text) = &request.goals {
        if text.len() > goal::size::MAX_FILE_BYTES {
            let most = goal::size::MAX_FILE_BYTES >> 20;
            let error =
                format!("it is larger than {most} MiB: plan its applications as several files");
            return Err(Refusal::field(
                "goals",
                &format!("{} bytes", text.len()),
                error,
            ));
        }
        let goals = goal::parse(&goal::decode(text.as_bytes())?)?.into_iter();
        scenario.goals = goals.map(Goal::with_safe_defaults).collect();
    }
    for goal in &scenario.goals {
        scope.check_deployer(&goal.name.namespace)?;
        check_level(lead, "fields of this goal file", goal.level())?;
    }
    for text in &request.lose {
        let cluster: Name = parse_name("lose", text)?;
        scenario.lost.insert(cluster);
    }
    for (key, text) in &request.set {
        let refuse = |error| Refusal::field("set", &format!("{key}={text}"), error);
        let setting = Setting::parse(key, text).map_err(refuse)?;
        scenario.settings.push(setting);
    }
    for (term, text) in &request.weights {
        let refuse = |error| Refusal::field("weights", &format!("{term}={text}"), error);
        let weight = Weight::parse(term, text).map_err(refuse)?;
        scenario.weights.push(weight);
    }
    for text in &request.applications {
        if scenario.weights.is_empty() {
            let error = "applications only selects which applications get the weights: add weights, or leave it out";
            return Err(Refusal::field("applications", text, error));
        }
        let application = scope.application("applications", text)?;
        scenario.weighted.insert(application);
    }
    Ok(scenario)
}

/// The applications of the file, or else all visible ones that have slots to place.
fn weighted_by_default(base: &KnowledgeBase, scope: &Scope, goals: &[Goal]) -> BTreeSet<AppName> {
    if !goals.is_empty() {
        return goals.iter().map(|goal| goal.name.clone()).collect();
    }
    let stored = base.applications().iter().filter(|(name, state)| {
        scope.sees(&name.namespace) && state.spec.services.values().any(|it| it.replicas > 0)
    });
    stored.map(|(name, _)| name.clone()).collect()
}

fn scratch_losses(base: &KnowledgeBase, goals: &[Goal]) -> Vec<String> {
    let losses =
        |goal: &Goal| Some(goal.scratch_losses(&base.applications().get(&goal.name)?.spec));
    goals.iter().filter_map(losses).flatten().collect()
}

fn changed_defaults(base: &KnowledgeBase, goals: &[Goal]) -> Vec<String> {
    let changes = |goal: &Goal| Some(goal.changed_defaults(requested(base, &goal.name)?));
    goals.iter().filter_map(changes).flatten().collect()
}

/// `sums` are the totals of the fleets, before and after.
fn show(
    outcome: Outcome,
    (goals, sums): (&[Goal], [whatif::Totals; 2]),
    index: u64,
    limit: Option<u32>,
) -> Plan {
    let mut warnings = warnings(&outcome);
    let [mut before, mut after] = sums;
    let mut room = Room {
        fields: MAX_ROWS,
        instances: MAX_ROWS,
        instances_each: limit.map_or(MAX_ROWS, |_| LIMITED_INSTANCES),
    };
    let mut outcomes = Vec::from_iter(outcome.applications);
    for (_, it) in &outcomes {
        before += it.before;
        after += it.after;
    }
    if let Some(limit) = limit {
        outcomes.sort_by_key(|(_, it)| (!it.is_new && it.instances.is_empty(), !it.is_changed));
        warnings.extend(cut(&mut outcomes, &mut (limit as usize), "applications"));
    }
    let mut applications = Vec::new();
    for (name, it) in outcomes {
        let goal = goals.iter().find(|goal| goal.name == name);
        applications.push(application(&name, it, goal, &mut room));
    }
    Plan {
        applications,
        before: totals(before),
        after: totals(after),
        pending: count(outcome.pending),
        failed_updates: count(outcome.failed_updates),
        is_complete: outcome.is_complete,
        lacks_measurements: false,
        warnings,
        index,
    }
}

fn warnings(outcome: &Outcome) -> Vec<String> {
    let mut warnings = outcome.estimate_warnings.clone();
    if !outcome.is_complete {
        warnings.push(
            "the plan ran out of time, and the real outcome may have more changes: plan less at once; limit_ms allows up to 8 s"
                .to_owned(),
        );
    }
    if outcome.omitted > 0 {
        warnings.push(format!(
            "{} more applications are affected, but are neither listed nor in the totals",
            outcome.omitted
        ));
    }
    if outcome.preempted_unseen > 0 {
        warnings.push(format!(
            "instances of other namespaces would stop for a higher priority, and stay pending: {} in all",
            outcome.preempted_unseen
        ));
    }
    if outcome.failover != Failover::Run {
        warnings.push(
            "failover is paused, since more than a third of the clusters are lost at once: weft cluster drain confirms a loss"
                .to_owned(),
        );
    }
    if !outcome.later.is_empty() {
        let named = outcome.later.iter().take(NAMED);
        let mut moves: Vec<_> = named.map(|(slot, to)| format!("{slot} to {to}")).collect();
        if outcome.later.len() > NAMED {
            moves.push(format!("{} more", outcome.later.len() - NAMED));
        }
        let moves = moves.join(", ");
        warnings.push(format!(
            "some instances are in the cooldown period after their last placement, and would move within an hour: {moves}"
        ));
    }
    warnings
}

/// The rows that a response still has room for.
struct Room {
    fields: usize,
    instances: usize,
    instances_each: usize,
}

/// Cuts `rows` to `room` and takes them from it. Returns a warning if any are cut.
fn cut<T>(rows: &mut Vec<T>, room: &mut usize, what: &str) -> Option<String> {
    let excess = rows.len().saturating_sub(*room);
    rows.truncate(*room);
    *room -= rows.len();
    (excess > 0).then(|| format!("{excess} more {what} are not listed"))
}

fn application(
    name: &AppName,
    mut it: AppOutcome,
    goal: Option<&Goal>,
    room: &mut Room,
) -> PlannedApplication {
    let mut warnings = goal.map(Goal::warnings).unwrap_or_default();
    for (service, reason) in &it.undone {
        warnings.push(format!("the update of {service} would be undone: {reason}"));
    }
    for (service, reason) in &it.stalled {
        warnings.push(format!("the update of {service} would stall: {reason}"));
    }
    warnings.extend(cut(&mut it.diff, &mut room.fields, "changed fields"));
    let mut share = room.instances.min(room.instances_each);
    warnings.extend(cut(&mut it.instances, &mut share, "instances"));
    room.instances -= it.instances.len();
    PlannedApplication {
        name: name.to_string(),
        result: match (it.is_new, it.is_changed) {
            (true, _) => ApplyResult::Created,
            (false, true) => ApplyResult::Configured,
            (false, false) => ApplyResult::Unchanged,
        },
        diff: it.diff.into_iter().map(field).collect(),
        instances: it.instances.into_iter().map(instance).collect(),
        unchanged: count(it.unchanged),
        before: totals(it.before),
        after: totals(it.after),
        fleet: None,
        warnings,
    }
}

fn instance(it: whatif::InstanceChange) -> InstanceChange {
    let refusals = it.refusals.into_iter();
    InstanceChange {
        slot: it.slot.to_string(),
        action: match it.action {
            Action::Start => InstanceAction::Start,
            Action::Move => InstanceAction::Move,
            Action::Replace => InstanceAction::Replace,
            Action::Stop => InstanceAction::Stop,
            Action::Pending => InstanceAction::Pending,
        },
        from: it.from.map(|name| name.to_string()),
        to: it.to.map(|name| name.to_string()),
        reason: it.reason,
        refusals: refusals
            .map(|(name, why)| (name.to_string(), why))
            .collect(),
    }
}

fn totals(it: whatif::Totals) -> Totals {
    Totals {
        instances: it.instances,
        cost_ueur_h: it.cost_ueur_h,
        carbon_mg_h: it.carbon_mg_h,
        power_mw: it.power_mw,
        rtt_us: it.rtt_us(),
    }
}
