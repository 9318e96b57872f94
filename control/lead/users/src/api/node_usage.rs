//! The route that shows what the instances on each node request and use.

use axum::{Json, extract::State};
use control_api::http::{List, NodeUsage, PageQuery, ReadQuery, SearchQuery};
use control_model::host::NodePath;
use control_state::{base::KnowledgeBase, clusters::Node};
use weft_lead_leader::Live;

use super::{
    Answer, Freshness, Read, Shared, count, measured::from_leader, operators::OperatorItem,
    page::Page, params, scope::Scope, show,
};

const DEFAULT_NODES: u32 = 50;
const MAX_NODES: u32 = 200;
const MAX_SLOTS: usize = 100;

/// A page of nodes with the requests and the use of their instances. Those that are down or short of a resource come first.
///
/// `limit` is 50 by default and at most 200. `q` matches `cluster/node`.
#[utoipa::path(get, path = "/v1/node-usage", params(ReadQuery, SearchQuery, PageQuery), responses((status = 200, body = List<NodeUsage>)))]
pub(super) async fn node_usage(
    State(lead): Shared,
    scope: Scope,
    page: Page,
    query: Read,
) -> Answer<List<NodeUsage>> {
    let page = page.limited(DEFAULT_NODES, MAX_NODES)?;
    let (fresh, mut warnings) = (Freshness::of(&lead, params(query)?).await?, Vec::new());
    let live = from_leader(fresh, lead.live(None), &mut warnings).await;
    Ok(Json(lead.replica.read(|base| {
        let all = base.clusters().iter().flat_map(|(cluster, it)| {
            it.nodes.iter().map(|(node, it)| {
                (
                    NodePath {
                        cluster: cluster.clone(),
                        node: node.clone(),
                    },
                    it,
                )
            })
        });
        let mut matches: Vec<_> = all
            .filter(|(path, _)| scope.sees_cluster(path.cluster.as_str()) && page.matches(path))
            .collect();
        matches.sort_by_key(|(path, it)| {
            (
                show::is_ready(it) && !base.clusters().is_lost(&path.cluster),
                it.report.host.pressure.is_none(),
            )
        });
        let items = page
            .of(&matches)
            .iter()
            .map(|(path, it)| usage(base, &live, &scope, path, it));
        List {
            total: Some(count(matches.len())),
            warnings,
            ..fresh.list(base, items.collect())
        }
    })))
}

fn usage(
    base: &KnowledgeBase,
    live: &Live,
    scope: &Scope,
    path: &NodePath,
    node: &Node,
) -> NodeUsage {
    let mut node = show::node(base, &path.cluster, &path.node, node);
    node.paths.clear();
    node.rtt_us.clear();
    if scope.is_operator() {
        node.redact();
    }
    let mut bindings = base.bindings_on(path);
    bindings.retain(|(.., it)| !it.has_ended());
    let readings = || {
        bindings.iter().filter_map(|(slot, epoch, _)| {
            live.instances
                .get(&slot.service)?
                .iter()
                .find(|it| it.epoch == *epoch)
        })
    };
    let requests = || bindings.iter().map(|(.., it)| it.template.requests);
    let visible = bindings
        .iter()
        .filter(|(slot, ..)| scope.is_operator() || scope.sees(&slot.service.namespace));
    let idle = bindings.is_empty().then_some(0);
    NodeUsage {
        node,
        is_lost: base.clusters().is_lost(&path.cluster),
        instances: count(bindings.len()),
        slots: visible
            .take(MAX_SLOTS)
            .map(|(slot, ..)| slot.to_string())
            .collect(),
        cpu_requested_milli: requests()
            .map(|it| it.cpu.as_milli())
            .fold(0, u64::saturating_add),
        cpu_used_milli: readings()
            .filter_map(|it| it.cpu_milli)
            .reduce(u64::saturating_add)
            .or(idle),
        memory_requested_bytes: requests()
            .map(|it| it.memory.get())
            .fold(0, u64::saturating_add),
        memory_used_bytes: readings()
            .filter_map(|it| it.stats.as_ref()?.memory_bytes)
            .reduce(u64::saturating_add)
            .or(idle),
    }
}
