//! The part that notices and mends a loss of history. It reads the applications, clusters and declarations.

use std::collections::BTreeMap;

use control_model::name::{AppName, Name, Slot};
use serde::{Deserialize, Serialize};

pub use self::{
    loss::{HistoryLoss, LossCause},
    orphans::Orphan,
    records::{AppRecord, DELETIONS_KEPT_MS},
};
use crate::{
    clusters::{Cluster, ClusterState, Clusters},
    declared::Declarations,
    log_time::log_times,
    meta::{LAST, Meta, REST_MS, is_zero},
    part::part,
};

mod loss;
mod orphans;
mod records;

/// The wait before a cluster is believed again, per incarnation. It doubles each time, up to 23 hours, at which rate the node
/// numbers last for 170 years.
const BACKOFF_MS: u64 = 10_000;
const MAX_DOUBLINGS: u32 = 13;
/// The longest pause of an agent between two attempts to connect. The leads may not know of its cluster.
const RECONNECT_MS: u64 = 5_000;
/// The wait for a cluster beyond its lease. Only its agent may be away, while its instances serve the other clusters by tables that the
/// leads cannot reproduce.
const REPORT_MS: u64 = 120_000;

part! {
    /// The means by which leads notice and mend a loss of history.
    pub struct Recovery {
        state: RecoveryState,
        /// The clusters that have shown the leads to be behind them.
        incarnation_backoffs: BTreeMap<Name, IncarnationBackoff>,
    }
}

/// Limits the incarnations that one cluster causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationBackoff {
    times: u32,
    pub until_ms: u64,
}

log_times! { IncarnationBackoff: until_ms; }

/// The state that lets leads make up for a loss of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryState {
    /// Tells this history from that of leads which have started empty. A restore takes the backup's.
    #[serde(skip_serializing_if = "is_zero")]
    origin: u64,
    /// The [stamp](AppRecord::stamp) of each application, also of recently deleted ones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stamps: BTreeMap<AppName, u64>,
    /// The stamp of every other application.
    #[serde(skip_serializing_if = "is_zero")]
    oldest_stamp: u64,
    /// Deletions up to this stamp are undone by a restore.
    #[serde(skip_serializing_if = "is_zero")]
    restored_stamp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    relearning: Option<Relearning>,
    /// Log time until which a cluster that has not reported may hold a lease of the lost history.
    #[serde(skip_serializing_if = "is_zero")]
    leased_until_ms: u64,
    /// Without empty entries.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    orphans: BTreeMap<Slot, Vec<Orphan>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    loss: Option<HistoryLoss>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Relearning {
    /// 0 until the next log entry: a recovery has no clock.
    since_ms: u64,
    /// True for leads that have started empty. Only a backup has their secrets, quotas and revocations.
    awaits_restore: bool,
}

log_times! {
    RecoveryState: relearning, leased_until_ms, orphans, loss;
    Relearning: since_ms;
    Orphan: since_ms;
}

impl RecoveryState {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The part that a backup or a dry run needs.
    pub(crate) fn sketch(&self) -> Self {
        Self {
            relearning: None,
            orphans: BTreeMap::new(),
            loss: None,
            ..self.clone()
        }
    }
}

log_times! { Recovery: state, incarnation_backoffs; }

impl Recovery {
    /// Keeps the cluster from raising the incarnation again soon.
    pub(crate) fn back_off(&mut self, meta: &Meta, cluster: &Name, steps: u64) {
        let now_ms = meta.log_time_ms();
        let backoff = self
            .incarnation_backoffs
            .entry(cluster.clone())
            .or_default();
        backoff.until_ms = now_ms + steps * (BACKOFF_MS << backoff.times.min(MAX_DOUBLINGS));
        backoff.times = backoff.times.saturating_add(1);
    }

    #[must_use]
    pub fn is_relearning(&self) -> bool {
        self.state.relearning.is_some()
    }

    #[must_use]
    pub fn awaits_restore(&self) -> bool {
        self.state.relearning.is_some_and(|it| it.awaits_restore)
    }

    /// Log time at which the leader ends the relearning; `None` outside one.
    #[must_use]
    pub fn relearning_ends_ms(
        &self,
        meta: &Meta,
        clusters: &Clusters,
        declared: &Declarations,
    ) -> Option<u64> {
        let relearning = self.state.relearning?;
        let is_due = |it: &Cluster| match it.state {
            _ if it.first_epoch > 0 => false,
            ClusterState::Ready => true,
            // A drain says that it is gone.
            ClusterState::Lost { since_ms } => {
                since_ms >= relearning.since_ms && it.drained_since_ms.is_none()
            }
        };
        let is_declared = !declared.owners.is_empty() || !declared.exports.is_empty();
        let wait_ms = match relearning.awaits_restore {
            // No user need ever apply a goal file to such a mesh.
            true if is_declared => REST_MS,
            true => LAST,
            false if clusters.values().any(is_due) => meta.lease_ms() + REPORT_MS,
            false => RECONNECT_MS,
        };
        Some(match relearning.since_ms {
            0 => 0,
            since_ms => since_ms + wait_ms,
        })
    }

    pub(crate) fn start_relearning(&mut self) {
        self.state.relearning = Some(Relearning {
            since_ms: 0,
            awaits_restore: self.awaits_restore(),
        });
    }

    /// Ends the pause if that is due, and returns whether it was.
    pub(crate) fn end_relearning(
        &mut self,
        meta: &Meta,
        clusters: &Clusters,
        declared: &Declarations,
    ) -> bool {
        // A cluster may have shown another loss since the leader looked.
        let is_due = |ends_ms: u64| ends_ms <= meta.log_time_ms();
        let is_due = self
            .relearning_ends_ms(meta, clusters, declared)
            .is_some_and(is_due);
        let Some(relearning) = self.state.relearning.take_if(|_| is_due) else {
            return false;
        };
        let unheard = clusters.values().filter(|it| it.first_epoch == 0);
        let leases = unheard.map(|it| match it.state {
            ClusterState::Lost { since_ms } => since_ms,
            ClusterState::Ready => meta.log_time_ms(),
        });
        let lost_lease = relearning.since_ms + meta.lease_ms();
        self.state.leased_until_ms = leases.fold(lost_lease, u64::max);
        self.marks.touch_everything();
        true
    }

    pub(crate) fn start_clock(&mut self, meta: &Meta) {
        if let Some(it) = self.state.relearning.as_mut().filter(|it| it.since_ms == 0) {
            it.since_ms = meta.log_time_ms();
        }
    }

    pub(crate) fn set_awaits_restore(&mut self, awaits_restore: bool) {
        if let Some(it) = &mut self.state.relearning {
            it.awaits_restore = awaits_restore;
        }
    }

    /// Gives a new mesh the origin by which its own backups are known.
    pub(crate) fn begin_history(&mut self, meta: &Meta) {
        self.state.origin = meta.log_time_ms();
    }

    /// Whether `other` is of the same history.
    pub(crate) fn has_origin_of(&self, other: &Self) -> bool {
        self.state.origin == other.state.origin
    }

    /// Lets a restore undo the deletions so far.
    pub(crate) fn note_restore(&mut self, meta: &Meta) {
        self.state.restored_stamp = meta.log_time_ms();
    }

    /// Log time until which a cluster that has not reported may hold a lease of the lost history.
    pub(crate) fn leased_until_ms(&self) -> u64 {
        self.state.leased_until_ms
    }

    /// Deletions up to this stamp are undone by a restore.
    pub(crate) fn restored_stamp(&self) -> u64 {
        self.state.restored_stamp
    }
}
