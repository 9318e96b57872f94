//! The Knowledge Base: the replicated state and the one function that changes it.
//!
//! ```text
//!  log entry --apply(index, batch)--> state' and one Outcome per command
//! ```
//!
//! `apply` is total (any batch gives an outcome, none panics) and deterministic: it reads only the state and the entry.
//! It allocates from [`Numbers`]. Placement is the proposer's decision and is only rechecked here.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use control_model::{
    facts::{ClusterFacts, stated::StatedFacts},
    feature::Feature,
    goal::Application,
    host::ClusterKind,
    name::{AppName, Atom, InstanceId, Name, ServiceName, Slot},
    paths::{ClusterPairs, ClusterPaths},
    placement::Decision,
    report::{NodeReport, Phase},
    table::BindingState,
    volume::VolumeId,
};
use ipnet::{Ipv4Net, Ipv6Net};
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use self::volumes::IfMissing;
pub use self::{
    binding::Binding,
    downtime::Downtime,
    failback::ReplacedInstance,
    failures::FailureStreak,
    history::{MOVES_KEPT, MoveCause, MoveRecord},
    images::PullTime,
    jobs::Completion,
    lost_history::{Evidence, IncarnationBackoff},
    moves::PlannedMove,
    nodes::{NodeDrain, Removal},
    numbers::Numbers,
    preemption::Preemption,
    projects::Project,
    recovery::{AppRecord, Orphan, Recovery},
    scalings::{SCALINGS_KEPT, ScaleCause, ScaleReason, Scaling},
    stated::{FactChange, Statement},
    template::Template,
    uploads::PushedImage,
};
use crate::{
    backup,
    command::{Applied, Batch, Command, Outcome, Refusal},
    declared::Declared,
    idempotency::{KEY_LIMIT, Memory, Once},
    index::{Index, Touch},
    invitation::Successor,
    migration::Migration,
    publish::Publishers,
    quota::Quota,
    secret::{History, Secrets},
    security::Security,
    table::Revision,
    transfer::Transfer,
    update::{FailedUpdates, Update, Versions},
    volume::VolumeRecord,
};

mod admission;
mod backups;
mod binding;
mod checks;
mod claims;
mod cluster;
mod dependencies;
mod downtime;
mod excerpt;
mod fail_open;
mod failback;
mod failures;
mod gaps;
pub mod history;
mod images;
mod jobs;
mod lost_history;
pub mod moves;
mod nodes;
mod numbers;
mod paths;
mod preemption;
mod privileges;
mod projects;
mod recovery;
mod replicas;
mod reports;
mod restarts;
mod restore;
mod restrictions;
pub(crate) mod rewind;
mod scalings;
mod services;
mod slots;
mod stated;
mod template;
mod transfers;
mod updates;
mod uploads;
mod volumes;

/// The longest time that a draining binding keeps its flows.
pub const DRAIN_MS: u64 = 10_000;
/// Upper bound on times and epochs: never reached, and low enough that sums cannot overflow.
pub const LAST: u64 = 1 << 53;
/// Back-off for a cluster in which a service did not become ready.
const BARRED_MS: u64 = 600_000;
/// First back-off for a cluster that refused a service; short, as capacity may return soon. Each further refusal
/// doubles it, at most [`DOUBLED`] times (17 hours).
const REFUSED_MS: u64 = 60_000;
const DOUBLED: u32 = 10;
/// Quarantine of released IPv4 numbers and blocks.
pub const REST_MS: u64 = 600_000;

/// The bindings of a slot by epoch: mostly one.
pub type SlotBindings = LiteMap<u64, Arc<Binding>>;

crate::shared_codec::shared_codec!(KnowledgeBase);

/// The leads' replicated state. Clones share most of their memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct KnowledgeBase {
    /// The mesh; `None` before the first command.
    pub mesh: Option<Mesh>,
    /// Index of the last log entry that was applied.
    pub index: u64,
    /// Index of the last entry that changed what a node's table may show.
    pub tables_index: u64,
    /// Log time, milliseconds since the Unix epoch; goes back only by [`Command::Rewind`].
    pub log_time_ms: u64,
    /// The epoch that the next binding gets; epochs are unique in the mesh, and for ever.
    pub next_epoch: u64,
    pub clusters: BTreeMap<Name, Cluster>,
    pub applications: BTreeMap<AppName, Arc<AppState>>,
    pub services: BTreeMap<ServiceName, Arc<Service>>,
    /// The bindings of every slot, by epoch; without empty entries.
    pub slots: BTreeMap<Slot, SlotBindings>,
    /// The last migration of each slot, running or ended.
    pub migrations: BTreeMap<Slot, Migration>,
    /// Moves that were decided together and have not begun.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<Slot, PlannedMove>,
    /// Instances that a cluster must stop when it is reached again.
    pub owed_stops: BTreeMap<Name, BTreeSet<InstanceId>>,
    /// Allocated and quarantined numbers.
    pub numbers: Numbers,
    /// The feature level that every lead has: commands of a higher one are not proposed.
    #[serde(default)]
    pub level: u32,
    /// Log time until which instances that nobody bound are adopted; 0 unless this state was restored.
    #[serde(default)]
    pub adopt_until_ms: u64,
    /// The clusters that have shown the leads to be behind them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incarnation_backoffs: BTreeMap<Name, IncarnationBackoff>,
    #[serde(default, skip_serializing_if = "Recovery::is_default")]
    pub recovery: Recovery,
    /// Outcomes of recent requests, by idempotency key.
    #[serde(default)]
    pub memory: Memory,
    /// Tokens, revocations and the audit log.
    #[serde(default)]
    pub security: Security,
    /// Keyed by namespace.
    #[serde(default)]
    pub quotas: BTreeMap<Name, Quota>,
    #[serde(default, skip_serializing_if = "Publishers::is_default")]
    pub publishers: Publishers,
    /// The namespaces whose containers may have power over their hosts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub privileged: BTreeSet<Name>,
    /// The namespaces that get nothing of their hosts, and whose deployers see no other.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub restricted: BTreeSet<Name>,
    /// The facts that an admin has stated, by cluster; without empty entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stated: BTreeMap<Name, StatedFacts>,
    #[serde(default, skip_serializing_if = "Secrets::is_empty")]
    pub secrets: Secrets,
    /// Exported Services, attached pods, and the clusters that keep goals.
    #[serde(default, skip_serializing_if = "Declared::is_empty")]
    pub declared: Declared,
    /// The directory of each claim, by application. It stays the same when services come and go.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<AppName, BTreeMap<Name, VolumeId>>,
    /// The Compose project of each application that has one, also of a deleted one that has left volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub projects: BTreeMap<AppName, Project>,
    /// The user's folder from which each application was last imported, for as long as it or its volumes exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<AppName, String>,
    /// The images of `weft image push`, by namespace and short name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pushed: BTreeMap<Name, BTreeMap<String, PushedImage>>,
    /// The copies of each slot's volumes; without empty entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<Slot, Vec<VolumeRecord>>,
    /// By number, which is an epoch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub transfers: BTreeMap<u64, Arc<Transfer>>,
    /// The services whose current version has yet to prove itself.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub updates: BTreeMap<ServiceName, Update>,
    /// The pairs of clusters without a direct path.
    #[serde(default, skip_serializing_if = "ClusterPaths::is_empty")]
    pub paths: Arc<ClusterPaths>,
    /// Those among them whose state is not [lasting](crate::paths::LASTING_MS) yet, with the log time of its start.
    #[serde(default, skip_serializing_if = "ClusterPairs::is_empty")]
    pub recent_paths: ClusterPairs<u64>,
    /// The last [`MOVES_KEPT`] moves of each application, in the order in which they ended.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub history: BTreeMap<AppName, Arc<VecDeque<MoveRecord>>>,
    /// Secondary indexes, derived from the other fields.
    #[serde(skip)]
    pub lookup: Index,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mesh {
    pub name: String,
    /// The ULA /48.
    pub prefix6: Ipv6Net,
    /// The IPv4 space, /12 to /16; `None` where it is off.
    pub prefix4: Option<Ipv4Net>,
    /// Seed of the flow hash.
    pub seed: u64,
    /// Raised by restore and recovery.
    #[serde(default)]
    pub incarnation: u64,
    /// A cluster that is silent for this long is lost.
    #[serde(default = "default_lease_ms")]
    pub lease_ms: u64,
}

fn default_lease_ms() -> u64 {
    10_000
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The facts in force: its agent's, except those that an admin has stated.
    pub facts: ClusterFacts,
    /// Its agent's own values, while they differ from those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden: Option<Box<StatedFacts>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fact_change: Option<Box<FactChange>>,
    /// The services that had instances here against the last statement of its facts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ruled_out: BTreeSet<ServiceName>,
    /// The session of its agent.
    pub session: u64,
    /// Whether its agent renews its lease.
    pub state: ClusterState,
    /// The reason why mesh IPv4 is off in this cluster, if it is.
    pub without_ipv4: Option<String>,
    /// Log time of the last report in this session; 0 before the first.
    pub reported_ms: u64,
    /// The entry of that report; 0 before [`Feature::Base`].
    #[serde(default)]
    pub reported_index: u64,
    /// Log time at which draining began. The cluster gets no new instances, and its own move away.
    #[serde(default)]
    pub drained_since_ms: Option<u64>,
    /// Log time at which the operator asked it to leave the mesh.
    #[serde(default)]
    pub leaving_since_ms: Option<u64>,
    /// Expiry of the agent's last seen certificate, Unix time.
    #[serde(default)]
    pub certificate_ends_ms: Option<u64>,
    /// Epochs from this one on were all issued by this state, after the cluster had reported its instances. 0 while
    /// that is unknown, and before [`Feature::Base`].
    #[serde(default)]
    pub first_epoch: u64,
    /// The longest fencing grace among the stops that the cluster owes; 0 if `STOP_GRACE_MS` is enough.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub owed_grace_ms: u64,
    /// The nodes that get no new instances.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drained_nodes: BTreeMap<Atom, NodeDrain>,
    #[serde(default, skip_serializing_if = "Downtime::is_default")]
    pub downtime: Downtime,
    /// The instances that it may keep when it returns; empty unless it is lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedInstance>,
    /// `None` while the agent that has joined serves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<Successor>,
    /// The kind that its nodes last showed, which holds while it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<ClusterKind>,
    pub nodes: BTreeMap<Atom, Node>,
}

pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Whether a cluster's agent renews its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterState {
    Ready,
    Lost {
        /// Log time at which the loss was detected.
        since_ms: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its number in endpoint addresses; never used again.
    pub number: u32,
    /// Its /27 blocks by number, each with the log time since which no address of it is in use.
    pub blocks4: BTreeMap<u32, Option<u64>>,
    /// Log time since which its agent no longer reports it.
    pub absent_since_ms: Option<u64>,
    /// Log time since which its NetManager is not ready; `None` while it is.
    pub not_ready_since_ms: Option<u64>,
    /// The last report.
    pub report: NodeReport,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppState {
    /// The specification in force, with the present replicas of autoscaled services.
    pub spec: Application,
    /// Raised by every change of [`AppState::written`].
    pub generation: u64,
    /// Log time at which the generation began.
    pub changed_ms: u64,
    /// The updates that were undone since the owner last changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Box<FailedUpdates>>,
    /// `spec` with the replicas of the goal file, while autoscaling has changed any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unscaled: Option<Arc<Application>>,
}

impl AppState {
    /// The specification in force, without the autoscaler's changes. Applying it again keeps them.
    #[must_use]
    pub fn written(&self) -> &Application {
        self.unscaled.as_deref().unwrap_or(&self.spec)
    }

    /// The specification as its owner gave it, before failed updates were undone.
    #[must_use]
    pub fn requested(&self) -> &Application {
        let failed = self.failed.as_ref();
        failed.map_or(self.written(), |it| &it.requested)
    }
}

/// The state of a service beyond its specification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// True once every cluster that could run it has refused, so that no host has the folders which it may create.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub creates_folders: bool,
    /// The log time at which it got `keepImageVolumes` while it had instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeping_since_ms: Option<u64>,
    /// Its number in IPv6 VIPs.
    pub number6: u32,
    /// Its number in IPv4 VIPs, for all policies but `instance`.
    pub number4: Option<u32>,
    /// Its numbers in the IPv4 VIPs of policy `instance`, by slot.
    pub instance4: BTreeMap<u32, u32>,
    /// The template for new instances.
    pub template: Arc<Template>,
    /// The last placement decision per instance; none for one that an operator moved.
    #[serde(default)]
    pub decisions: BTreeMap<u32, Decision>,
    /// Clusters that are not tried in this generation.
    pub refused_by: BTreeMap<Name, RefusedBy>,
    /// Instances that stay where a user moved them, until their own goals change or their cluster gives them up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub by_hand: BTreeSet<u32>,
    /// The number of restarts that the owner has requested.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
    #[serde(default, skip_serializing_if = "Versions::is_default")]
    pub versions: Versions,
    /// The instances of a job that have run to their end with the current template.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub completed: BTreeMap<u32, Completion>,
    /// The instances that gave way to a higher priority and have not been bound since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub preempted: BTreeMap<u32, Preemption>,
    /// True if the current version still waits for its `dependsOn`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_dependencies: bool,
    /// The instances that were stopped on purpose while ready, and whose successors have not been ready yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub gaps: BTreeSet<u32>,
    /// The clusters that they were stopped in, which keep their published ports open meanwhile.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gap_clusters: BTreeMap<u32, Name>,
    /// The last [`SCALINGS_KEPT`] changes of its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scalings: Option<Arc<VecDeque<Scaling>>>,
}

/// A cluster's refusal of a service, with its back-off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedBy {
    /// The cluster's message, or the observed failure.
    pub reason: String,
    /// Log time from which it is tried again; `None`: not in this generation.
    pub until_ms: Option<u64>,
    /// Refusals in this generation; each lengthens the back-off.
    #[serde(default)]
    pub times: u32,
}

impl RefusedBy {
    /// Whether the back-off still applies.
    #[must_use]
    pub fn counts(&self, now_ms: u64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }
}

impl KnowledgeBase {
    /// Carries out one entry of the log; one outcome per command, in order.
    pub fn apply(&mut self, index: u64, entry: &Batch) -> Vec<Outcome> {
        self.begin_trail();
        self.index = self.index.max(index);
        self.log_time_ms = self.log_time_ms.max(entry.log_time_ms.min(LAST));
        self.recovery.start_clock(self.log_time_ms);
        let outcomes = entry
            .commands
            .iter()
            .map(|command| self.apply_one(command))
            .collect();
        self.rest();
        self.settle();
        self.advance_transfers();
        self.start_dependants();
        self.settle();
        outcomes
    }

    pub(crate) fn apply_one(&mut self, command: &Command) -> Outcome {
        if let Command::InitMesh(mesh) = command {
            return self.init_mesh(mesh);
        }
        if self.mesh.is_none() {
            return Err(Refusal::NoMesh);
        }
        if command.changes_facts() {
            self.lookup.touch_facts(self.index);
        }
        match command {
            Command::InitMesh(_) | Command::Tick => Ok(Applied::Unchanged),
            Command::RegisterCluster {
                cluster,
                session,
                facts,
                term,
            } => {
                self.check_term(cluster, *session, *term)?;
                self.register_cluster(cluster, *session, facts)
            }
            Command::TakeOver(it) => self.take_over(it),
            Command::Rewind { to_ms } => self.rewind(*to_ms),
            Command::Reincarnate {
                cluster,
                incarnation,
                steps,
            } => self.pass_member(cluster, *incarnation, *steps),
            Command::Learn(record) => self.learn(record),
            Command::Resume => self.resume(),
            Command::Unseal { hash } => self.unseal(hash),
            Command::Report {
                cluster,
                session,
                report,
            } => self.report(cluster, *session, report),
            Command::ReportChanges {
                cluster,
                session,
                after,
                changes,
            } => self.report_changes(cluster, (*session, *after), changes),
            Command::Lost { cluster, session } => self.lost(cluster, *session),
            Command::ForgetCluster { cluster, abandon } => self.forget_cluster(cluster, *abandon),
            Command::DrainCluster { cluster } => self.drain_cluster(cluster, true),
            Command::UndrainCluster { cluster } => self.drain_cluster(cluster, false),
            Command::DrainNode { node, data } => self.drain_node(node, *data),
            Command::UndrainNode { node } => self.undrain_node(node),
            Command::RemoveNode { node, data } => self.remove_node(node, *data),
            Command::Apply(application) => self.edit(&application.name, |kb| {
                let applied = kb.apply_application(application)?;
                Ok(kb.stop_orphans(&application.name, applied))
            }),
            Command::Delete { application } => self.edit(application, |kb| {
                let deleted = kb.delete_application(application);
                match kb.stop_orphans(application, Applied::Unchanged) {
                    Applied::Unchanged => deleted,
                    stopped => Ok(stopped),
                }
            }),
            Command::Declare {
                cluster,
                session,
                declaration,
            } => {
                self.session(cluster, *session)?;
                self.declare(cluster, declaration)
            }
            Command::ReportVolumes {
                cluster,
                session,
                volumes,
            } => {
                self.session(cluster, *session)?;
                self.report_volumes(cluster, volumes)
            }
            Command::AbandonVolumes { cluster } => self.abandon_volumes(cluster),
            Command::MoveWithoutData { slot, to } => self.move_without_data(slot, to),
            Command::DeleteVolume {
                slot,
                name,
                cluster,
                copy,
            } => self.delete_volume(slot, name.as_ref(), cluster.as_ref(), copy.as_ref()),
            Command::MoveToHost { slot, to } => self.choose_copy(slot, to, IfMissing::StartEmpty),
            Command::UseCopy { slot, copy } => self.choose_copy(slot, copy, IfMissing::Refuse),
            Command::EndUpdate {
                service,
                version,
                failure,
            } => self.end_update(service, *version, failure.as_deref()),
            Command::RollBack { service, version } => {
                self.edit(&service.app(), |kb| kb.roll_back(service, *version))
            }
            Command::StartTransfer(request) => self.start_transfer(request),
            Command::ReportTransfer { transfer, status } => self.report_transfer(*transfer, status),
            Command::RequestBackup { slot } => self.request_backup(slot),
            Command::Bind(bind) => self.bind(bind),
            Command::StartMigration(start) => self.start_migration(start),
            Command::AdvanceMigration {
                slot,
                target,
                event,
            } => self.advance_migration(slot, *target, *event),
            Command::Unbind { slot, epoch } => self.unbind(slot, *epoch),
            Command::RaiseLevel { level } if *level > self.level => {
                let before = std::mem::replace(&mut self.level, *level);
                self.end_refusals(before);
                if before < Feature::Base.level() {
                    self.count_epochs();
                }
                self.record_running_volumes();
                if before < Feature::Generations.level() {
                    self.stamp_volumes();
                }
                if before < Feature::Rollouts.level() {
                    self.try_unfinished_updates();
                }
                if before < Feature::Relearning.level() {
                    self.revise_all();
                }
                if before == 0 && self.supports(Feature::Relearning) {
                    self.recovery.origin = self.log_time_ms;
                }
                self.mark_all_paths();
                // The level decides whether refused bindings use capacity.
                self.lookup.touch_everything();
                Ok(Applied::Changed)
            }
            Command::RaiseLevel { .. } => Ok(Applied::Unchanged),
            Command::Once(once) => self.once(once),
            Command::Restore(backup) => self.restore(backup),
            Command::RestoreText(text) => match backup::read(text) {
                Ok((_, backup)) => self.restore(&backup),
                // The lead that received the backup has already parsed it once.
                Err(_) => Err(Refusal::OtherBackup("it cannot be read".to_owned())),
            },
            Command::Signed(signed) => self.signed(signed),
            Command::CreateToken {
                name,
                hash,
                access,
                lasts_ms,
            } => self.create_token(name, hash, access, *lasts_ms),
            Command::RevokeToken { name } => self.revoke_token(name),
            Command::RevokeCertificate {
                holder,
                certificate,
            } => self.revoke_host(holder, certificate.as_ref()),
            Command::Invite {
                cluster,
                hash,
                lasts_ms,
            } => self.invite(cluster, hash, *lasts_ms),
            Command::Withdraw { cluster } => self.withdraw(cluster),
            Command::Join(join) => self.join(join),
            Command::Renew(renewal) => self.renewed(renewal),
            Command::InviteNode {
                cluster,
                hash,
                lasts_ms,
                sealed,
            } => self.invite_node(cluster, hash, *lasts_ms, sealed.as_deref()),
            Command::WithdrawNodes { cluster } => self.withdraw_nodes(cluster),
            Command::JoinNode { node, join } => self.join_node(node, join),
            Command::RenewNode(renewal) => self.renew_node(renewal),
            Command::SignNode(signing) => self.sign_node(signing),
            Command::NoteCertificate { cluster, ends_ms } => {
                self.note_certificate(cluster, *ends_ms)
            }
            Command::LeaveCluster { cluster } => self.leave_cluster(cluster),
            Command::SetQuota { namespace, quota } => self.set_quota(namespace, quota),
            Command::RemoveQuota { namespace } => self.remove_quota(namespace),
            Command::AllowPublishing { namespace } => self.allow_publishing(namespace),
            Command::DenyPublishing { namespace } => self.deny_publishing(namespace),
            Command::AllowPrivileges { namespace } => self.allow_privileges(namespace),
            Command::PushImage {
                namespace,
                name,
                digest,
            } => self.push_image(namespace, name, digest.as_deref()),
            Command::DenyPrivileges { namespace } => self.deny_privileges(namespace),
            Command::Restrict { namespace } => self.restrict(namespace),
            Command::Unrestrict { namespace } => self.unrestrict(namespace),
            Command::StateFacts(statement) => self.state_facts(statement),
            Command::PlanMoves(plan) => self.plan_moves(plan),
            Command::DropMoves { slot, .. } => self.drop_moves(slot),
            Command::Restart { service } => self.restart(service),
            Command::Scale { service, replicas } => {
                self.edit(&service.app(), |kb| kb.scale(service, *replicas))
            }
            Command::Autoscale {
                service,
                generation,
                from,
                replicas,
                reason,
            } => self.autoscale(service, (*generation, *from), *replicas, *reason),
            Command::Preempt { slot, epoch, by } => self.preempt(slot, *epoch, by),
            Command::SetSecret {
                namespace,
                name,
                value,
            } => self.set_secret(namespace, name, value, None),
            Command::StageSecret {
                namespace,
                name,
                value,
                history,
            } => self.stage_secret(namespace, name, value, History::clone(history)),
            Command::NoteFolder {
                application,
                folder,
            } => self.note_folder(application, folder),
            Command::DeleteSecret { namespace, name } => self.delete_secret(namespace, name),
        }
    }

    fn once(&mut self, once: &Once) -> Outcome {
        let nested = matches!(once.command, Command::Once(_));
        if nested || once.key.is_empty() || once.key.len() > KEY_LIMIT {
            return Err(Refusal::Invalid {
                path: "key".to_owned(),
                problem: format!("is not 1 to {KEY_LIMIT} bytes around one command"),
            });
        }
        if let Some(outcome) = self.memory.recall(&once.key, once.part, once.body)? {
            return outcome.clone();
        }
        let outcome = self.apply_one(&once.command);
        self.memory.keep(once, &outcome);
        outcome
    }

    /// The state's revision, as tables show it: the last change that a table may show.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision {
            incarnation: self.mesh.as_ref().map_or(0, |mesh| mesh.incarnation),
            index: self.tables_index,
        }
    }

    /// The last entry that may have changed placement inputs other than goals: membership, capacity and load.
    #[must_use]
    pub fn facts_index(&self) -> u64 {
        self.lookup.facts()
    }

    /// Marks everything dirty.
    fn touch_everything(&mut self) {
        self.tables_index = self.index;
        self.lookup.touch_everything();
    }

    /// Advances the table revision.
    fn touch_tables(&mut self) {
        self.tables_index = self.index;
    }

    /// Records that a cluster has a new landmark.
    fn touch_landmark(&mut self, cluster: &Name) {
        if self.supports(Feature::Base) {
            self.touch_tables();
        }
        self.lookup.touch_landmark(cluster);
    }

    /// Marks a service dirty.
    pub(crate) fn touch_service(&mut self, service: &ServiceName, touch: Touch) {
        self.tables_index = self.index;
        // Its instances take capacity from other services.
        self.lookup.touch_facts(self.index);
        self.lookup.touch_service(service, touch);
    }

    /// Marks an application dirty.
    fn touch_application(&mut self, application: &AppName) {
        self.tables_index = self.index;
        self.lookup.touch_application(application);
    }

    #[must_use]
    pub fn goal(&self, service: &ServiceName) -> Option<&control_model::goal::Service> {
        self.applications
            .get(&service.app())?
            .spec
            .services
            .get(&service.service)
    }

    /// Whether a binding uses capacity. Refused, stopped and completed ones do not.
    pub fn takes_room(&self, binding: &Binding) -> bool {
        !self.supports(Feature::Base) || !binding.has_ended()
    }

    /// The cluster of each binding of an application, also of one that was deleted.
    pub fn clusters_of(&self, app: &AppName) -> impl Iterator<Item = &Name> {
        let slots = self.slots.range(app.service(&Name::least()).slot(0)..);
        let slots = slots.take_while(|(slot, _)| slot.service.is_of(app));
        slots.flat_map(|(_, lives)| lives.values().map(|it| &it.cluster))
    }

    /// Whether the binding's agent and node are both connected, so that its phase is its own doing and a stop reaches it.
    #[must_use]
    pub fn is_in_touch(&self, binding: &Binding) -> bool {
        let cluster = self.clusters.get(&binding.cluster);
        let node = cluster.and_then(|cluster| cluster.nodes.get(&binding.node));
        let answers = node.is_some_and(|node| node.not_ready_since_ms.is_none());
        !self.is_lost(&binding.cluster) && (binding.node.is_empty() || answers)
    }

    /// Whether the binding is ready as far as anybody knows: the last report of a lost cluster does not count.
    #[must_use]
    pub fn is_ready(&self, binding: &Binding) -> bool {
        binding.phase == Phase::Ready && !self.is_lost(&binding.cluster)
    }

    /// The slot's live binding, which takes new flows. There is at most one.
    #[must_use]
    pub fn live(&self, slot: &Slot) -> Option<(u64, &Binding)> {
        self.slots
            .get(slot)?
            .iter()
            .find(|(_, binding)| binding.state == BindingState::Active)
            .map(|(epoch, binding)| (*epoch, &**binding))
    }
}

impl KnowledgeBase {
    /// Whether every lead has the feature.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.level >= feature.level()
    }
}
