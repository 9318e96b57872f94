//! The OpenAPI schemas of the core's types that responses hold as they are.
//!
//! The core does not depend on OpenAPI. Tests of the leads check real responses against these, and refuse unknown fields.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;

/// A slot's current and possible placements.
#[derive(Debug, Serialize, ToSchema)]
pub struct Explanation {
    /// `namespace/application/service#instance`.
    slot: String,
    /// Its cluster; null while it is pending.
    bound: Option<String>,
    /// `pinned`, `volume` or `by_hand`: it stays even if another cluster is better.
    stay: Option<String>,
    /// True if it stays for data in its container.
    has_container_data: Option<bool>,
    /// The reason why it waits, or how it has completed.
    status: Option<String>,
    /// The time since which the site of a fleet's member is offline; `status` then has its last known state.
    offline_since_ms: Option<u64>,
    /// The decision that put it there, as it was made.
    decision: Option<Decision>,
    /// The current verdict by cluster: `eligible` with the parts of its score, or `refused` with the reasons.
    #[schema(value_type = Object)]
    now: (),
    /// True if the clusters were not evaluated, to keep the response small and quick.
    is_skipped: Option<bool>,
    /// The instance's cost, carbon, power and latency in its own cluster and in each eligible one.
    footprints: Option<BTreeMap<String, Footprint>>,
    /// Left out for a pending, completed or skipped slot.
    rationale: Option<Rationale>,
    /// The stable codes of its obstacles, such as `no-room`. The manual's page on messages lists them.
    codes: Option<Vec<String>>,
}

/// A placement decision. Scores are micro-EUR per hour, with weights.
#[derive(Debug, Serialize, ToSchema)]
pub struct Decision {
    /// The cluster that won.
    cluster: String,
    /// The parts of its score.
    #[schema(value_type = Object)]
    parts: (),
    /// The losing clusters, `refused` or `dearer`; in a large mesh only the runners-up.
    #[schema(value_type = Object)]
    others: (),
    /// The score of the whole application.
    objective: u64,
    /// A lower bound on the score of any placement of the application.
    lower_bound: u64,
    /// The hash of its inputs.
    grounds: Option<String>,
    /// Left out unless it moves a running instance.
    gain: Option<Gain>,
}

/// The unweighted cost, carbon, power and latency of one instance in one cluster, from measurements where available.
#[derive(Debug, Serialize, ToSchema)]
pub struct Footprint {
    /// Resource cost plus the egress cost of its calls, micro-EUR per hour.
    cost_ueur_h: u64,
    /// Milligrams of CO2e per hour.
    carbon_mg_h: u64,
    /// Milliwatts.
    #[serde(default)]
    power_mw: u64,
    /// The mean round trip of its calls in both directions, microseconds; null without a measured one.
    rtt_us: Option<u64>,
}

/// The estimated footprint of a moved instance in its old and its new cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Gain {
    before: Footprint,
    after: Footprint,
    /// True if power and carbon are those of the CPU request, because the use was not measured yet.
    assumes_request: Option<bool>,
}

/// A placed slot compared with its best alternative, all other slots staying where they are.
#[derive(Debug, Serialize, ToSchema)]
pub struct Rationale {
    /// The other eligible cluster with the lowest score.
    runner_up: Option<String>,
    /// Present exactly if the runner-up scores better, or the slot's own cluster is refused.
    wait: Option<Wait>,
    /// Changes that would each make a move to the runner-up worthwhile.
    tipping_points: Option<Vec<TippingPoint>>,
}

/// The reason why a slot is not in its best cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Wait {
    /// `pinned`, `volume`, `by_hand`, `single_writer`, `job`, `cluster_lost`, `no_other_cluster`, `small_gain`, `not_ready`,
    /// `backing_off`, `unsteady_path`, `resting`, `moved_today`, `turn`, `moving` or `due`.
    cause: String,
    /// The time at which the cause ends; null if time alone does not end it.
    until_ms: Option<u64>,
    /// The fall of the application's score if the slot moved to the runner-up.
    gain: u64,
    /// The minimum gain that justifies the move.
    needed: u64,
}

/// The value of one figure at which a slot would move: a rise in its own cluster, or a fall in the runner-up.
#[derive(Debug, Serialize, ToSchema)]
pub struct TippingPoint {
    cluster: String,
    /// `carbon_g_kwh`, `cpu_price_ueur_h`, or `rtt_us` for the mean round trip of the slot's calls from that cluster.
    quantity: String,
    now: u64,
    at: u64,
}
