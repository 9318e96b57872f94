//! Running totals of the capacity reserved on each node.

use std::collections::BTreeMap;

use control_model::{
    name::{Atom, Name},
    placement::Load,
};

use crate::marks::NodeKey;

/// Keyed by cluster and node. The empty name holds bindings that have no node yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReservedCapacity(BTreeMap<Name, BTreeMap<Atom, Sum>>);

/// Never saturates, so that subtraction undoes addition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sum {
    cpu_milli: u128,
    disk: u128,
    gpus: u128,
    memory: u128,
}

impl From<Load> for Sum {
    fn from(load: Load) -> Self {
        Self {
            cpu_milli: load.cpu_milli.into(),
            disk: load.disk.into(),
            gpus: load.gpus.into(),
            memory: load.memory.into(),
        }
    }
}

impl From<Sum> for Load {
    fn from(sum: Sum) -> Self {
        let fitting = |value: u128| u64::try_from(value).unwrap_or(u64::MAX);
        Self {
            cpu_milli: fitting(sum.cpu_milli),
            disk: fitting(sum.disk),
            gpus: fitting(sum.gpus),
            memory: fitting(sum.memory),
        }
    }
}

impl ReservedCapacity {
    pub(super) fn add(&mut self, (cluster, node): &NodeKey, load: Load) {
        if load == Load::default() {
            return;
        }
        let nodes = self.0.entry(cluster.clone()).or_default();
        let sum = nodes.entry(node.clone()).or_default();
        let more = Sum::from(load);
        sum.cpu_milli += more.cpu_milli;
        sum.disk += more.disk;
        sum.gpus += more.gpus;
        sum.memory += more.memory;
    }

    pub(super) fn take(&mut self, (cluster, node): &NodeKey, load: Load) {
        let Some(nodes) = self.0.get_mut(cluster) else {
            return;
        };
        if let Some(sum) = nodes.get_mut(node) {
            let less = Sum::from(load);
            sum.cpu_milli -= less.cpu_milli;
            sum.disk -= less.disk;
            sum.gpus -= less.gpus;
            sum.memory -= less.memory;
            if *sum == Sum::default() {
                nodes.remove(node);
            }
        }
        if nodes.is_empty() {
            self.0.remove(cluster);
        }
    }

    pub(super) fn within(&self, cluster: &Name) -> impl Iterator<Item = (&str, Load)> {
        let nodes = self.0.get(cluster).into_iter().flatten();
        nodes.map(|(node, sum)| (node.as_str(), Load::from(*sum)))
    }
}
