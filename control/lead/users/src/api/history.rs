//! Routes for a service's versions and scaling.

use axum::{
    Json,
    extract::{Path, State, rejection::JsonRejection},
};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    rollout::{RollbackRequest, Scaling, ServiceRevision},
};
use control_model::{
    feature::Feature,
    goal::Runtime,
    name::{AppName, ServiceName},
};
use control_state::{
    applications::Verdict, base::KnowledgeBase, command::Command, template::Template,
};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Read, Shared, change, check_level, list,
    rollouts::{known, no_application, no_service},
    scope::Scope,
    show::cause,
};
use crate::idempotency::Key;

/// The current version of a service and up to ten earlier ones, by revision.
#[utoipa::path(get, path = "/v1/history/{namespace}/{application}/{service}", operation_id = "history",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = List<ServiceRevision>), (status = 404, body = Problem)))]
pub(super) async fn show(
    State(lead): Shared,
    Path((namespace, application, service)): Path<(String, String, String)>,
    query: Read,
) -> Answer<List<ServiceRevision>> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = text
        .parse()
        .map_err(|error| Refusal::name("service", &text, &error))?;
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

/// The goal file's fields in which two versions differ. The patterns have no `..`, so that a new field does not compile
/// until it is listed.
fn changes(a: &Template, b: &Template) -> Vec<String> {
    let Template {
        runtime,
        image,
        command,
        env,
        ports,
        requests,
        writers,
        calls,
        calls_all,
        one_per_node,
        restarts,
        borrowed,
    } = a;
    let Runtime {
        in_image,
        args,
        image_pull_secrets,
        read_only_root,
        egress,
        arch,
        node_selector,
        pod_template,
        unprobed_ports,
        readiness,
        liveness,
        startup_s,
        grace_s,
        stop_signal,
        working_dir,
        user,
        volumes,
        files,
        secrets,
        limits,
        uncapped_memory,
        restart,
        options: _,
    } = runtime;
    let y = &b.runtime;
    let fields = [
        ("image", *image != b.image),
        ("command", *command != b.command),
        (
            "entrypoint",
            *in_image != y.in_image && !b.command.is_empty(),
        ),
        ("args", *args != y.args),
        (
            "imagePullSecrets",
            *image_pull_secrets != y.image_pull_secrets,
        ),
        ("readOnlyRoot", *read_only_root != y.read_only_root),
        ("egress", *egress != y.egress),
        ("constraints.arch", *arch != y.arch),
        ("nodeSelector", *node_selector != y.node_selector),
        ("podTemplate", *pod_template != y.pod_template),
        ("env", *env != b.env),
        (
            "ports",
            *ports != b.ports || *unprobed_ports != y.unprobed_ports,
        ),
        ("requests", *requests != b.requests),
        ("writers", *writers != b.writers),
        ("links", *calls != b.calls || *calls_all != b.calls_all),
        ("spread", *one_per_node != b.one_per_node),
        ("readiness", *readiness != y.readiness),
        ("liveness", *liveness != y.liveness),
        ("startupSeconds", *startup_s != y.startup_s),
        ("terminationGracePeriodSeconds", *grace_s != y.grace_s),
        ("stopSignal", *stop_signal != y.stop_signal),
        ("workingDir", *working_dir != y.working_dir),
        ("user", *user != y.user),
        ("volumes", *volumes != y.volumes || *borrowed != b.borrowed),
        ("files", *files != y.files),
        ("secrets", *secrets != y.secrets),
        (
            "limits",
            *limits != y.limits || *uncapped_memory != y.uncapped_memory,
        ),
        ("restart", *restart != y.restart || *restarts < b.restarts),
    ];
    let changed = fields.into_iter().filter(|(_, differs)| *differs);
    let mut changed: Vec<_> = changed.map(|(field, _)| field.to_owned()).collect();
    let [before, after] = [runtime, y].map(|it| it.options().fields());
    let added = after.iter().filter(|it| !before.contains(it));
    let removed = before
        .iter()
        .filter(|it| after.iter().all(|other| other.0 != it.0));
    changed.extend(added.chain(removed).map(|it| it.0.to_owned()));
    changed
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
    key: Key,
    Path(path): Path<(String, String, String)>,
    wish: Result<Json<RollbackRequest>, JsonRejection>,
) -> Answer<Changed> {
    let Json(RollbackRequest { revision }) =
        wish.map_err(|error| Refusal::field("body", "", error.body_text()))?;
    check_level(&lead, "rollbacks", Feature::Rollouts.level())?;
    let service = known(&lead, path).await?;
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
