//! The election timer and the pre-vote round (D. Ongaro, "Consensus: Bridging Theory and Practice", 9.6).
//!
//! openraft 0.9 has no pre-vote, and that of 0.10.2 can replace the round here. The timer and [`crate::lease`] must
//! stay, because they follow the measured round trips: 0.10.2 fixes its election timer and leader lease at startup, and
//! refuses writes outside that lease.
//!
//! ```text
//!  silent for a lease + rank * stagger --> PreVote to every voter --majority of yes--> openraft's election
//! ```
//!
//! openraft's own timer is off. Raising the term deposes the leader, so a lead that was partitioned, or that can send
//! but not receive, would force an election. A voter grants a pre-vote only if it hears no leader itself and the
//! candidate's log is not behind its own. A lead's rank is the position of its id among the voters. Candidates stand in
//! order of rank, which avoids split votes without random numbers.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::{ServerState, storage::RaftLogStorage};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    group::Group,
    lease::{pace::Pace, timers::Timeouts, voter::Voter},
    log::LogStore,
    net::{Network, addressed},
    type_config::{LogId, Member, Raft},
};

/// Asks whether the receiver would vote for the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreVote {
    /// The end of the candidate's log.
    pub last: Option<LogId>,
}

/// Path of pre-vote requests.
pub const PRE_VOTE: &str = "/raft/v1/canvass";

/// The state from which a voter decides on a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VoterState {
    /// The end of its log.
    last: Option<LogId>,
    /// Time since it last heard from a leader or, as the leader, from a majority. `None` means never since startup.
    silent: Option<Duration>,
}

fn grants_pre_vote(own: VoterState, canvass: PreVote, lease: Duration) -> bool {
    own.silent.is_none_or(|silent| silent >= lease) && canvass.last >= own.last
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The rank of lead `own` among the candidates. The silent `leader` is skipped, since it is not expected to stand.
fn place(own: u64, leader: Option<u64>, voters: impl Iterator<Item = u64>) -> Option<u32> {
    let mut standing = voters.filter(|id| *id == own || Some(*id) != leader);
    let place = standing.position(|id| id == own)?;
    u32::try_from(place).ok()
}

/// A candidate's delay: until both the lease and its own promise (`bound`) have expired, plus one stagger per rank.
fn wait(silent: Option<Duration>, bound: Duration, rank: u32, tempo: Timeouts) -> Duration {
    let rest = tempo.lease.saturating_sub(silent.unwrap_or(tempo.lease));
    rest.max(bound) + tempo.stagger * rank
}

/// Runs this lead's election timer and answers pre-votes.
#[derive(Clone)]
pub struct Election {
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) log: LogStore,
    pub(crate) voter: Voter,
    pub(crate) pace: Pace,
    pub(crate) id: u64,
}

impl Election {
    /// Whether this lead grants the pre-vote.
    pub(crate) async fn answer(&self, canvass: PreVote) -> bool {
        match self.standing().await {
            Some(standing) if self.voter.is_bound_for().await.is_zero() => {
                grants_pre_vote(standing, canvass, self.pace.lease())
                    && self.voter.is_complete(canvass.last).await
            }
            _ => false,
        }
    }

    /// Stands for election whenever no leader is heard. Returns when Raft stops.
    pub async fn run(self) {
        let group = Group::new(self.raft.clone(), None);
        while group.wait_for_peers().await.is_ok()
            && let Some(standing) = self.standing().await
        {
            let rank = self.rank();
            let bound = self.voter.is_bound_for().await;
            let place = rank.unwrap_or(0);
            sleep(wait(standing.silent, bound, place, self.pace.tempo())).await;
            if rank.is_none() || !self.is_needed().await {
                sleep(self.pace.stagger()).await;
                continue;
            }
            // Check again: the pre-vote took time.
            match self.voter.elect(self.is_silent()).await {
                // The next attempt waits a lease: asking for votes counts as hearing a candidate.
                Ok(true) => tracing::info!("starting a leader election"),
                Ok(false) => {}
                Err(_) => return,
            }
        }
    }

    /// Whether no leader is heard here, and a majority would vote for this lead.
    async fn is_needed(&self) -> bool {
        match self.standing().await {
            Some(VoterState { last, .. }) => {
                self.is_silent().await
                    && self.is_wanted(last).await
                    && self.voter.is_complete(last).await
            }
            None => false,
        }
    }

    /// Whether no leader has been heard for a whole lease.
    async fn is_silent(&self) -> bool {
        let standing = self.standing().await;
        let silent = standing.map(|it| it.silent.unwrap_or(Duration::MAX));
        silent.is_some_and(|silent| silent >= self.pace.lease())
    }

    /// Remaining time in which this lead votes for no other, because it was just elected or an earlier promise still
    /// runs.
    pub async fn is_bound_for(&self) -> Duration {
        let elected = self
            .raft
            .with_raft_state(openraft::RaftState::vote_last_modified);
        let now = Instant::now();
        let elected = elected.await.ok().flatten();
        let since = elected.map(|at| now.saturating_duration_since(at));
        let lease = self.pace.base().lease();
        let rest = lease.saturating_sub(since.unwrap_or(lease));
        rest.max(self.voter.is_bound_for().await)
    }

    /// Returns `None` if Raft has stopped or the disk has failed.
    async fn standing(&self) -> Option<VoterState> {
        // A leader's message refreshes the vote's timestamp, and so does granting a vote.
        let seen = self.raft.with_raft_state(|state| {
            let leads = state.server_state == ServerState::Leader;
            (leads, state.vote_last_modified())
        });
        let (leads, heard) = seen.await.ok()?;
        let silent = if leads {
            let metrics = self.raft.metrics();
            let ms = metrics.borrow().millis_since_quorum_ack;
            Some(Duration::from_millis(ms.unwrap_or(0)))
        } else {
            heard.map(|heard| Instant::now().saturating_duration_since(heard))
        };
        let last = self.log.clone().get_log_state().await.ok()?.last_log_id;
        Some(VoterState { last, silent })
    }

    /// This lead's rank among the candidates. `None` if it is not a voter, has no group yet, or is the leader.
    fn rank(&self) -> Option<u32> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.state == ServerState::Leader {
            return None;
        }
        let voters = metrics.membership_config.voter_ids();
        place(self.id, metrics.current_leader, voters)
    }

    /// Whether a majority of the voters, this one among them, would vote for this lead.
    async fn is_wanted(&self, last: Option<LogId>) -> bool {
        let (voters, others) = self.voters();
        self.canvass(last, others, majority(voters) - 1).await
    }

    /// Like [`Election::is_wanted`], during a handover from `giver`. Its vote is certain but it would refuse a
    /// pre-vote, so it is counted without being asked.
    pub(crate) async fn can_win(&self, giver: u64) -> bool {
        let (voters, others) = self.voters();
        let (givers, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(id, _)| *id == giver);
        let missing = majority(voters).saturating_sub(1 + givers.len());
        if missing == 0 {
            return true;
        }
        let Some(VoterState { last, .. }) = self.standing().await else {
            return false;
        };
        self.canvass(last, others, missing).await
    }

    /// Whether at least `wanted` of `others` grant a pre-vote. Returns as soon as enough have.
    async fn canvass(
        &self,
        last: Option<LogId>,
        others: Vec<(u64, Member)>,
        wanted: usize,
    ) -> bool {
        let canvass = PreVote { last };
        let limit = self.pace.heartbeat();
        let asked = others.iter().map(|(id, member)| async {
            // Address by id: a lead that also answered for another member would count twice.
            let path = addressed(PRE_VOTE, *id);
            let answer = self.network.post(member, &path, &canvass, limit);
            matches!(answer.await, Ok(true))
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut yes = 0;
        while yes < wanted {
            match asked.next().await {
                Some(answer) => yes += usize::from(answer),
                None => return false,
            }
        }
        true
    }

    /// Returns the number of voters, and the voters other than this lead.
    fn voters(&self) -> (usize, Vec<(u64, Member)>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let others = membership
            .voter_ids()
            .filter(|id| *id != self.id)
            .filter_map(|id| Some((id, membership.get_node(&id)?.clone())))
            .collect();
        (membership.voter_ids().count(), others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Timers, tests::log_id};

    fn log(term: u64, index: u64) -> Option<LogId> {
        Some(log_id(term, 1, index))
    }

    #[test]
    fn a_voter_says_yes_only_without_a_leader_and_to_a_log_as_long_as_its_own() {
        let lease = Duration::from_millis(750);
        let silent = |ms| Some(Duration::from_millis(ms));
        for (last, silent, asked, want) in [
            (log(2, 7), silent(750), log(2, 7), true),
            (log(2, 7), silent(9_000), log(2, 8), true),
            (log(2, 7), silent(749), log(3, 9), false),
            (log(2, 7), silent(0), log(2, 7), false),
            (log(2, 7), silent(750), log(2, 6), false),
            (log(2, 7), silent(750), log(1, 99), false),
            (log(2, 7), silent(750), None, false),
            (None, None, None, true),
            (None, None, log(1, 1), true),
        ] {
            let own = VoterState { last, silent };
            let canvass = PreVote { last: asked };
            assert_eq!(
                grants_pre_vote(own, canvass, lease),
                want,
                "{own:?} {canvass:?}"
            );
        }
    }

    #[test]
    fn nobody_waits_for_the_leader_that_is_gone() {
        let places = |leader| [1, 2, 3].map(|own| place(own, leader, 1..=3));
        assert_eq!(places(None), [Some(0), Some(1), Some(2)]);
        assert_eq!(places(Some(1)), [Some(0), Some(0), Some(1)]);
        assert_eq!(places(Some(2)), [Some(0), Some(1), Some(1)]);
        assert_eq!(place(4, Some(1), 1..=3), None);
    }

    #[test]
    fn candidates_stand_one_after_the_other_once_the_lease_is_over() {
        let tempo = Timers::default().at(Duration::ZERO);
        let free = Duration::ZERO;
        let silent = Some(Duration::from_millis(100));
        let waits: Vec<_> = (0..3).map(|rank| wait(silent, free, rank, tempo)).collect();
        assert_eq!(waits[0], tempo.lease - Duration::from_millis(100));
        assert_eq!(waits[1] - waits[0], tempo.stagger);
        assert_eq!(waits[2] - waits[1], tempo.stagger);
        assert_eq!(wait(None, free, 0, tempo), free);
        let long = Some(Duration::from_secs(60));
        assert_eq!(wait(long, free, 1, tempo), tempo.stagger);
        let bound = Duration::from_secs(5);
        assert_eq!(wait(long, bound, 0, tempo), bound);
        assert_eq!(wait(silent, bound, 1, tempo), bound + tempo.stagger);
    }
}
