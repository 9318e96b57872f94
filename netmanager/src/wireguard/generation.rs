//! Replaces the tunnel device without losing a packet.
//!
//! ```text
//!  node A   old device, key, port <==========> old device of B      both accept on both, all the time
//!           next device, key, port <---------> next device of B     each sends on the next once all answer there
//! ```
//!
//! A generation is a device with its own key and port that runs alongside the previous one. A node that starts one
//! reports the new key to the leads as usual. A peer that sees the new key while the old session is alive starts a
//! generation too. No session is thus ever replaced: the old device keeps its peers ([`held`]), the new one gets the
//! table's, and the old one is removed once it receives nothing. A peer that begins yet another generation meanwhile
//! is followed after this one has ended ([`paired`]).
//!
//! This module only decides; the daemon's keeper task acts.

use std::{collections::BTreeMap, time::Duration};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{
    PeerReport,
    peers::{PresentPeer, WantedPeer},
};
use crate::key::PublicKey;

type PeerReports = BTreeMap<PublicKey, PeerReport>;
type WantedPeers = BTreeMap<PublicKey, WantedPeer>;

/// The node's devices; persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generations {
    /// The number of the device that all peers know.
    pub current: u32,
    /// Whether there is a next one.
    pub is_moving: bool,
    /// Whether the next one sends.
    pub is_switched: bool,
}

/// A peer's IPv6 prefix, which identifies it across key changes.
fn node_of<'a>(allowed: impl IntoIterator<Item = &'a IpNet>) -> Option<IpNet> {
    allowed
        .into_iter()
        .find(|net| matches!(net, IpNet::V6(_)))
        .copied()
}

fn by_node(present: &PeerReports) -> BTreeMap<IpNet, (&PublicKey, &PeerReport)> {
    present
        .iter()
        .filter_map(|(key, peer)| Some((node_of(&peer.allowed)?, (key, peer))))
        .collect()
}

fn is_alive(peer: &PeerReport) -> bool {
    PresentPeer::from(peer.clone()).is_alive()
}

/// Whether a living peer of a device is wanted under another key: it has begun a generation.
#[must_use]
pub fn has_moved(present: &PeerReports, wanted: &WantedPeers) -> bool {
    let nodes = by_node(present);
    wanted.iter().any(|(key, peer)| {
        node_of(&peer.allowed)
            .and_then(|node| nodes.get(&node))
            .is_some_and(|(known, peer)| *known != key && is_alive(peer))
    })
}

/// The old device's peers during a renewal: existing ones keep their keys, new ones are added, unwanted ones removed.
#[must_use]
pub fn held(present: &PeerReports, wanted: &WantedPeers) -> WantedPeers {
    let nodes = by_node(present);
    wanted
        .iter()
        .map(|(key, peer)| {
            let known = node_of(&peer.allowed).and_then(|node| nodes.get(&node));
            match known {
                Some((old, _)) if *old != key => {
                    let stays = WantedPeer {
                        endpoint: None,
                        allowed: peer.allowed.clone(),
                    };
                    (**old, stays)
                }
                _ => (*key, peer.clone()),
            }
        })
        .collect()
}

/// The next device's peers: the table's, except that a peer which already answers there under its next key keeps it.
#[must_use]
pub fn paired(old: &PeerReports, next: &PeerReports, wanted: &WantedPeers) -> WantedPeers {
    let mut pairs = next.clone();
    pairs.retain(|key, peer| is_alive(peer) && !old.contains_key(key));
    held(&pairs, wanted)
}

/// Minimum age of a handshake before its session is used, so that both sides have received several packets. The
/// responder gets key confirmation only with the first packet (WireGuard whitepaper section 5.1).
const SETTLED: Duration = Duration::from_millis(2_500);

/// Whether the next device may send: every peer that lives on the old one has answered there, and not just now.
#[must_use]
pub fn is_ready(old: &PeerReports, next: &PeerReports) -> bool {
    let there = by_node(next);
    by_node(old)
        .into_iter()
        .filter(|(_, (_, peer))| is_alive(peer))
        .all(|(node, _)| {
            there.get(&node).is_some_and(|(_, peer)| {
                is_alive(peer) && peer.handshake_age.is_some_and(|age| age >= SETTLED)
            })
        })
}

/// Bytes that came in by a device.
#[must_use]
pub fn received(present: &PeerReports) -> u64 {
    present.values().map(|peer| peer.rx_bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const YOUNG: Option<Duration> = Some(Duration::from_secs(9));

    fn net(node: u32) -> IpNet {
        format!("fd12:3456:789a:0:0:{node}::/96").parse().unwrap()
    }

    fn present(peers: &[(u8, u32, Option<Duration>)]) -> PeerReports {
        peers
            .iter()
            .map(|&(key, node, handshake_age)| {
                let peer = PeerReport {
                    endpoint: None,
                    allowed: ["10.16.0.0/27".parse().unwrap(), net(node)].into(),
                    handshake_age,
                    rx_bytes: 5,
                    tx_bytes: 7,
                };
                (PublicKey([key; 32]), peer)
            })
            .collect()
    }

    fn wanted(peers: &[(u8, u32)]) -> WantedPeers {
        peers
            .iter()
            .map(|&(key, node)| {
                let peer = WantedPeer {
                    endpoint: Some("192.0.2.1:1".parse().unwrap()),
                    allowed: [net(node)].into(),
                };
                (PublicKey([key; 32]), peer)
            })
            .collect()
    }

    #[test]
    fn a_living_peer_with_another_key_has_moved_and_a_dead_one_is_only_replaced() {
        let table = wanted(&[(9, 1), (2, 2)]);
        for (age, want) in [
            (YOUNG, true),
            (None, false),
            (Some(Duration::from_hours(1)), false),
        ] {
            let device = present(&[(1, 1, age), (2, 2, YOUNG)]);
            assert_eq!(has_moved(&device, &table), want, "{age:?}");
        }
        assert!(!has_moved(&present(&[(9, 1, YOUNG)]), &table));
        assert!(!has_moved(&PeerReports::new(), &table));
    }

    #[test]
    fn the_old_device_keeps_keys_takes_new_nodes_and_lets_go_of_who_is_wanted_no_more() {
        let device = present(&[(1, 1, YOUNG), (2, 2, YOUNG), (3, 3, YOUNG)]);
        let held = held(&device, &wanted(&[(9, 1), (2, 2), (4, 4)]));
        let keys: Vec<u8> = held.keys().map(|key| key.0[0]).collect();
        assert_eq!(keys, [1, 2, 4]);
        assert_eq!(
            held[&PublicKey([1; 32])].endpoint,
            None,
            "it stays where it is"
        );
    }

    #[test]
    fn the_next_device_keeps_only_a_peer_that_answers_under_its_next_key() {
        let old = present(&[(1, 1, YOUNG), (2, 2, YOUNG), (3, 3, YOUNG)]);
        let next = present(&[(11, 1, YOUNG), (12, 2, None), (3, 3, YOUNG)]);
        let paired = paired(&old, &next, &wanted(&[(21, 1), (22, 2), (13, 3)]));
        let keys: Vec<u8> = paired.keys().map(|key| key.0[0]).collect();
        assert_eq!(keys, [11, 13, 22]);
    }

    #[test]
    fn the_next_device_sends_once_every_living_peer_has_answered_there() {
        let old = present(&[(1, 1, YOUNG), (2, 2, None)]);
        assert!(!is_ready(&old, &present(&[])));
        assert!(!is_ready(&old, &present(&[(9, 1, None)])));
        let now = Some(Duration::from_secs(1));
        assert!(
            !is_ready(&old, &present(&[(9, 1, now)])),
            "it may not have the keys yet"
        );
        assert!(
            is_ready(&old, &present(&[(9, 1, YOUNG)])),
            "2 is dead on both"
        );
        assert!(
            is_ready(&present(&[]), &present(&[])),
            "a node without peers"
        );
    }
}
