//! Routes that apply goal files and delete applications.

use axum::{
    Json,
    extract::{
        Path, Query, State,
        rejection::{QueryRejection, StringRejection},
    },
};
use control_api::http::{
    AppliedApplication, ApplyQuery, ApplyResponse, ApplyResult, Changed, Problem,
};
use control_core::{
    base::KnowledgeBase,
    command::{Applied, Batch, Command, Outcome},
    feature::Feature,
    goal::{self, Application as Goal},
    name::AppName,
    placement,
    plan::{self, Inputs},
};
use control_raft::{Done, ProposeError};
use weft_lead_access::{caller::Authorisation, problem::Refusal};
use weft_lead_leader::{Lead, ask::AskError};

use super::{Answer, FOLLOW, Shared, bad_query, change, check_level, show};
use crate::idempotency::{Key, Request};

/// The largest goal file, bytes: axum's default body limit.
const GOALS: usize = 2 << 20;

/// Applies a goal file (YAML): all of its applications, or none.
#[utoipa::path(post, path = "/v1/applications", params(ApplyQuery),
    request_body(content = String, content_type = "application/yaml"),
    responses((status = 200, body = ApplyResponse),
        (status = 409, body = Problem)))]
pub(super) async fn apply(
    State(lead): Shared,
    asking: Authorisation,
    key: Key,
    query: Result<Query<ApplyQuery>, QueryRejection>,
    body: Result<String, StringRejection>,
) -> Answer<ApplyResponse> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let hint = "apply its applications as several files, or as a folder of them";
    let body = body.map_err(|error| Refusal::text(&error, GOALS, hint))?;
    let goals = goal::parse(&body)?;
    for goal in &goals {
        asking.within(goal.name.namespace.as_str())?;
        check_level(&lead, "fields of this goal file", goal.level())?;
    }
    let request = key.request(body.as_bytes());
    let (mut recalled, mut trial) = (None, None);
    if query.dry_run || !is_clear(&lead, &goals) {
        lead.catch_up().await?;
        recalled = request.recall(&lead, goals.len())?;
        if recalled.is_none() {
            trial = Some(Trial::run(&lead, &goals)?);
        }
    }
    let response = match trial.filter(|_| query.dry_run) {
        Some(trial) => trial.preview(&lead, &goals).await?,
        None => commit(&lead, &request, &goals, recalled).await?,
    };
    Ok(Json(response))
}

/// A goal file applied to a copy of the Knowledge Base, so that all of it is accepted or none.
struct Trial {
    base: KnowledgeBase,
    results: Vec<ApplyResult>,
    now: u64,
}

impl Trial {
    fn run(lead: &Lead, goals: &[Goal]) -> Result<Self, Refusal> {
        let mut base = lead.replica.read(KnowledgeBase::sketch);
        let now = lead.clock.now_ms().max(base.log_time_ms);
        let results = goals.iter().map(|goal| result(&base, goal)).collect();
        let outcomes = try_out(&mut base, commands(goals), now).into_iter();
        let refusals = outcomes.filter_map(Outcome::err).map(Refusal::from);
        Refusal::all(refusals.collect()).map_or(Ok(Self { base, results, now }), Err)
    }

    /// The response to a dry run. It plans the whole mesh, hence the worker pool.
    async fn preview(self, lead: &Lead, goals: &[Goal]) -> Result<ApplyResponse, AskError> {
        let (mut base, now) = (self.base, self.now);
        let planned = lead.workers.work(move || {
            let follow = plan::plan(&base, &Inputs::default(), now);
            try_out(&mut base, follow, now);
            base
        });
        let base = planned.await.ok_or(ProposeError::Stopped)?;
        Ok(applied(&base, goals, &self.results, now, true))
    }
}

/// Whether the trial run can be skipped. The state machine accepts or refuses a single application atomically. The
/// commands must have keys: without catching up they may go to a dead leader, and must be safe to resend.
fn is_clear(lead: &Lead, goals: &[Goal]) -> bool {
    match goals {
        [goal] => lead
            .replica
            .read(|base| base.supports(Feature::Base) && base.check_application(goal).is_ok()),
        _ => false,
    }
}

/// Commits the goals, unless this is a retry with `recalled` outcomes, and waits for their placement.
async fn commit(
    lead: &Lead,
    request: &Request,
    goals: &[Goal],
    recalled: Option<Vec<Outcome>>,
) -> Result<ApplyResponse, Refusal> {
    let index = lead.replica.applied();
    let (Done { index, outcomes }, shown) = match recalled {
        Some(outcomes) => (Done { index, outcomes }, None),
        None => lead.settle(request.once(lead, commands(goals))?).await?,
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
    if let Err(error) = lead.await_plan(index, shown).await {
        tracing::debug!(%error, "an answer does not show the plan");
        lead.replica.reach(index, FOLLOW).await;
    }
    let show = |base: &_| applied(base, goals, &results, lead.clock.now_ms(), false);
    Ok(lead.replica.read(show))
}

fn commands(goals: &[Goal]) -> Vec<Command> {
    let apply = |goal: &Goal| Command::Apply(Box::new(goal.clone()));
    goals.iter().map(apply).collect()
}

/// Applies `commands` to a scratch copy of the Knowledge Base.
fn try_out(tried: &mut KnowledgeBase, commands: Vec<Command>, now: u64) -> Vec<Outcome> {
    let batch = Batch {
        log_time_ms: now,
        commands,
    };
    tried.apply(tried.index + 1, &batch)
}

fn result(before: &KnowledgeBase, goal: &Goal) -> ApplyResult {
    match before.applications.get(&goal.name) {
        None => ApplyResult::Created,
        Some(known) if known.spec == *goal => ApplyResult::Unchanged,
        Some(_) => ApplyResult::Configured,
    }
}

fn applied(
    base: &KnowledgeBase,
    goals: &[Goal],
    results: &[ApplyResult],
    now_ms: u64,
    dry_run: bool,
) -> ApplyResponse {
    let now = now_ms.max(base.log_time_ms);
    let application = |(goal, result): (&Goal, &ApplyResult)| AppliedApplication {
        name: goal.name.to_string(),
        result: *result,
        generation: base.applications.get(&goal.name).map(|app| app.generation),
        slots: show::placed(base, goal, now),
        warnings: [goal.warnings(), placement::breaches(base, &goal.name, now)].concat(),
    };
    ApplyResponse {
        applications: goals.iter().zip(results).map(application).collect(),
        dry_run,
        index: base.index,
    }
}

/// Deletes an application; its instances drain and stop.
#[utoipa::path(delete, path = "/v1/applications/{namespace}/{name}",
    params(("namespace" = String, Path), ("name" = String, Path)),
    operation_id = "remove_application",
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path((namespace, name)): Path<(String, String)>,
) -> Answer<Changed> {
    let text = format!("{namespace}/{name}");
    let application: AppName = text
        .parse()
        .map_err(|error| Refusal::name("application", &text, &error))?;
    let request = key.request(b"");
    change(&lead, &request, Command::Delete { application }).await
}
