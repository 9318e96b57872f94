//! Decides which peers are worth probing often: those that are in use, new, or in trouble.
//!
//! Times may come from any monotonic clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use netmanager_api::table::{BackendState, Peer};

use super::{monotonic, node::Node};

/// A new peer, or one with a new key or address, is measured for this long.
const WARM_UP: Duration = Duration::from_secs(60);
/// A path counts as in use for this long after its last traffic. A silent peer is lost within it.
const LINGER: Duration = Duration::from_secs(15);
/// Time for both ends to find another path, by way of a relay if need be.
const SEARCH: Duration = Duration::from_secs(20);
/// A survey measures all round trips, because a change on a path in use makes the alternatives matter.
const SURVEY: Duration = Duration::from_secs(6);
/// The least interval between surveys is this times the number of peers.
const SURVEY_INTERVAL_PER_PEER: Duration = Duration::from_secs(10);

/// The probing that a peer needs now. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attention {
    RoundTrips,
    PathMtu,
    /// This node calls it.
    Called,
}

#[derive(Debug, Default)]
pub(super) struct Activity {
    tunnels: BTreeMap<u32, (String, Option<SocketAddr>)>,
    until: BTreeMap<(u32, Attention), Duration>,
    surveyed: Option<Duration>,
    /// The peers that report no answer from this node.
    seekers: BTreeSet<u32>,
    /// The peers that do not answer another node.
    doubted: BTreeSet<u32>,
    /// The peers with backends in the table.
    serving: BTreeSet<u32>,
    /// The peers with backends to which this node has open flows.
    holders: BTreeSet<u32>,
    lead_connections: u32,
    /// True if the probes' targets are out of date.
    has_changed: bool,
}

impl Activity {
    pub(super) fn of(&self, node: u32) -> Option<Attention> {
        let mut levels = self
            .until
            .range((node, Attention::RoundTrips)..=(node, Attention::Called));
        levels.next_back().map(|((_, level), _)| *level)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.until.is_empty()
    }

    fn raise(&mut self, nodes: impl IntoIterator<Item = u32>, level: Attention, until: Duration) {
        for node in nodes {
            self.has_changed |= self.of(node) < Some(level);
            let known = self.until.entry((node, level)).or_default();
            *known = until.max(*known);
        }
    }

    pub(super) fn set_peers(&mut self, peers: &[Peer], now: Duration) {
        let tunnels = peers
            .iter()
            .map(|it| (it.number, (it.public_key.clone(), it.endpoint)));
        let before = std::mem::replace(&mut self.tunnels, tunnels.collect());
        let new = self
            .tunnels
            .iter()
            .filter(|(node, tunnel)| before.get(node) != Some(tunnel));
        self.raise(
            Vec::from_iter(new.map(|(node, _)| *node)),
            Attention::PathMtu,
            now + WARM_UP,
        );
    }

    /// The way to these peers may have changed.
    pub(super) fn search(&mut self, nodes: impl IntoIterator<Item = u32>, now: Duration) {
        self.raise(nodes, Attention::RoundTrips, now + SEARCH);
    }

    pub(super) fn search_all(&mut self, now: Duration) {
        self.search(Vec::from_iter(self.tunnels.keys().copied()), now);
    }

    /// A NAT that has lost its mappings has broken the agent's connection too. Peers follow this node once they hear it.
    pub(super) fn set_lead_connections(&mut self, count: u32, now: Duration) {
        if std::mem::replace(&mut self.lead_connections, count) != count {
            self.survey(now);
        }
    }

    fn survey(&mut self, now: Duration) {
        self.raise(
            Vec::from_iter(self.tunnels.keys().copied()),
            Attention::RoundTrips,
            now + SURVEY,
        );
    }

    pub(super) fn has_flows(&self, node: u32) -> bool {
        self.holders.contains(&node)
    }

    /// Quiet flows to a silent peer are reset once it counts as lost, which takes probes.
    fn set_holders(&mut self, holders: BTreeSet<u32>, unreachable: &BTreeSet<u32>, now: Duration) {
        self.search(&holders & unreachable, now);
        self.has_changed |= self.holders != holders;
        self.holders = holders;
    }

    pub(super) fn set_seekers(&mut self, seekers: BTreeSet<u32>, now: Duration) {
        self.search(&seekers - &self.seekers, now);
        self.seekers = seekers;
    }

    /// An idle node would learn of a peer's loss or return only after its first calls have failed.
    pub(super) fn set_doubted(&mut self, mut doubted: BTreeSet<u32>, now: Duration) {
        doubted.retain(|it| self.tunnels.contains_key(it));
        self.search(&doubted ^ &self.doubted, now);
        self.doubted = doubted;
    }

    /// A peer's first backend is about to be called, as by a pod that starts on an idle node.
    pub(super) fn set_serving(&mut self, mut serving: BTreeSet<u32>, now: Duration) {
        serving.retain(|it| self.tunnels.contains_key(it));
        self.raise(
            &serving - &self.serving,
            Attention::RoundTrips,
            now + SURVEY,
        );
        self.serving = serving;
    }

    /// Takes new round trips in microseconds, and surveys the others if one in use has changed much or failed.
    pub(super) fn compare(
        &mut self,
        before: &BTreeMap<u32, u32>,
        after: &BTreeMap<u32, u32>,
        now: Duration,
    ) {
        let has_changed = |(node, was): (&u32, &u32)| {
            self.of(*node) == Some(Attention::Called)
                && after
                    .get(node)
                    .is_none_or(|is| is.abs_diff(*was) > 5_000.max(was / 4))
        };
        let interval = SURVEY_INTERVAL_PER_PEER * self.tunnels.len() as u32;
        if self.surveyed.is_none_or(|at| now >= at + interval) && before.iter().any(has_changed) {
            self.surveyed = Some(now);
            self.survey(now);
        }
    }

    /// Takes the peers that this node calls and that call it. Returns true if the probes' targets have changed.
    fn tick(&mut self, called: BTreeSet<u32>, callers: BTreeSet<u32>, now: Duration) -> bool {
        self.raise(called, Attention::Called, now + LINGER);
        self.raise(callers, Attention::PathMtu, now + LINGER);
        let before = self.until.len();
        self.until.retain(|_, until| now < *until);
        std::mem::take(&mut self.has_changed) || self.until.len() < before
    }
}

impl Node {
    /// Returns true if the probes need other targets.
    pub(super) fn follow_activity(&mut self) -> bool {
        let callers = self.traffic.iter().flat_map(|it| &it.callers);
        let refused = self.traffic.iter().flat_map(|it| &it.refused);
        let numbers: BTreeSet<u32> = callers
            .map(|it| it.service)
            .chain(refused.map(|it| it.service))
            .collect();
        let is_partial = self.traffic.as_ref().is_some_and(|it| it.is_partial);
        let services = self.table.iter().flat_map(|it| &it.services);
        let called = services.filter(|it| is_partial || numbers.contains(&it.number));
        // A service with a backend here may be called without any peer.
        let own = self.table.as_ref().map(|it| it.node.number);
        let leaves = self.traffic.as_ref().is_some_and(|it| !it.peers.is_empty());
        let called = called.filter(|it| {
            leaves
                || is_partial
                || it
                    .backends
                    .iter()
                    .all(|it| Some(it.node) != own || it.state != BackendState::Ready)
        });
        let called = called
            .flat_map(|it| &it.backends)
            .map(|it| it.node)
            .collect();
        if let Some(census) = &self.census {
            let backends = &self.planner.have().backends;
            let holders = census
                .by_backend
                .iter()
                .filter(|(_, flows)| **flows > 0)
                .filter_map(|(index, _)| Some(backends.get(index)?.node));
            self.activity
                .set_holders(holders.collect(), &self.sight.unreachable, monotonic());
        }
        // A renewal of the tunnel tells living peers from dead ones by their sessions.
        if self.parts.tunnel.devices().len() > 1 {
            self.activity.search_all(monotonic());
        }
        let callers = self.paths.probes.as_ref().map(|it| it.take_callers());
        self.activity
            .tick(called, callers.unwrap_or_default(), monotonic())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Two peers whose warm-up ended at 60 s.
    fn idle() -> Activity {
        let peer = |number| {
            serde_json::from_value(serde_json::json!({ "number": number, "name": "a/b", "public_key": "k", "blocks4": [] })).unwrap()
        };
        let mut activity = Activity::default();
        activity.set_peers(&[peer(1), peer(2)], s(0));
        assert_eq!(activity.of(1), Some(Attention::PathMtu));
        activity.set_peers(&[peer(1), peer(2)], s(30));
        assert!(activity.tick([].into(), [].into(), s(60)));
        assert_eq!([activity.of(1), activity.of(2)], [None; 2]);
        activity
    }

    #[test]
    fn both_ends_probe_a_path_while_it_is_in_use() {
        let mut activity = idle();
        assert!(activity.tick([1].into(), [2].into(), s(100)));
        assert!(!activity.tick([1].into(), [].into(), s(110)));
        assert_eq!(
            [activity.of(1), activity.of(2)],
            [Some(Attention::Called), Some(Attention::PathMtu)]
        );
        assert!(activity.tick([].into(), [].into(), s(125)));
        assert_eq!([activity.of(1), activity.of(2)], [None; 2]);
    }

    #[test]
    fn a_peer_that_gets_no_answer_is_looked_for_once() {
        let mut activity = idle();
        activity.set_seekers([2].into(), s(100));
        assert_eq!(
            [activity.of(1), activity.of(2)],
            [None, Some(Attention::RoundTrips)]
        );
        activity.set_seekers([2].into(), s(115));
        activity.tick([].into(), [].into(), s(120));
        assert_eq!(activity.of(2), None);
    }

    #[test]
    fn an_idle_peer_is_probed_once_when_others_lose_or_find_it_and_at_its_first_backend() {
        let mut activity = idle();
        for (at, doubted, serving, probed) in [
            (100, &[2, 9][..], &[][..], &[2][..]),
            (130, &[2], &[], &[]),
            (160, &[], &[], &[2]),
            (190, &[], &[1, 9], &[1]),
            (220, &[], &[1], &[]),
        ] {
            activity.set_doubted(doubted.iter().copied().collect(), s(at));
            activity.set_serving(serving.iter().copied().collect(), s(at));
            activity.tick([].into(), [].into(), s(at));
            assert_eq!(
                Vec::from_iter(activity.until.keys().map(|it| it.0)),
                probed,
                "at {at} s"
            );
        }
    }

    #[test]
    fn a_slower_path_in_use_has_the_others_measured() {
        let mut activity = idle();
        activity.tick([1].into(), [].into(), s(100));
        activity.compare(&[(1, 10_000)].into(), &[(1, 12_000)].into(), s(100));
        assert_eq!(activity.of(2), None);
        activity.compare(&[(1, 10_000)].into(), &[(1, 40_000)].into(), s(101));
        assert_eq!(activity.of(2), Some(Attention::RoundTrips));
    }
}
