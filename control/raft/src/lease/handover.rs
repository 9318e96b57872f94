//! Handing the lead over without waiting for anybody to miss it.
//!
//! ```text
//!  leader: takes no more changes --> those that wait are written --> an heir has its whole log --> no more
//!          heartbeats --> "stand!"
//!  heir:   stands as soon as a majority would vote for it, until it leads; the old leader votes at once, the
//!          others when their lease is over
//! ```
//!
//! openraft 0.9 has no leadership transfer. The pause is one round trip with up to three leads, and with more the
//! rest of a lease.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use openraft::{RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Member, Pace,
    group::Group,
    lease::election::Election,
    members::Roster,
    net::{Network, addressed},
};

/// Where an heir is told to stand.
pub const STAND: &str = "/raft/v1/stand";

/// How often the leader looks whether an heir has its whole log.
const LOOK: Duration = Duration::from_millis(10);

/// So many leases an heir has to get the whole log.
const CATCHES_UP: u32 = 1;
/// So many leases the heir stands.
const STANDS: u32 = 2;
/// So many leases later somebody leads, the heir or another one.
const ELECTS: u32 = STANDS + 1;

/// Stand for election: who sends this gives way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stand {
    /// The leader's id.
    giver: u64,
    term: u64,
}

/// What a leader needs to hand over.
pub struct HandOver<'a> {
    pub group: &'a Group,
    pub network: &'a Network,
    pub pace: &'a Pace,
    pub id: u64,
    /// The term that it leads in.
    pub term: u64,
    /// The members that answer.
    pub alive: BTreeSet<u64>,
}

impl HandOver<'_> {
    /// So many leases a hand-over takes at most.
    pub const LEASES: u32 = CATCHES_UP + ELECTS;

    /// Hands over to a voter that has the whole log; the name of who leads then, mostly that one, or `None` when no other
    /// does. The caller sees to it that no change is proposed meanwhile.
    pub async fn run(&self) -> Option<String> {
        let heir = timeout(CATCHES_UP * self.pace.lease(), self.heir()).await;
        let (id, heir) = heir.ok()?;
        tracing::info!(heir = heir.name, "handing over");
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
            sleep(LOOK).await;
        }
    }

    /// Tells the heir to stand; who is elected next, which another election may decide.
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
                tracing::warn!(%error, heir = heir.name, "the heir did not stand");
            },
        }
        elected.await
    }
}

/// Who leads in a term after `term`.
fn elected_after(term: u64, metrics: &RaftMetrics<u64, Member>) -> Option<u64> {
    metrics
        .current_leader
        .filter(|_| metrics.current_term > term)
}

/// Whether a lead that stands since `term` leads; `None` while that is open.
fn outcome(term: u64, id: u64, metrics: &RaftMetrics<u64, Member>) -> Option<bool> {
    let leads = metrics.state == ServerState::Leader;
    // GroupStatus raises the term, too, but makes nobody a leader.
    let lost = elected_after(term, metrics).is_some_and(|leader| leader != id);
    (leads || lost).then_some(leads)
}

impl Election {
    /// Stands as soon as it can win, and again until a lead is elected or two leases are over; whether this one leads. It
    /// waits twice as long for each candidacy as for the one before: standing again gives up the votes that are still on
    /// their way. GroupStatus in vain is worse: who voted follows nobody whom the others elect meanwhile.
    pub(crate) async fn stand(&self, stand: Stand) -> bool {
        let end = Instant::now() + STANDS * self.pace.lease();
        let mut metrics = self.raft.metrics();
        let Stand { giver, term } = stand;
        if metrics.borrow().current_term > term {
            tracing::info!(?stand, "not standing for election: that term is over");
            return false;
        }
        let outcome = |metrics: &RaftMetrics<u64, Member>| outcome(term, self.id, metrics);
        let mut patience = self.pace.stagger();
        tracing::info!("standing for election: the leader gives way");
        while Instant::now() < end {
            if let Some(leads) = outcome(&metrics.borrow()) {
                return leads;
            }
            if !self.can_win(giver).await {
                sleep(LOOK).await;
                continue;
            }
            // Asking took a while.
            if let Some(leads) = outcome(&metrics.borrow()) {
                return leads;
            }
            if self.raft.trigger().elect().await.is_err() {
                return false;
            }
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
