//! Rollouts: an application's progress towards its desired state.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::Cause;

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
    /// The number of instances that are ready and up to date, or have completed with exit code 0.
    pub updated: u32,
    /// The other slots; of many the first 16, those that are stuck before the others.
    pub waiting: Vec<WaitingSlot>,
    /// The instances of jobs that have run to their end; of many the first 16, the failed ones before the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub completed: Vec<CompletedSlot>,
    /// The slots whose instances have yet to stay up outside an update, because they have no readiness probe or have kept
    /// crashing; of many the first 16, the failing ones before the others. They do not count as waiting while they are ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on_trial: Vec<TrialSlot>,
    /// The links that cross an unreachable pair of nodes or one that is not measured yet, whose callers count as
    /// waiting; and the `ingress` clusters that reach no instance, whose services count as waiting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_links: Vec<BlockedLink>,
    /// True while an instance waits for its image, and that pull advances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pulling: bool,
    /// One note for each link whose calls pass through a relay; of many the first 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// One warning for each caller from outside the application that misses an instance: an `ingress` cluster, another
    /// application or a grantee; of many the first 16. Also one for each service that may lack data. They do not hold up the rollout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
}

impl Rollout {
    /// Counts the slots on trial as waiting. The application is then ready if and only if no slot waits.
    pub fn await_trials(&mut self) {
        for trial in &self.on_trial {
            let reason = match trial.reason.is_empty() {
                true => format!("it must stay up for {} s", trial.min_ready_ms / 1_000),
                false => trial.reason.clone(),
            };
            // A full list may have left out a slot that is counted already.
            if self.waiting.len() < NAMED && self.waiting.iter().all(|it| it.slot != trial.slot) {
                self.updated = self.updated.saturating_sub(1);
                self.waiting.push(WaitingSlot {
                    slot: trial.slot.clone(),
                    state: SlotState::Starting,
                    cluster: None,
                    reason,
                    is_stuck: false,
                });
            }
        }
    }
}

/// A slot whose instance has yet to stay up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrialSlot {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The time for which its instance must stay ready.
    pub min_ready_ms: u64,
    /// The time for which it may keep failing.
    pub crash_loop_ms: u64,
    /// The reason why its instance is down again, such as its exit code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// True once it has kept failing for `crash_loop_ms`.
    #[serde(default)]
    pub has_failed: bool,
    /// The reason why it is on trial, or why it has failed.
    #[serde(default)]
    pub reason: String,
}

/// A link or an `ingress` that holds up a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BlockedLink {
    /// The services at its ends, as `namespace/application/service`. A path that is not measured yet names the caller
    /// and all its callees.
    pub services: Vec<String>,
    /// The reason and a suggested fix.
    pub reason: String,
}

/// An instance of a job that has run to its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CompletedSlot {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// Its exit code, or 128 plus the signal that ended it; null if it was abandoned with its cluster.
    pub exit_code: Option<i32>,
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
    /// True if it cannot progress without an operator's intervention.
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
    /// The new version failed, and the older one goes on or comes back.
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
            Self::RolledBack => "was rolled back to the older version",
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

/// A change of a service's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Scaling {
    /// The time of the change.
    pub at_ms: u64,
    /// `namespace/application/service`.
    pub service: String,
    /// The number of replicas before.
    pub from: u32,
    /// The number of replicas after.
    pub to: u32,
    /// The codes are `goal`, `user`, `cpu`, `calls`, `response_time`, `no_gain`, `forecast` and `autoscaler`.
    pub cause: Cause,
    /// The autoscaler's measurement in percent of its target; null for other causes.
    pub load_percent: Option<u32>,
}

/// A request to go back to an earlier version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// A revision of the service's history; by default the last other one that worked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// One version of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceRevision {
    /// Its number, from 1. A version that comes back keeps it.
    pub revision: u64,
    /// `current`, `updating`, `superseded` or `failed`.
    pub state: String,
    /// The time at which it last became current; null if that was before feature level 12.
    pub since_ms: Option<u64>,
    /// Its container image.
    pub image: Option<String>,
    /// The digest that its instances run, once a node has resolved the image's tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Its program and arguments.
    pub command: Vec<String>,
    /// The fields in which it differs from the revision before; `restart` stands for `weft restart`.
    pub changes: Vec<String>,
    /// The reason why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}
