//! The control API's routes: parse, ask the lead, answer.

mod backup;
mod calls;
mod clusters;
mod description;
mod leads;
mod quotas;
mod rollouts;
mod secrets;
mod security;
pub mod show;
mod watch;

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{
        DefaultBodyLimit, FromRef, Path, Query, State,
        rejection::{JsonRejection, QueryRejection, StringRejection},
    },
    handler::Handler,
    http::{Method, Uri},
    middleware::from_fn_with_state,
    routing::{MethodFilter, on},
};
use control_api::http::{
    Application, AppliedApplication, ApplyQuery, ApplyResponse, ApplyResult, Binding, Changed,
    Explained, List, Migration, MigrationRequest, Node, Problem, ReadQuery, Service, Status,
};
use control_core::{
    base::KnowledgeBase,
    command::{Applied, Batch, Command, Outcome},
    feature::Feature,
    goal::{self, Application as Goal},
    name::{AppName, Name, ServiceName, Slot},
    placement,
    plan::{self, Inputs},
};
use control_raft::{Done, ProposeError};
use serde_json::Value;
use utoipa::OpenApi;
use weft_lead_access::{
    caller::{Authorisation, Route, guard},
    limits::BACKUP,
    problem::Refusal,
};
use weft_lead_clusters::Clusters;
use weft_lead_leader::{Lead, ask::AskError};

use crate::{
    idempotency::{Key, Keys, Request},
    watches::{self, Watches},
};

/// Maximum wait for the local replica before a response.
const FOLLOW: Duration = Duration::from_secs(3);

/// The largest goal file, bytes: axum's default body limit.
const GOALS: usize = 2 << 20;

type Answer<T> = Result<Json<T>, Refusal>;
type Shared = State<Arc<Lead>>;
type Read = Result<Query<ReadQuery>, QueryRejection>;

/// The API's routes, each behind [`guard`], which applies the rules of `weft_lead_access::roles`.
struct Routes {
    router: Router<Users>,
    listed: Vec<(String, &'static str)>,
}

impl Routes {
    fn on<H, T>(mut self, method: &Method, path: &'static str, handler: H) -> Self
    where
        H: Handler<T, Users>,
        T: 'static,
    {
        let filter = MethodFilter::try_from(method.clone()).expect("a method that axum knows");
        let route = Route {
            method: method.clone(),
            path,
        };
        let handled = on(filter, handler).route_layer(from_fn_with_state(route, guard));
        self.listed.push((method.to_string(), path));
        self.router = self.router.route(path, handled);
        self
    }

    fn get<H, T>(self, path: &'static str, handler: H) -> Self
    where
        H: Handler<T, Users>,
        T: 'static,
    {
        self.on(&Method::GET, path, handler)
    }

    fn post<H, T>(self, path: &'static str, handler: H) -> Self
    where
        H: Handler<T, Users>,
        T: 'static,
    {
        self.on(&Method::POST, path, handler)
    }

    fn delete<H, T>(self, path: &'static str, handler: H) -> Self
    where
        H: Handler<T, Users>,
        T: 'static,
    {
        self.on(&Method::DELETE, path, handler)
    }
}

fn all() -> Routes {
    let none = Routes {
        router: Router::new(),
        listed: Vec::new(),
    };
    none.get("/v1/applications", applications)
        .post("/v1/applications", apply)
        .delete("/v1/applications/{namespace}/{name}", remove)
        .get("/v1/services", services)
        .get("/v1/bindings", bindings)
        .get("/v1/clusters", clusters::list_all)
        .delete("/v1/clusters/{name}", clusters::forget)
        .post("/v1/clusters/{name}/drain", clusters::drain)
        .delete("/v1/clusters/{name}/drain", clusters::undrain)
        .post("/v1/clusters/{name}/invitation", clusters::invite)
        .delete("/v1/clusters/{name}/invitation", clusters::withdraw)
        .post("/v1/clusters/{name}/leave", clusters::leave)
        .get("/v1/nodes", nodes)
        .get("/v1/migrations", migrations)
        .post("/v1/migrations", migrate)
        .get("/v1/watch/{kind}", watch::watch)
        .get("/v1/explain/{namespace}/{application}/{service}", explain)
        .get("/v1/rollouts/{namespace}/{application}", rollouts::show)
        .get(
            "/v1/services/{namespace}/{application}/{service}/instances",
            calls::instances,
        )
        .get(
            "/v1/logs/{namespace}/{application}/{service}/{instance}",
            calls::logs,
        )
        .post(
            "/v1/exec/{namespace}/{application}/{service}/{instance}",
            calls::exec,
        )
        .post(
            "/v1/services/{namespace}/{application}/{service}/restart",
            rollouts::restart,
        )
        .post(
            "/v1/services/{namespace}/{application}/{service}/scale",
            rollouts::scale,
        )
        .get("/v1/status", status)
        .get("/v1/leads", leads::list)
        .post("/v1/leads", leads::add)
        .post("/v1/leads/drain", leads::drain_any)
        .delete("/v1/leads/{name}", leads::remove)
        .post("/v1/leads/{name}/drain", leads::drain)
        .get("/v1/backup", backup::backup)
        .post(
            "/v1/restore",
            backup::restore.layer(DefaultBodyLimit::max(BACKUP)),
        )
        .get("/v1/tokens", security::tokens)
        .post("/v1/tokens", security::create_token)
        .delete("/v1/tokens/{name}", security::revoke_token)
        .get("/v1/quotas", quotas::list_all)
        .post("/v1/quotas/{namespace}", quotas::set)
        .delete("/v1/quotas/{namespace}", quotas::remove)
        .get("/v1/secrets", secrets::list_all)
        .post("/v1/secrets/{namespace}/{name}", secrets::set)
        .delete("/v1/secrets/{namespace}/{name}", secrets::remove)
        .get("/v1/revocations", security::revocations)
        .post("/v1/revocations", security::revoke)
        .get("/v1/audit", security::audit)
        .get("/openapi.json", document)
}

/// The state of the control API's handlers.
#[derive(Clone, Debug)]
pub struct Users {
    lead: Arc<Lead>,
    clusters: Arc<Clusters>,
    watches: Arc<Watches>,
    pub(crate) keys: Arc<Keys>,
}

impl Users {
    /// `watches` must observe the replica of `lead`.
    pub fn new(lead: Arc<Lead>, clusters: Clusters, watches: Arc<Watches>) -> Self {
        let keys = Arc::new(Keys::new(lead.id, lead.time_of_day.now_ms()));
        Self {
            lead,
            clusters: Arc::new(clusters),
            watches,
            keys,
        }
    }

    /// The API's router. Requests must carry a `Caller` extension.
    pub fn routes(&self) -> Router {
        let router = all().router.method_not_allowed_fallback(no_method);
        router.fallback(no_path).with_state(self.clone())
    }
}

impl FromRef<Users> for Arc<Lead> {
    fn from_ref(users: &Users) -> Self {
        users.lead.clone()
    }
}

/// The API's own description.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Weft control API",
        description = "Any lead answers; changes go through the leader."
    ),
    paths(
        applications,
        apply,
        remove,
        services,
        bindings,
        clusters::list_all,
        clusters::forget,
        clusters::drain,
        clusters::undrain,
        clusters::invite,
        clusters::withdraw,
        clusters::leave,
        nodes,
        migrations,
        migrate,
        watch::watch,
        explain,
        rollouts::show,
        rollouts::restart,
        rollouts::scale,
        calls::instances,
        calls::logs,
        calls::exec,
        status,
        backup::backup,
        backup::restore,
        leads::list,
        leads::add,
        leads::remove,
        leads::drain,
        leads::drain_any,
        security::tokens,
        security::create_token,
        security::revoke_token,
        quotas::list_all,
        quotas::set,
        quotas::remove,
        secrets::list_all,
        secrets::set,
        secrets::remove,
        security::revocations,
        security::revoke,
        security::audit
    )
)]
struct Description;

async fn document() -> Json<Value> {
    Json(described())
}

fn described() -> Value {
    let routes = serde_json::to_value(Description::openapi());
    description::complete(routes.expect("a description is JSON"))
}

async fn no_path(uri: Uri) -> Refusal {
    Refusal::no_path(uri.path())
}

async fn no_method(method: Method, uri: Uri) -> Refusal {
    Refusal::method(method.as_str(), uri.path())
}

/// Reads the replica, consistently if that is asked; says whether it may be stale.
async fn read<T>(
    lead: &Lead,
    query: Read,
    show: impl FnOnce(&KnowledgeBase, Freshness) -> T,
) -> Answer<T> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let fresh = Freshness::of(lead, query).await?;
    Ok(Json(lead.replica.read(|base| show(base, fresh))))
}

#[derive(Clone, Copy, Debug)]
struct Freshness {
    stale: bool,
    age_ms: Option<u64>,
}

impl Freshness {
    /// Catches up, unless a stale answer is asked for.
    async fn of(lead: &Lead, query: ReadQuery) -> Result<Self, Refusal> {
        if query.consistent {
            lead.catch_up().await?;
            return Ok(Self {
                stale: false,
                age_ms: Some(0),
            });
        }
        Ok(Self::stale(lead).await)
    }

    /// For a response from the local replica.
    async fn stale(lead: &Lead) -> Self {
        let ms = |unheard: Duration| u64::try_from(unheard.as_millis()).unwrap_or(u64::MAX);
        Self {
            stale: true,
            age_ms: lead.group.unheard().await.map(ms),
        }
    }
}

fn bad_query(error: &QueryRejection) -> Refusal {
    Refusal::field("query", "", error.body_text())
}

async fn list<T>(
    lead: &Lead,
    query: Read,
    items: impl FnOnce(&KnowledgeBase) -> Vec<T>,
) -> Answer<List<T>> {
    let list = |base: &KnowledgeBase, fresh: Freshness| List {
        items: items(base),
        index: base.index,
        revision: Some(watches::revision(base)),
        stale: fresh.stale,
        age_ms: fresh.age_ms,
    };
    read(lead, query, list).await
}

/// The applications.
#[utoipa::path(get, path = "/v1/applications", params(ReadQuery),
    responses((status = 200, body = List<Application>), (status = 503, body = Problem)))]
async fn applications(State(lead): Shared, query: Read) -> Answer<List<Application>> {
    list(&lead, query, show::applications).await
}

/// The services, with their semantic service IPs.
#[utoipa::path(get, path = "/v1/services", params(ReadQuery),
    responses((status = 200, body = List<Service>), (status = 503, body = Problem)))]
async fn services(State(lead): Shared, query: Read) -> Answer<List<Service>> {
    list(&lead, query, show::services).await
}

/// The bindings of all slots.
#[utoipa::path(get, path = "/v1/bindings", params(ReadQuery),
    responses((status = 200, body = List<Binding>), (status = 503, body = Problem)))]
async fn bindings(State(lead): Shared, query: Read) -> Answer<List<Binding>> {
    list(&lead, query, show::bindings).await
}

/// The nodes of all clusters.
#[utoipa::path(get, path = "/v1/nodes", params(ReadQuery),
    responses((status = 200, body = List<Node>), (status = 503, body = Problem)))]
async fn nodes(State(lead): Shared, query: Read) -> Answer<List<Node>> {
    list(&lead, query, show::nodes).await
}

/// The last migration of each slot that ever moved.
#[utoipa::path(get, path = "/v1/migrations", params(ReadQuery),
    responses((status = 200, body = List<Migration>), (status = 503, body = Problem)))]
async fn migrations(State(lead): Shared, query: Read) -> Answer<List<Migration>> {
    list(&lead, query, show::migrations).await
}

/// How this lead and its group are; never waits for a leader.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = Status)))]
async fn status(State(lead): Shared) -> Json<Status> {
    Json(show::status(&lead).await)
}

/// Why a service is where it is, and what every cluster would mean for it now.
#[utoipa::path(get, path = "/v1/explain/{namespace}/{application}/{service}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = Explained), (status = 404, body = Problem), (status = 503, body = Problem)))]
async fn explain(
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

/// Applies a goal file (YAML): all of its applications, or none.
#[utoipa::path(post, path = "/v1/applications", params(ApplyQuery),
    request_body(content = String, content_type = "application/yaml"),
    responses((status = 200, body = ApplyResponse), (status = 400, body = Problem),
        (status = 409, body = Problem), (status = 503, body = Problem)))]
async fn apply(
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
        warnings: goal.warnings(),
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
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 503, body = Problem)))]
async fn remove(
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

/// Moves a slot to another cluster, make-before-break.
#[utoipa::path(post, path = "/v1/migrations", request_body = MigrationRequest,
    responses((status = 200, body = Changed), (status = 400, body = Problem),
        (status = 404, body = Problem), (status = 409, body = Problem), (status = 503, body = Problem)))]
async fn migrate(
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
    let request = key.request(format!("{slot} {to}").as_bytes());
    lead.catch_up().await?;
    // Answer a retry from memory: the migration that it started would now refuse it.
    if let Some(outcomes) = request.recall(&lead, 1)? {
        return changed(outcomes, lead.replica.applied());
    }
    let now = lead.clock.now_ms();
    let command = lead
        .replica
        .read(|base| plan::request_move(base, &slot, &to, now.max(base.log_time_ms)))?;
    change(&lead, &request, command).await
}

/// Refuses `what` unless the mesh has reached feature level `wanted`.
fn check_level(lead: &Lead, what: &str, wanted: u32) -> Result<(), Refusal> {
    let level = lead.replica.read(|base| base.level);
    if level < wanted {
        return Err(Refusal::level(what, wanted, level));
    }
    Ok(())
}

async fn change(lead: &Lead, request: &Request, command: Command) -> Answer<Changed> {
    let done = lead.propose(request.once(lead, vec![command])?).await?;
    lead.replica.reach(done.index, FOLLOW).await;
    changed(done.outcomes, done.index)
}

fn changed(outcomes: Vec<Outcome>, index: u64) -> Answer<Changed> {
    let outcome = outcomes.into_iter().next();
    let applied = outcome.unwrap_or(Ok(Applied::Unchanged))?;
    Ok(Json(Changed {
        changed: applied != Applied::Unchanged,
        index,
    }))
}

#[cfg(test)]
mod tests {
    use netmanager_api::identity::Access;
    use weft_lead_access::roles::authorise;

    use super::*;

    #[test]
    fn the_description_is_the_golden_one() {
        insta::assert_json_snapshot!(Description::openapi());
    }

    #[test]
    fn the_description_names_every_route() {
        let described = serde_json::to_value(Description::openapi()).unwrap();
        for (method, path) in all().listed {
            let at = &described["paths"][path][method.to_lowercase()];
            assert!(at.is_object() || path == "/openapi.json", "{method} {path}");
        }
    }

    /// Permission of a viewer, a deployer of the namespace, a deployer of another one, and an admin.
    const EVERYBODY: [bool; 4] = [true; 4];
    const DEPLOYERS: [bool; 4] = [false, true, false, true];
    const ADMINS: [bool; 4] = [false, false, false, true];

    /// Every route of the API: a new one must be named here, and in `roles::takes`.
    const TABLE: &[(&str, &str, [bool; 4])] = &[
        ("GET", "/openapi.json", EVERYBODY),
        ("GET", "/v1/applications", EVERYBODY),
        ("POST", "/v1/applications", DEPLOYERS),
        ("DELETE", "/v1/applications/{namespace}/{name}", DEPLOYERS),
        ("GET", "/v1/services", EVERYBODY),
        ("GET", "/v1/bindings", EVERYBODY),
        ("GET", "/v1/clusters", EVERYBODY),
        ("DELETE", "/v1/clusters/{name}", ADMINS),
        ("POST", "/v1/clusters/{name}/drain", ADMINS),
        ("DELETE", "/v1/clusters/{name}/drain", ADMINS),
        ("POST", "/v1/clusters/{name}/invitation", ADMINS),
        ("DELETE", "/v1/clusters/{name}/invitation", ADMINS),
        ("POST", "/v1/clusters/{name}/leave", ADMINS),
        ("GET", "/v1/quotas", EVERYBODY),
        ("POST", "/v1/quotas/{namespace}", ADMINS),
        ("DELETE", "/v1/quotas/{namespace}", ADMINS),
        ("GET", "/v1/secrets", EVERYBODY),
        ("POST", "/v1/secrets/{namespace}/{name}", DEPLOYERS),
        ("DELETE", "/v1/secrets/{namespace}/{name}", DEPLOYERS),
        ("GET", "/v1/nodes", EVERYBODY),
        ("GET", "/v1/migrations", EVERYBODY),
        ("POST", "/v1/migrations", DEPLOYERS),
        ("GET", "/v1/watch/{kind}", EVERYBODY),
        (
            "GET",
            "/v1/explain/{namespace}/{application}/{service}",
            EVERYBODY,
        ),
        ("GET", "/v1/rollouts/{namespace}/{application}", EVERYBODY),
        (
            "GET",
            "/v1/services/{namespace}/{application}/{service}/instances",
            EVERYBODY,
        ),
        (
            "GET",
            "/v1/logs/{namespace}/{application}/{service}/{instance}",
            EVERYBODY,
        ),
        (
            "POST",
            "/v1/exec/{namespace}/{application}/{service}/{instance}",
            DEPLOYERS,
        ),
        (
            "POST",
            "/v1/services/{namespace}/{application}/{service}/restart",
            DEPLOYERS,
        ),
        (
            "POST",
            "/v1/services/{namespace}/{application}/{service}/scale",
            DEPLOYERS,
        ),
        ("GET", "/v1/status", EVERYBODY),
        ("GET", "/v1/leads", EVERYBODY),
        ("POST", "/v1/leads", ADMINS),
        ("POST", "/v1/leads/drain", ADMINS),
        ("DELETE", "/v1/leads/{name}", ADMINS),
        ("POST", "/v1/leads/{name}/drain", ADMINS),
        ("GET", "/v1/backup", ADMINS),
        ("POST", "/v1/restore", ADMINS),
        ("GET", "/v1/tokens", ADMINS),
        ("POST", "/v1/tokens", ADMINS),
        ("DELETE", "/v1/tokens/{name}", ADMINS),
        ("GET", "/v1/revocations", ADMINS),
        ("POST", "/v1/revocations", ADMINS),
        ("GET", "/v1/audit", ADMINS),
    ];

    #[test]
    fn every_route_and_every_access_is_decided() {
        let access = |text: &str| text.parse::<Access>().unwrap();
        let who = ["viewer", "deployer/shop", "deployer/bank/mail", "admin"].map(access);
        for (method, route, may) in TABLE {
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            for (access, may) in who.iter().zip(may) {
                let answer = authorise(access, &method, route, Some("shop"));
                assert_eq!(
                    answer.is_ok(),
                    *may,
                    "{access}: {method} {route}: {answer:?}"
                );
            }
        }
    }

    #[test]
    fn every_route_of_the_api_is_in_the_table_and_every_other_is_closed() {
        let listed: std::collections::BTreeSet<_> = all().listed.into_iter().collect();
        let tabled = TABLE
            .iter()
            .map(|(method, route, _)| ((*method).to_owned(), *route))
            .collect();
        assert_eq!(listed, tabled);
        for (method, route) in [
            ("PUT", "/v1/applications"),
            ("GET", "/v1/secrets/{namespace}/{name}"),
            ("GET", ""),
        ] {
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let answer = authorise(&Access::Admin, &method, route, None);
            assert_eq!(answer, Err("nobody".to_owned()), "{method} {route}");
        }
    }
}
