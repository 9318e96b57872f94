//! The latest load figures and network coordinates of each cluster, in the leader's memory.
//!
//! They are too short-lived for the log: a new leader has them again after one report from each agent. A cluster may
//! report only its own nodes and backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use control_model::name::Name;
use control_state::base::KnowledgeBase;
use netmanager_api::conditions::{
    Conditions, MAX_CANDIDATES, MAX_SILENT_PEERS, MAX_SUSPECTS, STALE,
};
use tokio::time::Instant;

/// Length of a WireGuard key in base64.
const KEY_LENGTH: usize = 44;

#[derive(Debug)]
pub(crate) struct MeshConditions {
    /// The time for which conditions count.
    pub(crate) stale: Duration,
    clusters: BTreeMap<Name, (Conditions, Instant)>,
    evicted_at: Option<Instant>,
}

impl Default for MeshConditions {
    fn default() -> Self {
        Self {
            stale: STALE,
            clusters: BTreeMap::new(),
            evicted_at: None,
        }
    }
}

impl MeshConditions {
    /// Stores a cluster's conditions, and now and then evicts stale ones.
    pub(crate) fn put(&mut self, cluster: Name, conditions: Conditions, now: Instant) {
        self.clusters.insert(cluster, (conditions, now));
        if self.evicted_at.is_none_or(|at| now >= at + STALE) {
            self.evicted_at = Some(now);
            self.clusters.retain(|_, (_, at)| now < *at + self.stale);
        }
    }

    /// The conditions of `clusters`, or of all, in time linear in them.
    pub(crate) fn of(&self, clusters: Option<&BTreeSet<Name>>, now: Instant) -> Conditions {
        let known: Vec<_> = match clusters {
            Some(names) => names
                .iter()
                .filter_map(|it| self.clusters.get(it))
                .collect(),
            None => self.clusters.values().collect(),
        };
        let mut all = Conditions::default();
        for (one, _) in known.into_iter().filter(|(_, at)| now < *at + self.stale) {
            all.nodes.extend(&one.nodes);
            all.loads.extend(&one.loads);
        }
        Conditions::default().joined(all)
    }
}

/// The part of `conditions` that concerns the cluster's own nodes.
pub(crate) fn own(base: &KnowledgeBase, cluster: &Name, mut conditions: Conditions) -> Conditions {
    let nodes = base.clusters().get(cluster).map(|it| &it.nodes);
    let numbers: BTreeSet<u32> = nodes
        .into_iter()
        .flat_map(BTreeMap::values)
        .map(|node| node.number)
        .collect();
    conditions
        .nodes
        .retain(|place| numbers.contains(&place.node));
    conditions.loads.retain(|load| {
        let node = base.meta().mesh().and_then(|mesh| mesh.node_of(load.addr6));
        node.is_some_and(|node| numbers.contains(&node))
    });
    let mut unnamed = numbers;
    conditions.candidates.retain_mut(|it| {
        it.addresses.truncate(MAX_CANDIDATES);
        it.addresses.shrink_to_fit();
        it.silent_peers.truncate(MAX_SILENT_PEERS);
        it.silent_peers.shrink_to_fit();
        it.suspects.truncate(MAX_SUSPECTS);
        it.suspects.shrink_to_fit();
        it.public_key.len() <= KEY_LENGTH && unnamed.remove(&it.node)
    });
    // Relays announce themselves, with their own certificates.
    conditions.relays = None;
    conditions
}

#[cfg(test)]
mod tests {
    use netmanager_api::conditions::{BackendLoad, Coordinate, NodeCandidates, NodeCoordinate};

    use super::*;
    use crate::fixture::{base, edge, report};

    fn conditions(node: u32, percent: u16) -> Conditions {
        Conditions {
            nodes: vec![NodeCoordinate {
                node,
                coordinate: Coordinate {
                    at_us: [0; 3],
                    height_us: 1,
                    error_permille: 1,
                },
            }],
            loads: vec![BackendLoad {
                addr6: format!("fd00:1:2:0:0:{node:x}:0:2").parse().unwrap(),
                percent,
            }],
            ..Conditions::default()
        }
    }

    #[test]
    fn the_newest_of_every_cluster_stands_until_it_is_stale() {
        let start = Instant::now();
        let mut board = MeshConditions::default();
        board.put(edge(), conditions(1, 10), start);
        board.put("cloud".parse().unwrap(), conditions(2, 20), start);
        let later = start + STALE - Duration::from_secs(1);
        board.put(edge(), conditions(1, 15), later);
        assert_eq!(
            board.of(None, later),
            conditions(1, 15).joined(conditions(2, 20))
        );
        assert_eq!(board.of(Some(&[edge()].into()), later), conditions(1, 15));
        assert_eq!(board.of(None, start + STALE), conditions(1, 15));
        board.put(edge(), conditions(1, 15), start + STALE);
        assert_eq!(board.clusters.len(), 1);
    }

    #[test]
    fn a_cluster_speaks_for_its_own_nodes_only() {
        let mut base = base();
        report(&mut base, &["n1"], 100);
        let reported = conditions(1, 10).joined(conditions(2, 99));
        assert_eq!(own(&base, &edge(), reported), conditions(1, 10));
        let stranger = "cloud".parse().unwrap();
        assert_eq!(
            own(&base, &stranger, conditions(1, 10)),
            Conditions::default()
        );
    }

    #[test]
    fn candidates_are_bounded_and_an_agent_names_no_relay() {
        let mut base = base();
        report(&mut base, &["n1", "n2"], 100);
        let candidates = |node, key_length, count| NodeCandidates {
            node,
            public_key: "k".repeat(key_length),
            addresses: vec![([192, 0, 2, 1], 1).into(); count],
            silent_peers: Vec::new(),
            suspects: Vec::new(),
        };
        let reported = Conditions {
            candidates: vec![
                candidates(1, KEY_LENGTH, 100),
                candidates(1, KEY_LENGTH, 1),
                candidates(2, KEY_LENGTH + 1, 1),
                candidates(3, KEY_LENGTH, 1),
            ],
            relays: Some(vec!["192.0.2.9:443".to_owned()]),
            ..Conditions::default()
        };
        let kept = Conditions {
            candidates: vec![candidates(1, KEY_LENGTH, MAX_CANDIDATES)],
            ..Conditions::default()
        };
        assert_eq!(own(&base, &edge(), reported), kept);
    }
}
