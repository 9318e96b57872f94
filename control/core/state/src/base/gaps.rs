//! Planned gaps: the time between the stop of a ready instance and the readiness of its successor.
//!
//! Nodes let new connections wait during one. It begins in the entry that stops the instance, so no table lacks both the
//! backend and the hold. It outlasts its migration, and successors that fail.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{ServiceName, Slot},
    report::Phase,
};

use super::{Binding, KnowledgeBase};
use crate::index::Touch;

impl KnowledgeBase {
    /// True if a slot of the service is in a planned gap. A job has none: it may complete without ever being ready.
    pub(crate) fn has_gap(&self, name: &ServiceName) -> bool {
        let service = self.services.get(name);
        service.is_some_and(|it| !it.gaps.is_empty() && it.template.runtime.restart.is_always())
    }

    /// Begins a gap if the slot still serves. The caller stops its instance, which marks the tables dirty.
    pub(super) fn begin_gap(&mut self, slot: &Slot) {
        let cluster = self.live(slot).map(|(_, it)| it.cluster.clone());
        let cluster = cluster.filter(|_| self.supports(Feature::Checks));
        if self.supports(Feature::Holds)
            && self.serves(slot)
            && let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut)
        {
            service.gaps.insert(slot.instance);
            service
                .gap_clusters
                .extend(cluster.map(|it| (slot.instance, it)));
        }
    }

    /// Begins a gap for each slot whose instance has ended in a history that the leads have lost. That may have been for a successor.
    pub(super) fn assume_gaps(&mut self) {
        for slot in Vec::from_iter(self.slots.keys().cloned()) {
            let live = self.live(&slot).map(|it| it.1);
            let has_ended = |it: &Binding| it.node.is_empty() || it.phase == Phase::Stopped;
            if live.is_some_and(|it| has_ended(it) && !self.is_unheard(&it.cluster))
                && let Some(service) = self.services.get_mut(&slot.service)
            {
                Arc::make_mut(service).gaps.insert(slot.instance);
            }
        }
    }

    /// Ends the slot's gap if it serves again. The caller has changed a binding, which marks the tables dirty.
    pub(super) fn end_gap(&mut self, slot: &Slot) {
        if self.serves(slot)
            && let Some(service) = self.services.get_mut(&slot.service)
            && service.gaps.contains(&slot.instance)
        {
            let service = Arc::make_mut(service);
            service.gaps.remove(&slot.instance);
            if service.gap_clusters.remove(&slot.instance).is_some() {
                self.lookup.touch_service(&slot.service, Touch::Bindings);
            }
        }
    }

    fn serves(&self, slot: &Slot) -> bool {
        self.live(slot).is_some_and(|(_, it)| self.is_ready(it))
    }
}
