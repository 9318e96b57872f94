//! Leads that know less than the clusters learn from them before they act.
//!
//! ```text
//!  restore on new leads, recovery, lost log entries
//!     '--> relearning: no orders, tables or placement --(every cluster has reported, or stays away)--> Resume
//!             ^ goals (records), node numbers and blocks (addresses), running instances (orphans)
//! ```
//!
//! Meanwhile the clusters go on as they do without leads. One that reports later gets no orders before that report.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    feature::Feature,
    goal::Writers,
    name::{AppName, Name, Slot},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

pub use self::{orphans::Orphan, records::AppRecord};
use super::{Binding, Cluster, ClusterState, KnowledgeBase, LAST, REST_MS, is_zero};
use crate::command::{Applied, Outcome};

mod addresses;
mod orphans;
mod records;

/// The longest pause of an agent between two attempts to connect. The leads may not know of its cluster.
const RECONNECT_MS: u64 = 5_000;
/// The wait for a cluster beyond its lease. Only its agent may be away, while its instances serve the other clusters by tables that the
/// leads cannot reproduce.
const REPORT_MS: u64 = 120_000;

/// The state that lets leads make up for a loss of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// Tells this history from that of leads which have started empty. A restore takes the backup's.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) origin: u64,
    /// The [stamp](AppRecord::stamp) of each application, also of recently deleted ones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stamps: BTreeMap<AppName, u64>,
    /// The stamp of every other application.
    #[serde(skip_serializing_if = "is_zero")]
    oldest_stamp: u64,
    /// Deletions up to this stamp are undone by a restore.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) restored_stamp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) relearning: Option<Relearning>,
    /// Log time until which a cluster that has not reported may hold a lease of the lost history.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) leased_until_ms: u64,
    /// Without empty entries.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    orphans: BTreeMap<Slot, Vec<Orphan>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Relearning {
    /// 0 until the next log entry: a recovery has no clock.
    since_ms: u64,
    /// True for leads that have started empty. Only a backup has their secrets, quotas and revocations.
    awaits_restore: bool,
}

super::rewind::log_times! {
    Recovery: relearning, leased_until_ms, orphans;
    Relearning: since_ms;
    Orphan: since_ms;
}

impl Recovery {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The part that a backup or a dry run needs.
    pub(super) fn sketch(&self) -> Self {
        Self {
            relearning: None,
            orphans: BTreeMap::new(),
            ..self.clone()
        }
    }

    pub(super) fn start_clock(&mut self, now_ms: u64) {
        if let Some(it) = self.relearning.as_mut().filter(|it| it.since_ms == 0) {
            it.since_ms = now_ms;
        }
    }

    pub(super) fn set_awaits_restore(&mut self, awaits_restore: bool) {
        if let Some(it) = &mut self.relearning {
            it.awaits_restore = awaits_restore;
        }
    }
}

impl KnowledgeBase {
    #[must_use]
    pub fn is_relearning(&self) -> bool {
        self.recovery.relearning.is_some()
    }

    #[must_use]
    pub fn awaits_restore(&self) -> bool {
        self.recovery.relearning.is_some_and(|it| it.awaits_restore)
    }

    /// True if the cluster has not reported since the leads have lost some of their history.
    #[must_use]
    pub fn is_unheard(&self, cluster: &Name) -> bool {
        self.supports(Feature::Relearning)
            && self.adopt_until_ms > 0
            && (self.clusters.get(cluster)).is_none_or(|it| it.first_epoch == 0)
    }

    /// True if an agent goes on in the session that it presents. The leads have forgotten it, and have not replaced its instances.
    #[must_use]
    pub fn trusts_session(&self, cluster: &Name) -> bool {
        self.is_unheard(cluster) && (self.is_relearning() || !self.is_lost(cluster))
    }

    /// Log time at which the leader ends the relearning; `None` outside one.
    #[must_use]
    pub fn relearning_ends_ms(&self) -> Option<u64> {
        let relearning = self.recovery.relearning?;
        let is_due = |it: &Cluster| match it.state {
            _ if it.first_epoch > 0 => false,
            ClusterState::Ready => true,
            // A drain says that it is gone.
            ClusterState::Lost { since_ms } => {
                since_ms >= relearning.since_ms && it.drained_since_ms.is_none()
            }
        };
        let is_declared = !self.declared.owners.is_empty() || !self.declared.exports.is_empty();
        let wait_ms = match relearning.awaits_restore {
            // No user need ever apply a goal file to such a mesh.
            true if is_declared => REST_MS,
            true => LAST,
            false if self.clusters.values().any(is_due) => self.lease_ms() + REPORT_MS,
            false => RECONNECT_MS,
        };
        Some(match relearning.since_ms {
            0 => 0,
            since_ms => since_ms + wait_ms,
        })
    }

    fn lease_ms(&self) -> u64 {
        self.mesh.as_ref().map_or(0, |it| it.lease_ms)
    }

    /// Doubts all that the clusters have reported. It follows a new incarnation.
    pub(super) fn begin_relearning(&mut self) {
        if !self.supports(Feature::Relearning) {
            return;
        }
        self.recovery.relearning = Some(Relearning {
            since_ms: 0,
            awaits_restore: self.awaits_restore(),
        });
        for cluster in self.clusters.values_mut() {
            (cluster.reported_ms, cluster.reported_index) = (0, 0);
            cluster.first_epoch = 0;
            cluster.replaced.clear();
        }
        // Their targets are orphans now, which take over if they serve.
        self.migrations.retain(|_, it| !it.state.is_running());
        self.moves.clear();
        for bindings in self.slots.values_mut() {
            bindings.retain(|_, it| it.state != BindingState::Probing);
        }
        self.slots.retain(|_, it| !it.is_empty());
        self.numbers.skip();
    }

    pub(super) fn resume(&mut self) -> Outcome {
        // A cluster may have shown another loss since the leader looked.
        let is_due = |ends_ms: u64| ends_ms <= self.log_time_ms;
        let is_due = self.relearning_ends_ms().is_some_and(is_due);
        let Some(relearning) = self.recovery.relearning.take_if(|_| is_due) else {
            return Ok(Applied::Unchanged);
        };
        let unheard = self.clusters.values().filter(|it| it.first_epoch == 0);
        let leases = unheard.map(|it| match it.state {
            ClusterState::Lost { since_ms } => since_ms,
            ClusterState::Ready => self.log_time_ms,
        });
        let lost_lease = relearning.since_ms + self.lease_ms();
        self.recovery.leased_until_ms = leases.fold(lost_lease, u64::max);
        self.adopt_until_ms = self.log_time_ms + REST_MS;
        self.balance_all_blocks();
        self.adopt_at_resume();
        self.assume_gaps();
        // A later epoch may have written since, so a single writer that its cluster has ended gets a new one.
        let is_gone = |it: &Arc<Binding>| {
            it.template.writers == Writers::One
                && it.node.is_empty()
                && !it.is_job()
                && !self.is_unheard(&it.cluster)
        };
        let all = self.slots.iter();
        let all = all.flat_map(|(slot, it)| it.iter().map(move |it| (slot, it)));
        let gone = all.filter(|(_, it)| is_gone(it.1));
        for (slot, epoch) in Vec::from_iter(gone.map(|(slot, it)| (slot.clone(), *it.0))) {
            self.stop_binding(&slot, epoch);
        }
        self.revise_all();
        self.touch_everything();
        Ok(Applied::Changed)
    }
}
