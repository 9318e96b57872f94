//! Selects each node's WireGuard peers. The relation is symmetric.
//!
//! A small mesh is fully connected, so round-trip times are known before any placement. A larger one connects nodes
//! that may exchange traffic, each node with its cluster's landmark, and landmarks with each other, which measure the round-trip
//! times between clusters: all of them, or only with the [anchors](crate::clusters::Anchors) where clusters are many.
//! Tables stay small, and a node that joins or leaves affects few others. Joined hosts are
//! also peers of their whole cluster, so that its agent can move instances among them while no lead answers.

use std::collections::BTreeSet;

use control_model::{
    goal::Grantee,
    name::{Name, ServiceName},
};

use super::{KnowledgeBase, index::Index};
use crate::{clusters::landmark, marks::NodeKey};

/// Up to this many nodes every node is every other's peer.
const FULL_MESH_NODES: usize = 64;

/// Whether all nodes are peers.
pub(super) fn is_full_mesh(kb: &KnowledgeBase) -> bool {
    kb.clusters.anchors().is_none() && kb.clusters.all_nodes().nth(FULL_MESH_NODES).is_none()
}

/// The peers of a node, itself not among them; some may be gone.
pub fn of(kb: &KnowledgeBase, index: &Index, place: &NodeKey) -> BTreeSet<NodeKey> {
    let mut peers = if is_full_mesh(kb) {
        all(kb)
    } else {
        let (cluster, node) = place;
        let mut peers = traffic(kb, index, cluster, index.on(cluster, node));
        peers.extend(measured(kb, place));
        peers.extend(siblings(kb, place));
        peers
    };
    peers.remove(place);
    peers
}

/// The peers of a cluster's nodes in other clusters; some may be gone.
pub(crate) fn of_cluster(kb: &KnowledgeBase, index: &Index, cluster: &Name) -> BTreeSet<NodeKey> {
    let mut peers = if is_full_mesh(kb) {
        all(kb)
    } else {
        let mut peers = traffic(kb, index, cluster, index.within(cluster).into_iter());
        let here = kb.clusters.get(cluster);
        if here.is_some_and(|it| landmark(&it.nodes).is_some()) {
            peers.extend(measured_landmarks(kb, cluster));
        }
        peers
    };
    peers.retain(|(other, _)| other != cluster);
    peers
}

/// The landmarks to which that of `cluster` measures.
pub(super) fn measured_landmarks(kb: &KnowledgeBase, cluster: &Name) -> Vec<NodeKey> {
    let of = |name: &Name| {
        Some((
            name.clone(),
            landmark(&kb.clusters.get(name)?.nodes)?.clone(),
        ))
    };
    match kb.clusters.anchors() {
        Some(anchors) if !anchors.clusters.contains(cluster) => {
            let others = anchors.clusters.iter();
            let others = others.chain(anchors.requested.partners(cluster));
            others.filter_map(of).collect()
        }
        _ => kb.clusters.keys().filter_map(of).collect(),
    }
}

pub(super) fn nodes_of(kb: &KnowledgeBase, cluster: &Name) -> impl Iterator<Item = NodeKey> {
    let nodes = kb.clusters.get(cluster).into_iter();
    let nodes = nodes.flat_map(|it| it.nodes.keys());
    nodes.map(|node| (cluster.clone(), node.clone()))
}

pub fn all(kb: &KnowledgeBase) -> BTreeSet<NodeKey> {
    kb.clusters
        .keys()
        .flat_map(|name| nodes_of(kb, name))
        .collect()
}

/// The nodes that exchange traffic with these services or with the cluster's hosts.
fn traffic<'a>(
    kb: &KnowledgeBase,
    index: &Index,
    cluster: &Name,
    services: impl Iterator<Item = &'a ServiceName>,
) -> BTreeSet<NodeKey> {
    let is_here = |it: &Name| it == cluster;
    let mut called = index.granted(kb, &Grantee::HostsOf(cluster.clone()), is_here);
    called.extend(index.published_in(cluster).cloned());
    let mut peers = BTreeSet::new();
    for service in services {
        called.extend(index.callable_from(kb, service, is_here));
        peers.extend(index.concerned(kb, service));
    }
    let called = called.iter().flat_map(|it| index.standby(it).chain([it]));
    peers.extend(called.flat_map(|it| index.nodes_with(it)).cloned());
    peers
}

/// The nodes of its cluster with which a node forms a pair that has a worker. A large cluster has no such pairs.
fn siblings(kb: &KnowledgeBase, (cluster, node): &NodeKey) -> Vec<NodeKey> {
    let is_worker = kb.clusters.worker(cluster, node).is_some();
    let nodes = kb.clusters.get(cluster).map(|it| &it.nodes);
    let nodes = nodes
        .filter(|it| it.len() <= FULL_MESH_NODES)
        .into_iter()
        .flatten();
    let siblings = nodes.filter(|(_, other)| is_worker || other.is_worker());
    siblings
        .map(|(name, _)| (cluster.clone(), name.clone()))
        .collect()
}

/// The nodes to which one measures round-trip times for others.
fn measured(kb: &KnowledgeBase, (cluster, node): &NodeKey) -> BTreeSet<NodeKey> {
    let here = kb.clusters.get(cluster);
    match here.and_then(|it| landmark(&it.nodes)) {
        Some(landmark) if landmark == node => nodes_of(kb, cluster)
            .chain(measured_landmarks(kb, cluster))
            .collect(),
        Some(landmark) => BTreeSet::from([(cluster.clone(), landmark.clone())]),
        None => BTreeSet::new(),
    }
}
