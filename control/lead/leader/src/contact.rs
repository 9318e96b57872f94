//! Tracks whether this lead is in contact with its group.
//!
//! A leader that heard no majority for a lease may have been replaced: it refuses changes and consistent reads, and
//! closes its streams, so that its agents find the next leader's side. A follower gives its leader and an election
//! some leases more.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use control_model::placement::SMALL_MESH;
use tokio::time::{Instant, sleep};

use crate::{
    Lead,
    ask::{Answer, Ask, MemberKey},
};

/// Leases without a majority after which a leader closes its streams.
const LEADS: u32 = 1;
/// Leases without a leader after which a follower closes its streams. An election takes two.
const FOLLOWS: u32 = 4;
/// Further patience for each cluster of a large mesh, whose agents take long to reconnect.
const PATIENCE_PER_CLUSTER: Duration = Duration::from_micros(500);
/// A lead that heard no leader for so many leases asks whether it is still a member.
const LONG_SILENCE: u32 = 4;

impl Lead {
    pub fn is_in_touch(&self) -> bool {
        *self.in_touch.borrow()
    }

    /// Returns when this lead has lost its group.
    pub async fn out_of_touch(&self) {
        let mut in_touch = self.in_touch.subscribe();
        // A lead that ends closes its streams by itself.
        let _ = in_touch.wait_for(|in_touch| !in_touch).await;
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// The last message from the leader or, on the leader, from a majority.
    heard: Option<Instant>,
    leads_since: Option<Instant>,
    /// Tolerated silence, in leases.
    patience: u32,
}

impl Contact {
    fn is_kept(self, now: Instant, lease: Duration) -> bool {
        // A new leader has just heard a majority, and gets one lease to hear it again.
        let last = self.heard.max(self.leads_since);
        last.is_some_and(|last| now.saturating_duration_since(last) <= self.patience * lease)
    }
}

/// Keeps [`Lead::in_touch`] up to date.
pub async fn watch(lead: Arc<Lead>) {
    let mut contact = Contact::default();
    loop {
        let unheard = lead.group.unheard().await;
        let at = Instant::now();
        contact.heard = unheard.and_then(|it| at.checked_sub(it)).max(contact.heard);
        let leads = lead.group.see(|standing| standing.leads());
        contact.leads_since = leads.then(|| contact.leads_since.unwrap_or(at));
        // A leader that gives way waits for the next one, as its followers do.
        contact.patience = match leads && !lead.gives_way.load(Ordering::Relaxed) {
            true => LEADS,
            false => FOLLOWS,
        };
        let clusters = lead.replica.read(|base| base.clusters().len());
        let grace = PATIENCE_PER_CLUSTER * clusters.saturating_sub(SMALL_MESH) as u32;
        let now = contact.is_kept(at.checked_sub(grace).unwrap_or(at), lead.pace.lease());
        let changed = |known: &mut bool| std::mem::replace(known, now) != now;
        if lead.in_touch.send_if_modified(changed) && !now {
            tracing::warn!(
                help =
                    "start the other leads, and check the network between them in both directions",
                "this lead lost contact with the other leads: closing client streams so that clients reconnect to another lead"
            );
        }
        sleep(lead.pace.lease() / 3).await;
        if now && lead.group.wait_for_peers().await.is_err() {
            return;
        }
    }
}

/// Returns once a leader has reached this lead, or a majority this leader, and the replica is current.
pub async fn rejoined(lead: &Lead) {
    // Raft counts its own start as contact.
    let start = Instant::now();
    loop {
        sleep(lead.pace.lease() / 3).await;
        let waited = start.elapsed();
        let is_heard = lead.group.unheard().await.is_some_and(|it| it < waited);
        if is_heard && lead.catch_up_now().await.is_ok() {
            return;
        }
    }
}

/// Returns when the group says that this lead is not a member any more. A lead that hears its leader is one; one that
/// stopped before it heard of any member asks those it was started with.
pub async fn removed(lead: &Lead) {
    let start = Instant::now();
    loop {
        // The lead notices elsewhere if Raft has stopped.
        let _ = lead.group.wait_for_peers().await;
        sleep(lead.pace.lease()).await;
        let unheard = lead
            .group
            .unheard()
            .await
            .unwrap_or_else(|| start.elapsed());
        if unheard < LONG_SILENCE * lead.pace.lease() {
            continue;
        }
        let ask = Ask::Seat(MemberKey::Id(lead.id));
        let members = lead.members_by_id();
        let (all, strangers) = (members.iter(), lead.introduced.iter());
        let others = all.filter(|(id, _)| *id != lead.id).map(|(_, it)| it);
        for other in others.chain(strangers.filter(|_| members.is_empty())) {
            if let Ok(Ok(Answer::Seat(None))) = lead.post_ask(other, &ask).await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_gives_an_election_time_and_a_leader_has_a_lease() {
        let lease = Duration::from_millis(750);
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for (heard, leads_since, patience, now, want) in [
            (None, None, FOLLOWS, 0, false),
            (Some(0), None, FOLLOWS, 750, true),
            (Some(0), None, FOLLOWS, 3_000, true),
            (Some(0), None, FOLLOWS, 3_001, false),
            (Some(0), Some(2_000), LEADS, 2_750, true),
            (Some(0), Some(2_000), LEADS, 2_751, false),
            (Some(2_500), Some(2_000), LEADS, 3_250, true),
            (None, Some(2_000), LEADS, 2_100, true),
            // It gives way, and then nobody took over.
            (Some(2_500), Some(0), FOLLOWS, 5_500, true),
            (Some(2_500), Some(0), FOLLOWS, 5_501, false),
            (Some(2_500), Some(0), LEADS, 3_251, false),
        ] {
            let contact = Contact {
                heard: heard.map(at),
                leads_since: leads_since.map(at),
                patience,
            };
            assert_eq!(
                contact.is_kept(at(now), lease),
                want,
                "{contact:?} at {now}"
            );
        }
    }
}
