//! Routes for a service's versions.

use axum::{
    Json,
    extract::{Path, State, rejection::JsonRejection},
};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    rollout::{RollbackRequest, ServiceRevision},
};
use control_core::{
    base::{KnowledgeBase, Template},
    command::Command,
    feature::Feature,
    name::ServiceName,
    update::Verdict,
};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Read, Shared, change, check_level, list,
    rollouts::{known, no_service},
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
    let Some(service) = base.services.get(name) else {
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
    let state = if base.updates.contains_key(name) {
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
    let (x, y) = (&a.runtime, &b.runtime);
    let fields = [
        ("image", a.image != b.image),
        ("command", a.command != b.command),
        (
            "entrypoint",
            x.in_image != y.in_image && !b.command.is_empty(),
        ),
        ("args", x.args != y.args),
        (
            "imagePullSecrets",
            x.image_pull_secrets != y.image_pull_secrets,
        ),
        ("readOnlyRoot", x.read_only_root != y.read_only_root),
        ("egress", x.egress != y.egress),
        ("constraints.arch", x.arch != y.arch),
        ("nodeSelector", x.node_selector != y.node_selector),
        ("podTemplate", x.pod_template != y.pod_template),
        ("env", a.env != b.env),
        (
            "ports",
            a.ports != b.ports || x.unprobed_ports != y.unprobed_ports,
        ),
        ("requests", a.requests != b.requests),
        ("writers", a.writers != b.writers),
        ("links", a.calls != b.calls || a.calls_all != b.calls_all),
        ("spread", a.one_per_node != b.one_per_node),
        ("readiness", x.readiness != y.readiness),
        ("liveness", x.liveness != y.liveness),
        ("startupSeconds", x.startup_s != y.startup_s),
        ("terminationGracePeriodSeconds", x.grace_s != y.grace_s),
        ("stopSignal", x.stop_signal != y.stop_signal),
        ("workingDir", x.working_dir != y.working_dir),
        ("user", x.user != y.user),
        ("volumes", x.volumes != y.volumes),
        ("files", x.files != y.files),
        ("secrets", x.secrets != y.secrets),
        (
            "limits",
            x.limits != y.limits || x.uncapped_memory != y.uncapped_memory,
        ),
        ("restart", x.restart != y.restart || a.restarts < b.restarts),
    ];
    let changed = fields.into_iter().filter(|(_, differs)| *differs);
    changed.map(|(field, _)| field.to_owned()).collect()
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
