//! One application with its instances, links and load.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Binding, Cause, ClusterSummary, Link, Migration, Service, ServiceLoad};

/// Options of an application's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ApplicationStatusQuery {
    /// Only this service, by its short name, with its links in both directions.
    pub service: Option<String>,
}

/// An application's totals, and a page of its services.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ApplicationStatus {
    /// `namespace/application`.
    pub name: String,
    /// The fleet of which it is a member, as `namespace/fleet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<String>,
    /// The time since which its site is offline, if it is a fleet's member. The counts are then the last known ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
    /// The services of other applications and of fleets whose `fallback` is one of its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby_for: Vec<String>,
    /// Raised by every change.
    pub generation: u64,
    /// The desired number of instances, of all services.
    pub wanted: u32,
    /// The number of ready instances.
    pub ready: u32,
    /// The number of instances of jobs that have completed with exit code 0.
    pub completed: u32,
    /// The number of matching services, before paging.
    pub total: u32,
    /// The weights of its goal.
    pub weights: GoalWeights,
    /// The page, by name. The other lists are about these services.
    pub services: Vec<Service>,
    /// One for each service.
    #[serde(default)]
    pub conditions: Vec<super::Condition>,
    /// At most 500 bindings.
    pub instances: Vec<Binding>,
    /// The last move of each slot: at most 500, running ones first.
    pub migrations: Vec<Migration>,
    /// The links from the services; implied ones only if they are used.
    pub links: Vec<Link>,
    /// One for each service.
    pub loads: Vec<ServiceLoad>,
    /// The calls to the services that are being refused.
    pub refusals: Vec<RefusedCalls>,
    /// The clusters of the instances and migrations.
    pub clusters: Vec<ClusterSummary>,
    /// The lead's time.
    pub now_ms: u64,
    /// A sentence for each thing that the answer lacks, such as the leader's measurements.
    pub warnings: Vec<String>,
    /// True if newer changes may be missing.
    pub stale: bool,
    /// The answer's maximum age, milliseconds: 0 unless it is stale, null if unknown.
    pub age_ms: Option<u64>,
}

/// The weights of placement, as in the goal file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalWeights {
    /// The carbon of the power drawn.
    pub energy: f64,
    /// The price of CPU, memory and egress.
    pub cost: f64,
    /// The network latency of calls.
    pub latency: f64,
    /// Spare capacity in the cluster.
    pub performance: f64,
}

/// Packets to a service that were refused in the last seconds. Only nodes with a permitted caller of the service count them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RefusedCalls {
    /// The callee, `namespace/application/service`.
    pub service: String,
    /// `not_linked`, `undeclared_port`, `no_backend`, `backend_gone`, `flow_limit` or `other`.
    pub reason: Cause,
    /// Thousandths of a packet per second.
    pub milli_packets_s: u64,
}
