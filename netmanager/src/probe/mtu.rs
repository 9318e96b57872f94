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
//! Times count from the prober's start. Each peer has at most one probe outstanding, and all settled paths together get
//! at most [`PER_SECOND`] probes a second.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::layout::PATH_FLOOR;

mod prober;

pub use prober::{MtuTargets, PathProbes};

/// Interval at which the current MTU is confirmed, with few peers.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// A probe that has no answer by then is lost.
pub const TIMEOUT: Duration = Duration::from_millis(500);
/// Probes of one size that are lost in a row before it is taken for too large (`MAX_PROBES`, RFC 8899 5.1.2).
pub const TRIES: u32 = 3;
/// The same on a lossy path. If half of all probes are lost, one run in 65,000 is that long.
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
    /// The current MTU failed; checking whether any size passes.
    Doubted,
    /// The floor passed, maybe because an outage has just ended: the current MTU gets one more try, with this timeout.
    Rechecking(Duration),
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
            *path = Path::new(self.most, path.mtu, now);
        }
    }

    /// Names the paths that also lose small packets. Such a path is measured again, since loss may have narrowed it.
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
                Phase::Rechecking(timeout) => timeout,
                _ => TIMEOUT,
            };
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

    /// Records a reply from `node`, ignoring late and unsolicited ones. Returns whether the path MTU changed.
    pub fn answered(&mut self, node: u32, sequence: u64, now: Duration) -> bool {
        let rest = self.rest();
        let Some(path) = self.peers.get_mut(&node) else {
            return false;
        };
        let Some(open) = path
            .open
            .take_if(|open| open.sequence == sequence && now < open.expires)
        else {
            return false;
        };
        let before = path.mtu;
        path.passed(open, now, rest);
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
            mtu: known.clamp(PATH_FLOOR, most),
            low: PATH_FLOOR,
            high: most + 1,
            phase: Phase::Searching,
            due,
            open: None,
            lost: 0,
        }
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
            Phase::Settled { .. } | Phase::Rechecking(_) => self.mtu,
            Phase::Doubted => PATH_FLOOR,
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
            Phase::Doubted => {
                self.phase = Phase::Rechecking(TIMEOUT.min(TIMEOUT / 2 + (now - open.sent)));
                self.due = now;
            }
            Phase::Searching | Phase::Rechecking(_) => {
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
        self.lost += 1;
        self.due = now;
        let usual = match self.phase {
            Phase::Rechecking(_) => 1,
            _ => TRIES,
        };
        if self.lost < tries.unwrap_or(usual) {
            return;
        }
        self.lost = 0;
        match self.phase {
            Phase::Settled { .. } => self.phase = Phase::Doubted,
            // Nothing passes: the peer is silent, and says nothing of its path.
            Phase::Doubted => {
                self.phase = Phase::Settled { raise: now + RAISE };
                self.due = now + rest;
            }
            Phase::Rechecking(_) => {
                self.high = self.mtu;
                self.low = PATH_FLOOR;
                self.mtu = PATH_FLOOR;
                self.search(now, rest);
            }
            // It may be the peer that is silent.
            Phase::Searching if open.size <= self.mtu => self.phase = Phase::Doubted,
            Phase::Searching => {
                self.high = open.size;
                self.search(now, rest);
            }
        }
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
