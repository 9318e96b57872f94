//! The paths that an application's links take between the nodes of its ready instances.

use std::{collections::BTreeMap, fmt};

use control_model::{
    feature::Feature,
    goal::Link,
    name::{ServiceName, Slot},
};

use crate::{
    base::KnowledgeBase,
    clusters::{LASTING_MS, NodePair, NodeRef},
    eligibility::Reach,
};

/// A link whose calls do not all go directly. It displays with the reason and the way out.
#[derive(Clone, Debug)]
pub struct LinkPath<'a> {
    pub link: &'a Link,
    /// The worst pair of nodes that its calls take.
    pub pair: NodePair<'a>,
    /// The caller's slots whose calls take a pair in the same state.
    pub callers: Vec<Slot>,
}

impl fmt::Display for LinkPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Link { from, to, .. } = self.link;
        write!(f, "link {from} -> {}: {}", to.service, self.pair)
    }
}

/// A ready node with ready instances of a service.
struct Host<'a> {
    node: NodeRef<'a>,
    /// Empty for the pods of an exported service.
    slots: Vec<Slot>,
    /// Log time at which the last of these slots became ready.
    ready_ms: u64,
}

/// The hosts of a service by node number.
fn hosts<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> BTreeMap<u32, Host<'a>> {
    let slots = kb.bindings.range(service.slots()).filter_map(|(slot, _)| {
        let (_, live) = kb
            .bindings
            .live(slot)
            .filter(|(_, it)| kb.clusters.is_ready(it))?;
        let node = kb.clusters.node(&live.cluster, &live.node)?;
        Some((node, Some(slot), live.phase_since_ms))
    });
    let pods = kb.declared.pods(service).filter(|(_, pod)| pod.is_ready);
    let pods =
        pods.filter_map(|(cluster, pod)| Some((kb.clusters.node(cluster, &pod.node)?, None, 0)));
    let mut hosts = BTreeMap::new();
    for (node, slot, ready_ms) in slots.chain(pods).filter(|(node, ..)| node.is_ready()) {
        let host = hosts.entry(node.node.number).or_insert(Host {
            node,
            slots: Vec::new(),
            ready_ms,
        });
        host.slots.extend(slot.cloned());
        host.ready_ms = host.ready_ms.max(ready_ms);
    }
    hosts
}

fn links_from<'a>(kb: &'a KnowledgeBase, caller: &ServiceName) -> Vec<&'a Link> {
    let state = kb.applications.get(&caller.app());
    let state = state.filter(|_| kb.meta.supports(Feature::Paths));
    let links = state.into_iter().flat_map(|it| &it.spec.links);
    links
        .filter(|link| link.from == caller.service && link.needs_path())
        .collect()
}

/// The links from `caller` that are relayed or unreachable. Behind `closest`, each caller's best replica counts;
/// behind any other policy, its worst.
#[must_use]
pub fn link_paths<'a>(kb: &'a KnowledgeBase, caller: &ServiceName) -> Vec<LinkPath<'a>> {
    let links = links_from(kb, caller);
    if links.is_empty() {
        return Vec::new();
    }
    let callers = hosts(kb, caller);
    let path = |link: &'a Link| {
        let callees = hosts(kb, &link.to);
        let reach = Reach::of_limit(kb, link);
        let taken = indirect_pairs(&callers, &callees).into_iter();
        let taken = taken.filter_map(|(number, pairs)| {
            let pair = match reach {
                Reach::Every => pairs.into_values().reduce(NodePair::worse),
                Reach::Nearest if pairs.len() < callees.len() => None,
                Reach::Nearest => pairs.into_values().min_by_key(NodePair::is_unreachable),
            };
            Some((&callers[&number], pair?))
        });
        let taken: Vec<_> = taken.collect();
        let pair = taken.iter().map(|(_, it)| *it).reduce(NodePair::worse)?;
        let alike = taken.iter();
        let alike = alike.filter(|(_, it)| it.is_unreachable() == pair.is_unreachable());
        Some(LinkPath {
            link,
            pair,
            callers: alike.flat_map(|(host, _)| host.slots.clone()).collect(),
        })
    };
    links.into_iter().filter_map(path).collect()
}

/// The pairs that are not direct, by the numbers of caller and callee. It reads only the reported faults, since both
/// ends may have a thousand nodes.
fn indirect_pairs<'a>(
    callers: &BTreeMap<u32, Host<'a>>,
    callees: &BTreeMap<u32, Host<'a>>,
) -> BTreeMap<u32, BTreeMap<u32, NodePair<'a>>> {
    let faults = |from: &BTreeMap<u32, Host<'a>>, to: &BTreeMap<u32, Host<'a>>| {
        let all = from.iter().flat_map(|(number, host)| {
            let peers = host.node.node.report.paths.keys();
            peers.map(move |peer| (*number, *peer))
        });
        let faults = all.filter(|(number, peer)| number != peer && to.contains_key(peer));
        faults.collect::<Vec<_>>()
    };
    let back = faults(callees, callers)
        .into_iter()
        .map(|(to, from)| (from, to));
    let mut pairs: BTreeMap<u32, BTreeMap<_, _>> = BTreeMap::new();
    for (from, to) in faults(callers, callees).into_iter().chain(back) {
        let pair = NodePair::of(callers[&from].node, callees[&to].node);
        pairs
            .entry(from)
            .or_default()
            .extend(pair.map(|it| (to, it)));
    }
    pairs
}

/// For each link from `caller` with a path that nobody has measured yet, a slot that takes it and a description.
///
/// An instance waits at most [`LASTING_MS`] for that, and not at all between nodes of 0.1.0, which report no MTU.
#[must_use]
pub fn unknown_links(kb: &KnowledgeBase, caller: &ServiceName, now_ms: u64) -> Vec<(Slot, String)> {
    let callers = hosts(kb, caller);
    let is_awaited = |from: &Host<'_>, to: &Host<'_>| {
        let (a, b) = (from.node, to.node);
        now_ms < from.ready_ms.max(to.ready_ms).saturating_add(LASTING_MS)
            && a.node.number != b.node.number
            && a.node.report.tunnel_mtu.max(b.node.report.tunnel_mtu) > 0
            && a.state_of(b).or(b.state_of(a)).is_none()
    };
    let unknown = |link: &Link| {
        let callees = hosts(kb, &link.to);
        let reach = Reach::of_limit(kb, link);
        callers.values().find_map(|from| {
            let is_served = |to: &Host<'_>| {
                let pair = NodePair::of(from.node, to.node);
                !is_awaited(from, to) && !pair.is_some_and(|it| it.is_unreachable())
            };
            if reach == Reach::Nearest && callees.values().any(is_served) {
                return None;
            }
            let to = callees.values().find(|to| is_awaited(from, to))?;
            let text = format!(
                "link {} -> {}: the path between {} and {} is not measured yet",
                link.from, link.to.service, from.node, to.node
            );
            Some((from.slots.first()?.clone(), text))
        })
    };
    let links = links_from(kb, caller).into_iter();
    links.filter_map(unknown).collect()
}
