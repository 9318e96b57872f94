//! Holds back reports in which only round trips have changed, and by little.
//!
//! A busy host or Wi-Fi makes such changes all day, for every pair of nodes, and each report is a write to the leads' disks.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use control_model::report::{NodeReport, Report};

const JITTER_US: u32 = 3_000;
/// Placement does not use the round trips within a cluster.
const SIBLING_JITTER_US: u32 = 20_000;
/// A new peer's first round trips are often too high. For this long nothing is held back.
const SETTLING: Duration = Duration::from_secs(120);
const MAX_HOLD: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(crate) struct JitterFilter {
    peers: BTreeSet<u32>,
    settled_at: Option<Instant>,
    passed_at: Option<Instant>,
}

impl JitterFilter {
    /// Whether `new` is to replace `old`. `siblings` are the numbers of the cluster's own nodes.
    pub(crate) fn passes(
        &mut self,
        (old, new): (&Report, &Report),
        siblings: &BTreeSet<u32>,
        now: Instant,
    ) -> bool {
        let is_resting = self.settled_at.is_some_and(|at| now >= at)
            && self.passed_at.is_some_and(|at| now < at + MAX_HOLD);
        if old == new || is_resting && is_jitter(old, new, siblings) {
            return false;
        }
        let known = self.peers.len();
        let peers = new.nodes.values().flat_map(|it| it.rtt_us.keys());
        self.peers.extend(peers);
        if self.peers.len() > known {
            self.settled_at = Some(now + SETTLING);
        }
        self.passed_at = Some(now);
        true
    }
}

fn is_jitter(old: &Report, new: &Report, siblings: &BTreeSet<u32>) -> bool {
    let is_alike = |(old, new): (&NodeReport, &NodeReport)| {
        let mut masked = new.clone();
        for (peer, rtt_us) in &mut masked.rtt_us {
            let limit = match siblings.contains(peer) {
                true => SIBLING_JITTER_US,
                false => JITTER_US,
            };
            let near = old
                .rtt_us
                .get(peer)
                .filter(|it| it.abs_diff(*rtt_us) <= limit);
            *rtt_us = near.copied().unwrap_or(*rtt_us);
        }
        masked == *old
    };
    old.instances == new.instances
        && old.nodes.keys().eq(new.nodes.keys())
        && old.nodes.values().zip(new.nodes.values()).all(is_alike)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests::Scene;

    const SIBLING: u32 = 1;
    const REMOTE: u32 = 2;

    fn with(rtt_us: &[(u32, u32)]) -> Report {
        let mut report = crate::report::report(&Scene::new().view());
        for node in report.nodes.values_mut() {
            node.rtt_us = rtt_us.iter().copied().collect();
        }
        report
    }

    /// Whether `new` passes so long after the first report.
    fn passes(new: &[(u32, u32)], after: Duration) -> bool {
        let (mut filter, start) = (JitterFilter::default(), Instant::now());
        let (old, siblings) = (with(&[(SIBLING, 500), (REMOTE, 30_000)]), [SIBLING].into());
        assert!(filter.passes((&Report::default(), &old), &siblings, start));
        filter.passes((&old, &with(new)), &siblings, start + after)
    }

    #[test]
    fn jitter_alone_is_reported_at_first_and_then_hourly() {
        let jitter = [(SIBLING, 9_000), (REMOTE, 32_000)];
        let passed = [SETTLING / 2, SETTLING, MAX_HOLD].map(|it| passes(&jitter, it));
        assert_eq!(passed, [true, false, true]);
    }

    #[test]
    fn a_slower_path_and_a_lost_peer_are_reported_at_once() {
        assert!(passes(&[(SIBLING, 500), (REMOTE, 34_000)], SETTLING));
        assert!(passes(&[(SIBLING, 80_000), (REMOTE, 30_000)], SETTLING));
        assert!(passes(&[(SIBLING, 500)], SETTLING));
    }
}
