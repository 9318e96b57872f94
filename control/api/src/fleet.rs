//! Fleets: their sites, their revisions and the steering of their rollouts.

use std::collections::BTreeMap;

use control_model::goal::crd::SiteCounts;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One goal that every matching cluster runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fleet {
    /// `namespace/fleet`.
    pub name: String,
    /// The revision that all sites are to end on.
    pub revision: u64,
    /// The last revision that finished, which new sites get.
    pub stable: u64,
    /// Its progress.
    pub phase: FleetPhase,
    /// The reason for the phase, for people.
    pub message: String,
    /// The reason why the goal that was applied last is not in force.
    pub undone: Option<String>,
    /// The present wave, from 1; null without a rollout.
    pub wave: Option<u32>,
    /// The number of waves of a rollout.
    pub waves: u32,
    /// The number of sites in each state: `ready`, `outdated`, `starting`, `offline`, `failed`, `blocked` and `leaving`.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub counts: SiteCounts,
    /// Empty in a list of fleets.
    pub sites: Vec<FleetSite>,
    /// Oldest first; empty in a list of fleets.
    pub revisions: Vec<FleetRevision>,
}

/// A fleet's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FleetPhase {
    /// Every site that is online is ready and up to date.
    Running,
    /// Sites start, or a wave is watched.
    Progressing,
    /// The rollout waits for `weft rollout promote`.
    Paused,
    /// A wave is held, or some sites cannot get the revision.
    Stalled,
}

/// One cluster of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetSite {
    /// Its name.
    pub cluster: String,
    /// Its member, as `namespace/application`.
    pub application: String,
    /// One of the keys of the fleet's `counts`.
    pub state: String,
    /// The reason for the state; may be empty.
    pub reason: String,
    /// Its member's revision; null without one.
    pub revision: Option<u64>,
    /// The wave that brought that, from 1.
    pub wave: Option<u32>,
    /// True if it keeps its revision until it is released.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The time since which the leads have not heard of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
}

/// One revision of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetRevision {
    /// Its number.
    pub revision: u64,
    /// `rolling_out`, `finished`, `replaced` or `undone`.
    pub state: String,
    /// The reason why it was undone.
    pub reason: Option<String>,
    /// Its cause, unless that is a goal: a secret's new value, a pushed tag or a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The paths of the fields in which its goal differs from that of the last earlier revision that finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// The time at which it was applied.
    pub since_ms: u64,
    /// The digest that all sites run, by service.
    pub digests: BTreeMap<String, String>,
    /// Those of the waves that have passed.
    pub verdicts: Vec<WaveVerdict>,
}

/// The grounds on which a wave passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WaveVerdict {
    /// From 1.
    pub wave: u32,
    /// `calls`, `check`, `readiness` or `user`.
    pub basis: String,
    /// The figures, or the reason why there are none.
    pub text: String,
}

/// The effect of applying a fleet's goal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetPreview {
    /// The revision that all sites are to end on.
    pub revision: u64,
    /// The number of matching clusters.
    pub sites: u32,
    /// The number of those that have no member yet.
    pub joining: u32,
    /// The clusters whose members stop.
    pub leaving: Vec<String>,
    /// True if they are so many that they run on until `weft rollout prune`.
    pub needs_confirmation: bool,
    /// The number of sites in each wave; empty without a rollout.
    pub waves: Vec<u32>,
}

/// A user's step in a fleet's rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FleetRequest {
    /// The step.
    pub action: FleetAction,
    /// For `rollback`: a revision that finished; by default the last one before the present. For `pin`: any that is listed; by default the site's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// For `pin` and `release`: the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// For `restart`: one service; by default all but the jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// For `restart`: skips the waves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

impl From<FleetAction> for FleetRequest {
    fn from(action: FleetAction) -> Self {
        Self {
            action,
            revision: None,
            site: None,
            service: None,
            now: false,
        }
    }
}

/// A step, as `weft rollout`, `weft rollback` and `weft restart` name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FleetAction {
    /// Updates no further site.
    Pause,
    /// Resumes a paused rollout, and otherwise begins the next wave.
    Promote,
    /// Takes all sites back to the last revision that finished.
    Abort,
    /// Stops the members of the clusters that no longer match.
    Prune,
    /// Takes all sites to an earlier revision, without waves.
    Rollback,
    /// Starts a revision that replaces instances, and resolves their tags anew.
    Restart,
    /// Keeps one site on a revision, outside the waves.
    Pin,
    /// Lets a pinned site follow the fleet again.
    Release,
}

/// A change of the values that fleets give one cluster's members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ValuesRequest {
    /// By name; null removes one. The others stay.
    pub values: BTreeMap<String, Option<String>>,
}

/// A cluster's values after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ValuesResult {
    /// False if they were so already.
    pub changed: bool,
    /// The log entry.
    pub index: u64,
    /// True if no cluster has this name yet. One that joins under it gets the values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_not_joined: bool,
    /// All that are set now.
    pub values: BTreeMap<String, String>,
}
