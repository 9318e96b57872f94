//! Routes that show the mesh as it is.

use axum::{Json, extract::State};
use control_api::http::{Application, Binding, List, Node, ReadQuery, Service, Status};

use super::{Answer, Read, Shared, list, show};

/// The applications.
#[utoipa::path(get, path = "/v1/applications", params(ReadQuery),
    responses((status = 200, body = List<Application>)))]
pub(super) async fn applications(State(lead): Shared, query: Read) -> Answer<List<Application>> {
    list(&lead, query, show::applications).await
}

/// The services, with their semantic service IPs.
#[utoipa::path(get, path = "/v1/services", params(ReadQuery),
    responses((status = 200, body = List<Service>)))]
pub(super) async fn services(State(lead): Shared, query: Read) -> Answer<List<Service>> {
    list(&lead, query, show::services).await
}

/// The bindings of all slots.
#[utoipa::path(get, path = "/v1/bindings", params(ReadQuery),
    responses((status = 200, body = List<Binding>)))]
pub(super) async fn bindings(State(lead): Shared, query: Read) -> Answer<List<Binding>> {
    list(&lead, query, show::bindings).await
}

/// The nodes of all clusters.
#[utoipa::path(get, path = "/v1/nodes", params(ReadQuery),
    responses((status = 200, body = List<Node>)))]
pub(super) async fn nodes(State(lead): Shared, query: Read) -> Answer<List<Node>> {
    list(&lead, query, show::nodes).await
}

/// The status of this lead and its Raft group; never waits for a leader.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = Status)))]
pub(super) async fn status(State(lead): Shared) -> Json<Status> {
    Json(show::status(&lead).await)
}
