//! The part that holds the bindings. It knows templates, and no other part.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
};

use control_model::{
    name::{AppName, InstanceId, Name, ServiceName, Slot},
    table::BindingState,
};
use litemap::LiteMap;

use self::migration::Migration;
pub(crate) use self::reports::InstanceNews;
pub use self::{
    binding::{Binding, FailureStreak, PullTime},
    moves::PlannedMove,
};
use crate::{
    log_time::{LogTimes, Rewind, log_times},
    marks::{ObjectKey, Touch},
    outcome::Refusal,
    part::part,
    tagged::TaggedMap,
};

mod binding;
pub mod migration;
mod moves;
mod reports;
mod restore;

part! {
    /// The bindings of all slots, and the migrations and stops that change them.
    pub struct Bindings {
        /// The bindings of every slot, by epoch; without empty entries.
        slots: BTreeMap<Slot, SlotBindings>,
        /// The last migration of each slot, running or ended.
        migrations: TaggedMap<Slot, Migration>,
        /// Moves that were decided together and have not begun.
        moves: BTreeMap<Slot, PlannedMove>,
        /// Instances that a cluster must stop when it is reached again.
        owed_stops: BTreeMap<Name, BTreeSet<InstanceId>>,
    }
    deref slots: BTreeMap<Slot, SlotBindings>;
}

/// The bindings of a slot by epoch: mostly one.
pub type SlotBindings = LiteMap<u64, Arc<Binding>>;

impl LogTimes for SlotBindings {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|(_, it)| it.shift(by));
    }
}

log_times! { Bindings: slots, migrations, moves; }

#[derive(Clone, Copy)]
pub(crate) enum Arrival {
    /// The instance has yet to start. No table shows it before it has an endpoint.
    New,
    /// The instance runs already.
    Running,
}

impl Bindings {
    #[must_use]
    pub fn binding(&self, slot: &Slot, epoch: u64) -> Option<&Arc<Binding>> {
        self.slots.get(slot)?.get(&epoch)
    }

    /// The bindings of all slots of a service.
    pub fn of_service(
        &self,
        name: &ServiceName,
    ) -> impl Iterator<Item = &Arc<Binding>> + Clone + use<'_> {
        self.slots.range(name.slots()).flat_map(|it| it.1.values())
    }

    /// The slot's last migration, running or ended.
    #[must_use]
    pub fn migration(&self, slot: &Slot) -> Option<&Migration> {
        self.migrations.get(slot)
    }

    /// The cluster of each binding of an application, also of one that was deleted.
    pub fn clusters_of(&self, app: &AppName) -> impl Iterator<Item = &Name> {
        let slots = self.slots.range(app.service(&Name::least()).slot(0)..);
        let slots = slots.take_while(|(slot, _)| slot.service.is_of(app));
        slots.flat_map(|(_, lives)| lives.values().map(|it| &it.cluster))
    }

    /// The slot's live binding, which takes new flows. There is at most one.
    #[must_use]
    pub fn live(&self, slot: &Slot) -> Option<(u64, &Binding)> {
        self.slots
            .get(slot)?
            .iter()
            .find(|(_, binding)| binding.state == BindingState::Active)
            .map(|(epoch, binding)| (*epoch, &**binding))
    }

    pub(crate) fn add_binding(
        &mut self,
        slot: Slot,
        epoch: u64,
        binding: Binding,
        arrival: Arrival,
    ) {
        match arrival {
            Arrival::New => self.marks.reindex_service(&slot.service, Touch::Bindings),
            Arrival::Running => self.marks.touch_service(&slot.service, Touch::Bindings),
        }
        let cluster = binding.cluster.clone();
        let bindings = self.slots.entry(slot.clone());
        // A slot seldom has two bindings.
        let bindings = bindings.or_insert_with(|| SlotBindings::with_capacity(1));
        if let Some(replaced) = bindings.insert(epoch, Arc::new(binding)) {
            self.marks.unbind(&replaced.cluster);
            self.marks
                .mark(ObjectKey::Cluster(replaced.cluster.clone()));
        }
        self.marks.bind(&cluster);
        self.marks.mark(ObjectKey::Binding(slot, epoch));
        self.marks.mark(ObjectKey::Cluster(cluster));
    }

    /// True if one of a service's live bindings is in `cluster`.
    pub fn is_live_in(&self, service: &ServiceName, cluster: &Name) -> bool {
        let mut slots = self.slots.range(service.slots());
        slots.any(|(slot, _)| {
            self.live(slot)
                .is_some_and(|(_, it)| it.cluster == *cluster)
        })
    }

    /// Refuses a move that would stop a job that runs once, and start it from its beginning.
    pub(crate) fn check_repeatable(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.live(slot) {
            Some((_, it)) if it.runs_once() && !it.has_ended() => Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: "has restart: never, and a move would run it again: wait for its end, or use weft restart".to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// Returns false if there is no such binding.
    pub(crate) fn put_state(&mut self, slot: &Slot, epoch: u64, state: BindingState) -> bool {
        if let Some(binding) = self.slots.get_mut(slot).and_then(|b| b.get_mut(&epoch)) {
            Arc::make_mut(binding).state = state;
            self.marks.touch_service(&slot.service, Touch::Bindings);
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
            return true;
        }
        false
    }

    pub(crate) fn remove_binding(&mut self, slot: &Slot, epoch: u64) {
        if let Some(bindings) = self.slots.get_mut(slot) {
            let removed = bindings.remove(&epoch);
            if bindings.is_empty() {
                self.slots.remove(slot);
            }
            if let Some(binding) = removed {
                self.marks.unbind(&binding.cluster);
                self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
                self.marks.mark(ObjectKey::Cluster(binding.cluster.clone()));
            }
        }
        self.marks.touch_service(&slot.service, Touch::Bindings);
    }

    pub(crate) fn bindings_at(&self, slots: RangeInclusive<Slot>) -> Vec<(Slot, u64)> {
        self.slots
            .range(slots)
            .flat_map(|(slot, bindings)| bindings.keys().map(|epoch| (slot.clone(), *epoch)))
            .collect()
    }

    pub(crate) fn forget_owed_stops(&mut self, cluster: &Name) {
        self.owed_stops.remove(cluster);
        self.marks.touch_cluster(cluster);
    }

    pub(crate) fn add_owed_stop(&mut self, cluster: &Name, id: InstanceId) {
        self.owed_stops
            .entry(cluster.clone())
            .or_default()
            .insert(id);
        self.marks.touch_cluster(cluster);
    }

    /// Returns true if the cluster has owed stops, and owes none any more.
    pub(crate) fn remove_owed_stop(&mut self, cluster: &Name, id: &InstanceId) -> bool {
        let Some(owed) = self.owed_stops.get_mut(cluster) else {
            return false;
        };
        owed.remove(id);
        self.marks.touch_cluster(cluster);
        owed.is_empty() && self.owed_stops.remove(cluster).is_some()
    }
}
