//! Conditions: load, network coordinates, candidates and relays, beside the table.
//!
//! ```text
//!  node ---- Measured.coordinate ---.
//!                                   +--> agent --> any lead --> the leader's board, in memory
//!  driver -- load of instances -----'                               |
//!  node <------------ agent <------------ every agent's lead <------'
//! ```
//!
//! A table derives from the log and has a revision. Conditions change constantly and go stale quickly, so they are not
//! logged, stored, versioned or acknowledged. Each value is quantised with hysteresis at its source, so noise causes no
//! messages. A message is a full snapshot for its receiver, is repeated every [`REPEAT`] and expires after [`STALE`].
//! Between an agent and a lead, whose link may be metered, the cluster's lease stands in for the repeats. A
//! load that is no longer reported thus disappears everywhere after one expiry each at the leader, the agent and the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

/// Interval at which unchanged conditions are resent.
pub const REPEAT: Duration = Duration::from_secs(5);
/// Conditions expire unless they are repeated within this time.
pub const STALE: Duration = Duration::from_secs(15);

/// Limit of a node's candidates: a trial sends a copy of each datagram to every one.
pub const MAX_CANDIDATES: usize = 12;
/// Limit of [`NodeCandidates::silent_peers`].
pub const MAX_SILENT_PEERS: usize = 256;
/// Limit of [`NodeCandidates::suspects`].
pub const MAX_SUSPECTS: usize = 64;

/// A node's network coordinate (Vivaldi with a height: Dabek et al., SIGCOMM 2004).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinate {
    /// Position in a space whose distances are round-trip times, microseconds.
    pub at_us: [i32; 3],
    /// Latency of the access link, microseconds.
    pub height_us: u32,
    /// Typical error of an estimate, thousandths of the round-trip time.
    pub error_permille: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    pub nodes: Vec<NodeCoordinate>,
    pub loads: Vec<BackendLoad>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<NodeCandidates>,
    /// The relays, as `HOST:PORT`. `None` says nothing, and the receiver keeps its last list. A lead lists the relays
    /// that run alone; an agent adds its own addresses of the leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relays: Option<Vec<String>>,
    /// From an agent to its nodes: counts its connections to a lead. After a new one the site may have another public address.
    #[serde(skip_serializing_if = "is_zero")]
    pub lead_connections: u32,
}

/// Addresses at which a node's tunnel may be reachable, and its other news that the leads push to its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCandidates {
    pub node: u32,
    /// The key of the tunnel that listens there, base64.
    pub public_key: String,
    /// At most [`MAX_CANDIDATES`].
    pub addresses: Vec<SocketAddr>,
    /// The peers that do not answer this node. An idle peer would not notice that by itself, and both ends must look for a path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent_peers: Vec<u32>,
    /// The backends that this node has ejected or suspects, by IPv6 address. Their hosts probe them early.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<Ipv6Addr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCoordinate {
    pub node: u32,
    pub coordinate: Coordinate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendLoad {
    /// Its endpoint's IPv6 address.
    pub addr6: Ipv6Addr,
    /// CPU usage as a percentage of the requested CPU.
    pub percent: u16,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl Conditions {
    /// Merges both; `other` wins conflicts.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        let nodes: BTreeMap<u32, NodeCoordinate> = self
            .nodes
            .into_iter()
            .chain(other.nodes)
            .map(|place| (place.node, place))
            .collect();
        let loads: BTreeMap<Ipv6Addr, BackendLoad> = self
            .loads
            .into_iter()
            .chain(other.loads)
            .map(|load| (load.addr6, load))
            .collect();
        let candidates = self.candidates.into_iter().chain(other.candidates);
        let candidates: BTreeMap<u32, NodeCandidates> =
            candidates.map(|it| (it.node, it)).collect();
        Self {
            nodes: nodes.into_values().collect(),
            loads: loads.into_values().collect(),
            candidates: candidates.into_values().collect(),
            relays: other.relays.or(self.relays),
            lead_connections: other.lead_connections,
        }
    }

    /// Keeps only the nodes and backends in `concern`.
    #[must_use]
    pub fn of(mut self, concern: &ConditionsFilter) -> Self {
        self.nodes
            .retain(|place| concern.nodes.contains(&place.node));
        self.candidates
            .retain(|it| concern.nodes.contains(&it.node));
        self.loads
            .retain(|load| concern.backends.contains(&load.addr6));
        self
    }
}

/// The nodes and backends that a receiver's tables refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConditionsFilter {
    pub nodes: BTreeSet<u32>,
    pub backends: BTreeSet<Ipv6Addr>,
}

impl ConditionsFilter {
    /// The peers and backends of a table.
    #[must_use]
    pub fn of(table: &crate::table::Table) -> Self {
        let services = table.services.iter();
        let backends = services.flat_map(|service| &service.backends);
        Self {
            nodes: table.peers.iter().map(|peer| peer.number).collect(),
            backends: backends.map(|backend| backend.addr6).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(last: u16, percent: u16) -> BackendLoad {
        BackendLoad {
            addr6: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last),
            percent,
        }
    }

    #[test]
    fn joined_conditions_name_each_thing_once_and_the_later_counts() {
        let loads = |loads: &[BackendLoad]| Conditions {
            loads: loads.to_vec(),
            ..Conditions::default()
        };
        let both = loads(&[load(1, 10), load(3, 30)]).joined(loads(&[load(2, 20), load(1, 15)]));
        assert_eq!(both, loads(&[load(1, 15), load(2, 20), load(3, 30)]));
        assert_eq!(both.clone().joined(Conditions::default()), both);
        assert_eq!(both.of(&ConditionsFilter::default()), Conditions::default());
    }
}
