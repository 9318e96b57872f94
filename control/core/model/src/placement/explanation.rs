//! The answer of `weft explain` for one slot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::decision::{Decision, Footprint, Parts};
use crate::{
    catalogue::MessageCode,
    name::{Name, Slot},
};

/// A slot's current and possible placements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub slot: Slot,
    pub bound: Option<Name>,
    /// The reason why a slot stays even if another cluster would serve its goals better.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stay: Option<Stay>,
    /// Qualifies [`Stay::Volume`] and [`WaitCause::Volume`], to which older clients allow no new variant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_container_data: bool,
    /// The reason why it waits for its data or its update, or how it has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// The log time since which the site of a fleet's member is offline; `status` then has its last known state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
    /// The decision that put it there, as it was made.
    pub decision: Option<Decision>,
    /// The current verdict on each cluster.
    pub now: BTreeMap<Name, Verdict>,
    /// True if the clusters were not evaluated for this slot, to keep a response small and quick.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
    /// Money, carbon, power and time now, in the clusters of its bindings and in the eligible ones of `now`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub footprints: BTreeMap<Name, Footprint>,
    /// Its cluster compared with the runner-up; absent for a pending, completed or skipped slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rationale: Option<Rationale>,
    /// The names of the [`MessageCode`]s of what keeps it from running, from its update or from its best cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub codes: Vec<String>,
}

/// The reason why a slot stays even if another cluster would serve its goals better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Stay {
    /// Its goal says so.
    #[error(
        "pinned: true: it stays until its cluster is drained or lost, or weft migrate moves it"
    )]
    Pinned,
    /// Its data is there.
    #[error(
        "its volumes are there: it stays, even if its cluster is drained or lost, until weft migrate moves it, or a user passes --abandon-data"
    )]
    Volume,
    /// A user moved it there.
    #[error(
        "a user moved it there: it stays until its own goals change, its cluster is drained or lost, or weft migrate moves it again"
    )]
    ByHand,
}

/// The reason why an instance with data in its container stays.
pub const CONTAINER_DATA: &str = "a move would lose the data in its image's VOLUME or its kept writable layer: \
    mount a volume there to keep the data, or on hosts set keepImageVolumes; mount an emptyDir if it is scratch; \
    or move without it by weft migrate";

/// The evaluation of one cluster for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It meets every hard constraint and has this objective.
    Eligible(Parts),
    /// It does not; each reason with its numbers.
    Refused(Vec<String>),
}

/// A placed slot compared with its best alternative, all other slots staying where they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rationale {
    /// The other eligible cluster with the lowest score; one in the application's partition if that beats its own.
    pub runner_up: Option<Name>,
    /// Present exactly if the runner-up scores better, or the slot's own cluster is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// Each of these changes alone would make the move to the runner-up pay. Empty if it pays already, or if the slot
    /// never moves for its goals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tipping_points: Vec<TippingPoint>,
}

/// The reason why a slot is not in its best cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    pub cause: WaitCause,
    /// The log time at which the cause ends; `None` if time alone does not end it.
    pub until_ms: Option<u64>,
    /// The fall of the application's score if the slot moved to the runner-up.
    pub gain: u64,
    /// The gain from which that move pays.
    pub needed: u64,
}

/// The first obstacle to a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    #[error("it is pinned, and stays until its cluster is drained or lost")]
    Pinned,
    #[error("its volumes are there, and it stays until weft migrate moves it with them")]
    Volume,
    #[error("a user moved it there, and it stays until its own goals change")]
    ByHand,
    #[error(
        "it has one writer and would have to stop first, so it stays until weft migrate moves it"
    )]
    SingleWriter,
    #[error("a running job is never moved")]
    Job,
    #[error("its cluster is lost, and it stays bound there until failover replaces it")]
    ClusterLost,
    #[error("no other cluster is eligible")]
    NoOtherCluster,
    #[error("the better cluster is outside its application's partition")]
    Partition,
    #[error("the gain is smaller than the cost of a move")]
    SmallGain,
    #[error("it moves only once it is ready")]
    NotReady,
    #[error("its last move was rolled back, and the next attempt is delayed")]
    BackingOff,
    #[error(
        "a network path of its application has just changed, and round-trip times are not stable yet"
    )]
    UnsteadyPath,
    #[error("it is in the cooldown period after its last placement")]
    Resting,
    #[error("its service moved less than a day ago, and the gain may be noise in its traffic")]
    MovedToday,
    #[error("it waits for its turn, until other moves or updates of its application end")]
    Turn,
    #[error("it is moving, and is considered again afterwards")]
    Moving,
    #[error("it moves when the leader next plans its application")]
    Due,
}

impl WaitCause {
    /// `None` if the wait ends by itself, or the clusters' own reasons have the remedy.
    #[must_use]
    pub const fn code(self) -> Option<MessageCode> {
        match self {
            Self::Pinned | Self::Volume | Self::ByHand | Self::SingleWriter => {
                Some(MessageCode::StaysPut)
            }
            Self::ClusterLost => Some(MessageCode::ClusterLost),
            Self::Partition => Some(MessageCode::OutsidePartition),
            Self::SmallGain | Self::MovedToday => Some(MessageCode::SmallGain),
            Self::NotReady => Some(MessageCode::NotReady),
            Self::BackingOff => Some(MessageCode::MoveFailed),
            Self::Job
            | Self::NoOtherCluster
            | Self::UnsteadyPath
            | Self::Resting
            | Self::Turn
            | Self::Moving
            | Self::Due => None,
        }
    }
}

/// The value of one figure at which a slot would move: a rise in its own cluster, or a fall in the runner-up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TippingPoint {
    pub cluster: Name,
    pub quantity: Quantity,
    pub now: u64,
    pub at: u64,
}

/// A figure of a cluster, named with its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quantity {
    /// Carbon intensity, gCO2e per kWh.
    CarbonGKwh,
    /// The price of a vCPU, micro-EUR per hour.
    CpuPriceUeurH,
    /// The mean round trip of the slot's calls if it runs there, microseconds.
    RttUs,
}
