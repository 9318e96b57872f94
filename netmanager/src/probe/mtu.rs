//! The state machine of path MTU discovery, without sockets or clocks.
//!
//! ```text
//!             answer at `low`                     three misses at the size that is in use
//!  searching ------------------> settled ------------------------> doubted
//!      ^   sizes between low and high                                | the floor passes and that size fails again
//!      '-------------------------------------------------------------'   (if not, the peer is silent: nothing changes)
//! ```
//!
//! The search relies only on probes (RFC 8899, datagram packetization layer path MTU discovery), because the underlay's
//! ICMP errors may never arrive. Sizes are those of whole inner packets. The device MTU is probed first and assumed
//! until disproved, so a path without a bottleneck costs one probe. While a settled path is in use, it is confirmed
//! every [`INTERVAL`] and probed for a larger size after [`RAISE`]. While a peer answers nothing at all, its last known MTU stays.
//!
//! A path that carries only packets below the floor gets such an MTU too. No sender can be told of it, so it needs a relay.
//!
//! Times count from the prober's start. Each peer has at most one probe outstanding, and all settled paths together get
//! at most [`PER_SECOND`] probes a second.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use ebpf_common::layout::PATH_FLOOR;
use netmanager_api::round_trip::datagram_allowance;

mod prober;

pub use prober::{MtuTargets, PathProbes};

/// Interval at which the current MTU is confirmed, with few peers.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// A probe that has no answer by then is lost, on a good line.
pub const TIMEOUT: Duration = Duration::from_millis(500);
/// Probes of one size that are lost in a row before it is taken for too large (`MAX_PROBES`, RFC 8899 5.1.2).
pub const TRIES: u32 = 3;
/// Replaces [`TRIES`] on a lossy path. If half of all probes are lost, one run in 65,000 is that long.
const LOSSY_TRIES: u32 = 16;
/// After this time a settled path is searched for a larger size (`PMTU_RAISE_TIMER`, RFC 8899 5.1.1, is ten minutes;
/// a path through a tunnel between two nodes is cheaper to ask).
pub const RAISE: Duration = Duration::from_secs(60);
/// Confirmations of all peers together.
pub const PER_SECOND: u32 = 100;
/// A search ends when no size is left that differs by more: WireGuard pads to 16 bytes.
const STEP: u32 = 16;
/// Probed second: the tunnel MTU over standard Ethernet.
const COMMON: u32 = 1420;
/// Probed if not even the floor passes.
const LEAST: u32 = 512;
/// Expired probes that are remembered: those of 8 s.
const EXPIRED: usize = 16;
/// Delays the first probe while the peer's tunnel is set up.
const FIRST: Duration = Duration::from_millis(20);

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MtuProbe {
    pub node: u32,
    /// Echoed by the reply.
    pub sequence: u64,
    /// Bytes of the whole packet, from the IP header on.
    pub size: u32,
}

/// The discovery phase of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Probing between the largest size that passed and the smallest that failed.
    Searching,
    /// Confirming the current MTU.
    Settled { raise: Duration },
    /// The current MTU failed; checking whether this size passes: the floor, and then [`LEAST`].
    Doubted(u32),
    /// That size passed, maybe because an outage has just ended: the current MTU is tried again, with this timeout.
    Rechecking { passed: u32, timeout: Duration },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Open {
    sequence: u64,
    sent: Duration,
    expires: Duration,
    size: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Path {
    /// In use.
    mtu: u32,
    /// The largest that passed since the search began.
    low: u32,
    /// The smallest that did not.
    high: u32,
    phase: Phase,
    due: Duration,
    open: Option<Open>,
    lost: u32,
    expired: VecDeque<Open>,
    /// That of the last answer.
    round_trip: Duration,
}

/// The paths to all peers.
#[derive(Clone, Debug, Default)]
pub struct Paths {
    peers: BTreeMap<u32, Path>,
    most: u32,
    sequence: u64,
    /// Path MTUs known before the first probe.
    known: BTreeMap<u32, u32>,
    lossy: BTreeSet<u32>,
    unused: BTreeSet<u32>,
}

impl Paths {
    /// Starts without peers. `known` holds earlier path MTUs by node number.
    #[must_use]
    pub fn new(known: BTreeMap<u32, u32>) -> Self {
        Self {
            known,
            ..Self::default()
        }
    }

    /// Measures the paths to exactly `nodes` from now on, up to `most` bytes, the device's MTU. Peers that stay keep
    /// what was measured while `most` does not change; nothing is measured where it is the floor.
    pub fn set(&mut self, nodes: impl IntoIterator<Item = u32>, most: u32, now: Duration) {
        let before = std::mem::take(&mut self.peers);
        let kept = |node: u32| before.get(&node).filter(|_| most == self.most).cloned();
        self.peers = nodes
            .into_iter()
            .filter(|_| most > PATH_FLOOR)
            .map(|node| {
                let known = self.known.get(&node).copied().unwrap_or(most);
                let path = kept(node).unwrap_or_else(|| Path::new(most, known, now + FIRST));
                (node, path)
            })
            .collect();
        self.most = most;
    }

    /// Probes for a larger size at once, because packets to `node` take another way.
    pub fn search_again(&mut self, node: u32, now: Duration) {
        if let Some(path) = self.peers.get_mut(&node) {
            path.restart(self.most, path.mtu, now);
        }
    }

    /// Names the paths that also lose small packets, or whose full queue may drop large ones. Such a path is measured again, since loss may have narrowed it.
    pub fn set_lossy(&mut self, lossy: BTreeSet<u32>, now: Duration) {
        for node in &lossy - &self.lossy {
            self.search_again(node, now);
        }
        self.lossy = lossy;
    }

    /// Names the paths that get no probes once they are settled.
    pub fn set_unused(&mut self, unused: BTreeSet<u32>) {
        self.unused = unused;
    }

    /// The next deadline for [`Paths::tick`].
    #[must_use]
    pub fn next(&self) -> Option<Duration> {
        self.peers
            .iter()
            .filter(|(node, path)| !(self.unused.contains(node) && path.is_settled()))
            .map(|(_, path)| path.open.map_or(path.due, |open| open.expires))
            .min()
    }

    /// Notes what was lost by `now` and returns the probes that are due.
    pub fn tick(&mut self, now: Duration) -> Vec<MtuProbe> {
        let (rest, most) = (self.rest(), self.most);
        let mut probes = Vec::new();
        for (node, path) in &mut self.peers {
            if path.open.is_some_and(|open| now >= open.expires) {
                let tries = self.lossy.contains(node).then_some(LOSSY_TRIES);
                path.missed(now, rest, tries);
            }
            if path.open.is_some()
                || now < path.due
                || self.unused.contains(node) && path.is_settled()
            {
                continue;
            }
            self.sequence += 1;
            let timeout = match path.phase {
                Phase::Rechecking { timeout, .. } => timeout,
                _ => TIMEOUT,
            } + datagram_allowance(path.round_trip);
            let open = Open {
                sequence: self.sequence,
                sent: now,
                expires: now + timeout,
                size: path.size(now, most),
            };
            path.open = Some(open);
            probes.push(MtuProbe {
                node: *node,
                sequence: open.sequence,
                size: open.size,
            });
        }
        probes
    }

    /// Records a reply from `node`, ignoring unsolicited ones. Returns whether the path MTU changed.
    pub fn answered(&mut self, node: u32, sequence: u64, now: Duration) -> bool {
        let rest = self.rest();
        let Some(path) = self.peers.get_mut(&node) else {
            return false;
        };
        let before = path.mtu;
        if let Some(open) = path.open.take_if(|it| it.sequence == sequence) {
            path.round_trip = now - open.sent;
            path.passed(open, now, rest);
        } else if let Some(&late) = path.expired.iter().find(|it| it.sequence == sequence) {
            // The timeout was too short, so the misses since then prove nothing.
            path.round_trip = now - late.sent;
            path.restart(self.most, late.size.max(before), now);
        }
        path.mtu != before
    }

    /// Path MTUs below the tunnel device's MTU, by node number.
    #[must_use]
    pub fn narrow(&self) -> BTreeMap<u32, u32> {
        self.peers
            .iter()
            .filter(|(_, path)| path.mtu < self.most)
            .map(|(node, path)| (*node, path.mtu))
            .collect()
    }

    /// The current path MTU to a peer.
    #[must_use]
    pub fn mtu(&self, node: u32) -> Option<u32> {
        self.peers.get(&node).map(|path| path.mtu)
    }

    /// Time between two confirmations of one path.
    fn rest(&self) -> Duration {
        let peers = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        INTERVAL.max(Duration::from_secs(1) / PER_SECOND * peers)
    }
}

impl Path {
    fn new(most: u32, known: u32, due: Duration) -> Self {
        Self {
            mtu: known.clamp(LEAST, most),
            low: known.clamp(LEAST, PATH_FLOOR),
            high: most + 1,
            phase: Phase::Searching,
            due,
            open: None,
            lost: 0,
            expired: VecDeque::new(),
            round_trip: Duration::ZERO,
        }
    }

    fn restart(&mut self, most: u32, known: u32, now: Duration) {
        *self = Self {
            round_trip: self.round_trip,
            ..Self::new(most, known, now)
        };
    }

    fn is_settled(&self) -> bool {
        matches!(self.phase, Phase::Settled { .. }) && self.open.is_none() && self.lost == 0
    }

    /// The size of the next probe.
    fn size(&mut self, now: Duration, most: u32) -> u32 {
        if let Phase::Settled { raise } = self.phase
            && now >= raise
            && self.mtu < most
        {
            self.high = most + 1;
            self.phase = Phase::Searching;
        }
        match self.phase {
            Phase::Rechecking { passed: LEAST, .. } => self.mtu.min(PATH_FLOOR),
            Phase::Settled { .. } | Phase::Rechecking { .. } => self.mtu,
            Phase::Doubted(size) => size,
            // Nothing was refused yet.
            Phase::Searching if self.high == most + 1 => most,
            Phase::Searching if self.low < COMMON && COMMON < self.high => COMMON,
            Phase::Searching => self.low.midpoint(self.high),
        }
    }

    fn passed(&mut self, open: Open, now: Duration, rest: Duration) {
        self.lost = 0;
        match self.phase {
            Phase::Settled { .. } => self.due = now + rest,
            Phase::Doubted(passed) => {
                let timeout = TIMEOUT.min(TIMEOUT / 2 + (now - open.sent));
                self.phase = Phase::Rechecking { passed, timeout };
                self.due = now;
            }
            Phase::Rechecking { .. } if open.size < self.mtu => {
                self.phase = Phase::Doubted(PATH_FLOOR);
                self.passed(open, now, rest);
            }
            Phase::Searching | Phase::Rechecking { .. } => {
                // Nothing smaller than what is in use is asked for.
                self.low = open.size;
                self.mtu = open.size;
                self.search(now, rest);
            }
        }
    }

    /// `tries` overrides the number of misses that decide.
    fn missed(&mut self, now: Duration, rest: Duration, tries: Option<u32>) {
        let Some(open) = self.open.take() else {
            return;
        };
        self.expired.truncate(EXPIRED - 1);
        self.expired.push_front(open);
        self.lost += 1;
        self.due = now;
        let usual = match self.phase {
            Phase::Rechecking {
                passed: PATH_FLOOR, ..
            } => 1,
            _ => TRIES,
        };
        if self.lost < tries.unwrap_or(usual) {
            return;
        }
        self.lost = 0;
        match self.phase {
            Phase::Settled { .. } => self.doubt(),
            Phase::Doubted(PATH_FLOOR) => self.phase = Phase::Doubted(LEAST),
            // Nothing passes: the peer is silent, and says nothing of its path.
            Phase::Doubted(_) => {
                self.phase = Phase::Settled { raise: now + RAISE };
                self.due = now + rest;
            }
            Phase::Rechecking { passed, .. } => {
                (self.low, self.mtu, self.high) = (passed, passed, open.size);
                self.search(now, rest);
            }
            // It may be the peer that is silent.
            Phase::Searching if open.size <= self.mtu => self.doubt(),
            Phase::Searching => {
                self.high = open.size;
                self.search(now, rest);
            }
        }
    }

    fn doubt(&mut self) {
        self.phase = Phase::Doubted(if self.mtu > PATH_FLOOR {
            PATH_FLOOR
        } else {
            LEAST
        });
    }

    /// Goes on with the search, or ends it.
    fn search(&mut self, now: Duration, rest: Duration) {
        if self.high - self.low > STEP {
            self.phase = Phase::Searching;
            self.due = now;
        } else {
            self.phase = Phase::Settled { raise: now + RAISE };
            self.due = now + rest;
        }
    }
}

#[cfg(test)]
mod tests;
