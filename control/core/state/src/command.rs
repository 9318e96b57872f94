//! Commands: every change of the Knowledge Base, as it stands in the log.
//!
//! A command carries the session, generation or epoch that its proposer saw, so a late or repeated one changes nothing.
//! Time and random numbers are passed in as data.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    copy::CopyName,
    facts::ClusterFacts,
    goal::Application,
    grant::Grant,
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
    access::{History, InviteMany, Join, NodeRenewal, NodeSigning, Quota, Renewal, SiteChange},
    applications::ScaleReason,
    backup,
    base::KnowledgeBase,
    bindings::{
        PlannedMove,
        migration::{Event, Reason},
    },
    clusters::Statement,
    declared::Declaration,
    fleets::FleetStep,
    idempotency::Digest,
    meta::{Mesh, is_zero},
    recovery::AppRecord,
    shared_codec::shared_codec,
    volumes::StartTransfer,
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
        /// The [term](crate::clusters::Successor::term) of the agent.
        #[serde(default, skip_serializing_if = "is_zero")]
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
    /// A binding outside a migration is stopped: one that drains (scaled down), or one whose pod is unschedulable.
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
        /// See [`Invitation::sealed`](crate::access::Invitation::sealed).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sealed: Option<String>,
    },
    /// Notes a lead's `--share` options. If they have changed, they hold for all leads.
    Share {
        lead: String,
        /// `None` if it leaves them to others.
        shares: Option<Vec<String>>,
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
        /// See [`NodeInvitation::sealed`](crate::access::NodeInvitation::sealed).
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
    /// Overwrites a secret for all revisions of fleets too, and restarts their members' services.
    ReplaceSecret {
        namespace: Name,
        name: Name,
        value: Value,
    },
    /// Creates or overwrites a secret. A fleet that uses it starts a revision.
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
        history: Box<History>,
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
    /// Keeps a slot in the cluster that it is in, as if a user had moved it there.
    KeepSlot {
        slot: Slot,
        cluster: Name,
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
    /// A decision waits for the round trips of these pairs of clusters, which are only estimated.
    MeasureRoundTrips {
        pairs: Vec<(Name, Name)>,
    },
    /// Lets the holders of the secret join as new clusters.
    InviteMany(Box<InviteMany>),
    /// Revokes a reusable join string. The clusters that have used it stay.
    RevokeJoinString {
        name: Name,
    },
    /// A new cluster joins by a reusable string.
    JoinAsNew {
        /// The string's name, for the audit log.
        string: Name,
        join: Box<Join>,
    },
    Fleet {
        fleet: AppName,
        /// The fleet's generation when the leader decided; `None` for a user's step.
        generation: Option<u64>,
        step: FleetStep,
    },
    /// Sets the values that fleets give a cluster's members; `None` removes one.
    SetValues {
        cluster: Name,
        values: BTreeMap<String, Option<String>>,
    },
    /// Gives a namespace a right, or takes it back. Goals that use it go on running.
    SetGrant {
        namespace: Name,
        grant: Grant,
        is_given: bool,
    },
    /// Changes the values that a secret has for the members of fleets.
    ChangeSiteSecret {
        namespace: Name,
        name: Name,
        change: SiteChange,
    },
    /// An admin has dealt with a loss of history.
    AcknowledgeLoss,
    /// A lead that has founded the group with others takes part in it.
    NoteFounder {
        lead: String,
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
            | Self::Share { .. }
            | Self::NoteFounder { .. }
            | Self::AcknowledgeLoss
            | Self::Withdraw { .. }
            | Self::Join(_)
            | Self::InviteMany(_)
            | Self::RevokeJoinString { .. }
            | Self::JoinAsNew { .. }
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
            | Self::SetGrant { .. }
            | Self::NoteFolder { .. }
            | Self::Fleet { .. }
            | Self::SetValues { .. }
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
            | Self::ReplaceSecret { .. }
            | Self::StageSecret { .. }
            | Self::ChangeSiteSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::Reincarnate { .. }
            | Self::Learn(_)
            | Self::Resume
            | Self::Restore(_)
            | Self::RestoreText(_)
            | Self::AbandonVolumes { .. }
            | Self::MoveWithoutData { .. }
            | Self::KeepSlot { .. }
            | Self::DeleteVolume { .. }
            | Self::MoveToHost { .. }
            | Self::UseCopy { .. }
            | Self::EndUpdate { .. }
            | Self::RollBack { .. }
            | Self::Autoscale { .. }
            | Self::Preempt { .. }
            | Self::MeasureRoundTrips { .. }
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

/// A command that is carried out once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Once {
    /// The caller and the key that it chose.
    pub key: String,
    /// The digest of the whole request.
    pub body: Digest,
    /// The command's position in its request, from 0. Part 0 is applied first.
    pub part: u32,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    /// The node with the certificate that it has shown, and the issue time of its certificate as the agent.
    pub signing: NodeSigning,
    /// The session that was found silent.
    pub replaces: u64,
    pub term: u64,
    pub port: u16,
}

/// A command with its caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    pub by: String,
    /// The description for the audit log.
    pub what: String,
    /// [`Command::Tick`] for an action outside the Knowledge Base that is only audited.
    pub command: Command,
}
