//! Measures the round trips to the other leads, from which Raft's timers are derived.
//!
//! Every lead probes every other: voters and candidates need the figures before an election, and a distant lead might
//! otherwise never hear a leader in time.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use control_raft::{Member, PULSE, Pulse};
use futures::{StreamExt, stream::FuturesUnordered};
use netmanager_api::beat;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::Lead;

/// Probe interval. A longer round trip is detected within three.
const OFTEN: Duration = Duration::from_millis(500);
/// Probe interval while there are too few samples.
const SOON: Duration = Duration::from_millis(50);
/// A lead that is alone confirms its own clock this often.
const ALONE: Duration = Duration::from_secs(1);
/// Probe timeout including connection setup, far above the round trips that the timers adapt to.
const LIMIT: Duration = Duration::from_secs(3);

/// Measures until the task is dropped; a lead that has heard of no member yet asks those it was started with.
pub(crate) async fn run(lead: Arc<Lead>) {
    let (mut asked, mut answering) = (BTreeSet::new(), BTreeSet::new());
    let mut under_way = FuturesUnordered::new();
    loop {
        let members = lead.members_by_id();
        if members.len() == 1 {
            lead.clocks.checked();
            if timeout_at(beat::next(ALONE), lead.group.wait_for_peers())
                .await
                .is_err()
            {
                lead.pace.keep(&[]);
                continue;
            }
        }
        let others: Vec<_> = match members.is_empty() {
            true => lead.introduced.clone(),
            false => {
                let others = members.into_iter().filter(|(id, _)| *id != lead.id);
                others.map(|(_, member)| member).collect()
            }
        };
        let addresses: Vec<_> = others.iter().map(|member| member.address).collect();
        lead.pace.keep(&addresses);
        for member in others {
            if asked.insert(member.address) {
                under_way.push(ask(&lead, member));
            }
        }
        let pause = if lead.pace.is_known() { OFTEN } else { SOON };
        let end = Instant::now() + pause;
        // A silent peer does not delay the other probes.
        while let Ok(Some((address, answers))) = timeout_at(end, under_way.next()).await {
            asked.remove(&address);
            if answers {
                answering.insert(address);
            } else if answering.remove(&address) {
                // Its agents must find another lead.
                lead.leases().note_crowd(Instant::now());
            }
        }
        sleep_until(end).await;
    }
}

async fn ask(lead: &Lead, member: Member) -> (SocketAddr, bool) {
    let sent = Instant::now();
    let pulse = lead.network.post::<_, Pulse>(&member, PULSE, &(), LIMIT);
    let pulse = pulse.await.ok();
    if let Some(pulse) = pulse {
        lead.clocks.note(&member.name, pulse.time_ms);
        lead.clocks.checked();
    }
    lead.pace.note(member.address, sent.elapsed(), pulse);
    (member.address, pulse.is_some())
}
