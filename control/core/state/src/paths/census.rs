//! Counts the paths between all ready nodes.

use std::collections::BTreeMap;

use control_model::paths::ClusterPairs;

use crate::{
    base::KnowledgeBase,
    clusters::{NodePair, NodeRef},
};

/// Numbers of pairs of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PairCounts {
    pub direct: u32,
    pub relayed: u32,
    pub unreachable: u32,
}

impl PairCounts {
    fn add(&mut self, pair: Option<NodePair<'_>>) {
        let count = match pair {
            None => &mut self.direct,
            Some(pair) if pair.is_unreachable() => &mut self.unreachable,
            Some(_) => &mut self.relayed,
        };
        *count = count.saturating_add(1);
    }
}

/// Every pair of ready nodes whose path is known, counted once.
#[derive(Debug, Default)]
pub struct PathCensus<'a> {
    pub all: PairCounts,
    /// The pairs that are not direct, and the worst of them, by their clusters. Both may be the same cluster.
    pub indirect: ClusterPairs<(PairCounts, NodePair<'a>)>,
}

impl<'a> PathCensus<'a> {
    #[must_use]
    pub fn of(kb: &'a KnowledgeBase) -> Self {
        let mut census = Self::default();
        let ready = (kb.clusters.keys()).flat_map(|it| kb.clusters.ready_nodes(it));
        let ready = Vec::from_iter(ready);
        let numbered = BTreeMap::from_iter(ready.iter().map(|it| (it.node.number, *it)));
        for node in ready {
            let peers = node.node.report.peers();
            let peers = peers.filter_map(|number| numbered.get(&number).copied());
            // A pair that both nodes report counts at the smaller number.
            let counts_here = |peer: &NodeRef<'_>| {
                node.node.number < peer.node.number || peer.state_of(node).is_none()
            };
            for peer in peers.filter(counts_here) {
                census.add(NodePair::of(node, peer));
            }
        }
        census
    }

    fn add(&mut self, pair: Option<NodePair<'a>>) {
        self.all.add(pair);
        let Some(pair) = pair else {
            return;
        };
        let (a, b) = (pair.reporter.cluster, pair.peer.cluster);
        let known = self.indirect.get(a, b).copied();
        let (mut counts, worst) = known.unwrap_or((PairCounts::default(), pair));
        counts.add(Some(pair));
        self.indirect.set(a, b, Some((counts, worst.worse(pair))));
    }
}
