//! The result of a command.

use control_model::{
    catalogue::MessageCode,
    goal::InvalidField,
    grant::Grant,
    host::NodePath,
    name::{AppName, Name, ServiceName, Slot},
};
use serde::{Deserialize, Serialize};

use crate::shared_codec::shared_codec;

shared_codec!(Refusal);

pub type Outcome = Result<Applied, Refusal>;

/// A command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Applied {
    Unchanged,
    Changed,
    /// An application has a new generation.
    Generation(u64),
    /// A slot has a new binding.
    Bound {
        epoch: u64,
    },
}

/// A command that was not carried out, and why; nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", remote = "Self")]
pub enum Refusal {
    #[error("the mesh is not set up: run weft init and start the leads with its mesh file")]
    NoMesh,
    #[error("this Knowledge Base already holds mesh {0:?}")]
    OtherMesh(String),
    #[error("mesh {field}: {problem}")]
    BadMesh { field: String, problem: String },
    /// The IPv6 prefix of the mesh overlaps a cluster's own.
    #[error("cluster {cluster}: its prefix {prefix} overlaps the mesh's {mesh}")]
    PrefixCollision {
        cluster: Name,
        prefix: String,
        mesh: String,
    },
    #[error("no cluster {0}: see weft get clusters")]
    UnknownCluster(Name),
    #[error("no node {0}: see weft get nodes")]
    UnknownNode(NodePath),
    /// The node cannot be drained, used again or removed.
    #[error("node {node}: {problem}")]
    NodeInUse { node: NodePath, problem: String },
    /// The cluster has another session than the proposer saw.
    #[error("cluster {cluster} has session {current:x}, not {named:x}")]
    StaleSession {
        cluster: Name,
        current: u64,
        named: u64,
    },
    #[error("cluster {0} is lost")]
    ClusterLost(Name),
    /// The cluster still runs something or is alive.
    #[error("cluster {cluster} cannot be forgotten: {problem}")]
    ClusterInUse { cluster: Name, problem: String },
    /// The cluster already has a connected agent.
    #[error(
        "cluster {0} cannot be joined: its agent is connected; stop that agent and wait until weft cluster list says lost, or take another name"
    )]
    ClusterConnected(Name),
    /// A token does not let a cluster in.
    #[error(
        "cluster {cluster} cannot be joined: {why}; an admin makes a new token with weft cluster join-string {cluster}"
    )]
    NotInvited { cluster: Name, why: String },
    /// A reusable join string does not let a cluster in, or the mesh is full.
    #[error("cluster {cluster} cannot join the mesh: {why}")]
    JoinRefused { cluster: Name, why: String },
    /// A token does not let a host in, or not under that name.
    #[error("this host cannot join cluster {cluster}: {why}")]
    NodeRefused { cluster: Name, why: String },
    #[error("certificate for {holder} is revoked")]
    Revoked { holder: String },
    #[error("no application {0}: see weft get applications")]
    UnknownApplication(AppName),
    #[error("no fleet {0}: see weft get fleets")]
    UnknownFleet(AppName),
    #[error("no service {0}: see weft get services")]
    UnknownService(ServiceName),
    /// The service has fewer slots.
    #[error("no slot {slot}: the service has {replicas}")]
    UnknownSlot { slot: Slot, replicas: u32 },
    /// The application has another generation than the proposer saw.
    #[error("{application} is at generation {current}, not {named}")]
    StaleGeneration {
        application: AppName,
        current: u64,
        named: u64,
    },
    /// The slot's live binding is another than the proposer saw.
    #[error("{slot} is bound in epoch {current:?}, not {named:?}")]
    StaleEpoch {
        slot: Slot,
        /// The epoch of its live binding.
        current: Option<u64>,
        named: Option<u64>,
    },
    /// The live binding works; only a migration may take its place.
    #[error("{0} is still running in its cluster: move it with a migration")]
    StillServing(Slot),
    #[error("{0} is already moving")]
    Migrating(Slot),
    /// The slot is not moving, or not to that epoch.
    #[error("{0} has no migration to that epoch")]
    NotMigrating(Slot),
    /// The event does not fit the migration's state, or has not happened.
    #[error("{slot}: {problem}")]
    WrongEvent { slot: Slot, problem: String },
    /// The cluster does not meet the service's needs.
    #[error("{slot} cannot run in {cluster}: {}", reasons.join("; "))]
    Ineligible {
        slot: Slot,
        cluster: Name,
        /// Each with its numbers.
        reasons: Box<[String]>,
    },
    /// A service with one writer waits until the old copy is certainly fenced.
    #[error("{slot} has writers: one, and must wait {wait_ms} ms until its old instance is fenced")]
    NotFenced {
        slot: Slot,
        /// The remaining wait.
        wait_ms: u64,
    },
    /// A backup does not fit.
    #[error("the backup is not this mesh's: {0}")]
    OtherBackup(String),
    /// The idempotency key was used for a different request.
    #[error("the idempotency key {key} was used for another request: use a new key")]
    KeyReused {
        /// The caller and the key that it chose.
        key: String,
    },
    /// An asked-for address cannot be given.
    #[error("{path}: address {address} {problem}")]
    Vip {
        /// The field of the goal file.
        path: String,
        address: String,
        problem: String,
    },
    #[error(
        "no {what} left: all {size} are in use or quarantined after release; delete what is no longer needed"
    )]
    Exhausted { what: String, size: u64 },
    /// An application asks for more than its namespace may.
    #[error(
        "namespace {namespace} has a quota: {}; ask for less, delete what is not needed, or have an admin raise it: weft quota set {namespace}",
        problems.join("; ")
    )]
    OverQuota {
        namespace: Name,
        /// Each amount that is too much, with its numbers.
        problems: Box<[String]>,
    },
    #[error(
        "{path}: port {port} is taken by {}: choose another port, or give both of them clusters that do not overlap",
        holder.as_deref().unwrap_or("a service of another namespace")
    )]
    PortTaken {
        path: String,
        port: String,
        /// `None` if the reader may not know it.
        holder: Option<String>,
    },
    #[error(
        "{path}: namespace {namespace} may not publish ports: an admin allows it with weft publish allow {namespace}"
    )]
    MayNotPublish { path: String, namespace: Name },
    #[error(
        "{path}: namespace {namespace} may not have power over hosts: an admin allows it with weft privileges allow {namespace}"
    )]
    MayNotBePrivileged { path: String, namespace: Name },
    #[error("the namespace has privileged services: change or delete {0} first")]
    StillPrivileged(String),
    #[error(
        "{path}: namespace {namespace} is restricted, and gets nothing of its hosts: {way_out}"
    )]
    Restricted {
        path: String,
        namespace: Name,
        way_out: String,
    },
    #[error("{0}")]
    Ungranted(Box<Ungranted>),
    #[error("services of the namespace reach their hosts: {0}; change or delete them first")]
    StillOnHosts(String),
    /// The specification breaks a rule that the goal file's parser checks.
    #[error("{path}: {problem}")]
    Invalid { path: String, problem: String },
}

impl From<InvalidField> for Refusal {
    fn from(InvalidField { path, problem }: InvalidField) -> Self {
        Self::Invalid { path, problem }
    }
}

/// A field that needs a grant which its namespace lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{path} reaches beyond namespace {namespace}, which only an admin may do by default: ask one to run weft namespace grant {namespace} {}", grant.as_str())]
pub struct Ungranted {
    pub path: String,
    pub namespace: Name,
    pub grant: Grant,
}

impl Refusal {
    /// Begins the problem of a [`Self::ClusterInUse`] that ends by itself. `weft cluster leave` waits for that.
    pub const STILL_WRITES: &str = "what ran there may write for another";

    /// Outcomes are replicated, so a remedy is added by this code. `None` if the message says all that there is to do.
    #[must_use]
    pub const fn code(&self) -> Option<MessageCode> {
        Some(match self {
            Self::OtherMesh(_) | Self::OtherBackup(_) => MessageCode::OtherMesh,
            Self::PrefixCollision { .. } => MessageCode::PrefixOverlap,
            Self::UnknownCluster(_)
            | Self::UnknownNode(_)
            | Self::UnknownApplication(_)
            | Self::UnknownFleet(_)
            | Self::UnknownService(_)
            | Self::UnknownSlot { .. } => MessageCode::NotFound,
            Self::StaleSession { .. }
            | Self::StaleGeneration { .. }
            | Self::StaleEpoch { .. }
            | Self::NotMigrating(_) => MessageCode::ChangedMeanwhile,
            Self::ClusterLost(_) => MessageCode::ClusterLost,
            Self::ClusterInUse { .. } => MessageCode::ClusterInUse,
            Self::ClusterConnected(_)
            | Self::NotInvited { .. }
            | Self::JoinRefused { .. }
            | Self::NodeRefused { .. }
            | Self::Revoked { .. } => MessageCode::JoinRefused,
            Self::Migrating(_) => MessageCode::AlreadyMoving,
            Self::Ineligible { .. } => MessageCode::Ineligible,
            Self::Vip { .. } => MessageCode::VipRefused,
            Self::Exhausted { .. } => MessageCode::MeshFull,
            Self::OverQuota { .. } => MessageCode::OverQuota,
            Self::PortTaken { .. } => MessageCode::PortTaken,
            Self::MayNotPublish { .. } | Self::MayNotBePrivileged { .. } | Self::Ungranted(_) => {
                MessageCode::NotPermitted
            }
            Self::NoMesh
            | Self::Restricted { .. }
            | Self::BadMesh { .. }
            | Self::NodeInUse { .. }
            | Self::StillServing(_)
            | Self::WrongEvent { .. }
            | Self::NotFenced { .. }
            | Self::KeyReused { .. }
            | Self::StillPrivileged(_)
            | Self::StillOnHosts(_)
            | Self::Invalid { .. } => return None,
        })
    }
}
