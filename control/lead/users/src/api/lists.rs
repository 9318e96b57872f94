//! Routes that show the mesh as it is.

use std::collections::BTreeSet;

use axum::{Json, extract::State};
use control_api::http::{
    Application, Binding, List, Node, NotableQuery, PageQuery, ReadQuery, SearchQuery, Service,
    Status, WorkloadQuery,
};
use control_model::name::{Name, ServiceName};
use control_planner::health::Readiness;
use control_state::base::KnowledgeBase;

use super::{
    Answer, Params, Read, Shared, Users, count, list,
    page::{Page, optional_name},
    params, read,
    scope::Scope,
    show,
};

/// The applications. If it filters or pages, a deployer gets those of its namespaces.
#[utoipa::path(get, path = "/v1/applications", params(ReadQuery, SearchQuery, WorkloadQuery, PageQuery),
    responses((status = 200, body = List<Application>)))]
pub(super) async fn applications(
    State(users): State<Users>,
    scope: Scope,
    page: Page,
    filter: Params<WorkloadQuery>,
    query: Read,
) -> Answer<List<Application>> {
    let filter = params(filter)?;
    if !page.is_requested() && filter == WorkloadQuery::default() {
        let all = list(&users.lead, query, show::applications).await?;
        return Ok(scope.confine(all, |it| &it.name));
    }
    let cluster = optional_name("cluster", filter.cluster.as_deref())?;
    let answer = read(&users.lead, query, |base, fresh| {
        let mut matches = Vec::from_iter(base.applications().applications());
        matches.retain(|(name, _)| scope.sees(&name.namespace) && page.matches(name));
        if let Some(cluster) = &cluster {
            let there: BTreeSet<_> = hosted(base, cluster).iter().map(ServiceName::app).collect();
            matches.retain(|(name, _)| there.contains(name));
        }
        if filter.unready == Some(true) {
            let counts = users.readiness.current(base);
            matches.retain(|(name, _)| counts.get(name).is_some_and(|it| it.lacks_instances()));
        }
        let items = page
            .of(&matches)
            .iter()
            .map(|(name, it)| show::application(base, name, it));
        List {
            total: Some(count(matches.len())),
            ..fresh.list(base, items.collect())
        }
    });
    answer.await
}

/// The services, with their semantic service IPs. If it filters or pages, a deployer gets those of its namespaces.
#[utoipa::path(get, path = "/v1/services", params(ReadQuery, SearchQuery, WorkloadQuery, PageQuery, NotableQuery),
    responses((status = 200, body = List<Service>)))]
pub(super) async fn services(
    State(users): State<Users>,
    scope: Scope,
    page: Page,
    (filter, notable): (Params<WorkloadQuery>, Params<NotableQuery>),
    query: Read,
) -> Answer<List<Service>> {
    let (filter, notable) = (params(filter)?, params(notable)?.notable);
    if !page.is_requested() && filter == WorkloadQuery::default() {
        let items = |base: &KnowledgeBase| match notable {
            true => notable_services(&users, base),
            false => show::services(base),
        };
        let all = list(&users.lead, query, items).await?;
        return Ok(scope.confine(all, |it| &it.name));
    }
    let cluster = optional_name("cluster", filter.cluster.as_deref())?;
    let answer = read(&users.lead, query, |base, fresh| {
        let mut matches = match &cluster {
            Some(cluster) => hosted(base, cluster)
                .iter()
                .filter_map(|it| base.applications().services().get_key_value(it))
                .collect(),
            None => Vec::from_iter(base.applications().services()),
        };
        matches.retain(|(name, _)| scope.sees(&name.namespace) && page.matches(name));
        if filter.unready == Some(true) {
            let counts = users.readiness.current(base);
            matches.retain(|(name, _)| {
                counts
                    .get(&name.app())
                    .is_some_and(|it| it.lacks_instances())
                    && Readiness::of(base, name).lacks_instances()
            });
        }
        let items = page
            .of(&matches)
            .iter()
            .map(|(name, it)| show::service(base, name, it));
        List {
            total: Some(count(matches.len())),
            ..fresh.list(base, items.collect())
        }
    });
    answer.await
}

/// The services that publish a port, whose application lacks instances, or whose replicas share a node.
pub(super) fn notable_services(users: &Users, base: &KnowledgeBase) -> Vec<Service> {
    let shares_node = |service: &ServiceName| {
        let (mut nodes, mut bindings) = (BTreeSet::new(), base.bindings().of_service(service));
        bindings.any(|it| !nodes.insert((&it.cluster, &it.node)))
    };
    let (counts, mut services) = (users.readiness.current(base), Vec::new());
    for (app, state) in base.applications().iter() {
        let is_waiting = counts.get(app).is_some_and(|it| it.lacks_instances());
        for (name, goal) in &state.spec.services {
            let name = app.service(name);
            if is_waiting || !goal.published.is_empty() || goal.replicas > 1 && shares_node(&name) {
                let known = base.applications().service(&name);
                services.extend(known.map(|it| show::service(base, &name, it)));
            }
        }
    }
    services
}

/// The services with instances or exported pods in a cluster.
fn hosted(base: &KnowledgeBase, cluster: &Name) -> BTreeSet<ServiceName> {
    let mut services = base.services_in(cluster);
    let exported = base.declared().exports.keys();
    let exported = exported.filter(|it| base.declared().pods(it).any(|(at, _)| at == cluster));
    services.extend(exported.cloned());
    services
}

/// The bindings of all slots. An operator gets those in its cluster, without reasons and images.
#[utoipa::path(get, path = "/v1/bindings", params(ReadQuery),
    responses((status = 200, body = List<Binding>)))]
pub(super) async fn bindings(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Binding>> {
    let all = list(&lead, query, show::bindings).await?;
    Ok(scope.narrow(scope.confine(all, |it| &it.slot)))
}

/// The nodes of all clusters. An operator gets those of its cluster, without their paths.
#[utoipa::path(get, path = "/v1/nodes", params(ReadQuery, NotableQuery),
    responses((status = 200, body = List<Node>)))]
pub(super) async fn nodes(
    State(lead): Shared,
    scope: Scope,
    filter: Params<NotableQuery>,
    query: Read,
) -> Answer<List<Node>> {
    let is_brief = params(filter)?.notable && lead.slowdown() > 1;
    Ok(scope.narrow(list(&lead, query, |base| show::nodes(base, is_brief)).await?))
}

/// The status of this lead and its Raft group; never waits for a leader.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = Status)))]
pub(super) async fn status(State(lead): Shared, scope: Scope) -> Json<Status> {
    let mut status = super::status::of(&lead).await;
    if scope.is_admin() {
        let now_ms = lead.log_now_ms();
        status.lost_history =
            (lead.replica).read(|base| super::lost_history::details(base, now_ms));
    }
    Json(status)
}
