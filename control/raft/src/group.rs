//! What the rest of a lead knows of its group, and asks of it, in words of ours: outside of [`raft`](super) nobody knows openraft.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use openraft::{
    ChangeMembers, RaftMetrics, ServerState,
    error::{ClientWriteError, RaftError},
};
use tokio::{sync::watch, time::Instant};

use crate::{LogId, Member, Raft, commit_notice::CommitNotice, lease::Grants};

type Metrics = RaftMetrics<u64, Member>;

/// This lead's part of the group.
#[derive(Clone)]
pub struct Group {
    pub(crate) raft: Raft,
    /// The end of its log when it started.
    began_at: Option<LogId>,
}

/// The group as this lead sees it now.
#[derive(Clone, Copy, Debug)]
pub struct GroupStatus<'a> {
    metrics: &'a Metrics,
    began_at: Option<LogId>,
}

/// Tells when a [`GroupStatus`] is another.
pub struct StatusWatch {
    metrics: watch::Receiver<Metrics>,
    began_at: Option<LogId>,
}

/// Raft has ended here: nothing will ever change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended;

/// A change of who the members are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// One more, which does not vote yet.
    Add(u64, Member),
    /// It votes from now on.
    Promote(u64),
    /// It votes no more, and leaves.
    Retire(u64),
    /// It leaves; it never voted.
    Remove(u64),
    /// These vote, and nobody else.
    Settle(BTreeSet<u64>),
    /// These are the members; who votes stays.
    Members(BTreeMap<u64, Member>),
}

/// Why the members are who they were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unchanged {
    /// Another lead leads.
    NotLeader,
    /// Raft refused, in its words.
    Refused(String),
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").finish_non_exhaustive()
    }
}

impl Group {
    pub(crate) fn new(raft: Raft, began_at: Option<LogId>) -> Self {
        Self { raft, began_at }
    }

    /// Looks at what is known now.
    pub fn see<R>(&self, look: impl FnOnce(GroupStatus<'_>) -> R) -> R {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        look(GroupStatus {
            metrics: &metrics,
            began_at: self.began_at,
        })
    }

    /// Tells what changes from now on.
    pub fn watch(&self) -> StatusWatch {
        StatusWatch {
            metrics: self.raft.metrics(),
            began_at: self.began_at,
        }
    }

    /// Asks a majority whether this lead still leads; the last entry that may have been acknowledged before.
    ///
    /// # Errors
    /// When it does not, or no majority answers.
    pub async fn confirm(&self) -> Result<u64, String> {
        let confirmed = self.raft.ensure_linearizable().await;
        let last = confirmed.map_err(|error| error.to_string())?;
        Ok(last.map_or(0, |id| id.index))
    }

    /// Changes who the members are, in one step.
    pub async fn change(&self, change: Change) -> Result<(), Unchanged> {
        let change = match change {
            Change::Add(id, member) => ChangeMembers::AddNodes([(id, member)].into()),
            Change::Promote(id) => ChangeMembers::AddVoterIds([id].into()),
            Change::Retire(id) => ChangeMembers::RemoveVoters([id].into()),
            Change::Remove(id) => ChangeMembers::RemoveNodes([id].into()),
            Change::Settle(voters) => ChangeMembers::ReplaceAllVoters(voters),
            Change::Members(members) => ChangeMembers::ReplaceAllNodes(members),
        };
        match self.raft.change_membership(change, false).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(Unchanged::NotLeader)
            }
            Err(error) => Err(Unchanged::Refused(error.to_string())),
        }
    }

    /// For how long this lead has heard no leader, or as the leader no majority; `None` is "never since it started".
    pub async fn unheard(&self) -> Option<Duration> {
        if self.see(|standing| standing.is_alone()) {
            return Some(Duration::ZERO);
        }
        let heard = self.raft.with_raft_state(|state| {
            let leads = state.server_state == ServerState::Leader;
            (leads, state.vote_last_modified())
        });
        match heard.await.ok()? {
            (true, _) => {
                let ms = self.see(|standing| standing.metrics.millis_since_quorum_ack);
                ms.map(Duration::from_millis)
            }
            (false, heard) => heard.map(|at| Instant::now().saturating_duration_since(at)),
        }
    }

    /// The last entry that is committed; `None` where Raft does not say.
    pub async fn committed(&self) -> Option<u64> {
        let committed = self.raft.with_raft_state(|state| state.committed).await;
        Some(index(committed.ok()?))
    }

    /// Ends this lead's part.
    ///
    /// # Errors
    /// When it died before.
    pub async fn end(&self) -> Result<(), String> {
        let ended = self.raft.shutdown().await;
        ended.map_err(|error| error.to_string())
    }
}

impl StatusWatch {
    /// Looks at what is known now, and marks it as seen.
    pub fn see<R>(&mut self, look: impl FnOnce(GroupStatus<'_>) -> R) -> R {
        let metrics = self.metrics.borrow_and_update();
        look(GroupStatus {
            metrics: &metrics,
            began_at: self.began_at,
        })
    }

    /// Waits for what comes behind what is known now.
    pub fn mark_seen(&mut self) {
        self.metrics.mark_unchanged();
    }

    /// Waits until something is another.
    pub async fn changed(&mut self) -> Result<(), Ended> {
        self.metrics.changed().await.map_err(|_| Ended)
    }

    /// Waits until `look` finds something.
    pub async fn find<R>(
        &mut self,
        mut look: impl FnMut(GroupStatus<'_>) -> Option<R>,
    ) -> Result<R, Ended> {
        loop {
            if let Some(found) = self.see(&mut look) {
                return Ok(found);
            }
            self.changed().await?;
        }
    }
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

impl GroupStatus<'_> {
    /// Whether this lead thinks that it leads.
    pub fn leads(self) -> bool {
        self.metrics.state == ServerState::Leader
    }

    /// Whether it leads, and has applied all that was acknowledged before.
    pub fn leads_up_to_date(self) -> bool {
        let (applied, term) = (self.metrics.last_applied, self.metrics.current_term);
        self.leads() && is_up_to_date(applied, term, self.began_at)
    }

    /// Whether it leads and no other could be elected without it.
    pub fn is_alone(self) -> bool {
        let mut voters = self.metrics.membership_config.voter_ids();
        self.leads() && voters.all(|id| id == self.metrics.id)
    }

    /// Whether a majority promised this leader so lately to elect no other that no other can have been elected.
    pub fn has_majority(self, grants: &Grants) -> bool {
        let membership = self.metrics.membership_config.membership();
        let voters = membership.get_joint_config();
        grants.are_held(self.metrics.vote, self.metrics.id, voters, Instant::now())
    }

    /// The term.
    pub fn term(self) -> u64 {
        self.metrics.current_term
    }

    /// Who leads, as far as this lead knows.
    pub fn leader(self) -> Option<(u64, Member)> {
        let id = self.metrics.current_leader?;
        let membership = self.metrics.membership_config.membership();
        Some((id, membership.get_node(&id)?.clone()))
    }

    /// Every member.
    pub fn members(self) -> Vec<(u64, Member)> {
        let nodes = self.metrics.membership_config.nodes();
        nodes.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// What the leader says of what is committed; nothing of another lead.
    pub fn word(self) -> Option<CommitNotice> {
        CommitNotice::of(self.metrics)
    }

    /// The last entry in the log.
    pub fn written(self) -> u64 {
        self.metrics.last_log_index.unwrap_or(0)
    }

    /// The last entry that is applied.
    pub fn applied(self) -> u64 {
        index(self.metrics.last_applied)
    }

    /// The last entry in the snapshot.
    pub fn snapshot(self) -> u64 {
        index(self.metrics.snapshot)
    }

    /// The last entry that the log does not have any more.
    pub fn purged(self) -> u64 {
        index(self.metrics.purged)
    }

    /// How many entries each of the others is behind; only the leader knows.
    pub fn lag(self) -> BTreeMap<String, u64> {
        let last = self.written();
        let membership = self.metrics.membership_config.membership();
        let others = self.metrics.replication.iter().flatten();
        others
            .filter(|(id, _)| **id != self.metrics.id)
            .filter_map(|(id, has)| {
                let name = membership.get_node(id)?.name.clone();
                Some((name, last.saturating_sub(index(*has))))
            })
            .collect()
    }

    /// Why Raft has ended, if it has.
    pub fn fatal(self) -> Option<String> {
        let state = self.metrics.running_state.as_ref();
        state.err().map(ToString::to_string)
    }
}

/// Whether a leader of `term` that has applied `applied` knows all that was acknowledged before: an entry of its
/// own term is behind all of earlier ones, and a leader that restarted within its term (openraft lets it go on)
/// may have acknowledged whatever its log held then.
fn is_up_to_date(applied: Option<LogId>, term: u64, began_at: Option<LogId>) -> bool {
    applied.is_some_and(|applied| applied.leader_id.term == term) && applied >= began_at
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::log_id;

    #[test]
    fn a_leader_that_restarted_within_its_term_first_applies_what_it_may_have_acknowledged() {
        let log = |term, index| Some(log_id(term, 1, index));
        for (applied, term, began_at, want) in [
            (None, 1, None, false),
            (log(1, 1), 1, None, true),
            (log(1, 9), 2, log(1, 9), false),
            (log(2, 10), 2, log(1, 9), true),
            (log(2, 10), 2, log(2, 12), false),
            (log(2, 12), 2, log(2, 12), true),
            // What it held was replaced by another leader's.
            (log(3, 11), 3, log(2, 12), true),
        ] {
            let is = is_up_to_date(applied, term, began_at);
            assert_eq!(is, want, "{applied:?} in term {term} from {began_at:?}");
        }
    }
}
