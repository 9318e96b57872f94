//! The recent moves of each application, for `weft history`.
//!
//! A move is recorded when it ends: a migration between two clusters, a replacement in another cluster, or a preemption.
//! Applying a command never reads the history; the planner reads which moves were undone. It ends with its application.

use std::{fmt, sync::Arc};

use control_model::{
    feature::Feature,
    name::{AppName, Name, Slot},
    placement::Gain,
};
use serde::{Deserialize, Serialize};

use super::Applications;
use crate::meta::Meta;

/// Moves kept per application.
pub const MOVES_KEPT: usize = 100;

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

impl Applications {
    /// An application's recent moves, oldest first.
    pub fn moves_of<'a>(
        &'a self,
        app: &AppName,
    ) -> impl DoubleEndedIterator<Item = &'a MoveRecord> + use<'a> {
        self.history.get(app).into_iter().flat_map(|it| it.iter())
    }

    pub(crate) fn record_move(&mut self, meta: &Meta, record: MoveRecord) {
        if !meta.supports(Feature::MoveHistory) || record.to.as_ref() == Some(&record.from) {
            return;
        }
        let moves = Arc::make_mut(self.history.entry(record.slot.service.app()).or_default());
        if moves.len() >= MOVES_KEPT {
            moves.pop_front();
        }
        moves.push_back(record);
    }
}
