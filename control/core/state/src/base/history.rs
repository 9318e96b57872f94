//! The recent moves of each application, for `weft history`.
//!
//! A move is recorded when it ends: a migration between two clusters, a replacement in another cluster, or a preemption.
//! Applying a command never reads the history; the planner reads which moves were undone. It ends with its application.

use std::{fmt, sync::Arc};

use control_model::{
    feature::Feature,
    name::{AppName, Name, Slot},
    placement::Gain,
    report::Phase,
    text::shortened,
};
use serde::{Deserialize, Serialize};

use super::KnowledgeBase;
use crate::{
    command::{Bind, Reason},
    migration::{Migration, State},
};

/// Moves kept per application.
pub const MOVES_KEPT: usize = 100;
/// Bytes kept of a failure, which may quote an agent.
const FAILURE_BYTES: usize = 200;

/// A move that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRecord {
    /// Log time of its end.
    pub at_ms: u64,
    pub slot: Slot,
    pub from: Name,
    /// `None` if the instance was preempted, and had nowhere to go.
    pub to: Option<Name>,
    pub cause: MoveCause,
    /// The gain that its decision expected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gain: Option<Gain>,
    /// The reason why the slot did not arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The reason why a slot left its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    Goal,
    Constraint,
    Drain,
    NotReady,
    User,
    Update,
    MakeRoom,
    ClusterLost,
    Refused,
    Preempted,
    FailBack,
    Spread,
    Undo,
}

impl fmt::Display for MoveCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Goal => "a better placement",
            Self::Constraint => "a constraint no longer held",
            Self::Drain => "its cluster was drained",
            Self::NotReady => "it was not ready",
            Self::User => "a user moved it",
            Self::Update => "an update",
            Self::MakeRoom => "room for another application",
            Self::ClusterLost => "its cluster was lost",
            Self::Refused => "its cluster refused it",
            Self::Preempted => "preempted by a higher priority",
            Self::FailBack => "its callers' cluster is back",
            Self::Spread => "it shared a node with other replicas",
            Self::Undo => "its last move was undone: calls became slower or failed",
        })
    }
}

impl KnowledgeBase {
    /// An application's recent moves, oldest first.
    pub fn moves_of<'a>(
        &'a self,
        app: &AppName,
    ) -> impl DoubleEndedIterator<Item = &'a MoveRecord> + use<'a> {
        self.history.get(app).into_iter().flat_map(|it| it.iter())
    }

    pub(super) fn record_move(&mut self, record: MoveRecord) {
        if !self.supports(Feature::MoveHistory) || record.to.as_ref() == Some(&record.from) {
            return;
        }
        let moves = Arc::make_mut(self.history.entry(record.slot.service.app()).or_default());
        if moves.len() >= MOVES_KEPT {
            moves.pop_front();
        }
        moves.push_back(record);
    }

    /// Records a migration if it has ended.
    pub(super) fn record_migration(&mut self, slot: &Slot, migration: &Migration) {
        let failure = match migration.state {
            State::RolledBack => Some(shortened(&migration.failure, FAILURE_BYTES).into_owned()),
            State::Done if self.live(slot).is_none() => {
                Some(format!("{} could no longer take it", migration.to))
            }
            State::Done => None,
            _ => return,
        };
        let from = self.clusters.get(&migration.from);
        let cause = match migration.reason {
            Reason::Constraint if from.is_some_and(|it| it.drained_since_ms.is_some()) => {
                MoveCause::Drain
            }
            Reason::Constraint => MoveCause::Constraint,
            Reason::Goal => MoveCause::Goal,
            Reason::Update => MoveCause::Update,
            Reason::NotReady => MoveCause::NotReady,
            Reason::User => MoveCause::User,
            Reason::MakeRoom => MoveCause::MakeRoom,
            Reason::FailBack => MoveCause::FailBack,
            Reason::Spread => MoveCause::Spread,
            Reason::Undo => MoveCause::Undo,
        };
        let service = self.services.get(&slot.service);
        let decision = service.and_then(|it| it.decisions.get(&slot.instance));
        self.record_move(MoveRecord {
            at_ms: self.log_time_ms,
            slot: slot.clone(),
            from: migration.from.clone(),
            to: Some(migration.to.clone()),
            cause,
            gain: decision.and_then(|it| it.gain.as_deref().copied()),
            failure,
        });
    }

    /// Records a binding that is about to replace a failed or preempted one.
    pub(super) fn record_rebinding(&mut self, bind: &Bind) {
        let slot = &bind.slot;
        let (from, cause) = match (self.live(slot), self.preemption(slot)) {
            (Some((_, live)), _) => {
                let cause = match live.phase {
                    _ if self.is_lost(&live.cluster) => MoveCause::ClusterLost,
                    Phase::Refused => MoveCause::Refused,
                    // A job runs again because its template changed.
                    Phase::Completed => MoveCause::Update,
                    _ => MoveCause::NotReady,
                };
                (live.cluster.clone(), cause)
            }
            (None, Some(preemption)) => (preemption.cluster.clone(), MoveCause::Preempted),
            (None, None) => return,
        };
        self.record_move(MoveRecord {
            at_ms: self.log_time_ms,
            slot: slot.clone(),
            from,
            to: Some(bind.cluster.clone()),
            cause,
            gain: None,
            failure: None,
        });
    }
}
