//! Orphans: instances that a cluster runs and the leads have no binding for.
//!
//! One whose slot a goal has is adopted, unless another instance serves that slot: of two that serve, the higher epoch wins.
//! Any other keeps running, and is listed until a user applies or deletes its application.

use control_model::{
    mover::is_reserved,
    name::{AppName, Name, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{Binding, DRAIN_MS, KnowledgeBase, LAST, admission::Origin},
    command::Applied,
};

/// The most slots with orphans, which bounds what agents can make the leads store.
const MAX_SLOTS: usize = 250_000;
const MAX_PER_SLOT: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphan {
    pub cluster: Name,
    /// Log time of its first report.
    pub since_ms: u64,
    pub report: InstanceReport,
}

/// The leads' knowledge of a binding without a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unplaced {
    /// No agent has its order.
    NeverStarted,
    MayHaveStarted,
}

impl KnowledgeBase {
    pub fn orphans(&self) -> impl Iterator<Item = (&Slot, &Orphan)> {
        let all = self.recovery.orphans.iter();
        all.flat_map(|(slot, orphans)| orphans.iter().map(move |it| (slot, it)))
    }

    /// Handles a reported instance that is not bound there.
    pub(in crate::base) fn report_orphan(
        &mut self,
        cluster: &Name,
        slot: &Slot,
        report: &InstanceReport,
    ) {
        let known = self.take_orphan(cluster, slot, report.id.epoch);
        if !matches!(report.phase, Phase::Stopped | Phase::Refused) && report.id.epoch < LAST {
            let orphan = Orphan {
                cluster: cluster.clone(),
                since_ms: known.map_or(self.log_time_ms, |it| it.since_ms),
                report: report.clone(),
            };
            self.judge_orphan(slot, orphan, Unplaced::MayHaveStarted);
        }
    }

    pub(in crate::base) fn take_orphan(
        &mut self,
        cluster: &Name,
        slot: &Slot,
        epoch: u64,
    ) -> Option<Orphan> {
        let orphans = self.recovery.orphans.get_mut(slot)?;
        let is_it = |it: &mut Orphan| it.cluster == *cluster && it.report.id.epoch == epoch;
        let orphan = orphans.extract_if(.., is_it).next();
        if orphans.is_empty() {
            self.recovery.orphans.remove(slot);
        }
        orphan
    }

    /// Takes these orphans off the list, and returns them with the highest epoch first.
    pub(in crate::base) fn take_orphans(
        &mut self,
        pick: impl Fn(&Slot, &Orphan) -> bool,
    ) -> Vec<(Slot, Orphan)> {
        let mut taken = Vec::new();
        self.recovery.orphans.retain(|slot, orphans| {
            let picked = orphans.extract_if(.., |it| pick(slot, it));
            taken.extend(picked.map(|it| (slot.clone(), it)));
            !orphans.is_empty()
        });
        taken.sort_by_key(|(_, it)| std::cmp::Reverse(it.report.id.epoch));
        taken
    }

    pub(super) fn adopt_at_resume(&mut self) {
        for (slot, orphan) in self.take_orphans(|_, _| true) {
            self.judge_orphan(&slot, orphan, Unplaced::NeverStarted);
        }
    }

    /// Adopts the orphans that a new goal wants, before the planner starts others in their place.
    pub(in crate::base) fn adopt_orphans(&mut self, app: &AppName) {
        if self.is_relearning() {
            return;
        }
        for (slot, orphan) in self.take_orphans(|slot, _| slot.service.is_of(app)) {
            self.judge_orphan(&slot, orphan, Unplaced::MayHaveStarted);
        }
    }

    /// Stops the orphans that a user has left out of an application, and adds that to the result of the change.
    pub(in crate::base) fn stop_orphans(&mut self, app: &AppName, applied: Applied) -> Applied {
        let mut applied = applied;
        for (slot, orphan) in self.take_orphans(|slot, _| slot.service.is_of(app)) {
            if self.is_wanted(&slot) {
                self.list_orphan(&slot, orphan);
                continue;
            }
            self.stop_orphan(&slot, orphan);
            if applied == Applied::Unchanged {
                applied = Applied::Changed;
            }
        }
        applied
    }

    /// True if a goal has the slot.
    #[must_use]
    pub fn is_wanted(&self, slot: &Slot) -> bool {
        (self.goal(&slot.service)).is_some_and(|it| slot.instance < it.replicas)
    }

    fn judge_orphan(&mut self, slot: &Slot, orphan: Orphan, unplaced: Unplaced) {
        let (cluster, id) = (&orphan.cluster, &orphan.report.id);
        let first_epoch = self.clusters.get(cluster).map_or(0, |it| it.first_epoch);
        let is_ended = first_epoch > 0 && (first_epoch..self.next_epoch).contains(&id.epoch);
        let is_owed = (self.owed_stops.get(cluster)).is_some_and(|it| it.contains(id));
        // A mover's transfer commits only through the log.
        if is_ended || is_owed || is_reserved(&slot.service) && !self.is_wanted(slot) {
            return self.stop_orphan(slot, orphan);
        }
        if self.is_relearning() || !self.is_wanted(slot) {
            return self.list_orphan(slot, orphan);
        }
        let wins = self.migrating(slot).is_none() && self.wins(slot, &orphan, unplaced);
        if wins && self.adopt_orphan(slot, &orphan) {
            return;
        }
        let mut bindings = self.slots.get(slot).into_iter().flatten();
        let is_replaced = bindings.any(|(epoch, it)| {
            *epoch > id.epoch || it.state == BindingState::Active && self.is_ready(it)
        });
        // Its cluster's list of volumes may have yet to show that it has the newest copy.
        match is_replaced && !(wins && first_epoch == 0) {
            true => self.stop_orphan(slot, orphan),
            false => self.list_orphan(slot, orphan),
        }
    }

    /// True if the orphan rather than the slot's live binding is to go on.
    fn wins(&self, slot: &Slot, orphan: &Orphan, unplaced: Unplaced) -> bool {
        let (cluster, report) = (&orphan.cluster, &orphan.report);
        // Any agent can claim to run an instance.
        let follows_loss = self.log_time_ms < self.adopt_until_ms || self.is_unheard(cluster);
        let clusters = self.goal(&slot.service).map(|it| &it.constraints.clusters);
        let is_allowed = clusters.is_some_and(|it| it.is_empty() || it.contains(cluster));
        let Some((epoch, live)) = self.live(slot) else {
            return follows_loss || is_allowed;
        };
        let is_lost = self.is_lost(&live.cluster);
        let runs = !is_lost && matches!(live.phase, Phase::Ready | Phase::NotReady);
        // A check has no endpoint.
        let serves = report.phase == Phase::Ready && report.endpoint.is_some();
        match epoch < report.id.epoch {
            true => follows_loss && (!runs || serves && is_allowed),
            false => unplaced == Unplaced::NeverStarted && live.node.is_empty() && !is_lost,
        }
    }

    fn adopt_orphan(&mut self, slot: &Slot, orphan: &Orphan) -> bool {
        let (cluster, report) = (&orphan.cluster, &orphan.report);
        let has_completed = report.phase == Phase::Completed;
        let may_complete = |it: &Binding| !it.template.runtime.restart_policy().is_always();
        let Ok(admission) = self.admit(slot, cluster, Origin::Running(&report.node)) else {
            return false;
        };
        // Later, it is the run of an earlier application with this name.
        let is_recent = self.log_time_ms < self.adopt_until_ms;
        let binding = self.running_binding(cluster, slot, report);
        let Some(binding) = binding.filter(|it| !has_completed || is_recent && may_complete(it))
        else {
            return false;
        };
        if let Some((epoch, live)) = self.live(slot) {
            if self.is_ready(live) && !self.must_stop_first(slot) {
                let deadline_ms = self.log_time_ms + DRAIN_MS;
                self.set_state(slot, epoch, BindingState::Draining { deadline_ms });
            } else {
                self.stop_binding(slot, epoch);
            }
        }
        if has_completed {
            self.complete(slot, &binding, report.exit_code);
        }
        self.put_running_binding(admission, slot, binding, report);
        self.end_gap(slot);
        true
    }

    fn list_orphan(&mut self, slot: &Slot, orphan: Orphan) {
        if self.recovery.orphans.len() < MAX_SLOTS {
            let orphans = self.recovery.orphans.entry(slot.clone()).or_default();
            orphans.push(orphan);
            orphans.sort_by_key(|it| std::cmp::Reverse(it.report.id.epoch));
            orphans.truncate(MAX_PER_SLOT);
        }
    }

    fn stop_orphan(&mut self, slot: &Slot, orphan: Orphan) {
        let known = self.services.get(&slot.service);
        let grace_ms = known.map_or(0, |it| it.template.runtime.fence_grace_ms());
        self.owe_stop(&orphan.cluster, orphan.report.id, grace_ms);
    }
}
