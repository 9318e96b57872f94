//! Converts the paths between nodes to the control API's types.

use std::{collections::BTreeMap, net::IpAddr};

use control_api::{
    http::{NodePath, PathBreak, PathSummary, RelayedPair},
    rollout::NAMED,
};
use control_model::{
    goal::Tier,
    name::{Name, ServiceName},
    paths::{is_behind_nat, is_public},
    report::{NodeReport, PathCause, PathState},
};
use control_state::{
    base::KnowledgeBase,
    clusters::{Node, NodeRef},
    paths::{PathCensus, link_paths},
    query::offline,
};

/// The reason and the way out for a peer that is down.
const PEER_DOWN: (&str, &str) = (
    "the peer is not ready, or its cluster is lost",
    "check that its machine and its NetManager run, and that its agent reaches the leads",
);

/// True if a node's path to a peer is relayed only because both are behind NATs.
///
/// A cloud's machines have private addresses too, but their ports can be opened. A site that blocks UDP altogether
/// still shows, by its paths to them and to public addresses.
fn is_between_nats(base: &KnowledgeBase, cluster: &Name, node: &Node, peer: NodeRef<'_>) -> bool {
    let is_site = |name: &Name| {
        let cluster = base.clusters().get(name);
        cluster.is_some_and(|it| it.facts.tier != Tier::Cloud)
    };
    is_left_to_relay(&node.report, peer.node.number, &peer.node.report.underlay)
        && cluster != peer.cluster
        && is_site(cluster)
        && is_site(peer.cluster)
}

/// True if no datagram arrives, and neither end has an address that the other could dial.
fn is_left_to_relay(report: &NodeReport, peer: u32, addresses: &[IpAddr]) -> bool {
    let ends = [&report.underlay[..], addresses];
    // IPv6 has no NAT, so it helps only if both ends have it.
    let has_ipv6 = |end: &&[IpAddr]| end.iter().any(|it| it.is_ipv6() && is_public(it));
    report
        .paths
        .get(&peer)
        .is_some_and(|it| it.cause == PathCause::UdpBlocked)
        && report
            .flaws
            .get(&peer)
            .is_none_or(|it| !it.is_lossy && !it.is_narrow)
        && ends.into_iter().all(is_behind_nat)
        && !ends.iter().all(has_ipv6)
}

/// True if all the indirect paths from one cluster to another are between NATs, and there is one.
pub(crate) fn are_between_nats(base: &KnowledgeBase, from: &Name, to: &Name) -> bool {
    let nodes = base
        .clusters()
        .get(from)
        .into_iter()
        .flat_map(|it| it.nodes.values());
    let verdicts = nodes.flat_map(|node| {
        let peers = node
            .report
            .paths
            .keys()
            .filter_map(|it| base.node_by_number(*it));
        let peers = peers.filter(|it| it.cluster == to);
        peers.map(move |peer| is_between_nats(base, from, node, peer))
    });
    verdicts.min() == Some(true)
}

/// True if all of a node's paths are direct, free of queues and as wide as its tunnel.
pub(super) fn are_plain(node: &Node) -> bool {
    let report = &node.report;
    report.paths.is_empty()
        && report.flaws.is_empty()
        && report.path_mtu.values().all(|it| *it >= report.tunnel_mtu)
}

pub(super) fn slowest(node: &Node) -> Option<u32> {
    let slowest = node.report.rtt_us.iter().max_by_key(|it| it.1);
    slowest.map(|it| *it.0)
}

/// A node's own report of each peer, by name. The last report of a node that is not ready proves nothing, and an offline site needs no path.
pub(super) fn of_node(
    base: &KnowledgeBase,
    cluster: &Name,
    node: &Node,
    peers: &[u32],
) -> Vec<NodePath> {
    let report = &node.report;
    if !report.ready {
        return Vec::new();
    }
    let path = |number: u32| {
        let (peer, state) = (base.node_by_number(number)?, report.path_state(number)?);
        let path = report.paths.get(&number);
        let cause = path.map(|it| it.cause);
        let is_peer_down = state == PathState::Unreachable && !peer.is_ready();
        if is_peer_down && offline::site_since_ms(base, peer.cluster).is_some() {
            return None;
        }
        let words = match is_peer_down {
            true => Some(PEER_DOWN),
            false => report.explain_path(number),
        };
        Some(NodePath {
            peer: peer.to_string(),
            state,
            cause,
            reason: words.map(|(reason, _)| reason.to_owned()),
            remedy: words.map(|(_, remedy)| remedy.to_owned()),
            relay: path.map(|it| it.relay.clone()).filter(|it| !it.is_empty()),
            rtt_us: report.rtt_us.get(&number).copied(),
            queue_ms: report
                .flaws
                .get(&number)
                .map(|it| it.queue_ms)
                .filter(|it| *it > 0),
            mtu: report.path_mtu.get(&number).copied(),
            is_peer_down,
            is_between_nats: is_between_nats(base, cluster, node, peer),
        })
    };
    let mut paths: Vec<NodePath> = peers.iter().copied().filter_map(path).collect();
    paths.sort_by(|a, b| a.peer.cmp(&b.peer));
    paths
}

pub(crate) fn summary(base: &KnowledgeBase) -> PathSummary {
    let census = PathCensus::of(base);
    let groups = census.indirect.iter();
    let broken = groups.filter(|(_, _, (counts, _))| counts.unreachable > 0);
    let mut broken = Vec::from_iter(broken);
    if broken.len() > NAMED {
        let mut causes = BTreeMap::<_, usize>::new();
        for (_, _, (_, pair)) in &broken {
            *causes.entry(pair.cause).or_default() += 1;
        }
        broken.sort_by_key(|(_, _, (_, pair))| causes[&pair.cause]);
    }
    let breaks = broken
        .into_iter()
        .take(NAMED)
        .map(|(a, b, (counts, pair))| PathBreak {
            clusters: [a, b].map(ToString::to_string),
            pairs: counts.unreachable,
            is_total: base.clusters().paths().is_broken(a, b),
            nodes: [pair.reporter, pair.peer].map(|it| it.to_string()),
            reason: pair.cause.reason().to_owned(),
            remedy: pair.cause.remedy().to_owned(),
        });
    let mut relayed_examples: Vec<RelayedPair> = Vec::new();
    for (_, _, (_, pair)) in census.indirect.iter() {
        let words = pair
            .reporter
            .node
            .report
            .explain_path(pair.peer.node.number);
        let (reason, remedy) = words.unwrap_or((pair.cause.reason(), pair.cause.remedy()));
        if !pair.is_unreachable()
            && !is_between_nats(base, pair.reporter.cluster, pair.reporter.node, pair.peer)
            && relayed_examples.iter().all(|it| it.reason != reason)
        {
            relayed_examples.push(RelayedPair {
                nodes: [pair.reporter, pair.peer].map(|it| it.to_string()),
                reason: reason.to_owned(),
                remedy: remedy.to_owned(),
            });
        }
    }
    PathSummary {
        direct: census.all.direct,
        relayed: census.all.relayed,
        unreachable: census.all.unreachable,
        breaks: breaks.collect(),
        relayed_examples,
    }
}

/// One note for each link of a service whose ready instances do not reach their callee.
pub(super) fn broken_links(base: &KnowledgeBase, service: &ServiceName) -> Vec<String> {
    let links = link_paths(base, service).into_iter();
    let broken = links.filter(|it| it.pair.is_unreachable());
    broken.map(|it| format!("{service}: {it}")).collect()
}

#[cfg(test)]
mod tests {
    use control_model::report::PeerPath;

    use super::*;

    #[test]
    fn a_relay_is_expected_only_if_neither_end_can_be_dialled() {
        let addresses =
            |text: &str| Vec::from_iter(text.split_whitespace().map(|it| it.parse().unwrap()));
        let mut report = NodeReport::default();
        report
            .paths
            .insert(2, PeerPath::broken(PathCause::UdpBlocked));
        for (own, peer, is_expected) in [
            ("192.168.1.2", "100.128.0.1", false),
            ("192.168.1.2 203.0.113.7", "10.0.0.2", false),
            ("192.168.1.2", "", false),
            ("192.168.1.2 2001:db8::1", "10.0.0.2 2001:db8::2", false),
            ("192.168.1.2 2001:db8::1", "10.0.0.2 fd00::2", true),
            ("192.168.1.2", "100.127.0.1", true),
        ] {
            report.underlay = addresses(own);
            assert_eq!(
                is_left_to_relay(&report, 2, &addresses(peer)),
                is_expected,
                "{own} to {peer}"
            );
        }
        report.flaws.entry(2).or_default().is_lossy = true;
        assert!(!is_left_to_relay(&report, 2, &addresses("10.0.0.2")));
        report.flaws.clear();
        report.paths.insert(2, PeerPath::broken(PathCause::NoRelay));
        assert!(!is_left_to_relay(&report, 2, &addresses("10.0.0.2")));
    }
}
