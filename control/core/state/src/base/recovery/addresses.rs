//! Lets nodes keep the numbers and IPv4 blocks that the leads have forgotten. Their endpoints' addresses are made of those.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    name::{Atom, Name},
    report::{NodeAddresses, NodeReport},
};

use crate::base::{KnowledgeBase, Node};

/// The most blocks that one node keeps: 4,096 endpoints.
const MAX_BLOCKS: usize = 128;

impl KnowledgeBase {
    /// True if a node's own word on its addresses counts. One that was away during its cluster's first report has a new number.
    #[must_use]
    pub fn takes_addresses(&self, cluster: &Name, node: &str, own: &NodeAddresses) -> bool {
        let known = self.clusters.get(cluster).and_then(|it| it.nodes.get(node));
        self.is_unheard(cluster)
            || self.supports(Feature::Relearning)
                && self.log_time_ms < self.adopt_until_ms
                && known.is_none_or(|it| it.number != own.number)
    }

    /// Gives the nodes of a report the addresses that they use, unless another node has those.
    pub(in crate::base) fn keep_addresses(
        &mut self,
        cluster: &Name,
        nodes: &mut BTreeMap<Atom, Node>,
        reports: &BTreeMap<String, NodeReport>,
    ) {
        let mut taken: Option<BTreeSet<u32>> = None;
        for (name, report) in reports {
            let own = report.addresses.as_deref();
            let own = own.filter(|it| self.takes_addresses(cluster, name, it));
            let (Some(own), Some(node)) = (own, nodes.get_mut(name.as_str())) else {
                continue;
            };
            if own.number != node.number {
                let all = self.clusters.values().flat_map(|it| it.nodes.values());
                let taken = taken.get_or_insert_with(|| all.map(|it| it.number).collect());
                // The numbers of this report's new nodes lie above.
                let last = self.numbers.last_node.saturating_sub(reports.len() as u32);
                if !(1..=last).contains(&own.number) || !taken.insert(own.number) {
                    continue;
                }
                node.number = own.number;
                self.touch_everything();
            }
            let has_ipv4 = (self.clusters.get(cluster)).is_some_and(|it| it.without_ipv4.is_none());
            let mesh = self.mesh.as_ref().filter(|_| has_ipv4);
            let addresses = own.blocks4.iter().chain(&report.used4);
            let blocks = BTreeSet::from_iter(addresses.filter_map(|it| mesh?.block_of(*it)));
            for block in blocks.into_iter().take(MAX_BLOCKS) {
                if self.numbers.blocks4.claim(block) {
                    node.blocks4.insert(block, None);
                    self.touch_tables();
                }
            }
        }
    }

    pub(super) fn balance_all_blocks(&mut self) {
        let mut clusters = std::mem::take(&mut self.clusters);
        let with_ipv4 = clusters.values_mut().filter(|it| it.without_ipv4.is_none());
        for node in with_ipv4.flat_map(|it| it.nodes.values_mut()) {
            self.balance_blocks(node);
        }
        self.clusters = clusters;
    }
}
