//! The waits that need a look at the clusters: slots that fit nowhere, and those that run against their constraints.

use control_model::{
    name::Slot,
    placement::{Reservation, Verdict},
    text::grouped_refusals,
};
use control_state::{applications::AppState, eligibility::Unfit, pace::Hold, query::nodes};

use super::{
    Code, GRACE_MS, Judge, MAX_EXPLAINED, MAX_NAMED, Severity, Wait, is_moving, slot::START_MS,
    waits::Waits, wanted_slots,
};
use crate::{
    placement::verdicts,
    plan::{Delay, update_delay},
};

impl Judge<'_> {
    /// Gives the first waits their reasons, and finds those among them that are stuck.
    pub(super) fn explain(&self, waits: &mut Waits) {
        let mut first = Vec::from_iter(waits);
        first.sort_by_key(|(_, it)| it.rank());
        first.truncate(MAX_NAMED);
        first.retain(|(_, it)| !it.is_stuck());
        // A mass outage must leave most of the limit to the applications with another problem.
        let explains_loss = self.is_thorough || self.explained.get() < MAX_EXPLAINED / 4;
        let is_costly = |slot: &Slot, it: &Wait| match it.code {
            Code::Outdated | Code::Pending | Code::Refused | Code::Stopped => true,
            Code::ClusterLost => explains_loss,
            Code::NotReady => self
                .kb
                .bindings()
                .live(slot)
                .is_some_and(|(_, it)| nodes::must_leave_node(self.kb, slot, it)),
            _ => false,
        };
        if !self.is_thorough && first.iter().any(|(slot, it)| is_costly(slot, it)) {
            if self.explained.get() >= MAX_EXPLAINED {
                return;
            }
            self.explained.update(|it| it + 1);
        }
        for (slot, wait) in first {
            if wait.code == Code::Outdated {
                self.explain_delay(slot, wait);
            } else if is_costly(slot, wait)
                && let Some(reason) = self.obstacles(slot)
            {
                (wait.severity, wait.reason) = (Severity::Warning, reason);
            }
            if let Some(preemption) = self.kb.applications().preemption(slot) {
                wait.reason = match wait.reason.is_empty() {
                    true => preemption.to_string(),
                    false => format!("{preemption}; {}", wait.reason),
                };
            }
        }
    }

    /// An outdated slot is stuck unless another slot's progress ends its delay.
    fn explain_delay(&self, slot: &Slot, wait: &mut Wait) {
        let Some(delay) = update_delay(self.kb, &self.view_for(slot), slot, self.now_ms) else {
            return;
        };
        wait.reason = delay.to_string();
        if matches!(
            delay,
            Delay::Unfit(_)
                | Delay::RivalJob(_)
                | Delay::RoomAway(_)
                | Delay::Downgrade(_)
                | Delay::Held(Hold::NoRoom)
        ) && !is_moving(self.kb, &slot.service.app())
        {
            wait.severity = Severity::Warning;
        }
    }

    /// The reasons of all clusters, if none can take the slot.
    fn obstacles(&self, slot: &Slot) -> Option<String> {
        let verdicts = verdicts(&self.view_for(slot), slot);
        let refused = verdicts.iter().map(|(cluster, verdict)| match verdict {
            Verdict::Refused(why) => Some((cluster.as_str(), why.as_slice())),
            Verdict::Eligible(_) => None,
        });
        let reasons = grouped_refusals(refused.collect::<Option<Vec<_>>>()?.into_iter());
        Some(match reasons.is_empty() {
            true => "there is no cluster: see weft get clusters".to_owned(),
            false => reasons.join("; "),
        })
    }

    /// Adds the slots that wait for nothing else, and break a constraint where they run.
    pub(super) fn add_misplaced(&self, app: &AppState, waits: &mut Waits) {
        let kb = self.kb;
        // Slots may move one after the other, each once the last is ready.
        let is_at_rest = !is_moving(kb, &app.spec.name) && waits.values().all(Wait::is_stuck);
        let has_had_time = self.age_ms(app.changed_ms) >= GRACE_MS;
        for slot in wanted_slots(app) {
            let live = kb.bindings().live(&slot).map(|(_, it)| it);
            let Some(live) = live.filter(|it| !it.has_ended() && !waits.contains_key(&slot)) else {
                continue;
            };
            let mut reasons = self
                .near_view()
                .refusals(&slot, &live.cluster, Reservation::Already);
            reasons.retain(|it| {
                !matches!(
                    it,
                    Unfit::Drained | Unfit::Unmeasured { .. } | Unfit::Ingress { rtt: None, .. }
                )
            });
            if reasons.is_empty() {
                continue;
            }
            let texts = Vec::from_iter(reasons.iter().map(Unfit::to_string));
            let reason = format!(
                "its placement violates its constraints: {}",
                texts.join(", ")
            );
            let mut wait = Wait::new(Code::Misplaced, Some(live)).because(reason);
            // Either the planner has had its chance and moves nothing that might help, or no cluster would do.
            let is_overdue =
                self.age_ms(app.changed_ms) >= START_MS && reasons.iter().any(forbids_place);
            if is_at_rest && has_had_time
                || (is_at_rest || is_overdue) && self.obstacles(&slot).is_some()
            {
                wait.severity = match reasons.iter().any(forbids_place) {
                    true => Severity::Fault,
                    false => Severity::Warning,
                };
            }
            waits.insert(slot, wait);
        }
    }
}

/// True for the goal's `constraints`. The other limits depend on measurements and on where other slots run.
const fn forbids_place(reason: &Unfit) -> bool {
    matches!(
        reason,
        Unfit::Cluster(_)
            | Unfit::Namespace
            | Unfit::Tier { .. }
            | Unfit::Label { .. }
            | Unfit::Expression { .. }
            | Unfit::UnstatedClass { .. }
            | Unfit::Residency { .. }
            | Unfit::Location { .. }
    )
}
