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

pub(crate) async fn run(lead: Arc<Lead>) {
    let mut failures = 0;
    while lead.group.wait_for_peers().await.is_ok() {
        beat::sleep(INTERVAL).await;
        let is_probed = lead.is_probed.swap(false, Ordering::Relaxed);
        if is_probed || !lead.leads() || !is_replaceable(&lead).await {
            failures = 0;
            continue;
        }
        failures += 1;
        if failures == FAILURE_THRESHOLD {
            failures = 0;
            tracing::warn!(
                "transferring leadership: no other lead can connect to this one; check its firewall and its advertised address"
            );
            // This fails even if a successor is elected, since it cannot tell this lead.
            let _ = lead.hand_over(None).await;
        }
    }
}

/// Whether the other voters that answer are a majority. A successor could not ask for this lead's vote.
async fn is_replaceable(lead: &Lead) -> bool {
    let roster = Roster::of(&lead.group);
    let mut others = lead.alive(&roster).await;
    others.remove(&lead.id);
    let is_majority = |voters: &BTreeSet<u64>| 2 * (voters & &others).len() > voters.len();
    roster.configs.iter().all(is_majority)
}
