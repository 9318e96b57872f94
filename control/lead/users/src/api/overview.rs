//! The route that shows the mesh at a glance.

use std::{collections::BTreeSet, str::FromStr};

use axum::{Json, extract::State};
use control_api::http::{
    ClusterHealth, ClusterPath, ClusterSummary, Overview, OverviewQuery, PageQuery, ReadQuery,
    SearchQuery, TierSummary,
};
use control_model::{goal::Tier, name::Name, report::PathState};
use control_planner::health::Readiness;
use control_state::{base::KnowledgeBase, clusters::Cluster, query::offline};
use weft_explain::select::Selector;
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Freshness, Params, Read, Users, count,
    measured::from_leader,
    page::{Page, optional_name},
    params,
    scope::Scope,
    show,
};
use crate::show::paths::are_between_nats;

const DEFAULT_PER_TIER: u32 = 6;
const MAX_PER_TIER: u32 = 100;

/// The mesh's totals, a page of each tier's clusters, and the paths among those.
///
/// `limit` is per tier: 6 by default, at most 100. `q` matches a name, a region or a label as `key=value`.
#[utoipa::path(get, path = "/v1/overview", params(ReadQuery, SearchQuery, PageQuery, OverviewQuery),
    responses((status = 200, body = Overview)))]
pub(super) async fn overview(
    State(Users {
        lead, readiness, ..
    }): State<Users>,
    scope: Scope,
    page: Page,
    query: Params<OverviewQuery>,
    read: Read,
) -> Answer<Overview> {
    let page = page.limited(DEFAULT_PER_TIER, MAX_PER_TIER)?;
    let query = params(query)?;
    let selected = optional_name("cluster", query.cluster.as_deref())?;
    let labels = query.selector.unwrap_or_default();
    let selector =
        Selector::from_str(&labels).map_err(|error| Refusal::field("selector", &labels, error))?;
    let fresh = Freshness::of(&lead, params(read)?).await?;
    let leader = lead.leader().map(|(_, member)| member.name);
    let (mut overview, names, paths) = lead.read_much(|base| {
        let counts = readiness.current(base);
        let visible = counts
            .iter()
            .filter(|(name, _)| scope.sees(&name.namespace));
        let sum = Readiness::sum(visible.clone().map(|(_, it)| *it));
        let moving = base
            .bindings()
            .migrations()
            .iter()
            .filter(|(slot, it)| it.state.is_running() && scope.sees(&slot.service.namespace));
        let tiers = [Tier::Cloud, Tier::Fog, Tier::Edge]
            .map(|it| tier(base, it, &page, &selector, selected.as_ref()));
        let (tiers, listed): (Vec<_>, Vec<_>) = tiers.into_iter().unzip();
        let listed = listed.concat();
        let overview = Overview {
            mesh: base
                .meta()
                .mesh()
                .map(|it| it.name.clone())
                .unwrap_or_default(),
            lead: lead.name.clone(),
            leader,
            applications: count(visible.count()),
            services: sum.services,
            instances: sum.wanted,
            ready: sum.ready + sum.completed,
            moving: count(moving.count()),
            tiers,
            clusters: listed.iter().filter_map(|it| summary(base, it)).collect(),
            paths: Vec::new(),
            warnings: Vec::new(),
            stale: fresh.stale,
            age_ms: fresh.age_ms,
        };
        let names: BTreeSet<_> = listed.into_iter().cloned().collect();
        let paths = paths(base, &names);
        (overview, names, paths)
    });
    let traffic = from_leader(fresh, lead.traffic(&names), &mut overview.warnings).await;
    for ([a, b], mut path) in paths {
        path.bytes_s = traffic.get(&a, &b).copied();
        overview.paths.push(path);
    }
    Ok(Json(overview))
}

/// A tier's counts and its page.
fn tier<'a>(
    base: &'a KnowledgeBase,
    tier: Tier,
    page: &Page,
    selector: &Selector,
    selected: Option<&Name>,
) -> (TierSummary, Vec<&'a Name>) {
    let mut all = Vec::from_iter(
        base.clusters()
            .iter()
            .filter(|(_, it)| it.facts.tier == tier),
    );
    let is_offline = |name: &Name| offline::site_since_ms(base, name).is_some();
    all.sort_by_cached_key(|(name, _)| (!base.clusters().is_lost(name), is_offline(name)));
    let silent = all.partition_point(|(name, _)| base.clusters().is_lost(name));
    let lost = all[..silent].partition_point(|(name, _)| !is_offline(name));
    let matching = all
        .iter()
        .filter(|(name, it)| selector.matches(&it.facts.labels) && matches(page, name, it));
    let matching: Vec<_> = matching.map(|(name, _)| *name).collect();
    let summary = TierSummary {
        tier,
        clusters: count(all.len()),
        lost: count(lost),
        offline: count(silent - lost),
        matching: count(matching.len()),
    };
    let names = all.iter().map(|(name, _)| *name);
    let listed = names.filter(|it| selected == Some(*it) || page.of(&matching).contains(it));
    (summary, listed.collect())
}

fn matches(page: &Page, name: &Name, cluster: &Cluster) -> bool {
    let mut labels = cluster.facts.labels.iter();
    page.matches(name)
        || page.matches(&cluster.facts.region)
        || labels.any(|(key, value)| page.matches(format_args!("{key}={value}")))
}

pub(super) fn summary(base: &KnowledgeBase, name: &Name) -> Option<ClusterSummary> {
    let (cluster, requested) = (base.clusters().get(name)?, base.requested_in(name));
    let ready = || cluster.nodes.values().filter(|it| show::is_ready(it));
    let offline_since_ms = offline::site_since_ms(base, name);
    Some(ClusterSummary {
        name: name.to_string(),
        tier: cluster.facts.tier,
        region: cluster.facts.region.clone(),
        labels: cluster.facts.labels.clone(),
        state: match cluster.drained_since_ms.or(cluster.leaving_since_ms) {
            _ if offline_since_ms.is_some() => ClusterHealth::Offline,
            _ if base.clusters().is_lost(name) => ClusterHealth::Lost,
            Some(_) => ClusterHealth::Drained,
            None => ClusterHealth::Ready,
        },
        offline_since_ms,
        nodes: count(cluster.nodes.len()),
        ready_nodes: count(ready().count()),
        instances: base.bound_to(name),
        cpu_milli: ready()
            .map(|it| it.report.cpu_milli)
            .fold(0, u64::saturating_add),
        cpu_requested_milli: requested.cpu_milli,
        memory_bytes: ready()
            .map(|it| it.report.memory_bytes)
            .fold(0, u64::saturating_add),
        memory_requested_bytes: requested.memory,
        gpus: ready().map(|it| u64::from(it.report.gpus)).sum(),
        cpu_price_ueur_h: cluster.facts.cpu_price_ueur_h,
        carbon_g_kwh: cluster.facts.carbon_g_kwh,
    })
}

/// The paths among some clusters, without their traffic. The last reports about a lost cluster prove nothing.
fn paths(base: &KnowledgeBase, clusters: &BTreeSet<Name>) -> Vec<([Name; 2], ClusterPath)> {
    let live = Vec::from_iter(clusters.iter().filter(|it| !base.clusters().is_lost(it)));
    let mut paths = Vec::new();
    for (at, &a) in live.iter().enumerate() {
        for &b in &live[at + 1..] {
            let rtt_us = base.rtt_between(a, b);
            let (state, cause) = match (
                base.clusters().paths().unreachable.get(a, b),
                base.clusters().paths().relayed.get(a, b),
            ) {
                (Some(broken), _) => (PathState::Unreachable, Some(broken.cause)),
                (None, Some(cause)) => (PathState::Relayed, Some(*cause)),
                (None, None) if rtt_us.is_some() => (PathState::Direct, None),
                (None, None) => continue,
            };
            let is_between_nats = state == PathState::Relayed && are_between_nats(base, a, b);
            let path = ClusterPath {
                clusters: [a, b].map(ToString::to_string),
                state,
                rtt_us: rtt_us.filter(|_| state != PathState::Unreachable),
                bytes_s: None,
                is_between_nats,
                reason: cause.map(|it| it.reason().to_owned()),
            };
            paths.push(([a.clone(), b.clone()], path));
        }
    }
    paths
}
