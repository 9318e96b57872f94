//! Routes that apply goal files, return them, and delete applications.

use std::{collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Bytes,
    extract::{
        Path, Query, State,
        rejection::{BytesRejection, QueryRejection},
    },
};
use control_api::http::{
    AppliedApplication, ApplyQuery, ApplyResponse, ApplyResult, Changed, FolderQuery, PlacedSlot,
    Problem, ReadQuery, StoredGoal,
};
use control_model::{
    goal::{self, Application as Goal},
    name::AppName,
    placement::Measurements,
};
use control_planner::{explain::Outlook, measured::Calls, plan};
use control_raft::Done;
use control_state::{
    apply,
    base::KnowledgeBase,
    command::{Batch, Command},
    eligibility::Interrupt,
    outcome::{Applied, Outcome},
    query::fleets::{requested, secret_revisions},
};
use tokio::time::{Instant, timeout};
use weft_identity::Access;
use weft_lead_access::{caller::Authorisation, problem::Refusal};
use weft_lead_leader::Lead;

use super::{
    Answer, FOLLOW, Read, Shared, Users, bad_query, change, check_level, fleets,
    outlook::{Budget, Planning},
    parse_name, read,
    rollouts::no_application,
};
use crate::{
    idempotency::{Key, Request},
    jobs::{Cancellation, JobSize},
};

/// The largest goal file, bytes: axum's default body limit.
const GOALS: usize = goal::size::MAX_FILE_BYTES;
/// A dry run stops placing this long after its body arrived, queueing included. Listing the slots takes up to 1 s more.
const PREVIEW_TIME: Duration = Duration::from_secs(3);
/// The wait for a placement that was not ready with the commit, which has waited 1 s for it.
const PLAN_TIMEOUT: Duration = Duration::from_secs(2);
/// Linux's `PATH_MAX`.
const MAX_FOLDER_BYTES: usize = 4_096;

type Goals = Arc<[Arc<Goal>]>;

/// Applies a goal file (YAML): all of its applications, or none.
#[utoipa::path(post, path = "/v1/applications", params(ApplyQuery, FolderQuery),
    request_body(content = String, content_type = "application/yaml"),
    responses((status = 200, body = ApplyResponse),
        (status = 409, body = Problem)))]
pub(super) async fn apply(
    State(users): State<Users>,
    asking: Authorisation,
    key: Key,
    (query, source): (
        Result<Query<ApplyQuery>, QueryRejection>,
        Result<Query<FolderQuery>, QueryRejection>,
    ),
    body: Result<Bytes, BytesRejection>,
) -> Answer<ApplyResponse> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let Query(FolderQuery { folder }) = source.map_err(|error| bad_query(&error))?;
    if folder
        .as_ref()
        .is_some_and(|it| it.len() > MAX_FOLDER_BYTES)
    {
        return Err(Refusal::field(
            "folder",
            "",
            "it is longer than 4 KiB: leave it out",
        ));
    }
    let hint = "apply its applications as several files, or as a folder of them";
    let body = body.map_err(|error| Refusal::bytes(&error, GOALS, hint))?;
    if asking.caller.access != Access::Admin {
        // Another lead may have just answered the grant.
        users.lead.catch_up().await?;
    }
    let mut deadline = Instant::now() + PREVIEW_TIME;
    let lead = users.lead.clone();
    let size = match goal::yaml::is_small(&body) {
        true => JobSize::Small,
        false => JobSize::Unknown,
    };
    let checked = users.jobs.run_sized(size, move |_| {
        let goals = goal::parse(&goal::decode(&body)?)?;
        let goals = goals.into_iter().map(Goal::with_safe_defaults);
        let goals: Goals = goals.map(Arc::new).collect();
        for goal in &*goals {
            asking.within(goal.name.namespace.as_str())?;
            check_level(&lead, "fields of this goal file", goal.level())?;
            if asking.caller.access != Access::Admin {
                (lead.replica).read(|base| base.access().check_grants(base.meta(), goal))?;
            }
        }
        let needs_trial = query.dry_run || !is_clear(&lead, &goals);
        Ok::<_, Refusal>((goals, key.request(&body), needs_trial))
    });
    let (goals, request, needs_trial) = checked.await??;
    let (mut recalled, mut trial) = (None, None);
    if needs_trial {
        let asked = Instant::now();
        users.lead.catch_up().await?;
        // An election is not the goal file's fault.
        deadline += asked.elapsed();
        recalled = request.recall(&users.lead, goals.len())?;
        if recalled.is_none() {
            let (lead, goals) = (users.lead.clone(), goals.clone());
            let tried = users.jobs.run(move |_| {
                Trial::run(&lead, &goals).map(|trial| query.dry_run.then_some(trial))
            });
            trial = tried.await??;
        }
    }
    let effects: Vec<_> =
        (users.lead.replica).read(|base| goals.iter().map(|it| side_effects(base, it)).collect());
    let with_effects = |mut response: ApplyResponse| {
        for (application, effects) in response.applications.iter_mut().zip(effects) {
            application.warnings.extend(effects);
        }
        Json(response)
    };
    if let Some(trial) = trial {
        let calls = match goals.iter().any(|it| it.fleet.is_some()) {
            true => fleets::calls_for(&users.lead).await,
            false => None,
        };
        let preview =
            move |cancellation| trial.preview(&goals, calls.as_ref(), cancellation, deadline);
        return users.previews.run(preview).await.map(with_effects);
    }
    let results = commit(&users.lead, &request, &goals, recalled).await?;
    if let Some(folder) = folder {
        note_folder(&users.lead, &goals, &folder).await?;
    }
    let lead = users.lead.clone();
    let size = lead.replica.read(|base| response_size(base, &goals));
    let show = move |cancellation| committed(&lead, &goals, &results, Budget::new(cancellation));
    users.jobs.run_sized(size, show).await.map(with_effects)
}

async fn note_folder(lead: &Lead, goals: &[Arc<Goal>], folder: &str) -> Result<(), Refusal> {
    for goal in goals.iter().filter(|it| it.fleet.is_none()) {
        let is_new = |base: &KnowledgeBase| {
            base.applications()
                .folders()
                .get(&goal.name)
                .is_none_or(|it| it != folder)
        };
        if lead.replica.read(is_new) {
            let (application, folder) = (goal.name.clone(), folder.to_owned());
            let done = lead
                .propose(vec![Command::NoteFolder {
                    application,
                    folder,
                }])
                .await?;
            lead.replica.reach(done.index, FOLLOW).await;
        }
    }
    Ok(())
}

/// Names the services that a goal removes or starts again, and a host that would ignore some of its fields.
fn side_effects(before: &KnowledgeBase, goal: &Goal) -> Vec<String> {
    let known = requested(before, &goal.name).into_iter();
    let known = known.flat_map(|it| it.services.keys());
    let removed = known.filter(|it| !goal.services.contains_key(*it));
    let removed = removed
        .map(|it| format!("service {it} is removed, since the file lacks it; its volumes stay"));
    let exited = apply::services::exited_services(before, goal).into_iter();
    let exited = exited.map(|it| {
        format!(
            "service {} has exited and starts again, as with docker compose up",
            it.service
        )
    });
    removed.chain(exited).collect()
}

/// A response evaluates slots on every cluster, against the mesh's bindings. Links bring in other applications.
fn response_size(base: &KnowledgeBase, goals: &[Arc<Goal>]) -> JobSize {
    let services = goals.iter().flat_map(|goal| goal.services.values());
    let slots: u32 = services.map(|service| service.replicas.max(1)).sum();
    let has_links = goals.iter().any(|goal| !goal.links.is_empty());
    match slots <= 4 && !has_links && base.clusters().len() <= 16 && base.bindings().len() <= 1_000
    {
        true => JobSize::Small,
        false => JobSize::Unknown,
    }
}

/// A goal file applied to a copy of the Knowledge Base, so that all of it is accepted or none.
struct Trial {
    base: KnowledgeBase,
    results: Vec<ApplyResult>,
    measurements: Arc<Measurements>,
    now: u64,
    /// The last real log entry in `base`.
    index: u64,
}

impl Trial {
    fn run(lead: &Lead, goals: &[Arc<Goal>]) -> Result<Self, Refusal> {
        let mut base = lead.replica.read_long(KnowledgeBase::sketch);
        let now = lead.clock.now_ms().max(base.meta().log_time_ms());
        let index = base.meta().index();
        let results = goals.iter().map(|goal| result(&base, goal)).collect();
        let outcomes = try_out(&mut base, commands(goals), now).into_iter();
        let refusals = outcomes.filter_map(Outcome::err).map(Refusal::from);
        Refusal::all(refusals.collect()).map_or(
            Ok(Self {
                base,
                results,
                measurements: lead.measurements(),
                now,
                index,
            }),
            Err,
        )
    }

    /// The response to a dry run, with as much placed as `deadline` allows.
    fn preview(
        mut self,
        goals: &[Arc<Goal>],
        calls: Option<&Calls>,
        cancellation: Cancellation,
        deadline: Instant,
    ) -> ApplyResponse {
        let plain = goals.iter().filter(|goal| goal.fleet.is_none());
        let names: BTreeSet<_> = plain.map(|goal| goal.name.clone()).collect();
        let watched = cancellation.clone();
        let interrupt: Interrupt = Rc::new(move || watched.is_due(deadline));
        let moment = (self.now, &*self.measurements);
        let unfinished = plan::preview_measured(&mut self.base, names, moment, &interrupt);
        let mut budget = Budget::new(cancellation);
        let application = |(goal, result): (&Arc<Goal>, ApplyResult)| {
            if goal.fleet.is_some() {
                return applied((&self.base, calls), goal, result, Default::default());
            }
            let planning = match unfinished.contains(&goal.name) {
                true => Planning::Interrupted,
                false => Planning::Finished,
            };
            let mut slots = budget.slots(goal, planning, || {
                Outlook::of(&self.base, &goal.name, self.now, &self.measurements)
            });
            (slots.1).extend(plan::estimate_warning(&self.base, &goal.name, self.now));
            applied((&self.base, calls), goal, result, slots)
        };
        ApplyResponse {
            applications: goals.iter().zip(self.results).map(application).collect(),
            dry_run: true,
            index: self.index,
        }
    }
}

/// Whether the trial run can be skipped. The state machine accepts or refuses a single application atomically. The
/// commands must have keys: without catching up they may go to a dead leader, and must be safe to resend.
fn is_clear(lead: &Lead, goals: &[Arc<Goal>]) -> bool {
    match goals {
        [goal] => lead
            .replica
            .read(|base| apply::services::check_application(base, goal).is_ok()),
        _ => false,
    }
}

/// Commits the goals, unless this is a retry with `recalled` outcomes, and waits for their placement.
async fn commit(
    lead: &Lead,
    request: &Request,
    goals: &[Arc<Goal>],
    recalled: Option<Vec<Outcome>>,
) -> Result<Vec<ApplyResult>, Refusal> {
    let index = lead.replica.applied();
    let (Done { index, outcomes }, shown) = match recalled {
        Some(outcomes) => (Done { index, outcomes }, None),
        None => lead.settle(request.once(lead, commands(goals))).await?,
    };
    let mut results = Vec::new();
    let mut refusals = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(Applied::Unchanged) => results.push(ApplyResult::Unchanged),
            Ok(Applied::Generation(1)) => results.push(ApplyResult::Created),
            Ok(_) => results.push(ApplyResult::Configured),
            Err(refusal) => refusals.push(Refusal::from(refusal)),
        }
    }
    if let Some(refusal) = Refusal::all(refusals) {
        return Err(refusal);
    }
    let planned = timeout(PLAN_TIMEOUT, lead.await_plan(index, shown)).await;
    if !matches!(planned, Ok(Ok(()))) {
        tracing::debug!(
            ?planned,
            "placement is not finished; responding to the apply request without it"
        );
        lead.replica.reach(index, FOLLOW).await;
    }
    Ok(results)
}

/// The response to a real apply. The replica is locked only to copy one application at a time.
fn committed(
    lead: &Lead,
    goals: &[Arc<Goal>],
    results: &[ApplyResult],
    mut budget: Budget,
) -> ApplyResponse {
    let (index, now) = (
        lead.replica.read(|base| base.meta().index()),
        lead.clock.now_ms(),
    );
    let measurements = lead.measurements();
    let application = |(goal, result): (&Arc<Goal>, &ApplyResult)| {
        let copy = |base: &KnowledgeBase| Outlook::of_pending(base, &goal.name, now, &measurements);
        let outlook = || lead.replica.read(copy);
        let slots = match goal.fleet {
            Some(_) => Default::default(),
            None => budget.slots(goal, Planning::Finished, outlook),
        };
        let shown = |base: &KnowledgeBase| applied((base, None), goal, *result, slots);
        match goal.fleet {
            Some(_) => lead.read_much(shown),
            None => lead.replica.read(shown),
        }
    };
    ApplyResponse {
        applications: goals.iter().zip(results).map(application).collect(),
        dry_run: false,
        index,
    }
}

fn commands(goals: &[Arc<Goal>]) -> Vec<Command> {
    goals.iter().cloned().map(Command::Apply).collect()
}

/// Applies `commands` to a scratch copy of the Knowledge Base.
pub(super) fn try_out(tried: &mut KnowledgeBase, commands: Vec<Command>, now: u64) -> Vec<Outcome> {
    let batch = Batch {
        log_time_ms: now,
        commands,
    };
    tried.apply(tried.meta().index() + 1, &batch)
}

pub(super) fn result(before: &KnowledgeBase, goal: &Goal) -> ApplyResult {
    if let Some(fleet) = before.fleets().get(&goal.name) {
        let secrets = fleet.target_revision().map(|it| &it.secrets);
        let has_secrets = secrets == Some(&secret_revisions(before, goal));
        return match *fleet.goal == *goal && fleet.requested == fleet.target() && has_secrets {
            true => ApplyResult::Unchanged,
            false => ApplyResult::Configured,
        };
    }
    match before.applications().get(&goal.name) {
        None => ApplyResult::Created,
        Some(known)
            if *known.written()
                == *before
                    .access()
                    .with_secret_revisions(before.applications(), goal) =>
        {
            ApplyResult::Unchanged
        }
        Some(_) => ApplyResult::Configured,
    }
}

fn applied(
    (base, calls): (&KnowledgeBase, Option<&Calls>),
    goal: &Goal,
    result: ApplyResult,
    (slots, omissions): (Vec<PlacedSlot>, Vec<String>),
) -> AppliedApplication {
    let (fleet, of_fleet) = fleets::preview(base, goal, calls);
    let generation = base.applications().get(&goal.name).map(|it| it.generation);
    AppliedApplication {
        name: goal.name.to_string(),
        result,
        generation: generation.or(fleet.as_ref().map(|it| it.revision)),
        fleet,
        slots,
        warnings: [goal.warnings(), omissions, of_fleet].concat(),
    }
}

/// An application as a goal file. Its variables and files may be confidential, so viewers do not get it.
#[utoipa::path(get, path = "/v1/applications/{namespace}/{name}/goal",
    params(("namespace" = String, Path), ("name" = String, Path), ReadQuery),
    operation_id = "stored_goal",
    responses((status = 200, body = StoredGoal), (status = 404, body = Problem)))]
pub(super) async fn stored(
    State(users): State<Users>,
    Path(path): Path<(String, String)>,
    query: Read,
) -> Answer<StoredGoal> {
    let name = app_name(&path)?;
    let find = |base: &KnowledgeBase, _| {
        let fleet = base.fleets().get(&name).map(|it| it.goal_in_force());
        (
            base.applications().get(&name).cloned(),
            fleet,
            base.meta().index(),
        )
    };
    let Json((state, fleet, index)) = read(&users.lead, query, find).await?;
    let write = move |_| {
        let goal = state.as_ref().map(|it| it.written());
        goal.or(fleet.as_deref()).map(weft_import::write)
    };
    let text = users.jobs.run(write).await?;
    let text = text.ok_or_else(|| no_application(&name))?;
    Ok(Json(StoredGoal { text, index }))
}

fn app_name((namespace, name): &(String, String)) -> Result<AppName, Refusal> {
    parse_name("application", &format!("{namespace}/{name}"))
}

/// Deletes an application; its instances drain and stop.
#[utoipa::path(delete, path = "/v1/applications/{namespace}/{name}",
    params(("namespace" = String, Path), ("name" = String, Path)),
    operation_id = "remove_application",
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String)>,
) -> Answer<Changed> {
    let application = app_name(&path)?;
    let request = key.request(b"");
    change(&lead, &request, Command::Delete { application }).await
}
