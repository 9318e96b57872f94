//! The part of the agent stream in which a Kubernetes cluster declares its own objects.
//!
//! ```text
//!  agent -> lead   Exports   annotated Services and attached pods     lead -> agent   Addresses, Imports, Names
//!                  Goals     MeshApplications                                         GoalStates
//! ```
//!
//! Each message is complete. The lead logs the difference to the Knowledge Base, and answers whenever the result changes.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    declared::{Export, Import, Notice, Vip},
    goal::{KIND, Port},
    name::{AppName, Atom, Name, ServiceName},
};
use netmanager_api::table::ingress::{Ingress, IngressPolicy, Selection};
use serde::{Deserialize, Serialize};

/// The most exports, and the most goals, of one cluster.
pub const MAX_OBJECTS: usize = 2_000;

/// The Services that a cluster exports, and its attached pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exports {
    /// An export without policies keeps its known ones: its annotation cannot be read.
    pub services: BTreeMap<ServiceName, Export>,
    /// The NetworkPolicies of instances. [`Addresses`] confirms each that the leads have, without VIPs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ingress: BTreeMap<ServiceName, Ingress>,
    /// The nodes with attached pods that are no instances, by namespace.
    pub clients: BTreeMap<Name, BTreeSet<Atom>>,
    /// Nodes that have not listed their endpoints to this agent yet. They forward all the same, so their known pods stay.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unlisted: BTreeSet<Atom>,
    /// The addresses of all attached pods. One that has left a Service keeps its connections for as long as it is listed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub running: BTreeSet<std::net::Ipv6Addr>,
    /// The cluster has the Multi-Cluster Services API, and its agent reads [`Imports`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_imports: bool,
    /// Its agent reads [`Names`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_names: bool,
    /// Findings for `weft diagnose`, the worst first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<Notice>,
    /// The time at which this agent took the cluster's Lease, milliseconds. It rises from holder to holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elected_ms: Option<i64>,
    /// The agent applies them itself.
    #[serde(skip)]
    pub egress: std::sync::Arc<control_model::table::egress::EgressPolicies>,
}

/// The most bytes of an export's policies as JSON. Every caller's table repeats them.
pub const MAX_INGRESS_BYTES: usize = 64 << 10;

/// Replaces policies beyond [`MAX_INGRESS_BYTES`] by one that admits nobody; returns true in that case.
pub fn limit_ingress(policies: &mut BTreeSet<IngressPolicy>, selection: &mut Selection) -> bool {
    let is_over = !serde_json::to_vec(policies).is_ok_and(|it| it.len() <= MAX_INGRESS_BYTES);
    if is_over {
        *policies = [BTreeSet::new()].into();
    }
    // A pod has one policy at most.
    selection.retain(|_, own| own.len() <= usize::from(!is_over));
    is_over
}

/// The application of a finding that begins with `MeshApplication NAMESPACE/NAME: `, and the rest of its message.
#[must_use]
pub fn about_application(notice: &Notice) -> Option<(AppName, &str)> {
    let (name, text) = notice.message.strip_prefix(KIND)?.split_once(": ")?;
    Some((name.trim_start().parse().ok()?, text))
}

/// The VIPs of each export, or the reason for its refusal.
pub type Addresses = BTreeMap<ServiceName, Result<Vec<Vip>, String>>;

/// The services with a ServiceExport in any cluster, in the namespaces that this cluster may use.
pub type Imports = BTreeMap<ServiceName, Import>;

/// The goals' services that the cluster's pods may call without a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names {
    pub services: BTreeMap<ServiceName, GrantedService>,
    /// The mesh's ranges, which no forwarder dials.
    pub mesh: Vec<ipnet::IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedService {
    /// Those of the cluster to which it is granted.
    pub namespaces: BTreeSet<Name>,
    pub ports: Vec<Port>,
    /// Without those of instances that are not ready.
    pub vips: Vec<Vip>,
}

/// The MeshApplications of a cluster.
pub type Goals = BTreeMap<AppName, Goal>;

/// One MeshApplication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goal {
    /// Names the object and its generation; comes back in [`GoalState::version`].
    pub version: String,
    /// The goal file; `None` once the object is being deleted.
    pub document: Option<String>,
    /// `None` from an agent that does not read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<RolloutAnnotations>,
}

/// The annotation that ends a wave of a fleet: `REVISION/WAVE`, or `REVISION/WAVE/force`.
pub const PROMOTE: &str = "weft.dev/promote";
/// The annotation that undoes a fleet's revision while it rolls out: `REVISION`.
pub const ABORT: &str = "weft.dev/abort";

/// The values of [`PROMOTE`] and [`ABORT`], as written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutAnnotations {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promote: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort: Option<String>,
}

/// The state of each MeshApplication.
pub type GoalStates = BTreeMap<AppName, GoalState>;

/// The state of one MeshApplication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoalState {
    /// The [`Goal::version`] that it answers.
    pub version: String,
    pub phase: GoalPhase,
    /// The reason for the phase, for people.
    pub message: String,
    /// Instances that are ready and up to date.
    pub ready: u32,
    /// Instances that the goal asks for.
    pub wanted: u32,
    /// The clusters with instances of it.
    pub clusters: BTreeSet<Name>,
    /// For a fleet, whose `ready` and `wanted` count sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<control_model::goal::crd::SiteCounts>,
    /// The ports and VIPs of the services that are granted to a namespace.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub granted: BTreeMap<Name, (Vec<Port>, Vec<Vip>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GoalPhase {
    /// The leads do not take this generation; an earlier one goes on.
    Refused,
    /// Instances start or are replaced.
    Progressing,
    /// An instance waits until somebody changes something.
    Stalled,
    /// All instances run as the goal says.
    Running,
    /// Instances are still ending.
    Deleting,
    /// Nothing of it is left.
    Deleted,
}
