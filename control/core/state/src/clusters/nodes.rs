//! The drains of nodes.

use std::collections::BTreeMap;

use control_model::{
    host::{NodeOrder, NodePath},
    name::{Atom, Name},
};
use serde::{Deserialize, Serialize};

use super::{Clusters, cluster::Node};
use crate::{
    bindings::Binding,
    marks::{ObjectKey, Spreading},
};

/// The state of a node that gets no new instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    /// Log time at which draining began.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
}

/// The progress of a node's removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Removal {
    /// Its last instances are being stopped.
    Stopping,
    /// Its certificates are revoked, and its agent is to forget it.
    Revoked,
}

impl NodeDrain {
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.removal == Some(Removal::Revoked)
    }
}

impl Clusters {
    /// `None` for a node that is in use.
    #[must_use]
    pub fn node_drain(&self, cluster: &Name, node: &str) -> Option<&NodeDrain> {
        self.clusters.get(cluster)?.drained_nodes.get(node)
    }

    #[must_use]
    pub fn is_on_drained_node(&self, binding: &Binding) -> bool {
        self.node_drain(&binding.cluster, &binding.node).is_some()
    }

    /// The orders for a cluster's agent, by node.
    #[must_use]
    pub fn node_orders(&self, cluster: &Name) -> BTreeMap<String, NodeOrder> {
        let drains = self.clusters.get(cluster).into_iter();
        let drains = drains.flat_map(|it| &it.drained_nodes);
        let order = |drain: &NodeDrain| match drain.is_revoked() {
            true => NodeOrder::Remove,
            false => NodeOrder::Drain,
        };
        let orders = drains.map(|(node, drain)| (node.to_string(), order(drain)));
        orders.collect()
    }

    pub(crate) fn set_node_drain(&mut self, path: &NodePath, drain: Option<NodeDrain>) {
        let Some(cluster) = self.clusters.get_mut(&path.cluster) else {
            return;
        };
        match drain {
            Some(drain) => cluster.drained_nodes.insert(path.node.clone(), drain),
            None => cluster.drained_nodes.remove(&path.node),
        };
        self.marks.touch_cluster(&path.cluster);
        self.marks.touch_standing(&path.cluster);
        self.marks.touch_facts();
        self.marks.mark(ObjectKey::Cluster(path.cluster.clone()));
        self.marks.spread(Spreading::State(path.cluster.clone()));
    }

    /// Marks the tables of a cluster's nodes dirty after its workers, or their number of siblings, changed.
    pub(super) fn touch_siblings(&mut self, cluster: &Name) {
        for node in self
            .clusters
            .get(cluster)
            .into_iter()
            .flat_map(|it| it.nodes.keys())
        {
            self.marks.touch_node(cluster, node);
        }
        self.marks.touch_tables();
    }
}

/// The node that stands for its cluster: the first that is ready.
pub(crate) fn landmark(nodes: &BTreeMap<Atom, Node>) -> Option<&Atom> {
    let ready = |(name, node): (_, &Node)| node.report.ready.then_some(name);
    nodes.iter().find_map(ready)
}
