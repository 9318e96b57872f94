//! The control API: JSON over HTTPS, served by any lead.
//!
//! `GET /openapi.json` describes the routes; this module holds their types.
//!
//! A change may carry the header `Idempotency-Key`: asked again with the same key and body it answers the same, and is
//! carried out once; the last 100,000 keys are kept. An answer other than 2xx carries a [`Problem`]. Times are milliseconds since the Unix epoch, in log time.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr},
};

use control_model::{
    goal::Tier,
    placement::{Decision, Footprint},
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use self::{
    application_status::{ApplicationStatus, ApplicationStatusQuery, GoalWeights, RefusedCalls},
    caller::{Caller, CallerRole},
    convert::{
        ConversionNote, ConvertRequest, Converted, ConvertedSecret, NoteSeverity, SourceFile,
        SourceFormat,
    },
    diagnosis::{Condition, Diagnosis, Finding, ServiceCondition, ServiceProblem, Severity},
    events::{EventQuery, MeshEvent, ObjectKind, ObjectRef},
    explain::{ClusterScore, ExplainQuery, Explained},
    filter::{NotableQuery, PageQuery, SearchQuery, WorkloadQuery},
    join_strings::{JoinStringRequest, ReusableJoinString},
    leads::{Lead, LeadAdded, LeadDisk, LeadRequest, LeadState, LeadTimers, LostHistory, Member},
    load::{
        Autoscaler, CallSeries, CallStep, Cause, ClusterFigure, DeclaredLink, Ejection, Forecast,
        InstanceLoad, InstanceUsage, Link, NodeDrops, PathLoss, Responses, ServiceLoad, Spill,
        Traffic,
    },
    nodes::{Node, NodeDrain, NodeRemovalQuery, NodeUsage, RemainingInstance},
    overview::{ClusterHealth, ClusterPath, ClusterSummary, Overview, OverviewQuery, TierSummary},
    paths::{NodePath, PathBreak, PathSummary, RelayedPair},
    placement::{Move, Partition, PartitionQuery, PartitionSource},
    plan::{
        FieldChange, InstanceAction, InstanceChange, Plan, PlanQuery, PlanRequest,
        PlannedApplication, Totals,
    },
    report::{
        Account, Consumption, Period, Report, ReportDetailQuery, ReportGrouping, ReportQuery,
        ReportStep,
    },
    revocation::{ExposedSecret, RevocationResult},
    secrets::{Secret, SecretQuery, SiteSecretQuery},
    stated::{Stated, StatementRequest, StatementResult, UnguardedSecrets},
};
use crate::{publish::PublishedPort, revision::Revision};

mod application_status;
mod caller;
mod convert;
mod diagnosis;
mod events;
mod explain;
mod filter;
mod join_strings;
mod leads;
mod load;
mod nodes;
mod overview;
mod paths;
mod placement;
mod plan;
mod report;
mod revocation;
pub mod schema;
mod secrets;
mod stated;

/// The idempotency header: requests with the same key are executed once.
pub const KEY: &str = "idempotency-key";

/// A request with this header gets it back with the leads' addresses, separated by commas, and gets [`EXPIRES`].
pub const LEADS: &str = "weft-leads";

/// The end of the answering lead's certificate or issuer, whichever is first; milliseconds since the Unix epoch.
pub const EXPIRES: &str = "weft-expires";

/// The key in [`PlacedSlot::pending`] of a slot for which no cluster was evaluated.
pub const NOT_EVALUATED: &str = "*";

/// The reason why a request failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The error message, lower case, without a full stop.
    pub error: String,
    /// The path of the field that is wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The offending value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The line of the goal file, from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<u64>,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The stable code of a frequent error, such as `no-quorum`. The manual's page on messages lists them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Further errors in the same request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(no_recursion)]
    pub more: Vec<Self>,
}

impl Problem {
    /// Begins the error for a route that a lead lacks, while a 404 may also mean a missing object. It is part of the
    /// protocol: older leads have no other sign, so it never changes.
    pub const NO_ROUTE: &str = "nothing is at ";
}

/// Options of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ReadQuery {
    /// If true, the response includes every acknowledged change. Without a majority of leads only `false` succeeds, and the
    /// response is marked stale.
    pub consistent: bool,
}

impl Default for ReadQuery {
    fn default() -> Self {
        Self { consistent: true }
    }
}

/// Options for applying a goal file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ApplyQuery {
    /// Report the result without changing anything.
    pub dry_run: bool,
}

/// The source of a goal file that was converted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct FolderQuery {
    /// The folder of the files on the caller's machine, by which `weft apply` tells projects of one name apart.
    pub folder: Option<String>,
}

/// Options for forgetting a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ForgetQuery {
    /// Forget it even if it has not confirmed that its instances stopped: its machines are gone for good.
    pub abandon: bool,
}

/// Objects of one kind, and the freshness of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    /// The objects, by name.
    pub items: Vec<T>,
    /// The number of matches before paging; only if the request filters or pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u32>,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
    /// The revision of this list, from which a watch can resume; the list of leads has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub revision: Option<Revision>,
    /// Whether newer changes may be missing.
    pub stale: bool,
    /// The answer's maximum age, milliseconds: 0 unless it is stale, `None` if unknown.
    #[serde(default)]
    pub age_ms: Option<u64>,
    /// A sentence for each thing that the answer lacks, such as the leader's measurements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The result of applying a goal file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplyResponse {
    /// One per application in the file, in its order.
    pub applications: Vec<AppliedApplication>,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// Index of the last log entry that the answer shows.
    pub index: u64,
}

/// The result for one application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AppliedApplication {
    /// `namespace/application`.
    pub name: String,
    /// The effect on the application.
    pub result: ApplyResult,
    /// Its generation, or the one that a dry run predicts; null if it was deleted meanwhile.
    pub generation: Option<u64>,
    /// The placement of each slot; in a dry run, the predicted one.
    pub slots: Vec<PlacedSlot>,
    /// The effect on a fleet's sites; absent for an application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<crate::fleet::FleetPreview>,
    /// Warnings about settings that have no effect, and about omissions from this response.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The effect on the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ApplyResult {
    /// It is new.
    Created,
    /// It was there and is different now.
    Configured,
    /// It was there and is the same.
    Unchanged,
}

/// A slot's cluster, or the reasons why it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacedSlot {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The cluster that it is bound to; `None` while it is pending.
    pub cluster: Option<String>,
    /// The placement decision, with the reason why each other cluster lost; null past the size limit of a response.
    #[schema(value_type = Option<schema::Decision>)]
    pub decision: Option<Decision>,
    /// Its cost, carbon, power and round trip, there and now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schema::Footprint>)]
    pub footprint: Option<Footprint>,
    /// The reason why it waits for its data, or how it has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// For a pending slot: the constraints that each cluster fails, with the numbers. The single key `*` means that
    /// no cluster was evaluated, and says why.
    pub pending: BTreeMap<String, Vec<String>>,
}

/// One application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Application {
    /// `namespace/application`.
    pub name: String,
    /// The time since which its site is offline, if it is a fleet's member. The counts are then the last known ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
    /// The Compose project that it stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The folder from which it was last imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// Raised by every change.
    pub generation: u64,
    /// Its services.
    pub services: Vec<String>,
    /// The desired number of instances.
    pub wanted: u32,
    /// The number of ready instances.
    pub ready: u32,
    /// The time of the last change.
    pub changed_ms: u64,
    /// The number of instances of jobs that have completed with exit code 0.
    #[serde(default)]
    pub completed: u32,
    /// One reason for each instance that runs an old version, waits for its data or has failed, for each update that was undone,
    /// and for each link between ready instances that do not reach each other.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updates: Vec<String>,
}

/// One service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Service {
    /// `namespace/application/service`.
    pub name: String,
    /// The time since which its site is offline, if it is of a fleet's member. The counts are then the last known ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_since_ms: Option<u64>,
    /// Its number in IPv6 VIPs.
    pub number: u32,
    /// The desired number of instances.
    pub wanted: u32,
    /// The number of ready instances.
    pub ready: u32,
    /// The number of instances of a job that have completed with exit code 0.
    #[serde(default)]
    pub completed: u32,
    /// One reason for each slot that waits for its data or has failed, for an update that was undone, and for each of its
    /// links between ready instances that do not reach each other.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The clusters that its live instances are bound to.
    pub clusters: Vec<String>,
    /// The node of each ready instance, as `CLUSTER/NODE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The ports its VIPs answer.
    pub ports: Vec<Port>,
    /// Its semantic service IPs.
    pub vips: Vec<Vip>,
    /// Its published ports, one entry for each port and cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
}

/// A declared port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Port {
    /// Its name.
    pub name: String,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The VIP's port.
    pub port: u16,
    /// The instances' port.
    pub target_port: u16,
}

/// A semantic service IP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vip {
    /// The policy that picks a backend.
    pub policy: String,
    /// The slot's number, for policy `instance`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<u32>,
    /// Its IPv6 address.
    #[schema(value_type = String)]
    pub addr6: Ipv6Addr,
    /// Its IPv4 address.
    #[schema(value_type = Option<String>)]
    pub addr4: Option<Ipv4Addr>,
}

/// One binding of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Binding {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The epoch, which identifies this binding of the slot.
    pub epoch: u64,
    /// The cluster that runs it.
    pub cluster: String,
    /// Its node; empty until one is chosen.
    pub node: String,
    /// `active`, `probing`, `draining` or `stopping`; in lists also `orphan`, for an instance that the leads have no binding for.
    pub state: String,
    /// `starting`, `ready`, `not_ready`, `refused`, `stopped` or `completed`; `unknown` while its cluster is lost, and
    /// `offline` for a fleet's member whose site is offline.
    pub phase: String,
    /// The exit code of a completed job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// The reason why it is not running, or not reachable by IPv4; else empty.
    pub reason: String,
    /// The application's generation that it was bound for.
    pub generation: u64,
    /// Its endpoint's IPv6 address, once attached.
    #[schema(value_type = Option<String>)]
    pub addr6: Option<Ipv6Addr>,
    /// Its endpoint's IPv4 address.
    #[schema(value_type = Option<String>)]
    pub addr4: Option<Ipv4Addr>,
    /// The time at which it was bound.
    pub since_ms: u64,
    /// Its container image, as in the goal file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The digest of that image, once its node has reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// True while the pull of its image advances; `reason` has the progress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pulling: bool,
    /// True if it runs without being ready, and `failOpen` leaves it so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_unready: bool,
}

/// One cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// `ready` or `lost`.
    pub state: String,
    /// The time at which it was lost.
    pub lost_since_ms: Option<u64>,
    /// True for a lost site of a fleet on which nothing else depends. It keeps what it runs, and is shown as offline.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// The time at which draining began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained_since_ms: Option<u64>,
    /// The time at which its operator asked it to leave the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving_since_ms: Option<u64>,
    /// The expiry of its agent's last seen certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_ends_ms: Option<u64>,
    /// Cloud, fog or edge.
    #[schema(value_type = String)]
    pub tier: Tier,
    /// Its jurisdiction.
    pub region: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The session of its agent.
    pub session: u64,
    /// The number of reported nodes.
    pub nodes: u32,
    /// The number of ready nodes.
    pub ready: u32,
    /// The number of instances bound to it, in lists with its orphans.
    pub bindings: u32,
    /// The time of its agent's last report; 0 before the first.
    pub reported_ms: u64,
    /// The reason why mesh IPv4 is off in this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_ipv4: Option<String>,
    /// Its own prefixes (pod, service, node), as its operator declared them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<String>,
    /// The bandwidth to other clusters that its operator states, bits per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bps: Option<u64>,
    /// The directions of its uplink that traffic has filled; only in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub measured_uplink: Vec<MeasuredUplink>,
    /// The location that its operator states.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// The share of recent time in which it was lost, millionths, as placement counts it; left out in watches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ppm: Option<u32>,
    /// Its prices, power and carbon intensity.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub figures: Vec<ClusterFigure>,
    /// The findings of a Kubernetes cluster's agent about its network, nodes and NetworkPolicies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Object>)]
    pub notices: Vec<control_model::declared::Notice>,
    /// The applications with instances there that no goal asks for; only in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orphans: Vec<String>,
    /// The slots whose last backup has failed or is two periods old, each with the reason; only in lists.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overdue_backups: BTreeMap<String, String>,
    /// The facts that an admin has stated. Tier, region and labels above are those in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stated: Option<Stated>,
    /// The secrets that only its own facts keep from it; only in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unguarded: Option<UnguardedSecrets>,
    /// The flags of `weft cluster set` that accept its agent's changes of region, tier and labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_facts: Option<String>,
}

/// One direction of a cluster's uplink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MeasuredUplink {
    /// `outbound` or `inbound`.
    pub direction: String,
    /// The rate that it delivered when traffic last filled it, bits per second.
    pub capacity_bps: Option<u64>,
    /// True while its traffic needs more than it carries, or than the cluster states.
    pub is_full: bool,
}

/// A point on the Earth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Location {
    /// Millionths of a degree north.
    pub latitude_udeg: i32,
    /// Millionths of a degree east.
    pub longitude_udeg: i32,
}

/// The last move of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Migration {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The cluster that it leaves.
    pub from: String,
    /// The cluster that it goes to.
    pub to: String,
    /// The epoch that it leaves.
    pub source: u64,
    /// The epoch that it goes to.
    pub target: u64,
    /// `copying` (with volumes), `starting`, `repointing`, `draining`, `stopping`, `done` or `rolled_back`.
    pub state: String,
    /// `goal`, `update`, `constraint`, `not_ready`, `make_room`, `fail_back`, `spread`, `undo` or `user`.
    pub reason: String,
    /// The start time.
    pub since_ms: u64,
    /// The time at which it entered this state.
    pub state_since_ms: u64,
    /// The reason for a rollback; otherwise left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The progress of the copy of its volumes, and then its summary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
}

/// A request to move a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrationRequest {
    /// `namespace/application/service#instance`.
    pub slot: String,
    /// The target cluster. For a slot with volumes it may be `CLUSTER/NODE`, or empty for any host that fits or with `copy`.
    pub to: String,
    /// The most bits per second for copying its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_bps: Option<u64>,
    /// It is not stopped while a pass over its volumes takes longer; 30 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_pause_s: Option<u32>,
    /// Copy its volumes to another architecture, or those of a host's program to another distribution.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_platform: bool,
    /// Start it from this backup instead of its present data: a restic snapshot's ID, or `latest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Move it although its volumes stay behind. It takes the copies that are in `to`, or starts empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandon_data: bool,
    /// Start it on this copy of its volumes, as `GET /v1/volumes` names it. Its present data is kept as an old copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
}

/// A change was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Changed {
    /// Whether anything is different now.
    pub changed: bool,
    /// Index of the log entry.
    pub index: u64,
}

/// The status of a lead and its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The lead that answers.
    pub lead: String,
    /// The leader, as far as this lead knows.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// Every lead of the group.
    pub members: Vec<Member>,
    /// Index of the last entry in this lead's log.
    pub log_index: u64,
    /// Index of the last entry that it has applied.
    pub applied_index: u64,
    /// The mesh; `None` before its first command.
    pub mesh: Option<Mesh>,
    /// Log time.
    pub log_time_ms: u64,
    /// Whether lost clusters' instances are bound elsewhere: `run`, or `paused` when too many were lost at once.
    pub failover: String,
    /// Whether newer changes may be missing: no majority of the leads was reached.
    pub stale: bool,
    /// The answer's maximum age, milliseconds: 0 unless it is stale, `None` if unknown.
    #[serde(default)]
    pub age_ms: Option<u64>,
    /// Version of the lead.
    pub version: String,
    /// The feature level that all leads support; features of higher levels are unavailable.
    #[serde(default)]
    pub level: u32,
    /// The paths between the nodes; left out below feature level 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paths: Option<PathSummary>,
    /// A loss of history that no admin has acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_history: Option<LostHistory>,
}

/// A backup was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Restored {
    /// The mesh's incarnation from now on.
    pub incarnation: u64,
    /// The last log entry in the backup.
    pub backup_index: u64,
    /// The backup's secrets that have no value now, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_secrets: Vec<String>,
    /// Index of the log entry.
    pub index: u64,
}

/// A token for the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// Its name.
    pub name: String,
    /// The holder's role: `viewer`, `deployer/NAMESPACE...`, `operator/CLUSTER` or `admin`.
    pub access: String,
    /// The creation time.
    pub created_ms: u64,
    /// The expiry time.
    pub expires_ms: u64,
}

/// A request for a token, which is then sent as `Authorization: Bearer NAME.SECRET`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Its name.
    pub name: String,
    /// SHA-256 of its secret, in hexadecimal digits: the secret itself is not sent. Take at least 32 random bytes.
    pub hash: String,
    /// The holder's role: `viewer`, `deployer/NAMESPACE...`, `operator/CLUSTER` or `admin`.
    pub access: String,
    /// Its lifetime, days.
    pub days: u64,
}

/// A namespace's resource limits and usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    /// The namespace.
    pub namespace: String,
    /// The limits.
    pub most: Amounts,
    /// The current requests of its goals.
    pub used: Amounts,
}

/// Resource totals. In a quota, an omitted amount is unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Amounts {
    /// Applications.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applications: Option<u64>,
    /// Replicas of all services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<u64>,
    /// CPU that all replicas request: `2`, `500m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// Memory that all replicas request: `512Mi`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<String>,
    /// GPUs that all replicas request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u64>,
}

/// The goal that is in force for an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoredGoal {
    /// A goal file in YAML. It names secrets, and holds none of their values.
    pub text: String,
    /// The log index at which it was read.
    pub index: u64,
}

/// Revoked certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Revocation {
    /// The holder: the URI in the certificate.
    pub holder: String,
    /// All of the holder's certificates issued up to this time are revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_until_ms: Option<u64>,
    /// The SHA-256 of a single revoked certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
}

/// A request to revoke certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevocationRequest {
    /// The holder: the URI in the certificate.
    pub holder: String,
    /// Only the one with this SHA-256, in hexadecimal digits; else all that were issued until now.
    #[serde(default)]
    pub certificate: Option<String>,
}

/// Options for reading the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// The maximum number of entries.
    pub limit: usize,
    /// Whether the answer shows every change acknowledged before.
    pub consistent: bool,
}

impl Default for AuditQuery {
    fn default() -> Self {
        Self {
            limit: 100,
            consistent: true,
        }
    }
}

/// A change that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditEntry {
    /// The revision that it made: incarnation and log index.
    pub revision: [u64; 2],
    /// The time of the change.
    pub at_ms: u64,
    /// The caller: a certificate's name, `token:NAME`, or `cluster:NAME` for a joining cluster.
    pub by: String,
    /// A description of the change.
    pub what: String,
}

impl AuditEntry {
    /// Begins the entry of `weft exec`, which goes on with the instance, `: ` and the command line. It is part of the
    /// protocol: logged entries have no other sign, so it never changes.
    pub const EXEC: &str = "run in ";
}

/// A request to let a cluster join with a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvitationRequest {
    /// SHA-256 of the token's secret, in hexadecimal digits.
    pub hash: String,
    /// The token's lifetime, minutes.
    pub minutes: u64,
    /// For a host or a cluster that is to run a lead, the CA, encrypted by the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<String>,
}

/// The result of a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Drained {
    /// The current leader.
    pub leader: String,
}

/// The mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Mesh {
    /// Its name.
    pub name: String,
    /// Its ULA /48.
    pub prefix6: String,
    /// Its IPv4 space.
    pub prefix4: Option<String>,
    /// Raised by restore and recovery.
    pub incarnation: u64,
    /// The time without contact after which a cluster counts as lost, milliseconds.
    pub lease_ms: u64,
}

#[cfg(test)]
mod tests;
