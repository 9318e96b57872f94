//! Routes for the namespaces that may publish ports, and the ports of a service as the API shows them.

use axum::extract::{Path, State};
use control_api::{
    http::{Changed, List, ReadQuery},
    publish::{PublishedPort, Publisher},
};
use control_model::{
    feature::Feature,
    name::{Name, ServiceName},
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    publish::{PortState, port_states},
};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::Lead;

use super::{
    Answer, Read, Shared, change, check_level, list, quotas::namespace, scope::Scope, show::word,
};
use crate::idempotency::Key;

pub(super) fn ports(base: &KnowledgeBase, service: &ServiceName) -> Vec<PublishedPort> {
    let shown = |state: PortState<'_>| PublishedPort {
        protocol: word(state.port.protocol),
        port: state.port.port,
        vip_port: state.port.vip_port,
        cluster: state.cluster.to_string(),
        addresses: state.addresses.into_iter().collect(),
        errors: state.errors,
    };
    port_states(base, service).into_iter().map(shown).collect()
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
pub(super) async fn allow_publishing(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(
        &lead,
        &key.request(b""),
        Command::AllowPublishing { namespace },
    )
    .await
}

/// Closes the published ports of a namespace, and refuses new ones.
#[utoipa::path(delete, path = "/v1/publishers/{namespace}", params(("namespace" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn deny_publishing(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let namespace = checked(&lead, &name)?;
    change(
        &lead,
        &key.request(b""),
        Command::DenyPublishing { namespace },
    )
    .await
}

fn checked(lead: &Lead, name: &str) -> Result<Name, Refusal> {
    check_level(lead, "published ports", Feature::PublishedPorts.level())?;
    namespace(name)
}
