//! Notices that the leads have lost the end of their log, as when the only lead's disk goes back to a snapshot.
//!
//! Members see only committed state, so a revision or an epoch that an up-to-date Knowledge Base lacks proves a loss. The
//! remedy is a new incarnation ([`super::restore`]). A replica that lags lacks them too: the caller must catch up with the
//! leader before it believes any [`Evidence`].

use std::collections::BTreeMap;

use control_model::{
    feature::Feature,
    name::{AppName, Name, Slot},
    report::{NodeReport, Report},
};
use serde::{Deserialize, Serialize};

use super::{KnowledgeBase, REST_MS, restore::EPOCHS};
use crate::command::{Applied, Outcome, Refusal};

/// The most incarnations that a cluster's word skips. Each uses up epochs and node numbers.
const MAX_STEPS: u64 = 64;
/// The wait before a cluster is believed again, per incarnation. It doubles each time, up to 23 hours, at which rate the node
/// numbers last for 170 years.
const BACKOFF_MS: u64 = 10_000;
const MAX_DOUBLINGS: u32 = 13;

/// A sign that a member has seen more than the leads have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The leads' incarnation in which it was found.
    pub incarnation: u64,
    /// The number of new incarnations that takes the leads past the member.
    pub steps: u64,
    /// A clause for the audit log.
    pub seen: String,
}

/// Limits the incarnations that one cluster causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationBackoff {
    times: u32,
    until_ms: u64,
}

super::rewind::log_times! { IncarnationBackoff: until_ms; }

impl KnowledgeBase {
    /// True if a node has a later table than any of this state, so that it drops those.
    #[must_use]
    pub fn is_behind(&self, node: &NodeReport) -> bool {
        node.applied > (self.revision().incarnation, self.tables_index)
    }

    /// Checks the newest revision that an agent has.
    #[must_use]
    pub fn evidence_in_revision(&self, revision: (u64, u64)) -> Option<Evidence> {
        (revision > (self.revision().incarnation, self.index))
            .then(|| self.evidence_of("its agent", revision))
    }

    /// Checks the stamps of the records that an agent has got up to this incarnation.
    #[must_use]
    pub fn evidence_in_stamps(
        &self,
        incarnation: u64,
        stamps: &BTreeMap<AppName, u64>,
    ) -> Option<Evidence> {
        // The record of another may be one that these leads cannot open.
        let mut known = stamps
            .iter()
            .filter(|it| self.applications.contains_key(it.0));
        let (app, _) = known.find(|it| *it.1 > self.stamp(it.0))?;
        (incarnation == self.revision().incarnation)
            .then(|| self.evidence(1, format!("its agent has a later goal of {app}")))
    }

    /// Checks the tables of a cluster's nodes and the epochs of its instances.
    #[must_use]
    pub fn evidence_in_report(&self, cluster: &Name, report: &Report) -> Option<Evidence> {
        let nodes = report.nodes.iter().filter(|(_, it)| self.is_behind(it));
        let tables = nodes.map(|(name, it)| self.evidence_of(&format!("node {name}"), it.applied));
        let epochs = report.instances.iter().filter_map(|it| {
            let (epoch, service) = (it.id.epoch, &it.id.service);
            let steps = epoch.checked_sub(self.next_epoch)? / EPOCHS + 1;
            Some(self.evidence(steps, format!("{service} has the unknown epoch {epoch}")))
        });
        let credible = tables.chain(epochs).filter(|it| it.steps <= MAX_STEPS);
        credible
            .max_by_key(|it| it.steps)
            .or_else(|| self.reused_epoch(cluster, report))
    }

    /// Finds an epoch that two slots have. It shows a loss even after the leads' counters have passed the cluster's.
    fn reused_epoch(&self, cluster: &Name, report: &Report) -> Option<Evidence> {
        let first = self.clusters.get(cluster)?.first_epoch;
        let ids = report.instances.iter().map(|it| &it.id);
        let unbound: BTreeMap<u64, Slot> = ids
            .filter(|id| first > 0 && id.epoch >= first)
            .filter_map(|id| Some((id.epoch, Slot::of(id).ok()?)))
            .filter(|(epoch, slot)| {
                !self
                    .slots
                    .get(slot)
                    .is_some_and(|it| it.contains_key(epoch))
            })
            .collect();
        if unbound.is_empty() {
            return None;
        }
        self.slots.iter().find_map(|(slot, bindings)| {
            let (epoch, other) = bindings.keys().find_map(|it| unbound.get_key_value(it))?;
            Some(self.evidence(1, format!("{other} has epoch {epoch}, as {slot} does")))
        })
    }

    fn evidence_of(&self, member: &str, (incarnation, index): (u64, u64)) -> Evidence {
        let ahead = incarnation.saturating_sub(self.revision().incarnation);
        let seen = format!("{member} has revision {incarnation}.{index}");
        self.evidence(ahead.saturating_add(1), seen)
    }

    fn evidence(&self, steps: u64, seen: String) -> Evidence {
        Evidence {
            incarnation: self.revision().incarnation,
            steps,
            seen,
        }
    }

    /// The reason why a cluster's evidence begins no incarnation at `now_ms`.
    #[must_use]
    pub fn incarnation_obstacle(
        &self,
        cluster: &Name,
        steps: u64,
        now_ms: u64,
    ) -> Option<&'static str> {
        let backoff = self.incarnation_backoffs.get(cluster);
        if !self.supports(Feature::LostHistory) {
            Some("not every lead has the feature level")
        } else if !(1..=MAX_STEPS).contains(&steps) {
            Some("the member is implausibly far ahead")
        } else if !self.supports(Feature::Relearning) && self.may_await_restore(now_ms) {
            Some("the leads have no application, and may be waiting for weft restore")
        } else if backoff.is_some_and(|it| now_ms < it.until_ms) {
            Some("the cluster has caused one a short time ago")
        } else {
            None
        }
    }

    /// True for leads that may have started empty. Their tables would end the traffic that the nodes' last ones carry. Clusters
    /// declare their own applications as soon as they connect, so those count only after a while.
    fn may_await_restore(&self, now_ms: u64) -> bool {
        let has_deleted = self
            .slots
            .keys()
            .any(|it| !self.services.contains_key(&it.service));
        !has_deleted
            && self.applications.iter().all(|(name, it)| {
                let is_declared =
                    self.declared.owners.contains_key(name) || self.declared.is_generated(name);
                is_declared && now_ms < it.changed_ms.saturating_add(REST_MS)
            })
    }

    pub(super) fn pass_member(&mut self, cluster: &Name, incarnation: u64, steps: u64) -> Outcome {
        // Other clusters show the same loss.
        if incarnation != self.revision().incarnation {
            return Ok(Applied::Unchanged);
        }
        let now_ms = self.log_time_ms;
        if let Some(obstacle) = self.incarnation_obstacle(cluster, steps, now_ms) {
            return Err(Refusal::Invalid {
                path: "incarnation".to_owned(),
                problem: format!("cannot be raised: {obstacle}"),
            });
        }
        let backoff = self
            .incarnation_backoffs
            .entry(cluster.clone())
            .or_default();
        backoff.until_ms = now_ms + steps * (BACKOFF_MS << backoff.times.min(MAX_DOUBLINGS));
        backoff.times = backoff.times.saturating_add(1);
        let is_new = (self.clusters.get(cluster)).is_none_or(|it| it.first_epoch == 0);
        let awaits_restore = is_new && self.adopt_until_ms == 0 && self.may_await_restore(now_ms);
        for _ in 0..steps {
            self.reincarnate();
        }
        self.begin_relearning();
        if awaits_restore {
            self.recovery.set_awaits_restore(true);
        }
        Ok(Applied::Changed)
    }
}
