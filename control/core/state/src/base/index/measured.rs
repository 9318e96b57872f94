//! Round-trip times between clusters, out of what their nodes report.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::Peekable,
    sync::Arc,
};

use control_model::{feature::Feature, name::Name};

use crate::{base::KnowledgeBase, clusters::Extent, marks::NodeKey};

/// All times are microseconds.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterRtts {
    /// The node of each number.
    pub(super) owners: BTreeMap<u32, NodeKey>,
    /// The minimum from each cluster to each node.
    nodes: BTreeMap<Name, BTreeMap<u32, u32>>,
    /// The clusters that have measured to each number that no node has yet.
    unowned: BTreeSet<(u32, Name)>,
    pub(super) clusters: RoundTrips,
}

/// The minimum from each cluster to each cluster, itself included, microseconds. Clones share the rows, and a report
/// replaces only its cluster's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoundTrips {
    rows: BTreeMap<Name, Arc<BTreeMap<Name, u32>>>,
    /// True if the longer time of a pair's two ends counts, so that no cluster makes itself near.
    takes_longer: bool,
}

impl ClusterRtts {
    pub(super) fn of(kb: &KnowledgeBase) -> Self {
        let mut measured = Self::default();
        measured.clusters.takes_longer = kb.meta.supports(Feature::Sites);
        for (name, cluster) in kb.clusters.iter() {
            let nodes = cluster.nodes.iter();
            let owners = nodes.map(|(node, it)| (it.number, (name.clone(), node.clone())));
            measured.owners.extend(owners);
        }
        for name in kb.clusters.keys() {
            measured.look(kb, name);
        }
        measured
    }

    /// Registers a node's number. Others may have measured it already.
    pub(super) fn know(&mut self, kb: &KnowledgeBase, key: &NodeKey) {
        let (cluster, node) = key;
        let known = kb.clusters.get(cluster);
        let Some(node) = known.and_then(|known| known.nodes.get(node)) else {
            return;
        };
        if self.owners.insert(node.number, key.clone()).is_some() {
            return;
        }
        let waiting = (node.number, Name::least())..=(node.number, Name::reserved());
        for (_, from) in self.unowned.extract_if(waiting, |_| true) {
            if let Some(us) = self.nodes.get(&from).and_then(|it| it.get(&node.number)) {
                let row = self.clusters.rows.entry(from).or_default();
                note(Arc::make_mut(row), cluster, *us);
            }
        }
    }

    /// Rereads a cluster's measurements.
    pub(super) fn look(&mut self, kb: &KnowledgeBase, cluster: &Name) {
        let mut times: BTreeMap<u32, u32> = BTreeMap::new();
        let known = kb.clusters.get(cluster).into_iter();
        for node in known.flat_map(|known| known.nodes.values()) {
            for (peer, us) in &node.report.rtt_us {
                let least = times.entry(*peer).or_insert(*us);
                *least = (*least).min(*us);
            }
        }
        for peer in self.nodes.get(cluster).into_iter().flat_map(BTreeMap::keys) {
            self.unowned.remove(&(*peer, cluster.clone()));
        }
        let mut row = BTreeMap::new();
        for (peer, us) in &times {
            match self.owners.get(peer) {
                Some((owner, _)) => note(&mut row, owner, *us),
                None => _ = self.unowned.insert((*peer, cluster.clone())),
            }
        }
        put(&mut self.nodes, cluster, times);
        put(&mut self.clusters.rows, cluster, row);
    }
}

impl RoundTrips {
    fn of_both(&self, there: Option<u32>, back: Option<u32>) -> Option<u32> {
        let both = there.into_iter().chain(back);
        if self.takes_longer {
            both.max()
        } else {
            both.min()
        }
    }

    /// The times among the clusters of `extent`.
    pub(crate) fn within(&self, extent: &Extent) -> Self {
        let narrowed = |(from, row): (&Name, &Arc<BTreeMap<Name, u32>>)| {
            let times = || extent.of(row).into_iter().map(|it| (it.0.clone(), *it.1));
            match extent {
                Extent::Mesh => (from.clone(), row.clone()),
                Extent::Clusters(_) => (from.clone(), Arc::new(times().collect())),
            }
        };
        Self {
            rows: extent.of(&self.rows).into_iter().map(narrowed).collect(),
            takes_longer: self.takes_longer,
        }
    }

    pub(crate) fn between(&self, a: &Name, b: &Name) -> Option<u32> {
        let one_way = |from: &Name, to: &Name| self.rows.get(from)?.get(to).copied();
        self.of_both(one_way(a, b), one_way(b, a))
    }

    /// The times from one cluster to each of `sorted`. Nearly linear in the clusters.
    pub fn row(&self, from: &Name, sorted: &[&Name]) -> Vec<Option<u32>> {
        let own = self.rows.get(from).into_iter();
        let mut own = own.flat_map(|row| row.iter()).peekable();
        let mut rows = self.rows.iter().peekable();
        let mut times = Vec::with_capacity(sorted.len());
        for to in sorted {
            let there = seek(&mut own, to).copied();
            let needs_back = there.is_none() || self.takes_longer;
            let back = seek(&mut rows, to)
                .filter(|_| needs_back)
                .and_then(|it| it.get(from));
            times.push(self.of_both(there, back.copied()));
        }
        times
    }

    /// All of it, each pair under the smaller name.
    pub(crate) fn all(&self) -> BTreeMap<Name, BTreeMap<Name, u32>> {
        let mut all: BTreeMap<Name, BTreeMap<Name, u32>> = BTreeMap::new();
        for (from, row) in &self.rows {
            for (to, us) in row.iter() {
                let (a, b) = (from.min(to), from.max(to));
                match all.get_mut(a) {
                    Some(row) => match row.get_mut(b) {
                        Some(known) => {
                            *known = self.of_both(Some(*known), Some(*us)).unwrap_or(*us)
                        }
                        None => _ = row.insert(b.clone(), *us),
                    },
                    None => _ = all.insert(a.clone(), BTreeMap::from([(b.clone(), *us)])),
                }
            }
        }
        all
    }
}

/// Advances sorted entries to `name`, and returns its value.
fn seek<'a, V: 'a>(
    entries: &mut Peekable<impl Iterator<Item = (&'a Name, &'a V)>>,
    name: &Name,
) -> Option<&'a V> {
    while entries.next_if(|(it, _)| *it < name).is_some() {}
    entries
        .next_if(|(it, _)| *it == name)
        .map(|(_, value)| value)
}

/// Keeps the minimum.
fn note(row: &mut BTreeMap<Name, u32>, to: &Name, us: u32) {
    match row.get_mut(to) {
        Some(least) => *least = us.min(*least),
        None => _ = row.insert(to.clone(), us),
    }
}

fn put<K, R: From<BTreeMap<K, u32>>>(
    rows: &mut BTreeMap<Name, R>,
    name: &Name,
    row: BTreeMap<K, u32>,
) {
    if row.is_empty() {
        rows.remove(name);
    } else {
        rows.insert(name.clone(), row.into());
    }
}
