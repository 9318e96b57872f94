//! Routes for the namespaces whose containers may have power over their hosts.

use axum::extract::{Path, State};
use control_api::{
    http::{Changed, List, ReadQuery},
    publish::PrivilegedNamespace,
};
use control_model::{feature::Feature, name::Name};
use control_state::{command::Command, query::namespaces};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::Lead;

use super::{Answer, Read, Shared, change, check_level, list, quotas::namespace, scope::Scope};
use crate::idempotency::Key;

/// The namespaces whose containers may have devices and privileges.
#[utoipa::path(get, path = "/v1/privileges", params(ReadQuery),
    responses((status = 200, body = List<PrivilegedNamespace>)))]
pub(super) async fn privileged_namespaces(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<PrivilegedNamespace>> {
    list(&lead, query, |base| {
        let shown = |namespace: &Name| PrivilegedNamespace {
            namespace: namespace.to_string(),
            services: Vec::from_iter(
                namespaces::privileged_services(base.bindings(), base.applications(), namespace)
                    .iter()
                    .map(ToString::to_string),
            ),
        };
        base.access()
            .privileged()
            .iter()
            .filter(|it| scope.lists(it.as_str()))
            .map(shown)
            .collect()
    })
    .await
}

/// Lets the containers of a namespace have devices and privileges.
#[utoipa::path(post, path = "/v1/privileges/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn allow_privileges(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(
        &lead,
        &key.request(b""),
        Command::AllowPrivileges { namespace },
    )
    .await
}

/// Takes that back. It is refused while a service of the namespace has any.
#[utoipa::path(delete, path = "/v1/privileges/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn deny_privileges(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(
        &lead,
        &key.request(b""),
        Command::DenyPrivileges { namespace },
    )
    .await
}

fn checked(lead: &Lead, name: &str) -> Result<Name, Refusal> {
    check_level(lead, "privileges", Feature::ContainerOptions.level())?;
    namespace(name)
}
