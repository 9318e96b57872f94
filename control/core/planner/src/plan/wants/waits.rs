//! Names the obstacle that keeps a slot out of a better cluster, and its end.

use control_model::{
    goal::Writers,
    name::{AppName, Slot},
    placement::{Stay, WaitCause},
    report::Phase,
};
use control_state::{
    applications::AppState, base::KnowledgeBase, bindings::Binding, clusters::LASTING_MS,
    query::data,
};

use super::{
    PlacementNeeds, is_drained, is_goal_newer, just_rolled_back, rests_until_ms, undone, wants,
};
use crate::{
    placement::Prospect,
    plan::{COOL_DOWN_MS, Inputs, faults::Exposure, tolerated_until_ms},
};

/// The planner's view of one application's running slots.
pub(crate) struct Waits<'a> {
    kb: &'a KnowledgeBase,
    inputs: Inputs,
    now_ms: u64,
    needs: PlacementNeeds,
    is_unsteady: bool,
}

impl<'a> Waits<'a> {
    pub(crate) fn of(kb: &'a KnowledgeBase, app: &AppName, now_ms: u64) -> Self {
        let (inputs, state) = (Inputs::default(), kb.applications().get(app));
        let needs = state.map(|state| wants((kb, &inputs, now_ms), (app, state)).0);
        Self {
            kb,
            inputs,
            now_ms,
            needs: needs.unwrap_or_default(),
            is_unsteady: state.is_some_and(|state| Exposure::of(kb, (app, state)).is_unsteady),
        }
    }

    /// The first obstacle, and the log time at which it ends. `prospect` is `None` if no other cluster is eligible.
    pub(crate) fn obstacle(
        &self,
        slot: &Slot,
        prospect: Option<Prospect>,
    ) -> (WaitCause, Option<u64>) {
        let (kb, task) = (self.kb, &self.needs.task);
        if kb.bindings().migrating(slot).is_some() {
            return (WaitCause::Moving, None);
        }
        let state = kb.applications().get(&slot.service.app());
        let live = kb
            .bindings()
            .live(slot)
            .filter(|_| !kb.bindings().moves().contains_key(slot));
        let (Some(state), Some((_, binding))) = (state, live) else {
            return (WaitCause::Turn, None);
        };
        let must_leave = prospect.is_none_or(|it| it.must_leave);
        let is_forced = is_drained(kb, slot, binding)
            || must_leave && (task.settled.contains(slot) || task.pending.contains(slot));
        if let Some(cause) = self
            .tie(slot, binding)
            .filter(|it| !is_forced || holds_always(*it))
        {
            let until_ms = tolerated_until_ms(kb, &slot.service, &binding.cluster, self.now_ms);
            return (cause, until_ms.filter(|_| cause == WaitCause::ClusterLost));
        }
        let Some(prospect) = prospect else {
            return (WaitCause::NoOtherCluster, None);
        };
        if task.pending.contains(slot) {
            return (WaitCause::Due, None);
        }
        if !must_leave && prospect.is_outside {
            return (WaitCause::Partition, None);
        }
        if !must_leave && !prospect.pays {
            return (WaitCause::SmallGain, None);
        }
        if binding.phase != Phase::Ready {
            return (WaitCause::NotReady, None);
        }
        if let Some((until_ms, cause)) = self.delay((slot, state, binding), prospect, is_forced) {
            return (cause, Some(until_ms));
        }
        let sets = [&task.movable, &task.resting, &task.settled];
        match sets.iter().any(|it| it.contains(slot)) {
            true => (WaitCause::Due, None),
            false => (WaitCause::Turn, None),
        }
    }

    /// The reason why a slot never moves for its goals.
    fn tie(&self, slot: &Slot, binding: &Binding) -> Option<WaitCause> {
        match control_state::eligibility::stay(self.kb, slot) {
            Some(Stay::Volume) => Some(WaitCause::Volume),
            _ if data::is_tied(self.kb, slot, &binding.cluster) => Some(WaitCause::Volume),
            _ if self.kb.clusters().is_lost(&binding.cluster) => Some(WaitCause::ClusterLost),
            _ if binding.is_job() => Some(WaitCause::Job),
            Some(Stay::Pinned) => Some(WaitCause::Pinned),
            Some(Stay::ByHand) => Some(WaitCause::ByHand),
            None => (binding.template.writers == Writers::One).then_some(WaitCause::SingleWriter),
        }
    }

    /// Of the obstacles that time removes, the one that lasts longest.
    fn delay(
        &self,
        (slot, state, binding): (&Slot, &AppState, &Binding),
        prospect: Prospect,
        is_forced: bool,
    ) -> Option<(u64, WaitCause)> {
        let (kb, now_ms) = (self.kb, self.now_ms);
        let mut delays = Vec::new();
        if let Some(last) = kb.bindings().migration(slot)
            && just_rolled_back(kb, slot, state, now_ms)
        {
            let until_ms = last.state_since_ms.saturating_add(COOL_DOWN_MS);
            delays.push((until_ms, WaitCause::BackingOff));
        }
        if !is_forced && !prospect.must_leave {
            let until_ms = undone(kb, state, now_ms).remove(&slot.service);
            delays.extend(until_ms.map(|it| (it, WaitCause::BackingOff)));
        }
        if self.is_unsteady && !is_forced {
            // At the latest, unless the path changes again.
            delays.push((now_ms.saturating_add(LASTING_MS), WaitCause::UnsteadyPath));
        }
        if !is_forced && !is_goal_newer(state, binding) {
            let is_urgent = prospect.is_large || prospect.must_leave;
            let until_ms = match is_urgent {
                true => binding.since_ms.saturating_add(self.inputs.rest_ms),
                false => rests_until_ms((kb, &self.inputs), slot, binding),
            };
            delays.push((until_ms, WaitCause::Resting));
        }
        if let Some(until_ms) = prospect.doubted_until_ms.filter(|_| !prospect.must_leave) {
            delays.push((until_ms, WaitCause::MovedToday));
        }
        let ahead = delays
            .into_iter()
            .filter(|(until_ms, _)| *until_ms > now_ms);
        ahead.max_by_key(|(until_ms, _)| *until_ms)
    }
}

/// True if a tie holds even a slot that must leave its cluster.
fn holds_always(cause: WaitCause) -> bool {
    matches!(cause, WaitCause::Volume | WaitCause::Job)
}
