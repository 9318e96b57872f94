//! The state of one member of the group.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64},
    },
};

use control_model::name::Name;
use control_raft::{
    CheckpointLog, Clock, DiskReserve, Election, Group, Member, Network, Pace, Proposer, Replica,
    Server, WorkerPool,
};
use control_state::command::{Command, Signed};
use tokio::sync::{mpsc, oneshot, watch};
use weft_lead_authority::issuer::Issuer;

use crate::{
    clocks::Clocks, conditions::MeshConditions, counters::Counters, decision_inputs::GroundsStore,
    leader_client::LeaderClient, leases::Leases, rendezvous::Rendezvous, request::AskError,
    usage_state::UsageState,
};

/// The leader's confirmations that it still leads.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    pub(crate) begun: AtomicU64,
    /// The number of the last that has ended, and its read index.
    pub(crate) last: tokio::sync::Mutex<(u64, Option<u64>)>,
}

/// The nodes whose candidates a cluster needs, and the signal of their changes.
type PeersWakeup = (BTreeSet<u32>, watch::Sender<()>);

/// Receives the new leader's name.
pub(crate) type TransferWaiter = oneshot::Sender<Result<String, AskError>>;

/// Progress of the control loop.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PlanProgress {
    /// Everything up to this entry was planned for.
    pub(crate) seen: u64,
    /// The last entry of the resulting plan.
    pub(crate) done: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct DiskState {
    /// Its own; `None` while nobody knows.
    pub(crate) own: Option<DiskReserve>,
    /// The reason that this leader refuses changes.
    pub(crate) closed: Option<String>,
}

/// One member of the group. Its Raft machinery and the leader's bookkeeping are private to this crate.
pub struct Lead {
    pub name: String,
    pub id: u64,
    /// The peers named at startup, used until the membership is known.
    pub(crate) introduced: Vec<Member>,
    pub group: Group,
    pub replica: Arc<Replica>,
    pub(crate) wakeups: Mutex<BTreeMap<Name, watch::Sender<()>>>,
    pub(crate) proposer: Proposer,
    pub(crate) confirmations: Confirmations,
    pub(crate) network: Network,
    pub(crate) leader_client: LeaderClient,
    pub(crate) pace: Pace,
    /// The later of wall-clock time and log time.
    pub clock: Clock,
    /// The local wall clock, for the expiry of identity tokens and certificates.
    pub time_of_day: Clock,
    /// The other leads' clocks, by which its own is checked.
    pub(crate) clocks: Arc<Clocks>,
    pub workers: WorkerPool,
    pub(crate) election: Election,
    pub(crate) leases: Mutex<Leases>,
    pub(crate) board: Mutex<MeshConditions>,
    pub(crate) rendezvous: watch::Sender<Rendezvous>,
    pub(crate) rendezvous_wakeups: Mutex<BTreeMap<Name, PeersWakeup>>,
    /// The clusters' usage, and the measurements and ledger that come of it.
    pub(crate) usage: UsageState,
    pub counters: Arc<Counters>,
    /// Inputs of recent placement decisions.
    pub(crate) grounds: Arc<GroundsStore>,
    pub(crate) planned: watch::Sender<PlanProgress>,
    pub(crate) rooms: watch::Sender<DiskState>,
    /// State hashes at indexes that every lead passes.
    pub(crate) checks: CheckpointLog,
    pub(crate) server: Server,
    /// Whether this lead is handing over, and takes no more changes.
    pub(crate) gives_way: AtomicBool,
    /// Set by each probe from another lead, and cleared by [`crate::reachability`].
    pub(crate) is_probed: AtomicBool,
    /// Requests for a leadership transfer.
    pub(crate) drain: mpsc::Sender<TransferWaiter>,
    /// Proposers hold it shared, from before they check `gives_way`. A leader takes it exclusively to wait until all
    /// pending proposals are in the log.
    pub(crate) proposing: tokio::sync::RwLock<()>,
    /// Whether this lead is in touch with its group.
    pub(crate) in_touch: watch::Sender<bool>,
    /// Serialises membership changes.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// Unset if the lead runs without TLS, as in the simulation.
    pub issuer: OnceLock<Issuer>,
    /// `None` outside of Kubernetes.
    pub pod: watch::Sender<Option<control_raft::PodSite>>,
}

impl fmt::Debug for Lead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lead")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Lead {
    /// Log time, by which fences expire, in milliseconds since the Unix epoch.
    pub fn log_now_ms(&self) -> u64 {
        self.replica.time.now_ms(self.time_of_day.now_ms())
    }

    /// Whether this lead thinks that it leads, and has applied all that was acknowledged before.
    pub fn leads(&self) -> bool {
        self.group.see(|standing| standing.leads_up_to_date())
    }

    /// Whether this leader holds a lease from a majority, so that no other can have been elected.
    pub fn has_majority(&self) -> bool {
        let grants = &self.network.grants;
        self.group.see(|standing| standing.has_majority(grants))
    }

    /// The leader, as far as this lead knows.
    pub fn leader(&self) -> Option<(u64, Member)> {
        self.group.see(|standing| standing.leader())
    }

    pub fn members(&self) -> Vec<Member> {
        let members = self.members_by_id().into_iter();
        members.map(|(_, member)| member).collect()
    }

    pub fn members_by_id(&self) -> Vec<(u64, Member)> {
        self.group.see(|standing| standing.members())
    }

    /// The leases of the clusters; only the leader's mean anything.
    pub fn leases(&self) -> std::sync::MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attributes `command` to `by` in the audit log.
    pub fn sign(&self, by: &str, command: Command) -> Command {
        let what = command.what();
        Command::Signed(Box::new(Signed {
            by: by.to_owned(),
            what,
            command,
        }))
    }
}
