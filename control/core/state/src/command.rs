//! Commands: every change of the Knowledge Base, as it stands in the log.
//!
//! A command carries the session, generation or epoch that its proposer saw, so a late or repeated one changes nothing.
//! Time and random numbers are passed in as data.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    copy::CopyName,
    facts::ClusterFacts,
    goal::{Application, InvalidField},
    host::NodePath,
    mover::MoverStatus,
    name::{AppName, Name, ServiceName, Slot},
    placement::Decision,
    report::{Changes, Report},
    secret::Value,
    volume::VolumeReport,
};
use serde::{Deserialize, Serialize};

use crate::{
    backup,
    base::{AppRecord, KnowledgeBase, Mesh, PlannedMove, ScaleReason, Statement},
    declared::Declaration,
    idempotency::Once,
    invitation::{Join, NodeRenewal, NodeSigning, Renewal, TakeOver},
    migration::Event,
    quota::Quota,
    security::Signed,
    shared_codec::shared_codec,
    transfer::StartTransfer,
};

mod describe;

/// One log entry. Each of its commands has its own outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The proposer's time, milliseconds since the Unix epoch; log time never goes back.
    pub log_time_ms: u64,
    pub commands: Vec<Command>,
}

shared_codec!(Command);
shared_codec!(Refusal);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
pub enum Command {
    /// The first command of a mesh.
    InitMesh(Mesh),
    /// A cluster's agent said hello; the session is a random number of the proposer's.
    RegisterCluster {
        cluster: Name,
        /// The agent's new session.
        session: u64,
        facts: Box<ClusterFacts>,
        /// The [term](crate::invitation::Successor::term) of the agent.
        #[serde(default, skip_serializing_if = "crate::base::is_zero")]
        term: u64,
    },
    Report {
        cluster: Name,
        /// The agent's session; another session's report is refused.
        session: u64,
        /// The complete report.
        report: Box<Report>,
    },
    /// A delta against the last report of the same session.
    ReportChanges {
        cluster: Name,
        /// The agent's session; another session's report is refused.
        session: u64,
        /// The log index of the base report; refused if another came since.
        after: u64,
        changes: Box<Changes>,
    },
    /// The leader missed a cluster's renewals for a whole lease.
    Lost {
        cluster: Name,
        /// The session that was lost; nothing happens if there is a newer one.
        session: u64,
    },
    /// An operator takes a cluster out of the mesh for good.
    ForgetCluster {
        cluster: Name,
        /// Forget it even if it has not confirmed that all its instances stopped.
        #[serde(default)]
        abandon: bool,
    },
    /// An operator wants a cluster empty.
    DrainCluster {
        cluster: Name,
    },
    /// A cluster is used again.
    UndrainCluster {
        cluster: Name,
    },
    /// An operator wants a node empty.
    DrainNode {
        node: NodePath,
        data: NodeData,
    },
    /// A node is used again.
    UndrainNode {
        node: NodePath,
    },
    /// An operator takes a joined host out of its cluster.
    RemoveNode {
        node: NodePath,
        data: NodeData,
    },
    /// A user applies a goal file.
    Apply(Arc<Application>),
    /// A user deletes an application.
    Delete {
        application: AppName,
    },
    Bind(Box<Bind>),
    /// A slot starts to move; the target gets a new epoch.
    StartMigration(Box<StartMigration>),
    /// A migration goes on.
    AdvanceMigration {
        slot: Slot,
        /// The epoch of the migration's target, so that a late event of an earlier migration is nothing.
        target: u64,
        event: Event,
    },
    /// A draining binding outside a migration (scaled down) is stopped.
    Unbind {
        slot: Slot,
        epoch: u64,
    },
    /// Advances log time.
    Tick,
    /// Sets log time back, and with it the times that were recorded by a clock that was ahead.
    Rewind {
        to_ms: u64,
    },
    /// A member of `cluster` has seen more than the leads have, so `steps` new incarnations follow `incarnation`.
    Reincarnate {
        cluster: Name,
        incarnation: u64,
        steps: u64,
    },
    /// A cluster has handed back the record of an application, and a lead has checked its seal.
    Learn(Box<AppRecord>),
    /// Ends the relearning, if that is due.
    Resume,
    /// Every lead knows the commands of this feature level.
    RaiseLevel {
        level: u32,
    },
    /// The Knowledge Base becomes what a backup says, in another incarnation.
    Restore(Box<KnowledgeBase>),
    /// A restore from the compressed [`backup`] text. A large mesh would not otherwise fit into a
    /// message between leads.
    RestoreText(String),
    /// A command that came with a key: the same key is carried out once.
    Once(Box<Once>),
    /// A command with its caller, for the audit log.
    Signed(Box<Signed>),
    /// A token for the control API.
    CreateToken {
        name: Name,
        /// SHA-256 of its secret, in hexadecimal digits.
        hash: String,
        /// The holder's role, in the notation of certificates.
        access: String,
        /// Lifetime.
        lasts_ms: u64,
    },
    RevokeToken {
        name: Name,
    },
    /// Revokes one certificate, or all issued to the holder so far.
    RevokeCertificate {
        /// The holder, as a URI.
        holder: String,
        /// SHA-256 of the one certificate, in hexadecimal digits.
        certificate: Option<String>,
    },
    /// Lets the holder of the secret join as this cluster, once. Replaces any earlier invitation.
    Invite {
        cluster: Name,
        /// SHA-256 of the secret, in hexadecimal digits.
        hash: String,
        /// Lifetime.
        lasts_ms: u64,
    },
    /// Withdraws an invitation.
    Withdraw {
        cluster: Name,
    },
    Join(Box<Join>),
    /// An agent gets another certificate.
    Renew(Box<Renewal>),
    /// Lets the holder of the secret join this cluster as a node, once.
    InviteNode {
        cluster: Name,
        /// SHA-256 of the secret, in hexadecimal digits.
        hash: String,
        /// Lifetime.
        lasts_ms: u64,
        /// See [`NodeInvitation::sealed`](crate::invitation::NodeInvitation::sealed).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sealed: Option<String>,
    },
    /// Takes the encrypted CA out of an invitation, for the one host that gets it.
    Unseal {
        hash: String,
    },
    TakeOver(Box<TakeOver>),
    /// Withdraws the unused invitations of a cluster's hosts.
    WithdrawNodes {
        cluster: Name,
    },
    JoinNode {
        node: Name,
        join: Box<Join>,
    },
    RenewNode(Box<NodeRenewal>),
    SignNode(Box<NodeSigning>),
    /// An agent has shown a certificate.
    NoteCertificate {
        cluster: Name,
        /// Expiry, Unix time.
        ends_ms: u64,
    },
    /// An operator wants a cluster out of the mesh: it is emptied first.
    LeaveCluster {
        cluster: Name,
    },
    /// Sets or replaces a namespace's quota.
    SetQuota {
        namespace: Name,
        quota: Quota,
    },
    RemoveQuota {
        namespace: Name,
    },
    /// Lets a namespace publish ports.
    AllowPublishing {
        namespace: Name,
    },
    /// Closes a namespace's published ports and refuses new ones.
    DenyPublishing {
        namespace: Name,
    },
    /// Lets a namespace's containers have power over their hosts.
    AllowPrivileges {
        namespace: Name,
    },
    /// Lets a namespace's image name stand for an upload, or without a digest for the registry's tag again.
    PushImage {
        namespace: Name,
        name: String,
        digest: Option<String>,
    },
    DenyPrivileges {
        namespace: Name,
    },
    /// Slots of one application are to move together.
    PlanMoves(Box<PlanMoves>),
    /// The planned moves of an application that have not begun are given up.
    DropMoves {
        /// One of them.
        slot: Slot,
        reason: String,
    },
    /// Replaces every instance of a service.
    Restart {
        service: ServiceName,
    },
    /// A service gets another number of replicas, until a goal file says otherwise.
    Scale {
        service: ServiceName,
        replicas: u32,
    },
    /// Creates or overwrites a secret.
    SetSecret {
        /// The namespace whose goals may name it.
        namespace: Name,
        name: Name,
        value: Value,
    },
    /// Sets a secret for an application's next goal. Its versions keep the values that they have.
    StageSecret {
        namespace: Name,
        name: Name,
        value: Value,
        /// Only a restore brings earlier values.
        history: Box<crate::secret::History>,
    },
    /// Records the user's folder from which an application was imported.
    NoteFolder {
        application: AppName,
        folder: String,
    },
    DeleteSecret {
        namespace: Name,
        name: Name,
    },
    /// A cluster declares one of its own objects.
    Declare {
        cluster: Name,
        /// The agent's session; another session's declaration is refused.
        session: u64,
        declaration: Box<Declaration>,
    },
    /// An agent lists all volumes in its data directory.
    ReportVolumes {
        cluster: Name,
        /// The agent's session; another session's report is refused.
        session: u64,
        volumes: Vec<VolumeReport>,
    },
    /// Drains a cluster and lets its slots leave without their volumes.
    AbandonVolumes {
        cluster: Name,
    },
    /// A user moves a slot and leaves its volumes behind. It takes the copies that are in `to`, or starts empty.
    MoveWithoutData {
        slot: Slot,
        to: Name,
    },
    /// Deletes unused volumes of a slot.
    DeleteVolume {
        slot: Slot,
        /// Only the volume of this name.
        name: Option<Name>,
        /// Only the copy in this cluster.
        cluster: Option<Name>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        copy: Option<CopyName>,
    },
    /// As [`Command::MoveWithoutData`], to one host.
    MoveToHost {
        slot: Slot,
        to: CopyName,
    },
    /// A user makes this copy of a slot's volumes its data.
    UseCopy {
        slot: Slot,
        copy: CopyName,
    },
    /// A version has proven itself, or has failed and is undone.
    EndUpdate {
        service: ServiceName,
        version: u64,
        failure: Option<String>,
    },
    /// A user goes back to an earlier version; by default the last one that worked.
    RollBack {
        service: ServiceName,
        version: Option<u64>,
    },
    /// The autoscaler gives a service another number of replicas. The goal as written and its generation stay.
    Autoscale {
        service: ServiceName,
        /// The generation of the application that was seen.
        generation: u64,
        /// The number of replicas that was seen.
        from: u32,
        /// Within the service's `min` and `max`.
        replicas: u32,
        /// For the history. An older lead ignores it.
        #[serde(default, skip_serializing_if = "ScaleReason::is_default")]
        reason: ScaleReason,
    },
    /// An instance drains and stops to make room for one of higher priority. Its slot becomes pending.
    Preempt {
        slot: Slot,
        /// The slot's live binding.
        epoch: u64,
        /// The slot that needs the room.
        by: Slot,
    },
    /// A user moves a slot with its volumes, or restores them.
    StartTransfer(Box<StartTransfer>),
    /// The leader passes on a mover's status.
    ReportTransfer {
        transfer: u64,
        status: MoverStatus,
    },
    /// A user asks for a backup of a slot's volumes.
    RequestBackup {
        slot: Slot,
    },
    /// An admin states facts of a cluster, or leaves them to its agent again.
    StateFacts(Box<Statement>),
    Restrict {
        namespace: Name,
    },
    Unrestrict {
        namespace: Name,
    },
}

impl Command {
    /// Whether it may change cluster membership or capacity, which placement depends on.
    pub(crate) fn changes_facts(&self) -> bool {
        match self {
            Self::Apply(_)
            | Self::Delete { .. }
            | Self::Declare { .. }
            | Self::ReportVolumes { .. }
            | Self::ReportTransfer { .. }
            | Self::RequestBackup { .. }
            | Self::Tick
            | Self::RaiseLevel { .. }
            // The wrapped command is checked separately.
            | Self::Once(_)
            | Self::Signed(_)
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::RevokeCertificate { .. }
            | Self::Invite { .. }
            | Self::Withdraw { .. }
            | Self::Join(_)
            | Self::Renew(_)
            | Self::InviteNode { .. }
            | Self::Unseal { .. } | Self::WithdrawNodes { .. }
            | Self::JoinNode { .. }
            | Self::RenewNode(_)
            | Self::SignNode(_)
            | Self::NoteCertificate { .. }
            | Self::SetQuota { .. }
            | Self::RemoveQuota { .. }
            | Self::AllowPublishing { .. }
            | Self::DenyPublishing { .. }
            | Self::AllowPrivileges { .. }
            | Self::PushImage { .. }
            | Self::DenyPrivileges { .. }
            | Self::Restrict { .. }
            | Self::Unrestrict { .. }
            | Self::NoteFolder { .. }
            | Self::Restart { .. }
            | Self::Scale { .. } => false,
            Self::InitMesh(_)
            | Self::RegisterCluster { .. }
            | Self::Report { .. }
            | Self::ReportChanges { .. }
            | Self::TakeOver(_) | Self::Rewind { .. } | Self::Lost { .. }
            | Self::ForgetCluster { .. }
            | Self::StateFacts(_)
            | Self::DrainCluster { .. }
            | Self::UndrainCluster { .. }
            | Self::DrainNode { .. }
            | Self::UndrainNode { .. }
            | Self::RemoveNode { .. }
            | Self::LeaveCluster { .. }
            | Self::Bind(_)
            | Self::StartTransfer(_)
            | Self::StartMigration(_)
            | Self::AdvanceMigration { .. }
            | Self::Unbind { .. }
            // Services wait for the secrets that they name.
            | Self::SetSecret { .. }
            | Self::StageSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::Reincarnate { .. }
            | Self::Learn(_)
            | Self::Resume
            | Self::Restore(_)
            | Self::RestoreText(_)
            | Self::AbandonVolumes { .. }
            | Self::MoveWithoutData { .. }
            | Self::DeleteVolume { .. }
            | Self::MoveToHost { .. }
            | Self::UseCopy { .. }
            | Self::EndUpdate { .. }
            | Self::RollBack { .. }
            | Self::Autoscale { .. }
            | Self::Preempt { .. }
            | Self::PlanMoves(_)
            | Self::DropMoves { .. } => true,
        }
    }

    /// Parses an embedded backup, which is slow.
    #[must_use]
    pub fn unpacked(self) -> Self {
        match self {
            Self::RestoreText(text) => match backup::read(&text) {
                Ok((_, base)) => Self::Restore(Box::new(base)),
                // It is refused.
                Err(_) => Self::RestoreText(text),
            },
            Self::Once(mut once) => {
                once.command = once.command.unpacked();
                Self::Once(once)
            }
            Self::Signed(mut signed) => {
                signed.command = signed.command.unpacked();
                Self::Signed(signed)
            }
            other => other,
        }
    }

    /// Whether [`Command::unpacked`] would change it.
    #[must_use]
    pub fn is_packed(&self) -> bool {
        match self {
            Self::RestoreText(_) => true,
            Self::Once(once) => once.command.is_packed(),
            Self::Signed(signed) => signed.command.is_packed(),
            _ => false,
        }
    }
}

/// The fate of the volumes on a node that is drained or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeData {
    /// Their slots stay with them.
    Keep,
    /// Their slots start empty elsewhere.
    Abandon,
}

/// The decision that a slot runs in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    pub slot: Slot,
    pub cluster: Name,
    /// The session of that cluster that was seen.
    pub session: u64,
    /// The generation of the application that was seen.
    pub generation: u64,
    /// The live binding that this one takes the place of (lost, refused, stopped); `None` for a pending slot.
    pub replaces: Option<u64>,
    /// Kept for `weft explain`.
    pub decision: Decision,
}

/// The decision that a slot moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartMigration {
    pub slot: Slot,
    /// The binding that it leaves.
    pub source: u64,
    /// The target; the same cluster for an in-place update.
    pub to: Name,
    /// The session of that cluster that was seen.
    pub session: u64,
    /// The generation of the application that was seen.
    pub generation: u64,
    pub reason: Reason,
    /// `None` if a user requested the move.
    pub decision: Option<Decision>,
    /// Whether the source stops before the target starts, although the two could overlap.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stops_first: bool,
}

/// The decision that slots of one application move together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMoves {
    pub application: AppName,
    /// The generation of it that was seen.
    pub generation: u64,
    pub moves: BTreeMap<Slot, PlannedMove>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Another cluster serves the application's goals better.
    Goal,
    /// Its template has changed.
    Update,
    /// Its cluster no longer meets its constraints.
    Constraint,
    /// It did not become ready, or did not stay so, where it runs.
    NotReady,
    /// A user asked for it.
    User,
    /// Another application's instance fits only in its place. It needs
    /// [`Feature::Priorities`](control_model::feature::Feature::Priorities).
    MakeRoom,
    /// Its earlier instance still serves the callers in a cluster that was lost.
    FailBack,
    /// It shares its node with other replicas, and another node of its cluster has fewer.
    Spread,
    /// Its last move, for a gain, made calls clearly worse than planned.
    Undo,
}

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
    /// A token does not let a host in, or not under that name.
    #[error("this host cannot join cluster {cluster}: {why}")]
    NodeRefused { cluster: Name, why: String },
    #[error("certificate for {holder} is revoked")]
    Revoked { holder: String },
    #[error("no application {0}: see weft get applications")]
    UnknownApplication(AppName),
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
    #[error("no {what} left: all {size} are in use or quarantined after release")]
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
