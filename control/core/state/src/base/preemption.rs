//! Preemption: an instance gives its room to one of higher priority.
//!
//! The instance drains like one that is scaled away. Its slot is then pending, and is placed like any other. The planner
//! chooses the victims and gives the room to the right slot; this only rechecks that they may be taken.

use std::{fmt, sync::Arc};

use control_model::{
    name::{AppName, Name, Slot},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use super::{DRAIN_MS, KnowledgeBase, MoveCause, MoveRecord};
use crate::{
    command::{Applied, Outcome, Reason, Refusal},
    index::ObjectKey,
};

/// The reason why a slot lost its instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The slot that needed the room. It may be of another namespace, so messages do not name it.
    pub by: Slot,
    /// The priority of that slot's application.
    pub priority: i32,
    pub cluster: Name,
    /// Log time.
    pub at_ms: u64,
}

impl fmt::Display for Preemption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "preempted in {} by an application of priority {}; starts again when capacity is free",
            self.cluster, self.priority
        )
    }
}

impl KnowledgeBase {
    /// The preemption that a slot has not been bound since.
    #[must_use]
    pub fn preemption(&self, slot: &Slot) -> Option<&Preemption> {
        let service = self.services.get(&slot.service)?;
        service.preempted.get(&slot.instance)
    }

    /// True if `by` may take the room of `victim`'s instances. A restricted namespace, or one with a quota, is a
    /// tenant, whose priorities count only among its own applications.
    #[must_use]
    pub fn may_preempt(&self, by: &AppName, victim: &AppName) -> bool {
        let priority = |app: &AppName| self.applications.get(app).map(|it| it.spec.priority);
        let is_higher = priority(by)
            .zip(priority(victim))
            .is_some_and(|(a, b)| a > b);
        let is_tenant =
            self.quotas.contains_key(&by.namespace) || self.restricted.contains(&by.namespace);
        is_higher && (by.namespace == victim.namespace || !is_tenant)
    }

    pub(super) fn preempt(&mut self, slot: &Slot, epoch: u64, by: &Slot) -> Outcome {
        let cluster = self.check_preemption(slot, epoch, by)?;
        let (app, now) = (slot.service.app(), self.log_time_ms);
        let claimant = self.applications.get(&by.service.app());
        let preemption = Preemption {
            by: by.clone(),
            priority: claimant.map_or(0, |it| it.spec.priority),
            cluster: cluster.clone(),
            at_ms: now,
        };
        if self.live(slot).is_some_and(|(_, it)| it.endpoint.is_some()) {
            let deadline_ms = now + DRAIN_MS;
            self.set_state(slot, epoch, BindingState::Draining { deadline_ms });
        } else {
            self.stop_binding(slot, epoch);
        }
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.preempted.insert(slot.instance, preemption);
            service.decisions.remove(&slot.instance);
            service.by_hand.remove(&slot.instance);
        }
        self.record_move(MoveRecord {
            at_ms: now,
            slot: slot.clone(),
            from: cluster,
            to: None,
            cause: MoveCause::Preempted,
            gain: None,
            failure: None,
        });
        self.forget_moves(&app);
        self.mark(ObjectKey::Application(app));
        Ok(Applied::Changed)
    }

    pub(super) fn end_preemption(&mut self, slot: &Slot) {
        let service = self.services.get_mut(&slot.service);
        if let Some(service) = service.filter(|it| it.preempted.contains_key(&slot.instance)) {
            Arc::make_mut(service).preempted.remove(&slot.instance);
        }
    }

    /// The victim's cluster, if it may be preempted.
    fn check_preemption(&self, slot: &Slot, epoch: u64, by: &Slot) -> Result<Name, Refusal> {
        let cluster = match self.live(slot) {
            Some((current, binding)) if current == epoch => binding.cluster.clone(),
            live => {
                return Err(Refusal::StaleEpoch {
                    slot: slot.clone(),
                    current: live.map(|(epoch, _)| epoch),
                    named: Some(epoch),
                });
            }
        };
        if self.migrating(slot).is_some() {
            return Err(Refusal::Migrating(slot.clone()));
        }
        if self.is_lost(&cluster) {
            return Err(Refusal::ClusterLost(cluster));
        }
        self.check_incomplete(slot)?;
        self.check_repeatable(slot)?;
        let goal = self.goal(&by.service);
        let is_wanted = goal.is_some_and(|it| by.instance < it.replicas);
        if !is_wanted || !self.may_preempt(&by.service.app(), &slot.service.app()) {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!("need not give way to {by}"),
            });
        }
        let claim = self.moves.get(by);
        if !claim.is_some_and(|it| it.reason == Reason::MakeRoom && it.to == cluster) {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!("keeps its room: {by} has reserved none in {cluster}"),
            });
        }
        Ok(cluster)
    }
}
