//! The leader's commit index, piggybacked on its responses. A follower that forwarded a change can apply it at once,
//! without waiting for the next entries or heartbeat.

use openraft::{RaftMetrics, ServerState, raft::AppendEntriesRequest};
use serde::{Deserialize, Serialize};

use crate::{
    group::{Group, GroupStatus},
    type_config::{LogId, Member, Vote},
};

/// The leader's vote and the last entry that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitNotice {
    vote: Vote,
    applied: LogId,
}

impl CommitNotice {
    /// Returns `None` unless the metrics are a leader's.
    pub(crate) fn of(metrics: &RaftMetrics<u64, Member>) -> Option<Self> {
        let applied = metrics.last_applied?;
        let leads = metrics.state == ServerState::Leader;
        leads.then_some(Self {
            vote: metrics.vote,
            applied,
        })
    }

    /// Index of the last entry that the leader has applied.
    pub fn index(&self) -> u64 {
        self.applied.index
    }

    /// Delivers the notice to the local Raft as a heartbeat. It has no previous entry, so it matches every log, and it
    /// commits only entries that this leader has already sent here.
    pub async fn deliver(self, group: &Group) {
        let message = AppendEntriesRequest {
            vote: self.vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(self.applied),
        };
        if let Err(error) = group.raft.append_entries(message).await {
            tracing::debug!(%error, "failed to apply the leader's commit index");
        }
    }
}

impl GroupStatus<'_> {
    /// Returns `None` unless this lead is the leader.
    pub fn word(self) -> Option<CommitNotice> {
        CommitNotice::of(self.metrics)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{blank, follower, log_id};

    #[tokio::test]
    async fn a_leaders_word_commits_what_it_has_sent_and_nothing_else() {
        let (_dir, started) = follower().await;
        let group = started.group;
        let raft = &group.raft;
        let id = |term, index| log_id(term, 2, index);
        let entry = |index| blank(id(3, index));
        let sent = AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: None,
            entries: (0..3).map(entry).collect(),
            leader_commit: None,
        };
        assert!(raft.append_entries(sent).await.unwrap().is_success());
        for (term, applied, want) in [
            (3, id(3, 1), Some(id(3, 1))),
            // From a deposed leader.
            (2, id(2, 2), Some(id(3, 1))),
            // Beyond the entries that the leader has sent here.
            (3, id(3, 9), Some(id(3, 2))),
            // From a new leader that has sent nothing yet: it may still overwrite entries.
            (4, id(4, 4), Some(id(3, 2))),
        ] {
            let vote = Vote::new_committed(term, 2);
            CommitNotice { vote, applied }.deliver(&group).await;
            let committed = raft.with_raft_state(|state| state.committed).await;
            assert_eq!(committed.unwrap(), want, "{applied} of term {term}");
        }
    }
}
