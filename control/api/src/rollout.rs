//! Rollouts: an application's progress towards its desired state.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The limit on listed waiting slots.
pub const NAMED: usize = 16;

/// An application's progress towards its desired state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rollout {
    /// `namespace/application`.
    pub name: String,
    /// Its generation.
    pub generation: u64,
    /// The desired number of instances.
    pub wanted: u32,
    /// The number of instances that are ready and up to date.
    pub updated: u32,
    /// The other slots; of many the first 16, those that are stuck before the others.
    pub waiting: Vec<WaitingSlot>,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
}

/// A slot that is not yet ready and up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WaitingSlot {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The slot's progress.
    pub state: SlotState,
    /// The cluster where its next instance is, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The reason for the wait, if known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Whether it stays as it is unless somebody changes something.
    pub is_stuck: bool,
}

/// The slot's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SlotState {
    /// No cluster has it.
    Pending,
    /// Its instance starts.
    Starting,
    /// Its instance does not answer.
    NotReady,
    /// Its cluster refused to run it.
    Refused,
    /// Its instance stopped.
    Stopped,
    /// An older version runs until its turn comes.
    Outdated,
    /// A new instance takes the place of the one that runs.
    Moving,
    /// The new version did not become ready, and the older one goes on.
    RolledBack,
}

impl SlotState {
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Pending => "has no cluster",
            Self::Starting => "starts",
            Self::NotReady => "is not ready",
            Self::Refused => "was refused",
            Self::Stopped => "has stopped",
            Self::Outdated => "waits for its turn",
            Self::Moving => "is being replaced",
            Self::RolledBack => "was rolled back: the older version goes on",
        }
    }
}

/// A request to change the number of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScaleRequest {
    /// The desired number of instances.
    pub replicas: u32,
}
