//! The slots in the responses of apply and explain, within limits of time and size.
//!
//! A slot that is past a limit says so under the cluster name [`NOT_EVALUATED`]. It never looks unplaceable.

use std::{rc::Rc, time::Duration};

use control_api::http::{NOT_EVALUATED, PlacedSlot};
use control_model::{
    goal::Application as Goal,
    placement::{Explanation, Verdict},
};
use control_planner::explain::{Outlook, Verdicts};
use serde::Serialize;
use tokio::time::Instant;

use crate::jobs::Cancellation;

/// Time for the evaluations of one response.
const TIME: Duration = Duration::from_secs(1);
/// Size of the verdicts and decisions in one response.
const MAX_DETAIL_BYTES: usize = 4 << 20;
/// Slots listed in one response, completed to a whole service.
pub(super) const MAX_SLOTS: usize = 10_000;
/// Pending slots evaluated per service. The others mostly have the same reasons.
const PENDING_PER_SERVICE: usize = 16;

/// What is left of one response's limits.
pub(super) struct Budget {
    cancellation: Cancellation,
    deadline: Instant,
    bytes: usize,
    slots: usize,
}

/// Whether an application's placement was computed to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Planning {
    Finished,
    Interrupted,
}

impl Budget {
    pub(super) fn new(cancellation: Cancellation) -> Self {
        Self {
            cancellation,
            deadline: Instant::now() + TIME,
            bytes: MAX_DETAIL_BYTES,
            slots: MAX_SLOTS,
        }
    }

    pub(super) fn renewed(self) -> Self {
        Self::new(self.cancellation)
    }

    /// Computes a detail and counts its size, unless time or size are used up. The first one is always computed.
    pub(super) fn spend<T: Serialize>(&mut self, detail: impl FnOnce() -> T) -> Option<T> {
        let is_late = self.bytes < MAX_DETAIL_BYTES && self.cancellation.is_due(self.deadline);
        if self.bytes == 0 || is_late {
            return None;
        }
        let detail = detail();
        let size = serde_json::to_vec(&detail).map_or(0, |json| json.len());
        self.bytes = self.bytes.saturating_sub(size);
        Some(detail)
    }

    /// The placement of a goal's slots, and warnings about it and about what the response lacks.
    pub(super) fn slots(
        &mut self,
        goal: &Goal,
        planning: Planning,
        outlook: impl FnOnce() -> Outlook,
    ) -> (Vec<PlacedSlot>, Vec<String>) {
        let mut warnings = Vec::new();
        if planning == Planning::Interrupted {
            warnings.push(
                "the dry run ran out of time before it had placed this application: a real apply has no such limit".to_owned(),
            );
        }
        let (mut services, mut unlisted) = (Vec::new(), 0);
        let is_late = self.slots < MAX_SLOTS && self.cancellation.is_due(self.deadline);
        for (name, service) in &goal.services {
            if self.slots == 0 || is_late {
                unlisted += service.replicas;
            } else {
                self.slots = self.slots.saturating_sub(service.replicas as usize);
                services.push(goal.name.service(name));
            }
        }
        if unlisted > 0 {
            warnings.push(format!(
                "{unlisted} of its slots are not listed: once it is applied, see weft get bindings"
            ));
        }
        if services.is_empty() {
            return (Vec::new(), warnings);
        }
        let mut pending = 0;
        let outlook = outlook();
        let explained = outlook.explain(services, |slot, evaluate| {
            if slot.slot.instance == 0 {
                pending = 0;
            }
            let is_pending = slot.bound.is_none();
            pending += usize::from(is_pending);
            let is_due =
                is_pending && planning == Planning::Finished && pending <= PENDING_PER_SERVICE;
            is_due.then(|| self.spend(evaluate)).flatten()
        });
        let slots = explained.into_iter().map(|slot| {
            let is_skipped = slot.is_skipped && slot.bound.is_none();
            let mut slot = self.placed(slot);
            if is_skipped {
                let why = match planning {
                    Planning::Finished => {
                        "reasons left out: see the slots before it, or weft explain"
                    }
                    Planning::Interrupted => {
                        "the preview timed out before this instance, which may still be placed"
                    }
                };
                slot.pending
                    .insert(NOT_EVALUATED.to_owned(), vec![why.to_owned()]);
            }
            slot
        });
        let slots = slots.collect();
        let (cancellation, deadline) = (self.cancellation.clone(), self.deadline);
        warnings.extend(outlook.breaches(Rc::new(move || cancellation.is_due(deadline))));
        if self.cancellation.is_due(deadline) {
            warnings.push(
                "this response ran out of time and may lack reasons and warnings: see weft explain"
                    .to_owned(),
            );
        }
        (slots, warnings)
    }

    fn placed(&mut self, slot: Explanation) -> PlacedSlot {
        let bound = slot.bound.as_ref();
        PlacedSlot {
            slot: slot.slot.to_string(),
            footprint: bound.and_then(|cluster| slot.footprints.get(cluster).copied()),
            cluster: bound.map(ToString::to_string),
            decision: slot.decision.and_then(|decision| self.spend(|| decision)),
            status: slot.status,
            pending: reasons(slot.now).collect(),
        }
    }
}

fn reasons(verdicts: Verdicts) -> impl Iterator<Item = (String, Vec<String>)> {
    verdicts.into_iter().map(|(cluster, verdict)| {
        let reasons = match verdict {
            Verdict::Refused(reasons) => reasons,
            Verdict::Eligible(_) => vec!["it is eligible, but not bound yet".to_owned()],
        };
        (cluster.to_string(), reasons)
    })
}
