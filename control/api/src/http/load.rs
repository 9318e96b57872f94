//! Measurements: the traffic of links, the load of services, and the figures of clusters.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Calls from one service to another: a declared link, or traffic that a grant allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Link {
    /// The caller, `namespace/application/service`.
    pub from: String,
    /// The callee.
    pub to: String,
    /// The figures of the goal file; null without a link there.
    pub declared: Option<DeclaredLink>,
    /// The traffic measured in about the last 15 s; null if unknown.
    pub measured: Option<Traffic>,
    /// The smoothed and quantised figures that placement uses; null while it uses the declared ones.
    pub planned: Option<Traffic>,
    /// True if it follows from `links: all` or from `backends`, and is not written itself.
    #[serde(default)]
    pub implied: bool,
    /// True if the present leader has seen the caller call the callee's own addresses.
    #[serde(default)]
    pub used: bool,
    /// Seconds for which the present leader has counted the caller's calls.
    #[serde(default)]
    pub observed_s: u64,
    /// Null without calls.
    #[serde(default)]
    pub responses: Option<Responses>,
}

/// The calls that were answered or failed in about the last 10 s, as their callers' nodes saw them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Responses {
    /// Thousandths of a call per second.
    pub milli_calls_s: u64,
    /// The calls among them that were refused, ended without any response, or got a 5xx status in plain HTTP/1.
    pub milli_failures_s: u64,
    /// True if so many fail that a service would be degraded.
    #[serde(default)]
    pub is_failing: bool,
    /// True from a median of 250 ms, or a 99th percentile of 1 s.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_slow: bool,
    /// True if requests are not measured, as in HTTP/2, gRPC and streams: the calls are round trips, and the times are null.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_untimed: bool,
    /// True if error responses are not measured, as in every protocol but plain HTTP/1.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_opaque: bool,
    /// The median time from a request's last byte to its response's first, microseconds.
    pub median_us: Option<u64>,
    /// The 99th percentile of that time.
    pub p99_us: Option<u64>,
}

/// The calls to one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceLoad {
    /// The slot, as in its binding.
    pub slot: String,
    /// The binding's epoch.
    pub epoch: u64,
    /// Null if the instance is gone, or is a pod of an exported Service.
    pub cluster: Option<String>,
    /// Null without calls.
    pub responses: Option<Responses>,
    /// The calls that wait for it, including overdue ones.
    pub waiting: u32,
    /// The calling nodes that give it no new connections for a while.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ejections: Vec<Ejection>,
    /// The calling nodes that give some of its calls to other instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spills: Vec<Spill>,
}

/// The nodes that give some of an instance's calls to others for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Spill {
    /// The codes are `slow` and `suspect`.
    pub reason: Cause,
    /// The number of nodes.
    pub nodes: u32,
}

/// The nodes that have ejected an instance for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ejection {
    /// The codes are `refusing`, `silent`, `lossy` and `erroring`.
    pub reason: Cause,
    /// The number of nodes.
    pub nodes: u32,
}

/// A path between two nodes that loses packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathLoss {
    /// The node that measures, `cluster/node`.
    pub from: String,
    /// Its peer.
    pub to: String,
    /// The percentage of round trips that fail.
    pub percent: u8,
}

/// The packets that a node's data path has dropped in the last seconds for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDrops {
    /// `cluster/node`.
    pub node: String,
    /// The drop reason, such as `flow_quota`.
    pub reason: String,
    /// Thousandths of a packet per second.
    pub milli_packets_s: u64,
    /// For `not_admitted`: one of the refused calls, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub example: String,
}

/// A link as its goal file has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeclaredLink {
    /// Calls per second; the default where the file has no `rate`.
    pub calls_s: u32,
    /// Bits per second, in both directions together.
    pub bandwidth_bps: Option<u64>,
    /// The limit on the round trip, microseconds.
    pub max_latency_us: Option<u32>,
    /// The limit on lost round trips, thousandths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss_permille: Option<u16>,
    /// The policy behind the callee's plain name, if the link sets one.
    pub policy: Option<String>,
}

/// The traffic of all instances of a caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// Thousandths of a call per second.
    pub milli_calls_s: u64,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
    /// The policy that carries most calls; null while the link is idle.
    pub policy: Option<String>,
}

/// The load of a service in the last 15 s or so. A null figure is not known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceLoad {
    /// `namespace/application/service`.
    pub service: String,
    /// True if its site is offline, so that its figures are unknown; only in lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// The mean use of one instance, thousandths of a vCPU.
    pub cpu_milli: Option<u64>,
    /// The mean CPU use of one instance, percent of its request.
    pub cpu_percent: Option<u32>,
    /// Thousandths of a call per second, to all instances together.
    pub milli_calls_s: Option<u64>,
    /// Null unless the service is saturated. The codes are `cpu_limit`, `cpu_request` and `max_replicas`.
    pub saturation: Option<Cause>,
    /// Null unless the goal has `autoscale`.
    pub autoscaler: Option<Autoscaler>,
    /// Null without calls.
    #[serde(default)]
    pub responses: Option<Responses>,
    /// Null unless the service is degraded. The codes are `failing_calls`, `ejected` and `kept_connections`.
    #[serde(default)]
    pub degraded: Option<Cause>,
    /// Its instances, while it has calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceLoad>,
    /// The instances that their agents have measured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usage: Vec<InstanceUsage>,
    /// The CPU request of one instance, thousandths of a vCPU.
    #[serde(default)]
    pub cpu_requested_milli: u64,
    /// The memory request of one instance.
    #[serde(default)]
    pub memory_requested_bytes: u64,
}

/// The resource use and restarts of one instance. A null figure is not known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceUsage {
    /// The slot, as in its binding.
    pub slot: String,
    /// The binding's epoch.
    pub epoch: u64,
    /// Thousandths of a vCPU.
    pub cpu_milli: Option<u64>,
    /// Its working set: all its memory but the inactive page cache.
    pub memory_bytes: Option<u64>,
    /// Its restarts on its node, with one that waits for its back-off.
    pub restarts: Option<u64>,
    /// The cause of the last restart, such as the exit code.
    pub last_exit: Option<String>,
}

/// The calls to a service over the last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallSeries {
    /// The start of that hour.
    pub from_ms: u64,
    /// The lead's time.
    pub to_ms: u64,
    /// The length of a step.
    pub step_ms: u64,
    /// Oldest first. Nothing was measured in a missing one.
    pub steps: Vec<CallStep>,
}

/// One step of a series of calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallStep {
    /// Its start.
    pub at_ms: u64,
    /// The mean of its rates, and the worst of its response times.
    pub responses: Responses,
}

/// A cause, as a machine-readable code and as text. Later versions may add codes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cause {
    /// One word in snake case.
    pub code: String,
    /// A human-readable description.
    pub text: String,
}

/// The settings and the last decision of a service's autoscaler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Autoscaler {
    /// The minimum number of replicas.
    pub min: u32,
    /// The maximum number of replicas.
    pub max: u32,
    /// The target for CPU use, percent of the request.
    pub target_cpu_percent: Option<u32>,
    /// The target for calls per second and instance.
    pub target_calls_per_instance: Option<u32>,
    /// The target for the median response time, microseconds.
    pub target_response_time_us: Option<u32>,
    /// The number of replicas now.
    pub current: u32,
    /// The desired number of replicas; null before the first decision.
    pub desired: Option<u32>,
    /// The load in percent of the target: 100 is on target.
    pub load_percent: Option<u32>,
    /// The reason for `desired`: `on_target`, `above_target`, `below_target`, `forecast`, `stabilising`, `rate_limited`,
    /// `at_minimum`, `at_maximum`, `missing_data` or `no_gain`.
    pub reason: Option<Cause>,
    /// Null without `predict: true`, and before the autoscaler's first decision.
    pub forecast: Option<Forecast>,
}

/// The forecast of a service's load, and its accuracy compared with reactive scaling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Forecast {
    /// The number of replicas that the forecast recommends, even if it is not used.
    pub replicas: Option<u32>,
    /// The number of forecasts scored so far; 0 on the first day.
    pub scored: u32,
    /// The forecasts' mean absolute error, thousandths of the mean load.
    pub error_permille: u32,
    /// The mean absolute error of reactive scaling, thousandths of the mean load.
    pub reaction_error_permille: u32,
    /// True while the forecast is more accurate than reactive scaling.
    pub is_used: bool,
}

/// A price, the power or the carbon intensity of a cluster, with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterFigure {
    /// `cpu_price_ueur_h`, `memory_price_ueur_h`, `egress_price_ueur_gib`, `cpu_power_mw` or `carbon_g_kwh`.
    pub name: String,
    /// The value that placement uses. It is the declared one unless there is a `read_ms` and no `problem`.
    pub value: u64,
    /// The source in the agent's file, or `declared`.
    pub source: String,
    /// The time of the source's last reading that reached the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_ms: Option<u64>,
    /// The age of that reading, milliseconds; left out in watches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The reason why the source's readings are not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
