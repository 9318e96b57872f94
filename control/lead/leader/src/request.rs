//! The requests to the leader, their answers and their timeouts.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use control_model::name::Name;
use control_raft::{
    BatchSize, CommitNotice, Done, HandOver, Member, MemberError, ProposeError, Seat,
};
use control_state::command::Command;
use netmanager_api::conditions::Conditions;
use serde::{Deserialize, Serialize};

/// Timeout of a status request in leases, long enough for a busy member.
pub(crate) const ABOUT_LEASES: u32 = 2;

/// Maximum duration of a transfer in leases, excluding round trips. It includes one to flush pending proposals, and one
/// to hear a majority again after a failure.
pub(crate) const TRANSFER_LEASES: u32 = ABOUT_LEASES + 1 + HandOver::LEASES + 1;

/// Base timeout of an ask; longer than the commit timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const ASK: &str = "/raft/v1/ask";

/// A request to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Propose these, in one entry.
    Propose(Vec<Command>),
    /// Propose these in one entry, and answer when the control loop has seen them.
    Settle(Vec<Command>),
    /// Get the index that a linearizable read must wait for.
    ReadIndex,
    /// A cluster's agent is alive.
    Renew {
        cluster: Name,
        session: u64,
        /// As the agent has stated it; `None` leaves the last one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        round_trip_ms: Option<u32>,
    },
    /// Get the time since a session's last renewal.
    Silence { cluster: Name, session: u64 },
    /// Report a cluster's conditions and get those of the mesh.
    Exchange {
        cluster: Name,
        session: u64,
        conditions: Conditions,
        /// The clusters whose conditions it needs; `None` is all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        wanted: Option<BTreeSet<Name>>,
    },
    /// Get the index at which the plan for entry `index` is visible.
    Planned { index: u64 },
    /// List the members and their progress.
    Seats,
    /// Look up a member.
    Seat(MemberKey),
    /// Add a member, optionally as a replacement.
    Admit {
        name: String,
        address: SocketAddr,
        replaces: Option<String>,
    },
    /// Remove a member.
    Dismiss { name: String },
    /// Transfer the leadership, if the named lead has it or none is named.
    HandOver { name: Option<String> },
    /// Several [routine](Self::is_routine) asks; from [`LargeMeshes`](control_model::feature::Feature::LargeMeshes) on.
    Many(Vec<Self>),
    /// The asking lead is too busy to admit all agents; from the same level on.
    Crowded,
}

impl Ask {
    /// True for those that every agent causes again and again. They change nothing in the log.
    pub(crate) const fn is_routine(&self) -> bool {
        matches!(self, Self::Renew { .. } | Self::Exchange { .. })
    }

    /// True if a retry could apply a change twice.
    pub(crate) fn counts_twice(&self) -> bool {
        let is_keyed = |command: &Command| matches!(command, Command::Once(_));
        let commands = self.commands();
        commands.is_some_and(|commands| !commands.iter().all(is_keyed))
    }

    /// Urgent commands are never batched: full disks refuse a batch as a whole.
    pub(crate) fn can_batch(&self) -> bool {
        let is_urgent = |commands: &[Command]| commands.iter().all(is_urgent);
        !self.counts_twice() && !self.commands().is_some_and(is_urgent)
    }

    pub fn commands(&self) -> Option<&[Command]> {
        match self {
            Self::Propose(commands) | Self::Settle(commands) => Some(commands),
            _ => None,
        }
    }

    /// The timeout for the leader's answer.
    pub(crate) fn limit(&self, lease: Duration) -> Duration {
        let leases = match self {
            Self::HandOver { .. } => TRANSFER_LEASES,
            Self::Dismiss { .. } => ABOUT_LEASES + TRANSFER_LEASES,
            _ => 0,
        };
        limit_for(BatchSize::of(self.commands().unwrap_or_default())) + leases * lease
    }
}

/// The timeout for the leader's answer to commands of this size, which travel to it and from there to a majority.
pub(crate) fn limit_for(size: BatchSize) -> Duration {
    RESPONSE_TIMEOUT + 2 * size.transfer_time()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MemberKey {
    /// Used by a joining lead, which has no id yet.
    Name(String),
    Id(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    Done(Done),
    /// The outcomes, and a commit that includes their plan unless planning took too long.
    Settled(Done, Option<CommitNotice>),
    Index(u64),
    Renewed,
    Silence(Duration),
    Conditions(Conditions),
    Seats(Vec<Seat>),
    Seat(Option<(u64, Member)>),
    /// The name of the leader after a hand-over.
    Leader(String),
    Many(Vec<Result<Self, AskError>>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("no leader was reached: a majority of the leads ({0}) must be up and connected")]
    NoLeader(String),
    /// The cluster has another session, or is lost.
    #[error("the agent session {session:x} of cluster {cluster} has ended")]
    SessionOver { cluster: Name, session: u64 },
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("timed out waiting for the leader to plan placement")]
    Late,
    #[error("this lead lags behind the leader in applying the Raft log")]
    Lagging,
    #[error(
        "the leads take no changes until all of them run 0.5.0 or later: start or upgrade the others, or remove those that are gone for good; see weft lead list"
    )]
    BelowFloor,
    #[error("the leads decide nothing until the clusters have told them what runs")]
    Relearning,
}

impl AskError {
    /// True if another attempt may help.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Propose(ProposeError::NotLeader | ProposeError::NoMajority) | Self::BelowFloor
        )
    }
}

/// True if a command is accepted while the disks are full. Audit records are, since they precede repairs such as
/// replacing a lead. So are revocations, which cannot wait, and a rise of the level, for which agents may wait.
pub(crate) fn is_urgent(command: &Command) -> bool {
    match command {
        Command::Once(once) => is_urgent(&once.command),
        Command::Signed(signed) => signed.command == Command::Tick || is_urgent(&signed.command),
        Command::RaiseLevel { .. }
        | Command::RevokeCertificate { .. }
        | Command::RevokeToken { .. }
        | Command::RevokeJoinString { .. }
        | Command::Withdraw { .. } => true,
        _ => false,
    }
}
