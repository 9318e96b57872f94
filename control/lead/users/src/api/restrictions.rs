//! Routes for restricted namespaces.

use axum::extract::{Path, State};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    publish::RestrictedNamespace,
};
use control_model::{feature::Feature, name::Name};
use control_state::command::Command;
use weft_lead_access::problem::Refusal;
use weft_lead_leader::Lead;

use super::{Answer, Read, Shared, change, check_level, list, quotas::namespace, scope::Scope};
use crate::idempotency::Key;

/// The restricted namespaces.
#[utoipa::path(get, path = "/v1/restrictions", params(ReadQuery),
    responses((status = 200, body = List<RestrictedNamespace>)))]
pub(super) async fn restricted_namespaces(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<RestrictedNamespace>> {
    let all = list(&lead, query, |base| {
        let names = base.access().restricted().iter().map(Name::to_string);
        names
            .map(|namespace| RestrictedNamespace { namespace })
            .collect()
    });
    Ok(scope.confine(all.await?, |it| &it.namespace))
}

/// Restricts a namespace. It is refused while one of its services reaches its host.
#[utoipa::path(post, path = "/v1/restrictions/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed), (status = 409, body = Problem)))]
pub(super) async fn restrict(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(&lead, &key.request(b""), Command::Restrict { namespace }).await
}

/// Lifts the restriction of a namespace.
#[utoipa::path(delete, path = "/v1/restrictions/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn unrestrict(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(&lead, &key.request(b""), Command::Unrestrict { namespace }).await
}

fn checked(lead: &Lead, name: &str) -> Result<Name, Refusal> {
    check_level(lead, "restricted namespaces", Feature::Restrictions.level())?;
    namespace(name)
}
