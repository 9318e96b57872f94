//! Leadership transfer: elects a successor, the heir, without waiting for an election timeout.
//!
//! openraft 0.9 has no leadership transfer, and that of 0.10.2 can replace the round here. The voters' promises
//! ([`crate::lease`]) must stay: they follow the measured round trips, while 0.10.2 fixes its lease at startup.
//!
//! ```text
//!  leader: takes no more changes --> those that wait are written --> an heir has its whole log --> no more
//!          heartbeats --> "stand!"
//!  heir:   stands as soon as a majority would vote for it, until it leads; the old leader votes at once, the
//!          others when their lease is over
//! ```
//!
//! Changes pause for one round trip with up to three leads, and for the rest of a lease with more.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use openraft::{RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    election::Election,
    group::Group,
    lease::pace::Pace,
    members::Roster,
    net::{Network, addressed},
    type_config::Member,
};

/// Path of the request that tells the successor to stand for election.
pub const STAND: &str = "/raft/v1/stand";

/// Polling interval while the heir catches up or waits for a majority.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time for an heir to catch up, in leases.
const CATCHES_UP: u32 = 1;
/// Time for which the heir keeps standing, in leases.
const STANDS: u32 = 2;
/// Time for the heir or any other lead to be elected, in leases.
const ELECTS: u32 = STANDS + 1;

/// The outgoing leader's request that the receiver stand for election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stand {
    /// The leader's id.
    giver: u64,
    term: u64,
}

/// The leader's side of a leadership transfer.
pub struct HandOver<'a> {
    pub group: &'a Group,
    pub network: &'a Network,
    pub pace: &'a Pace,
    pub id: u64,
    /// The outgoing leader's term.
    pub term: u64,
    /// The members that respond.
    pub alive: BTreeSet<u64>,
}

impl HandOver<'_> {
    /// Maximum duration of a handover, in leases.
    pub const LEASES: u32 = CATCHES_UP + ELECTS;

    /// Hands over to a voter that has the whole log. Returns the name of the new leader, usually that voter, or `None`
    /// if no other lead took over. The caller must ensure that no change is proposed meanwhile.
    pub async fn run(&self) -> Option<String> {
        let heir = timeout(CATCHES_UP * self.pace.lease(), self.heir()).await;
        let (id, heir) = heir.ok()?;
        tracing::info!(
            successor = heir.name,
            "transferring leadership to another lead"
        );
        let silence = self.pace.hush();
        let next = self.unseat(id, &heir).await;
        drop(silence);
        let membership = self.group.raft.metrics().borrow().membership_config.clone();
        let next = next.filter(|id| *id != self.id)?;
        membership
            .membership()
            .get_node(&next)
            .map(|it| it.name.clone())
    }

    /// Waits for a voter with the whole log.
    async fn heir(&self) -> (u64, Member) {
        loop {
            let roll = Roster::of(self.group);
            let has_all = |id: &u64| roll.matched.get(id) == Some(&roll.last);
            let mut voters = roll.voters().into_iter();
            let heir = voters.find(|id| *id != self.id && self.alive.contains(id) && has_all(id));
            if let Some((id, member)) = heir.and_then(|id| roll.nodes.get_key_value(&id)) {
                return (*id, member.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells the heir to stand and returns the next leader, which a competing election may decide.
    async fn unseat(&self, id: u64, heir: &Member) -> Option<u64> {
        let term = self.term;
        let stand = Stand {
            giver: self.id,
            term,
        };
        let path = addressed(STAND, id);
        let stand = self
            .network
            .post::<_, bool>(heir, &path, &stand, STANDS * self.pace.lease());
        let mut metrics = self.group.raft.metrics();
        let elected = async {
            let elected = metrics.wait_for(|metrics| elected_after(term, metrics).is_some());
            let elected = timeout(ELECTS * self.pace.lease(), elected);
            let metrics = elected.await.ok()?.ok()?;
            elected_after(term, &metrics)
        };
        let mut elected = pin!(elected);
        tokio::select! {
            elected = &mut elected => return elected,
            stood = stand => if let Err(error) = stood {
                tracing::warn!(%error, successor = heir.name, "leadership transfer: the request that the chosen lead start an election failed");
            },
        }
        elected.await
    }
}

/// The current leader, if its term is later than `term`.
fn elected_after(term: u64, metrics: &RaftMetrics<u64, Member>) -> Option<u64> {
    metrics
        .current_leader
        .filter(|_| metrics.current_term > term)
}

/// Whether lead `id` has won an election after `term`. `None` while that is undecided.
fn outcome(term: u64, id: u64, metrics: &RaftMetrics<u64, Member>) -> Option<bool> {
    let leads = metrics.state == ServerState::Leader;
    // A higher term alone decides nothing: a candidacy also raises it.
    let lost = elected_after(term, metrics).is_some_and(|leader| leader != id);
    (leads || lost).then_some(leads)
}

impl Election {
    /// Stands as soon as this lead can win, and retries until a leader is elected or two leases have passed. Returns
    /// whether this lead won.
    ///
    /// Each attempt waits twice as long as the previous one, because standing again discards the votes in flight. A
    /// hopeless candidacy is worse: a lead that voted in it will not follow a leader that the others elect meanwhile.
    pub(crate) async fn stand(&self, stand: Stand) -> bool {
        let end = Instant::now() + STANDS * self.pace.lease();
        let mut metrics = self.raft.metrics();
        let Stand { giver, term } = stand;
        if metrics.borrow().current_term > term {
            tracing::info!(?stand, "ignoring a leadership transfer from a past term");
            return false;
        }
        let outcome = |metrics: &RaftMetrics<u64, Member>| outcome(term, self.id, metrics);
        let (mut patience, mut last_term) = (self.pace.stagger(), term);
        tracing::info!("starting a leader election: the leader is transferring leadership");
        while Instant::now() < end {
            if let Some(leads) = outcome(&metrics.borrow()) {
                return leads;
            }
            if !self.can_win(giver).await {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            // Check again: the pre-vote took time.
            if let Some(leads) = outcome(&metrics.borrow()) {
                return leads;
            }
            let Ok(candidacy) = self.voter.elect_after(last_term).await else {
                return false;
            };
            last_term = candidacy;
            let decided = metrics.wait_for(|metrics| outcome(metrics).is_some());
            match timeout(patience, decided).await {
                Ok(Ok(decided)) => return outcome(&decided) == Some(true),
                Ok(Err(_)) => return false,
                Err(_) => patience *= 2,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_heir_stands_until_it_leads_or_another_is_elected() {
        let (giver, heir, other) = (1, 2, 3);
        let term = 7;
        for (now, leader, state, want) in [
            (7, Some(giver), ServerState::Follower, None),
            (8, None, ServerState::Candidate, None),
            (8, Some(heir), ServerState::Candidate, None),
            (8, Some(heir), ServerState::Leader, Some(true)),
            (8, Some(other), ServerState::Follower, Some(false)),
            (9, Some(giver), ServerState::Follower, Some(false)),
        ] {
            let mut metrics = RaftMetrics::new_initial(heir);
            metrics.current_term = now;
            metrics.current_leader = leader;
            metrics.state = state;
            let is = outcome(term, heir, &metrics);
            assert_eq!(is, want, "{leader:?} in term {now}, {state:?}");
        }
    }
}
