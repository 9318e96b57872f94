//! The leader's word for what is committed, which goes with its answers: who handed a change on can show it at once, and does
//! not wait until the leader's next entries, or a heartbeat, say so.

use openraft::{RaftMetrics, ServerState, raft::AppendEntriesRequest};
use serde::{Deserialize, Serialize};

use crate::{LogId, Member, Vote, group::Group};

/// What the leader has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitNotice {
    vote: Vote,
    applied: LogId,
}

impl CommitNotice {
    /// Of the lead that these are the metrics of; nothing unless it leads.
    pub(crate) fn of(metrics: &RaftMetrics<u64, Member>) -> Option<Self> {
        let applied = metrics.last_applied?;
        let leads = metrics.state == ServerState::Leader;
        leads.then_some(Self {
            vote: metrics.vote,
            applied,
        })
    }

    /// The last entry that is applied.
    pub fn index(&self) -> u64 {
        self.applied.index
    }

    /// Tells this lead, as the leader's heartbeat would. It is one from before the first entry, with which every log agrees: what
    /// it commits is what this leader has sent already.
    pub async fn tell(self, group: &Group) {
        let message = AppendEntriesRequest {
            vote: self.vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(self.applied),
        };
        if let Err(error) = group.raft.append_entries(message).await {
            tracing::debug!(%error, "the leader's word was not taken");
        }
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
            // Of a leader that was.
            (2, id(2, 2), Some(id(3, 1))),
            // More than it has sent here.
            (3, id(3, 9), Some(id(3, 2))),
            // Of one that has sent nothing yet: it may put something else there.
            (4, id(4, 4), Some(id(3, 2))),
        ] {
            let vote = Vote::new_committed(term, 2);
            CommitNotice { vote, applied }.tell(&group).await;
            let committed = raft.with_raft_state(|state| state.committed).await;
            assert_eq!(committed.unwrap(), want, "{applied} of term {term}");
        }
    }
}
