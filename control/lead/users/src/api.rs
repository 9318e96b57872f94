//! The control API's handlers: parse, ask the lead, answer. `routes.rs` lists them.

mod application_status;
mod applications;
mod backup;
mod calls;
mod clusters;
mod conditions;
mod convert;
mod description;
mod diagnosis;
mod events;
mod explain;
mod fleets;
mod history;
mod join_strings;
mod leads;
mod lists;
mod lost_history;
mod measured;
mod migrations;
mod node_invitations;
mod node_usage;
mod nodes;
mod operators;
mod outlook;
mod overview;
mod page;
mod partitions;
mod plan;
mod quotas;
mod readiness;
mod report;
mod rights;
mod rollouts;
mod routes;
mod scope;
mod secrets;
mod security;
mod status;
mod uploads;
mod volumes;
mod watch;

use std::{str::FromStr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{
        FromRef, Query, State,
        rejection::{JsonRejection, QueryRejection},
    },
    http::{Method, Uri},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use control_api::http::{Changed, List, ReadQuery};
use control_model::name::NameError;
use control_state::{
    base::KnowledgeBase,
    command::Command,
    outcome::{Applied, Outcome},
};
use weft_lead_access::{
    caller::{confine, is_revoked},
    problem::{Refusal, as_problem},
};
use weft_lead_clusters::Clusters;
use weft_lead_leader::Lead;

use crate::{
    idempotency::{Keys, Request},
    jobs::Jobs,
    show,
    watches::{self, Watches},
};

/// Maximum wait for the local replica before a response.
const FOLLOW: Duration = Duration::from_secs(3);

/// Limit on concurrent jobs that parse, check or explain, each for about a second at most.
const SHORT_JOBS: usize = 4;
/// Limit on concurrent placements for dry runs, plans and partitions. They queue apart, so that they delay no real change.
const PREVIEWS: usize = 2;

type Answer<T> = Result<Json<T>, Refusal>;
type Shared = State<Arc<Lead>>;
type Params<T> = Result<Query<T>, QueryRejection>;
type JsonBody<T> = Result<Json<T>, JsonRejection>;
type Read = Params<ReadQuery>;

/// The state of the control API's handlers.
#[derive(Clone, Debug)]
pub struct Users {
    lead: Arc<Lead>,
    clusters: Arc<Clusters>,
    watches: Arc<Watches>,
    keys: Arc<Keys>,
    jobs: Jobs,
    previews: Jobs,
    readiness: Arc<readiness::ReadinessCache>,
    diagnosis: Arc<diagnosis::DiagnosisCache>,
}

impl Users {
    /// `watches` must observe the replica of `lead`.
    pub fn new(lead: Arc<Lead>, clusters: Clusters, watches: Arc<Watches>) -> Self {
        let keys = Arc::new(Keys::new(lead.id, lead.time_of_day.now_ms()));
        Self {
            jobs: Jobs::new(lead.workers.clone(), SHORT_JOBS),
            previews: Jobs::new(lead.workers.clone(), PREVIEWS),
            lead,
            clusters: Arc::new(clusters),
            watches,
            keys,
            readiness: Arc::default(),
            diagnosis: Arc::default(),
        }
    }

    /// The API's router. Requests must carry a `Caller` extension.
    pub fn routes(&self) -> Router {
        let router = routes::router()
            .route_layer(from_fn_with_state(self.lead.clone(), around_handler))
            .method_not_allowed_fallback(no_method);
        router.fallback(no_path).with_state(self.clone())
    }
}

impl FromRef<Users> for Arc<Keys> {
    fn from_ref(users: &Users) -> Self {
        users.keys.clone()
    }
}

impl FromRef<Users> for Arc<Lead> {
    fn from_ref(users: &Users) -> Self {
        users.lead.clone()
    }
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
    Ok(Json(lead.read_much(|base| show(base, fresh))))
}

#[derive(Clone, Copy, Debug)]
struct Freshness {
    stale: bool,
    age_ms: Option<u64>,
}

impl Freshness {
    fn list<T>(self, base: &KnowledgeBase, items: Vec<T>) -> List<T> {
        List {
            items,
            total: None,
            index: base.meta().index(),
            revision: Some(watches::revision(base)),
            stale: self.stale,
            age_ms: self.age_ms,
            warnings: Vec::new(),
        }
    }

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

fn params<T>(query: Params<T>) -> Result<T, Refusal> {
    query.map(|it| it.0).map_err(|error| bad_query(&error))
}

fn json_body<T>(body: JsonBody<T>) -> Result<T, Refusal> {
    let refusal = |error: JsonRejection| Refusal::field("body", "", error.body_text());
    body.map(|it| it.0).map_err(refusal)
}

fn parse_name<T: FromStr<Err = NameError>>(field: &str, text: &str) -> Result<T, Refusal> {
    let parsed = text.parse();
    parsed.map_err(|error| Refusal::name(field, text, &error))
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

async fn list<T>(
    lead: &Lead,
    query: Read,
    items: impl FnOnce(&KnowledgeBase) -> Vec<T>,
) -> Answer<List<T>> {
    read(lead, query, |base, fresh| fresh.list(base, items(base))).await
}

/// The steps that all routes share. They are one layer, because each layer clones and boxes all those inside it for each request.
async fn around_handler(
    State(lead): Shared,
    mut request: axum::extract::Request,
    next: Next,
) -> Response {
    if request.method() != Method::GET {
        await_first_level(&lead).await;
    }
    if is_revoked(&lead, &request) {
        return Refusal::nobody().into_response();
    }
    confine(&lead, &mut request);
    as_problem(next.run(request).await).await
}

/// Holds a change until a new mesh has a feature level, which its first entry gives it.
async fn await_first_level(lead: &Lead) {
    let mut applied = lead.replica.watch();
    let raised = async {
        while lead.replica.read(|base| base.meta().level()) == 0 && applied.changed().await.is_ok()
        {
        }
    };
    // The handler refuses what needs a level.
    let _ = tokio::time::timeout(FOLLOW, raised).await;
}

/// Refuses `what` unless the mesh has reached feature level `wanted`.
fn check_level(lead: &Lead, what: &str, wanted: u32) -> Result<(), Refusal> {
    let level = lead.replica.read(|base| base.meta().level());
    if level < wanted {
        return Err(Refusal::level(what, wanted, level));
    }
    Ok(())
}

async fn change(lead: &Lead, request: &Request, command: Command) -> Answer<Changed> {
    let done = lead.propose(request.once(lead, vec![command])).await?;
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
