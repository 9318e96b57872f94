//! Routes for the rights of namespaces: published ports, privileges, restrictions and grants.

use axum::extract::{Path, State};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    publish::{NamespaceGrants, PrivilegedNamespace, Publisher, RestrictedNamespace},
};
use control_model::{feature::Feature, name::Name};
use control_state::{command::Command, query::namespaces};
use weft_lead_access::problem::Refusal;

use super::{Answer, Read, Shared, change, check_level, list, quotas::namespace, scope::Scope};
use crate::idempotency::Key;

/// A request about the namespace in its path.
type Request = (Shared, Key, Path<String>);

async fn set(
    (State(lead), key, Path(name)): Request,
    command: fn(Name) -> Command,
) -> Answer<Changed> {
    change(&lead, &key.request(b""), command(namespace(&name)?)).await
}

/// The namespaces that may publish ports.
#[utoipa::path(get, path = "/v1/publishers", params(ReadQuery),
    responses((status = 200, body = List<Publisher>)))]
pub(super) async fn publishers(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Publisher>> {
    list(&lead, query, |base| {
        let shown = |namespace: &Name| Publisher {
            namespace: namespace.to_string(),
            services: (base.applications().publishing_services(namespace).iter())
                .map(ToString::to_string)
                .collect(),
        };
        base.access()
            .publishers()
            .0
            .iter()
            .filter(|it| scope.lists(it.as_str()))
            .map(shown)
            .collect()
    })
    .await
}

/// Lets the goals of a namespace publish ports.
#[utoipa::path(post, path = "/v1/publishers/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn allow_publishing(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::AllowPublishing { namespace };
    set(request, command).await
}

/// Closes the published ports of a namespace, and refuses new ones.
#[utoipa::path(delete, path = "/v1/publishers/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn deny_publishing(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::DenyPublishing { namespace };
    set(request, command).await
}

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
pub(super) async fn allow_privileges(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::AllowPrivileges { namespace };
    set(request, command).await
}

/// Takes that back. It is refused while a service of the namespace has any.
#[utoipa::path(delete, path = "/v1/privileges/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn deny_privileges(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::DenyPrivileges { namespace };
    set(request, command).await
}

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
pub(super) async fn restrict(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::Restrict { namespace };
    set(request, command).await
}

/// Lifts the restriction of a namespace.
#[utoipa::path(delete, path = "/v1/restrictions/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn unrestrict(request: Request) -> Answer<Changed> {
    let command = |namespace| Command::Unrestrict { namespace };
    set(request, command).await
}

/// The namespaces whose deployers have rights beyond them.
#[utoipa::path(get, path = "/v1/grants", params(ReadQuery),
    responses((status = 200, body = List<NamespaceGrants>)))]
pub(super) async fn grants(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<NamespaceGrants>> {
    let all = list(&lead, query, |base| {
        let all = base.access().grants().namespaces.iter();
        all.map(|(namespace, grants)| NamespaceGrants {
            namespace: namespace.to_string(),
            grants: grants.iter().map(|it| it.as_str().to_owned()).collect(),
        })
        .collect()
    });
    Ok(scope.confine(all.await?, |it| &it.namespace))
}

type GrantRequest = (Shared, Key, Path<(String, String)>);

async fn set_grant(
    (State(lead), key, Path((name, grant))): GrantRequest,
    is_given: bool,
) -> Answer<Changed> {
    check_level(&lead, "grants", Feature::Grants.level())?;
    let command = Command::SetGrant {
        namespace: namespace(&name)?,
        grant: grant
            .parse()
            .map_err(|it| Refusal::field("grant", &grant, it))?,
        is_given,
    };
    change(&lead, &key.request(b""), command).await
}

/// Gives a namespace's deployers, and the clusters that share it, a right: `hosts`, `logs` or `preemption`.
#[utoipa::path(post, path = "/v1/grants/{namespace}/{grant}", params(("namespace" = String, Path), ("grant" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn grant(request: GrantRequest) -> Answer<Changed> {
    set_grant(request, true).await
}

/// Takes that back. Goals that use it go on running.
#[utoipa::path(delete, path = "/v1/grants/{namespace}/{grant}", params(("namespace" = String, Path), ("grant" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn revoke_grant(request: GrantRequest) -> Answer<Changed> {
    set_grant(request, false).await
}
