//! Tells a lost peer from one whose NetManager is down.
//!
//! Both miss the round-trip probes, but a node forwards without its daemon, and its kernel still answers pings. A peer
//! is lost when those fail for [`LOST_AFTER`] too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::reach::{AT_ONCE, Outcome};

/// With the 4.2 s until a peer is unreachable, this outlasts a roaming or a rekeying, and stays below 15 s.
const LOST_AFTER: Duration = Duration::from_secs(6);
/// The pause after a ping that was answered. One that fails takes a second itself.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(super) struct Silences(BTreeMap<u32, Silence>);

#[derive(Clone, Copy, Debug)]
struct Silence {
    since: Duration,
    /// `None` while a ping is under way.
    due: Option<Duration>,
    is_lost: bool,
}

impl Silences {
    /// Pings exactly `nodes` from now on.
    pub(super) fn set(&mut self, nodes: &BTreeSet<u32>, now: Duration) {
        self.0.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.0.entry(*node).or_insert(Silence {
                since: now,
                due: Some(now),
                is_lost: false,
            });
        }
    }

    fn room(&self) -> usize {
        AT_ONCE.saturating_sub(self.0.values().filter(|it| it.due.is_none()).count())
    }

    /// The next deadline for [`Silences::tick`].
    pub(super) fn next(&self) -> Option<Duration> {
        let due = self.0.values().filter_map(|it| it.due).min();
        due.filter(|_| self.room() > 0)
    }

    /// The nodes to ping, the longest due first.
    pub(super) fn tick(&mut self, now: Duration) -> Vec<u32> {
        let room = self.room();
        let due = self.0.iter_mut();
        let mut due: Vec<_> = due
            .filter(|it| it.1.due.is_some_and(|due| due <= now))
            .collect();
        due.sort_by_key(|(_, silence)| silence.due);
        let started = due.into_iter().take(room).map(|(node, silence)| {
            silence.due = None;
            *node
        });
        started.collect()
    }

    pub(super) fn tried(&mut self, node: u32, outcome: Outcome, now: Duration) {
        if let Some(silence) = self.0.get_mut(&node) {
            if outcome == Outcome::Reached {
                silence.since = now;
            }
            silence.is_lost = now >= silence.since + LOST_AFTER;
            silence.due = Some(now + INTERVAL / if outcome == Outcome::Reached { 1 } else { 10 });
        }
    }

    pub(super) fn lost(&self) -> BTreeSet<u32> {
        let lost = self.0.iter().filter(|(_, silence)| silence.is_lost);
        lost.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_lost_only_while_its_kernel_is_silent_too() {
        let (mut silences, mut lost_at) = (Silences::default(), None);
        silences.set(&[7, 8].into(), Duration::ZERO);
        for now in (0..20).map(Duration::from_secs) {
            for node in silences.tick(now) {
                let outcome = [Outcome::Reached, Outcome::Failed][node as usize - 7];
                silences.tried(node, outcome, now);
            }
            lost_at = lost_at.or((!silences.lost().is_empty()).then_some(now));
        }
        assert_eq!((silences.lost(), lost_at), ([8].into(), Some(LOST_AFTER)));
        silences.set(&[7].into(), Duration::from_secs(20));
        assert!(silences.lost().is_empty());
    }
}
