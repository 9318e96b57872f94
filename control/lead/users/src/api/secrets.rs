//! Routes for secrets. None of them returns a value.

use std::collections::BTreeMap;

use axum::{
    body::Bytes,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use control_api::http::{Changed, List, ReadQuery, Secret, SecretQuery};
use control_model::{feature::Feature, name::Name, secret::Value};
use control_state::{access::History, base::KnowledgeBase, command::Command};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Read, Shared, bad_query, change, check_level, list, page::optional_name, parse_name,
    scope::Scope,
};
use crate::idempotency::Key;

const WHAT: &str = "secrets";

fn names((namespace, name): &(String, String)) -> Result<(Name, Name), Refusal> {
    let namespace = parse_name("namespace", namespace)?;
    Ok((namespace, parse_name("name", name)?))
}

/// The names of all secrets, and the services whose goals name them.
#[utoipa::path(get, path = "/v1/secrets", params(ReadQuery),
    operation_id = "secrets",
    responses((status = 200, body = List<Secret>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Secret>> {
    let show = |base: &KnowledgeBase| {
        let secrets = base.access().secrets().iter();
        let show = |(namespace, name, secret): (&Name, &Name, &control_state::access::Secret)| {
            let services = base
                .applications()
                .services()
                .iter()
                .filter(|(service, state)| {
                    let mut named = state.template.runtime.secret_names();
                    service.namespace == *namespace && named.any(|it| it == name)
                });
            Secret {
                namespace: namespace.to_string(),
                name: name.to_string(),
                changed_ms: secret.changed_ms,
                services: services.map(|(service, _)| service.to_string()).collect(),
            }
        };
        secrets.map(show).collect()
    };
    Ok(scope.confine(list(&lead, query, show).await?, |it| &it.namespace))
}

/// Sets a secret to the request body. Instances that start afterwards get the new value.
#[utoipa::path(post, path = "/v1/secrets/{namespace}/{name}", params(("namespace" = String, Path), ("name" = String, Path), SecretQuery),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    operation_id = "set_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn set(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String)>,
    query: Result<Query<SecretQuery>, QueryRejection>,
    value: Bytes,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let application = optional_name("application", query.application.as_deref())?;
    check_level(&lead, WHAT, Feature::Secrets.level())?;
    let (namespace, name) = names(&path)?;
    if value.is_empty() {
        return Err(Refusal::field("body", "", "the value is empty"));
    }
    let request = key.request(&value);
    let value = Value::new(&value);
    let can_stage = (lead.replica).read(|base| base.meta().supports(Feature::SecretRevisions));
    let history = application
        .filter(|_| can_stage)
        .map(|application| History {
            application,
            earlier: BTreeMap::new(),
            is_staged: false,
        });
    change(&lead, &request, command(namespace, name, value, history)).await
}

pub(super) fn command(
    namespace: Name,
    name: Name,
    value: Value,
    history: Option<History>,
) -> Command {
    match history.map(Box::new) {
        Some(history) => Command::StageSecret {
            namespace,
            name,
            value,
            history,
        },
        None => Command::SetSecret {
            namespace,
            name,
            value,
        },
    }
}

/// Deletes a secret. Running instances keep its value, and new instances that reference it cannot start.
#[utoipa::path(delete, path = "/v1/secrets/{namespace}/{name}", params(("namespace" = String, Path), ("name" = String, Path)),
    operation_id = "remove_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String)>,
) -> Answer<Changed> {
    check_level(&lead, WHAT, Feature::Secrets.level())?;
    let (namespace, name) = names(&path)?;
    let request = key.request(b"");
    change(&lead, &request, Command::DeleteSecret { namespace, name }).await
}
