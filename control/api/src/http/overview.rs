//! The mesh at a glance.

use std::collections::BTreeMap;

use control_model::{goal::Tier, report::PathState};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Options of the overview.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct OverviewQuery {
    /// A cluster to list even if it is not on the page.
    pub cluster: Option<String>,
    /// Only the clusters with these labels: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`, joined by commas.
    pub selector: Option<String>,
}

/// The mesh's totals, and a page of each tier's clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    /// The mesh's name.
    pub mesh: String,
    /// The lead that answers.
    pub lead: String,
    /// The leader, as far as this lead knows.
    pub leader: Option<String>,
    /// The number of applications. For a deployer, this and the next four count only its namespaces.
    pub applications: u32,
    /// The number of services.
    pub services: u32,
    /// The desired number of instances.
    pub instances: u32,
    /// The number of instances that are ready or have completed.
    pub ready: u32,
    /// The number of running migrations.
    pub moving: u32,
    /// Cloud, fog and edge.
    pub tiers: Vec<TierSummary>,
    /// By tier; lost clusters first, then by name.
    pub clusters: Vec<ClusterSummary>,
    /// The known paths among `clusters`.
    pub paths: Vec<ClusterPath>,
    /// A sentence for each thing that the answer lacks, such as the leader's measurements.
    pub warnings: Vec<String>,
    /// True if newer changes may be missing.
    pub stale: bool,
    /// The answer's maximum age, milliseconds: 0 unless it is stale, null if unknown.
    pub age_ms: Option<u64>,
}

/// The number of clusters in a tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TierSummary {
    /// `cloud`, `fog` or `edge`.
    #[schema(value_type = String)]
    pub tier: Tier,
    /// All of its clusters.
    pub clusters: u32,
    /// The lost ones, without the offline ones.
    pub lost: u32,
    /// The sites of fleets that are offline.
    #[serde(default)]
    pub offline: u32,
    /// Those that match the search and the selector.
    pub matching: u32,
}

/// A cluster's state, load, price and carbon intensity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSummary {
    /// Its name.
    pub name: String,
    /// `cloud`, `fog` or `edge`.
    #[schema(value_type = String)]
    pub tier: Tier,
    /// Its jurisdiction.
    pub region: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its state.
    pub state: ClusterHealth,
    /// The time since which it is offline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
    /// The number of reported nodes.
    pub nodes: u32,
    /// The number of ready nodes.
    pub ready_nodes: u32,
    /// The number of instances bound to it.
    pub instances: u32,
    /// The CPU capacity of its ready nodes, thousandths of a vCPU.
    pub cpu_milli: u64,
    /// The CPU that its instances request.
    pub cpu_requested_milli: u64,
    /// The memory of its ready nodes.
    pub memory_bytes: u64,
    /// The memory that its instances request.
    pub memory_requested_bytes: u64,
    /// The GPUs of its ready nodes.
    pub gpus: u64,
    /// Micro-EUR per vCPU and hour.
    pub cpu_price_ueur_h: u64,
    /// The carbon intensity of its power, gCO2e/kWh.
    pub carbon_g_kwh: u64,
}

/// A cluster's state. A drained cluster that is lost counts as lost. A fleet's silent site is offline, unless something else depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClusterHealth {
    Ready,
    Lost,
    Offline,
    Drained,
}

/// The best path between two clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterPath {
    /// The two clusters, the smaller name first.
    pub clusters: [String; 2],
    /// `direct`, `relayed` or `unreachable`.
    #[schema(value_type = String)]
    pub state: PathState,
    /// The smallest measured round-trip time, microseconds.
    pub rtt_us: Option<u32>,
    /// The measured bytes per second of calls, in both directions together; null if none are reported.
    pub bytes_s: Option<u64>,
    /// True if it is relayed because both clusters are behind NATs, which needs no remedy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_between_nats: bool,
    /// The reason why it is not direct.
    pub reason: Option<String>,
}
