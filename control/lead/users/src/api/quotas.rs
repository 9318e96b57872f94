//! Routes for namespace quotas and their usage.

use axum::extract::{Path, State};
use control_api::http::{Amounts, Changed, List, Quota, ReadQuery};
use control_model::name::Name;
use control_state::{access, base::KnowledgeBase, command::Command, query::namespaces};
use weft_lead_access::problem::Refusal;

use super::{Answer, JsonBody, Read, Shared, change, json_body, list, parse_name, scope::Scope};
use crate::idempotency::Key;

pub(super) fn namespace(text: &str) -> Result<Name, Refusal> {
    parse_name("namespace", text)
}

fn amount<T: std::str::FromStr<Err: ToString>>(
    field: &str,
    text: Option<&str>,
) -> Result<Option<T>, Refusal> {
    let read = |text: &str| {
        text.parse()
            .map_err(|error: T::Err| Refusal::field(field, text, error))
    };
    text.map(read).transpose()
}

/// The namespaces that have a quota.
#[utoipa::path(get, path = "/v1/quotas", params(ReadQuery),
    operation_id = "quotas",
    responses((status = 200, body = List<Quota>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Quota>> {
    let show = |base: &KnowledgeBase| {
        let quotas = base.access().quotas().iter();
        let quotas = quotas.map(|(namespace, most)| {
            let used = namespaces::usage(base.applications(), namespace, None);
            Quota {
                namespace: namespace.to_string(),
                most: Amounts {
                    applications: most.applications,
                    instances: most.instances,
                    cpu: most.cpu.map(|it| it.to_string()),
                    memory: most.memory.map(|it| it.to_string()),
                    gpus: most.gpus,
                },
                used: Amounts {
                    applications: Some(used.applications),
                    instances: Some(used.instances),
                    cpu: Some(used.cpu.to_string()),
                    memory: Some(used.memory.to_string()),
                    gpus: Some(used.gpus),
                },
            }
        });
        quotas.collect()
    };
    Ok(scope.confine(list(&lead, query, show).await?, |it| &it.namespace))
}

/// Sets a namespace's quota; omitted resources are unlimited.
#[utoipa::path(post, path = "/v1/quotas/{namespace}", params(("namespace" = String, Path)), request_body = Amounts,
    operation_id = "set_quota",
    responses((status = 200, body = Changed)))]
pub(super) async fn set(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
    payload: JsonBody<Amounts>,
) -> Answer<Changed> {
    let payload = json_body(payload)?;
    let quota = access::Quota {
        applications: payload.applications,
        instances: payload.instances,
        cpu: amount("cpu", payload.cpu.as_deref())?,
        memory: amount("memory", payload.memory.as_deref())?,
        gpus: payload.gpus,
    };
    let command = Command::SetQuota {
        namespace: namespace(&name)?,
        quota,
    };
    let request = key.request(format!("{payload:?}").as_bytes());
    change(&lead, &request, command).await
}

/// Removes a namespace's quota.
#[utoipa::path(delete, path = "/v1/quotas/{namespace}", params(("namespace" = String, Path)),
    operation_id = "remove_quota",
    responses((status = 200, body = Changed)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let command = Command::RemoveQuota {
        namespace: namespace(&name)?,
    };
    let request = key.request(b"");
    change(&lead, &request, command).await
}
