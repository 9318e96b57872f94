//! The route of `weft events`.

use std::{cmp::Reverse, collections::BTreeSet};

use axum::{Json, extract::State};
use control_api::http::{
    EventQuery, List, MeshEvent, ObjectKind, ObjectRef, PageQuery, ReadQuery, SearchQuery,
};
use control_model::goal::fleet::member_name;
use control_model::name::Name;
use control_planner::events::{Event, FACTS_CHANGED, Kind};
use control_state::{base::KnowledgeBase, clusters::Cluster};
use weft_explain::fold::Folding;

use super::{Answer, Params, Read, Shared, count, list, page::Page, params, scope::Scope};

/// The last 2,000 events, newest first. One shows within about 15 s. A deployer sees its namespaces, and all clusters and nodes.
///
/// `q` matches the object, the reason or the message.
#[utoipa::path(get, path = "/v1/events", params(ReadQuery, EventQuery, SearchQuery, PageQuery), responses((status = 200, body = List<MeshEvent>)))]
pub(super) async fn events(
    State(lead): Shared,
    scope: Scope,
    page: Page,
    filter: Params<EventQuery>,
    query: Read,
) -> Answer<List<MeshEvent>> {
    let filter = params(filter)?;
    let Json(mut answer) = list(&lead, query, |_| Vec::new()).await?;
    let (log, now_ms) = (lead.events(), lead.clock.now_ms());
    let members = lead
        .replica
        .read(|base| members_of(base, filter.workload.as_deref()?));
    let is_of_member = |it: &Event| {
        let members = members.as_ref();
        members
            .zip(it.object.rsplit_once('/'))
            .is_some_and(|(all, (app, _))| all.contains(app))
    };
    let matches = log.events().filter(|(version, it)| {
        is_visible(&scope, it)
            && filter.after < Some(*version)
            && filter
                .workload
                .as_ref()
                .is_none_or(|name| is_within(it, name) || is_of_member(it))
            && filter
                .within_s
                .is_none_or(|limit| now_ms.saturating_sub(it.last_ms) / 1_000 < limit)
            && (it.is_warning || filter.warnings != Some(true))
            && page.matches(format_args!("{} {} {}", it.object, it.reason, it.message))
    });
    let mut matches: Vec<_> = matches.collect();
    matches.sort_by_key(|(version, it)| Reverse((it.last_ms, *version)));
    let mut matches = Vec::from_iter(matches.iter().map(|(version, it)| show(*version, it)));
    let folding = (filter.fold == Some(true)).then(|| lead.replica.read(folding));
    if let Some(folding) = folding.filter(|it| it.folds(matches.len())) {
        matches = folding.events(&matches);
    }
    answer.total = Some(count(matches.len()));
    answer.items = page.of(&matches).to_vec();
    Ok(Json(answer))
}

fn members_of(base: &KnowledgeBase, fleet: &str) -> Option<BTreeSet<String>> {
    let fleet = base.fleets().get(&fleet.parse().ok()?)?;
    Some(
        fleet
            .sites
            .keys()
            .map(|it| member_name(&fleet.goal.name, it).to_string())
            .collect(),
    )
}

/// Events have times of their own, so the clusters' losses are left out.
fn folding(base: &KnowledgeBase) -> Folding {
    let entry = |(name, it): (&Name, &Cluster)| (name.to_string(), (it.facts.tier, None));
    base.clusters().iter().map(entry).collect()
}

fn is_visible(scope: &Scope, event: &Event) -> bool {
    let namespace = event
        .object
        .split('/')
        .next()
        .and_then(|it| it.parse().ok());
    // An agent's facts name namespaces.
    let is_public = !scope.is_confined || event.reason != FACTS_CHANGED;
    matches!(event.kind, Kind::Cluster | Kind::Node) && is_public
        || event.kind != Kind::Cluster && namespace.is_some_and(|it| scope.sees(&it))
}

fn is_within(event: &Event, workload: &str) -> bool {
    let rest = event.object.strip_prefix(workload);
    matches!(event.kind, Kind::Service | Kind::Fleet)
        && rest.is_some_and(|it| it.is_empty() || it.starts_with(['/', '#']))
}

fn show(version: u64, event: &Event) -> MeshEvent {
    let kind = match event.kind {
        Kind::Cluster => ObjectKind::Cluster,
        Kind::Node => ObjectKind::Node,
        Kind::Service => ObjectKind::Service,
        Kind::Fleet => ObjectKind::Fleet,
        Kind::Other => ObjectKind::Other,
    };
    MeshEvent {
        version,
        object: ObjectRef {
            kind,
            name: event.object.clone(),
        },
        reason: event.reason.clone(),
        message: event.message.clone(),
        is_warning: event.is_warning,
        count: event.count,
        first_ms: event.first_ms,
        last_ms: event.last_ms,
        alike: None,
    }
}
