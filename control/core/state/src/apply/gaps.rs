//! Planned gaps: the time between the stop of a ready instance and the readiness of its successor.
//!
//! Nodes let new connections wait during one. It begins in the entry that stops the instance, so no table lacks both the
//! backend and the hold. It outlasts its migration, and successors that fail.

use control_model::{feature::Feature, name::Slot, report::Phase};

use crate::{
    applications::Applications,
    base::KnowledgeBase,
    bindings::{Binding, Bindings},
    clusters::Clusters,
};

/// Begins a gap if the slot still serves. The caller stops its instance, which marks the tables dirty.
pub(super) fn begin_gap(kb: &mut KnowledgeBase, slot: &Slot) {
    let cluster = kb.bindings.live(slot).map(|(_, it)| it.cluster.clone());
    let cluster = cluster.filter(|_| kb.meta.supports(Feature::Checks));
    if kb.meta.supports(Feature::Holds) && serves(&kb.bindings, &kb.clusters, slot) {
        kb.applications.open_gap(slot, cluster);
    }
}

/// Begins a gap for each slot whose instance has ended in a history that the leads have lost. That may have been for a successor.
pub(super) fn assume_gaps(kb: &mut KnowledgeBase) {
    for slot in kb.bindings.keys() {
        let live = kb.bindings.live(slot).map(|it| it.1);
        let has_ended = |it: &Binding| it.node.is_empty() || it.phase == Phase::Stopped;
        if live.is_some_and(|it| has_ended(it) && !kb.clusters.is_unheard(&kb.meta, &it.cluster)) {
            kb.applications.open_gap(slot, None);
        }
    }
}

/// Ends the slot's gap if it serves again. The caller has changed a binding, which marks the tables dirty.
pub(super) fn end_gap(
    bindings: &Bindings,
    applications: &mut Applications,
    clusters: &Clusters,
    slot: &Slot,
) {
    if serves(bindings, clusters, slot) {
        applications.close_gap(slot);
    }
}

fn serves(bindings: &Bindings, clusters: &Clusters, slot: &Slot) -> bool {
    bindings
        .live(slot)
        .is_some_and(|(_, it)| clusters.is_ready(it))
}
