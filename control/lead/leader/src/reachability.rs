//! Moves the leadership away from a lead that the others cannot connect to, as when a firewall blocks its port.
//!
//! Raft does not notice that: votes and heartbeats use connections that the leader opens. But the followers cannot
//! forward anything to it. The sign is that their [probes](crate::probe) stop, while they still answer.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use control_raft::Roster;
use netmanager_api::beat;

use crate::Lead;

const INTERVAL: Duration = Duration::from_secs(1);
/// Failed checks in a row before a transfer. They outlast a probe's timeout, and a pause of this process counts as one.
const FAILURE_THRESHOLD: u32 = 5;
/// A voter that is silent here may still reach the others, so a transfer is tried without a visible majority too. Each
/// futile one costs an election, so their distance doubles up to this many checks.
const MAX_BACKOFF: u32 = 300;

pub(crate) async fn run(lead: Arc<Lead>) {
    let (mut failures, mut backoff) = (0, FAILURE_THRESHOLD);
    while lead.group.wait_for_peers().await.is_ok() {
        beat::sleep(INTERVAL).await;
        let is_probed = lead.is_probed.swap(false, Ordering::Relaxed);
        if is_probed {
            backoff = FAILURE_THRESHOLD;
        }
        // Among two voters, a successor needs this lead's vote.
        if is_probed || !lead.has_majority() || Roster::of(&lead.group).voters().len() < 3 {
            failures = 0;
            continue;
        }
        failures += 1;
        if failures >= backoff || (failures >= FAILURE_THRESHOLD && is_replaceable(&lead).await) {
            (failures, backoff) = (0, MAX_BACKOFF.min(2 * backoff));
            tracing::warn!(
                "transferring leadership: no other lead can connect to this one; check its firewall and its advertised address"
            );
            // This fails even if a successor is elected, since it cannot tell this lead.
            let _ = lead.hand_over(None).await;
        }
    }
}

/// True if the other voters that answer are a majority.
async fn is_replaceable(lead: &Lead) -> bool {
    let roster = Roster::of(&lead.group);
    let mut others = lead.alive(&roster).await;
    others.remove(&lead.id);
    let is_majority = |voters: &BTreeSet<u64>| 2 * (voters & &others).len() > voters.len();
    roster.configs.iter().all(is_majority)
}
