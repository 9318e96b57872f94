//! The properties by which clusters are found.

use control_model::{
    goal::{Tier, fleet::stable_hash},
    host::ClusterKind,
};

use super::{Cluster, ClusterState};
use crate::tagged::Tagged;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterTag {
    Lost,
    /// The log time of its loss.
    LostAt(u64),
    /// It is lost, and the outage counts against it.
    Unexcused,
    /// It is no edge cluster.
    Central,
    Kubernetes,
    NodePools,
    Uplink,
    AbsentNode,
    DrainedNode,
    ReplacedInstance,
    /// The hash of a label.
    Label(u64),
    /// The hash of a node's public key.
    Key(u64),
    /// A node's number.
    Node(u32),
    /// A node's IPv4 block.
    Block(u32),
    /// The number of a peer to which one of its nodes has no direct path.
    Misses(u32),
}

impl ClusterTag {
    #[must_use]
    pub fn label(key: &str, value: &str) -> Self {
        Self::Label(stable_hash(key).rotate_left(1) ^ stable_hash(value))
    }

    #[must_use]
    pub fn key(public_key: &str) -> Self {
        Self::Key(stable_hash(public_key))
    }
}

impl Tagged for Cluster {
    type Tag = ClusterTag;

    fn tags(&self) -> Vec<ClusterTag> {
        let (facts, is_kubernetes) = (&self.facts, self.kind == Some(ClusterKind::Kubernetes));
        let flags = [
            (ClusterTag::Lost, self.state != ClusterState::Ready),
            (ClusterTag::Central, facts.tier != Tier::Edge),
            (ClusterTag::Kubernetes, is_kubernetes),
            (ClusterTag::NodePools, !facts.node_pools.is_empty()),
            (ClusterTag::Uplink, facts.uplink_bps.is_some()),
            (ClusterTag::DrainedNode, !self.drained_nodes.is_empty()),
            (ClusterTag::ReplacedInstance, !self.replaced.is_empty()),
        ];
        let mut tags = Vec::from_iter(flags.into_iter().filter(|it| it.1).map(|it| it.0));
        tags.extend(facts.labels.iter().map(|it| ClusterTag::label(it.0, it.1)));
        if let ClusterState::Lost { since_ms } = self.state {
            tags.push(ClusterTag::LostAt(since_ms));
            tags.extend((!self.downtime.is_excused).then_some(ClusterTag::Unexcused));
        }
        for node in self.nodes.values() {
            let key = ClusterTag::key(&node.report.public_key);
            tags.extend([ClusterTag::Node(node.number), key]);
            tags.extend(node.absent_since_ms.map(|_| ClusterTag::AbsentNode));
            tags.extend(node.blocks4.keys().copied().map(ClusterTag::Block));
            tags.extend(node.report.paths.keys().copied().map(ClusterTag::Misses));
        }
        tags
    }
}
