//! Deltas between a cluster's reports: thousands of instances stay the same while one becomes ready.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{InstanceReport, NodeReport, Report};
use crate::name::InstanceId;

/// The difference from the previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// New or changed nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, NodeReport>,
    /// Nodes that are not reported any more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone_nodes: Vec<String>,
    /// New or changed instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceReport>,
    /// Instances that are not reported any more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<InstanceId>,
}

impl Changes {
    /// The number of nodes and instances named.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len() + self.gone_nodes.len() + self.instances.len() + self.gone.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Report {
    /// The delta from `before`. Instances in `again` are included even if unchanged.
    #[must_use]
    pub fn since(&self, before: &Self, again: &BTreeSet<InstanceId>) -> Changes {
        let known = by_id(&before.instances);
        let now = by_id(&self.instances);
        let nodes = self.nodes.iter();
        let nodes = nodes.filter(|(name, node)| before.nodes.get(*name) != Some(node));
        let gone_nodes = before.nodes.keys();
        let instances = self.instances.iter();
        let instances =
            instances.filter(|it| known.get(&it.id) != Some(it) || again.contains(&it.id));
        let gone = known.keys().filter(|id| !now.contains_key(*id));
        Changes {
            nodes: nodes.map(|(name, it)| (name.clone(), it.clone())).collect(),
            gone_nodes: gone_nodes
                .filter(|name| !self.nodes.contains_key(*name))
                .cloned()
                .collect(),
            instances: instances.cloned().collect(),
            gone: gone.map(|id| (*id).clone()).collect(),
        }
    }

    /// Applies a delta. The order of instances is not preserved.
    pub fn take(&mut self, changes: Changes) {
        for name in &changes.gone_nodes {
            self.nodes.remove(name);
        }
        self.nodes.extend(changes.nodes);
        if changes.instances.is_empty() && changes.gone.is_empty() {
            return;
        }
        let instances = std::mem::take(&mut self.instances).into_iter();
        let mut all: BTreeMap<InstanceId, InstanceReport> =
            instances.map(|it| (it.id.clone(), it)).collect();
        for id in &changes.gone {
            all.remove(id);
        }
        let changed = changes.instances.into_iter();
        all.extend(changed.map(|it| (it.id.clone(), it)));
        self.instances = all.into_values().collect();
    }
}

fn by_id(instances: &[InstanceReport]) -> BTreeMap<&InstanceId, &InstanceReport> {
    instances.iter().map(|it| (&it.id, it)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::report::Phase;

    fn any_report() -> impl Strategy<Value = Report> {
        let nodes = prop::collection::btree_map("[a-c]", 0..3u64, 0..4);
        let phase = prop::sample::select(vec![Phase::Starting, Phase::Ready, Phase::Stopped]);
        let instances = prop::collection::btree_map((0..3u32, 1..3u64), phase, 0..6);
        (nodes, instances).prop_map(|(nodes, instances)| Report {
            nodes: nodes
                .into_iter()
                .map(|(name, cpu_milli)| (name, node(cpu_milli)))
                .collect(),
            instances: instances
                .into_iter()
                .map(|((instance, epoch), phase)| {
                    InstanceReport::new(
                        InstanceId {
                            service: "default/shop/front".to_owned(),
                            instance,
                            epoch,
                        },
                        "a",
                        phase,
                        "",
                    )
                })
                .collect(),
        })
    }

    fn node(cpu_milli: u64) -> NodeReport {
        NodeReport {
            cpu_milli,
            ..crate::fake_cluster::Node::default().report
        }
    }

    proptest! {
        #[test]
        fn a_report_and_what_changed_since_are_the_next_one(
            before in any_report(),
            after in any_report(),
        ) {
            let changes = after.since(&before, &BTreeSet::new());
            prop_assert_eq!(changes.is_empty(), before == after);
            let all = after.instances.iter().map(|it| it.id.clone()).collect();
            prop_assert_eq!(&after.since(&before, &all).instances, &after.instances);
            let mut taken = before.clone();
            taken.take(changes);
            prop_assert_eq!(taken, after);
        }
    }
}
