//! Routes for a service's versions and scaling.

use axum::extract::{Path, State};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    rollout::{RollbackRequest, Scaling, ServiceRevision},
};
use control_model::{
    goal::{
        Service, Spread,
        fields::{Value, View},
    },
    name::{AppName, ServiceName},
};
use control_state::{
    applications::Verdict, base::KnowledgeBase, command::Command, template::Template,
};

use super::{
    Answer, JsonBody, Read, Shared, change, json_body, list, parse_name,
    rollouts::{known, no_application, no_service},
    scope::Scope,
    show::cause,
};
use crate::idempotency::Key;

/// The fields that come first among a version's changes. The others follow as a goal file has them.
const ORDER: &str = "image command entrypoint args imagePullSecrets readOnlyRoot egress constraints.arch nodeSelector \
    podTemplate env ports requests writers links spread readiness liveness startupSeconds terminationGracePeriodSeconds \
    stopSignal workingDir user volumes files secrets limits restart";

/// The current version of a service and up to ten earlier ones, by revision.
#[utoipa::path(get, path = "/v1/history/{namespace}/{application}/{service}", operation_id = "history",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = List<ServiceRevision>), (status = 404, body = Problem)))]
pub(super) async fn show(
    State(lead): Shared,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
) -> Answer<List<ServiceRevision>> {
    let name: ServiceName = parse_name("service", &format!("{namespace}/{application}/{service}"))?;
    let found = list(&lead, query, |base| revisions(base, &name)).await?;
    match found.items.is_empty() {
        true => Err(lead.replica.read(|base| no_service(base, &name))),
        false => Ok(found),
    }
}

fn revisions(base: &KnowledgeBase, name: &ServiceName) -> Vec<ServiceRevision> {
    let Some(service) = base.applications().service(name) else {
        return Vec::new();
    };
    let versions = &service.versions;
    let earlier = versions.earlier.iter().map(|it| {
        let (state, failure) = match &it.verdict {
            Verdict::Failed(failure) => ("failed", Some(failure)),
            Verdict::Worked | Verdict::Unproven => ("superseded", None),
        };
        (it.number, it.since_ms, &it.template, state, failure)
    });
    let state = if base.applications().is_on_trial(name) {
        "updating"
    } else {
        "current"
    };
    let current = (
        versions.current(),
        versions.since_ms,
        &service.template,
        state,
        None,
    );
    let mut all: Vec<_> = earlier.chain([current]).collect();
    all.sort_by_key(|(number, ..)| *number);
    let mut before: Option<&Template> = None;
    let shown =
        all.into_iter().map(
            |(revision, since_ms, template, state, failure)| ServiceRevision {
                revision,
                state: state.to_owned(),
                since_ms: Some(since_ms).filter(|ms| *ms > 0),
                image: template.image.clone(),
                digest: service.pinned_image(template).map(|it| it.digest.clone()),
                command: [&template.command[..], &template.runtime.args].concat(),
                changes: before
                    .replace(template)
                    .map_or_else(Vec::new, |before| changes(before, template)),
                failure: failure.cloned(),
            },
        );
    shown.collect()
}

/// The goal file's fields in which two versions differ.
fn changes(a: &Template, b: &Template) -> Vec<String> {
    let (before, after) = (fields(a), fields(b));
    let set = after.iter().filter(|it| !before.contains(it));
    let removed = before
        .iter()
        .filter(|it| after.iter().all(|other| other.0 != it.0));
    // A template has no other constraint.
    let mut changed = Vec::from_iter(set.chain(removed).map(|it| match it.0.as_str() {
        "constraints" => "constraints.arch",
        name => name,
    }));
    let enters = a.runtime.in_image != b.runtime.in_image && !b.command.is_empty();
    let unwritten = [
        ("entrypoint", enters),
        ("links", a.calls != b.calls || a.calls_all != b.calls_all),
        ("volumes", a.borrowed != b.borrowed),
        // Their revisions.
        ("secrets", a.runtime.secrets != b.runtime.secrets),
        ("restart", a.restarts < b.restarts),
    ];
    changed.extend(unwritten.iter().filter(|it| it.1).map(|it| it.0));
    changed.sort_by_key(|name| ORDER.split(' ').take_while(|it| it != name).count());
    changed.dedup();
    changed.into_iter().map(str::to_owned).collect()
}

/// The fields of a version that a goal file has, with its program as `command`. [`changes`] compares the others.
fn fields(template: &Template) -> Vec<(String, Value)> {
    let Template {
        mut runtime,
        image,
        command,
        env,
        ports,
        requests,
        writers,
        one_per_node,
        calls: _,
        calls_all: _,
        restarts: _,
        borrowed: _,
    } = template.clone();
    runtime.in_image = false;
    let service = Service {
        runtime,
        image,
        command,
        env,
        ports,
        requests,
        writers,
        spread: one_per_node.then_some(Spread::Node),
        ..Service::default()
    };
    View::File.service("", &service).into_fields()
}

/// The last 50 changes of replicas of each service of an application, oldest first. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/scalings/{namespace}/{application}",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery),
    responses((status = 200, body = List<Scaling>), (status = 404, body = Problem)))]
pub(super) async fn scalings(
    State(lead): Shared,
    scope: Scope,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
) -> Answer<List<Scaling>> {
    let name = scope.application("application", &format!("{namespace}/{application}"))?;
    let mut is_known = false;
    let found = list(&lead, query, |base| {
        is_known = base.applications().contains_key(&name);
        scalings_in(base, &name)
    });
    let found = found.await?;
    is_known
        .then_some(found)
        .ok_or_else(|| no_application(&name))
}

fn scalings_in(base: &KnowledgeBase, app: &AppName) -> Vec<Scaling> {
    let mut all = Vec::new();
    let state = base.applications().get(app).into_iter();
    for name in state.flat_map(|it| it.spec.services.keys()) {
        let service = app.service(name);
        all.extend(base.applications().scalings_of(&service).map(|it| Scaling {
            at_ms: it.at_ms,
            service: service.to_string(),
            from: it.from,
            to: it.to,
            cause: cause(it.reason.cause),
            load_percent: it.reason.load_percent,
        }));
    }
    all.sort_by_key(|it| it.at_ms);
    all
}

/// Updates a service to an earlier version, until a goal file is applied.
#[utoipa::path(post, path = "/v1/services/{namespace}/{application}/{service}/rollback",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    request_body = RollbackRequest,
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn roll_back(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(path): Path<(String, String, String)>,
    payload: JsonBody<RollbackRequest>,
) -> Answer<Changed> {
    let RollbackRequest { revision } = json_body(payload)?;
    let service = known(&lead, path).await?;
    if !scope.is_admin() {
        (lead.replica).read(|base| base.check_rollback(&service, revision))?;
    }
    let request = key.request(format!("{revision:?}").as_bytes());
    change(
        &lead,
        &request,
        Command::RollBack {
            service,
            version: revision,
        },
    )
    .await
}
