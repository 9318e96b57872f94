//! Limits how often the path to a peer changes in the report, since each change is a log entry.
//!
//! A peer may change `BURST` times at once, and then once per `CHANGE_INTERVAL`. Pure: measurements carry `now`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use control_model::report::{PathCause, PathState, PeerPath};
use netmanager_api::stream::Measured;

/// Enough for a path that breaks, is relayed and becomes direct again, twice in a row.
const BURST: u32 = 6;
/// A cluster reports this often anyway.
const CHANGE_INTERVAL: Duration = Duration::from_secs(10);

/// The paths of one node as reported.
#[derive(Clone, Debug, Default)]
pub struct PathFilter {
    peers: BTreeMap<u32, Peer>,
}

#[derive(Clone, Debug)]
struct Peer {
    /// `None` if it is direct.
    path: Option<PeerPath>,
    /// The last smoothed round-trip time.
    rtt_us: Option<u32>,
    mtu: Option<u32>,
    /// The time at which its whole burst is available again.
    rested: Instant,
}

impl Peer {
    fn is_unreachable(&self) -> bool {
        let state = self.path.as_ref().map(PeerPath::state);
        state == Some(PathState::Unreachable)
    }
}

impl PathFilter {
    /// Takes one measurement, with the smoothed round-trip times that result from it.
    pub fn measure(&mut self, measured: &Measured, rtt_us: &BTreeMap<u32, u32>, now: Instant) {
        let silent: BTreeSet<u32> = measured.unreachable.iter().copied().collect();
        let named = measured.rtt_us.keys().chain(measured.paths.keys());
        let named: BTreeSet<u32> = named.chain(&silent).copied().collect();
        self.peers
            .retain(|number, _| named.contains(number) || rtt_us.contains_key(number));
        for number in named {
            let path = match measured.paths.get(&number) {
                Some(path) if path.state() == PathState::Unreachable => Some(path.clone()),
                _ if silent.contains(&number) => Some(PeerPath::broken(PathCause::NoAnswer)),
                path => path.cloned(),
            };
            let mtu = measured.path_mtu.get(&number).copied();
            let peer = self.peers.entry(number).or_insert_with(|| Peer {
                path: path.clone(),
                rtt_us: None,
                mtu,
                rested: now,
            });
            peer.rtt_us = rtt_us.get(&number).copied().or(peer.rtt_us);
            let has_budget = peer.rested <= now + CHANGE_INTERVAL * (BURST - 1);
            if (&peer.path, peer.mtu) != (&path, mtu) && has_budget {
                (peer.path, peer.mtu) = (path, mtu);
                peer.rested = peer.rested.max(now) + CHANGE_INTERVAL;
            }
        }
    }

    /// The relayed and unreachable peers.
    #[must_use]
    pub fn paths(&self) -> BTreeMap<u32, PeerPath> {
        self.collect(|peer| peer.path.clone())
    }

    /// The round-trip times. One goes in the same report in which its peer becomes unreachable.
    #[must_use]
    pub fn rtt_us(&self) -> BTreeMap<u32, u32> {
        self.collect(|peer| peer.rtt_us.filter(|_| !peer.is_unreachable()))
    }

    #[must_use]
    pub fn mtus(&self) -> BTreeMap<u32, u32> {
        self.collect(|peer| peer.mtu)
    }

    fn collect<T>(&self, value: impl Fn(&Peer) -> Option<T>) -> BTreeMap<u32, T> {
        let peers = self.peers.iter();
        peers
            .filter_map(|(number, peer)| Some((*number, value(peer)?)))
            .collect()
    }
}
