//! Status and operations of the Raft group, in types that hide openraft from the rest of the lead.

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

use crate::type_config::{LogId, Member, Raft};

type Metrics = RaftMetrics<u64, Member>;

/// A handle on this lead's member of the group.
#[derive(Clone)]
pub struct Group {
    pub(crate) raft: Raft,
    /// The last log entry at startup.
    began_at: Option<LogId>,
}

/// The group as this lead sees it now.
#[derive(Clone, Copy, Debug)]
pub struct GroupStatus<'a> {
    pub(crate) metrics: &'a Metrics,
    began_at: Option<LogId>,
}

/// Watches the [`GroupStatus`] for changes.
pub struct StatusWatch {
    metrics: watch::Receiver<Metrics>,
    began_at: Option<LogId>,
}

/// Raft has stopped on this lead, so the status will never change again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended;

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner.
    Add(u64, Member),
    /// Makes a learner a voter.
    Promote(u64),
    /// Removes a voter from the group.
    Retire(u64),
    /// Removes a learner.
    Remove(u64),
    /// Replaces the set of voters.
    Settle(BTreeSet<u64>),
    /// Replaces the member records and keeps the set of voters.
    Members(BTreeMap<u64, Member>),
}

/// The error of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unchanged {
    NotLeader,
    /// Carries openraft's error message.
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

    /// Calls `look` with the current status.
    pub fn see<R>(&self, look: impl FnOnce(GroupStatus<'_>) -> R) -> R {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        look(GroupStatus {
            metrics: &metrics,
            began_at: self.began_at,
        })
    }

    pub fn watch(&self) -> StatusWatch {
        StatusWatch {
            metrics: self.raft.metrics(),
            began_at: self.began_at,
        }
    }

    /// Waits while this lead is the leader and the only member.
    pub async fn wait_for_peers(&self) -> Result<(), Ended> {
        let has_peers = |status: GroupStatus<'_>| {
            !status.leads() || status.metrics.membership_config.nodes().count() > 1
        };
        self.watch().find(|it| has_peers(it).then_some(())).await
    }

    /// Confirms leadership with a majority. Returns the read index: the last entry that may have been acknowledged
    /// before.
    ///
    /// # Errors
    /// This lead is not the leader, or no majority responds.
    pub async fn confirm(&self) -> Result<u64, String> {
        let confirmed = self.raft.ensure_linearizable().await;
        let last = confirmed.map_err(|error| error.to_string())?;
        Ok(last.map_or(0, |id| id.index))
    }

    /// Carries out one membership change.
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

    /// Time since this lead last heard from a leader or, as the leader, from a majority. `None` means never since
    /// startup.
    pub async fn unheard(&self) -> Option<Duration> {
        if self.see(|status| status.is_alone()) {
            return Some(Duration::ZERO);
        }
        let heard = self.raft.with_raft_state(|state| {
            let leads = state.server_state == ServerState::Leader;
            (leads, state.vote_last_modified())
        });
        match heard.await.ok()? {
            (true, _) => {
                let ms = self.see(|status| status.metrics.millis_since_quorum_ack);
                ms.map(Duration::from_millis)
            }
            (false, heard) => heard.map(|at| Instant::now().saturating_duration_since(at)),
        }
    }

    /// The commit index, or `None` if Raft has stopped.
    pub async fn committed(&self) -> Option<u64> {
        let committed = self.raft.with_raft_state(|state| state.committed).await;
        Some(index(committed.ok()?))
    }

    /// Shuts Raft down on this lead.
    ///
    /// # Errors
    /// The Raft task had already died.
    pub async fn end(&self) -> Result<(), String> {
        let ended = self.raft.shutdown().await;
        ended.map_err(|error| error.to_string())
    }
}

impl StatusWatch {
    /// Calls `look` with the current status and marks that as seen.
    pub fn see<R>(&mut self, look: impl FnOnce(GroupStatus<'_>) -> R) -> R {
        let metrics = self.metrics.borrow_and_update();
        look(GroupStatus {
            metrics: &metrics,
            began_at: self.began_at,
        })
    }

    /// Makes [`StatusWatch::changed`] wait for a status newer than the current one.
    pub fn mark_seen(&mut self) {
        self.metrics.mark_unchanged();
    }

    pub async fn changed(&mut self) -> Result<(), Ended> {
        self.metrics.changed().await.map_err(|_| Ended)
    }

    /// Waits until `look` returns `Some`.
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
    /// Whether this lead believes that it is the leader.
    pub fn leads(self) -> bool {
        self.metrics.state == ServerState::Leader
    }

    /// Whether this lead is the leader and has applied everything that was acknowledged before it took over or
    /// restarted.
    pub fn leads_up_to_date(self) -> bool {
        let (applied, term) = (self.metrics.last_applied, self.metrics.current_term);
        self.leads() && is_up_to_date(applied, term, self.began_at)
    }

    /// Whether this lead is the leader and the only voter.
    pub fn is_alone(self) -> bool {
        let mut voters = self.metrics.membership_config.voter_ids();
        self.leads() && voters.all(|id| id == self.metrics.id)
    }

    pub fn term(self) -> u64 {
        self.metrics.current_term
    }

    /// The leader, as far as this lead knows.
    pub fn leader(self) -> Option<(u64, Member)> {
        let id = self.metrics.current_leader?;
        let membership = self.metrics.membership_config.membership();
        Some((id, membership.get_node(&id)?.clone()))
    }

    /// Voters and learners.
    pub fn members(self) -> Vec<(u64, Member)> {
        let nodes = self.metrics.membership_config.nodes();
        nodes.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Index of the last entry in the log.
    pub fn written(self) -> u64 {
        self.metrics.last_log_index.unwrap_or(0)
    }

    /// Index of the last applied entry.
    pub fn applied(self) -> u64 {
        index(self.metrics.last_applied)
    }

    /// Index of the last entry in the snapshot.
    pub fn snapshot(self) -> u64 {
        index(self.metrics.snapshot)
    }

    /// Index of the last purged entry.
    pub fn purged(self) -> u64 {
        index(self.metrics.purged)
    }

    /// Each peer's replication lag in entries. Empty except on the leader.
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

    /// The error that stopped Raft, if any.
    pub fn fatal(self) -> Option<String> {
        let state = self.metrics.running_state.as_ref();
        state.err().map(ToString::to_string)
    }
}

/// Whether a leader of `term` has applied everything that was acknowledged before. It must have applied an entry of its
/// own term, which follows all entries of earlier terms. It must also have reached `began_at`: openraft lets a
/// restarted leader resume its term, and it may have acknowledged anything in its log at that time.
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
            // Another leader has overwritten the entries that it started with.
            (log(3, 11), 3, log(2, 12), true),
        ] {
            let is = is_up_to_date(applied, term, began_at);
            assert_eq!(is, want, "{applied:?} in term {term} from {began_at:?}");
        }
    }
}
