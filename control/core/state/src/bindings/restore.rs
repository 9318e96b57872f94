//! The bindings after a restore or a loss of history.

use std::sync::Arc;

use control_model::{name::Slot, table::BindingState};

use super::Bindings;

impl Bindings {
    /// Forgets the migrations and moves that are under way, with their targets.
    pub(crate) fn abandon_migrations(&mut self) {
        self.migrations.retain(|_, it| !it.state.is_running());
        self.moves.clear();
        for bindings in self.slots.values_mut() {
            bindings.retain(|_, it| it.state != BindingState::Probing);
        }
        self.slots.retain(|_, it| !it.is_empty());
        self.marks.reindex();
    }

    /// Keeps the backup's bindings until the agents report, for leads with no present state. Drops the moves and probing
    /// instances that were under way, and stops the draining ones.
    pub(crate) fn settle_restored(&mut self) {
        self.marks.reindex();
        self.migrations.clear();
        self.moves.clear();
        for bindings in self.slots.values_mut() {
            bindings.retain(|_, binding| binding.state != BindingState::Probing);
            for (_, binding) in bindings.iter_mut() {
                if matches!(binding.state, BindingState::Draining { .. }) {
                    Arc::make_mut(binding).state = BindingState::Stopping;
                }
                if !binding.terminating.is_empty() {
                    Arc::make_mut(binding).terminating.clear();
                }
            }
        }
        self.slots.retain(|_, bindings| !bindings.is_empty());
    }

    /// Replaces a backup's bindings with the `present` ones of the slots that it wants.
    pub(crate) fn adopt_present_bindings(
        &mut self,
        present: &Self,
        is_wanted: impl Fn(&Slot) -> bool,
    ) {
        self.slots.clone_from(&present.slots);
        self.slots.retain(|slot, _| is_wanted(slot));
        self.migrations.clone_from(&present.migrations);
        self.migrations
            .retain(|slot, _| self.slots.contains_key(slot));
        self.moves.clear();
        self.owed_stops.clone_from(&present.owed_stops);
        self.marks.reindex();
    }
}
