//! Placement's view of the Knowledge Base at one moment, with an overlay of trial placements.

use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use control_model::{
    goal,
    name::{AppName, Name, ServiceName, Slot},
    placement::{AppMeasurements, Grounds, Load, MeasuredLoss, Measurements, Reservation, Site},
};

pub use self::{
    extent::{clusters_in_reach, clusters_in_use},
    state::{NodeRooms, PlacementState, place_of},
};
use super::{
    breaks::Call,
    distances::Distances,
    estimates::{Estimate, Estimator},
    filter::Unfit,
    inputs::capture_around,
};
use crate::base::KnowledgeBase;

mod extent;
mod scope;
mod state;

/// The cost of a clone depends on the overlay, not on the size of the mesh.
#[derive(Clone)]
pub struct View<'a> {
    pub kb: &'a KnowledgeBase,
    pub now_ms: u64,
    /// The actual state.
    pub is: Rc<PlacementState>,
    /// The clusters that it knows: those of `is`, or of a [`Scope`](control_model::placement::Scope).
    grounds: Arc<Grounds>,
    /// Those among them that a named partition excludes.
    outside: Rc<BTreeSet<Name>>,
    /// Shared by all trials.
    distances: Rc<OnceCell<Rc<Distances>>>,
    /// The positions of the links that constrain a service, in its application's list. Shared by all trials.
    pub(crate) constraints: Rc<RefCell<BTreeMap<ServiceName, Rc<[usize]>>>>,
    /// The overlay: clusters and services that trials changed, and removed slots.
    pub booked: BTreeMap<Name, Load>,
    placed: BTreeMap<ServiceName, BTreeMap<u32, Name>>,
    forgotten: BTreeSet<Slot>,
    interrupt: Option<Interrupt>,
}

/// Says whether a preview must end. Once true, it stays true.
pub type Interrupt = Rc<dyn Fn() -> bool>;

/// A cluster's total and free capacity, and the most that one node has free in each dimension.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClusterCapacity {
    pub(crate) capacity: Load,
    pub(crate) free: Load,
    pub(crate) freest: Load,
}

impl<'a> View<'a> {
    /// The Knowledge Base as it is, judged at `now_ms`.
    #[must_use]
    pub fn new(kb: &'a KnowledgeBase, now_ms: u64) -> Self {
        Self::with_measurements(kb, now_ms, &Measurements::default())
    }

    /// The Knowledge Base at `now_ms`, with measured figures in place of the declared ones.
    #[must_use]
    pub fn with_measurements(
        kb: &'a KnowledgeBase,
        now_ms: u64,
        measurements: &Measurements,
    ) -> Self {
        Self::on_top_of(PlacementState::of(kb, now_ms, measurements), kb, now_ms)
    }

    /// Views `kb` with the clusters of `grounds`. Given the grounds and state of a past decision,
    /// the planner reproduces it on [`View::as_decided`].
    #[must_use]
    pub fn by(grounds: Arc<Grounds>, kb: &'a KnowledgeBase, now_ms: u64) -> Self {
        Self::on_top_of(PlacementState::by(grounds, kb), kb, now_ms)
    }

    /// Takes locations and clusters from `is`, and goals from `kb`.
    pub fn on_top_of(is: PlacementState, kb: &'a KnowledgeBase, now_ms: u64) -> Self {
        Self {
            kb,
            now_ms,
            grounds: is.grounds.clone(),
            outside: Rc::default(),
            is: Rc::new(is),
            distances: Rc::default(),
            constraints: Rc::default(),
            booked: BTreeMap::new(),
            placed: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            interrupt: None,
        }
    }

    /// Once `interrupt` fires, nothing fits anywhere, so a search ends soon. Its result must then be discarded.
    pub fn until(self, interrupt: Option<Interrupt>) -> Self {
        Self { interrupt, ..self }
    }

    pub fn is_interrupted(&self) -> bool {
        self.interrupt.as_ref().is_some_and(|fired| fired())
    }

    /// Log time.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// A minimal view for checking whether `slot` may be bound in `cluster`.
    #[must_use]
    pub fn around(kb: &'a KnowledgeBase, now_ms: u64, slot: &Slot, cluster: &Name) -> Self {
        let mut is = PlacementState::default();
        let app = slot.service.app();
        let links = kb.applications.get(&app).into_iter();
        let links = links.flat_map(|state| &state.spec.links);
        let limited = links.filter(|link| link.max_latency.is_some());
        let own =
            limited.filter(|link| link.from == slot.service.service || link.to == slot.service);
        let mut services: BTreeSet<_> = own
            .flat_map(|link| [app.service(&link.from), link.to.clone()])
            .collect();
        let mut near = BTreeSet::new();
        // Only latency limits and a demanded spread depend on the other slots' locations.
        let is_spread = kb
            .applications
            .goal(&slot.service)
            .is_some_and(|it| it.spread.is_some());
        if is_spread || !services.is_empty() {
            services.insert(slot.service.clone());
            // Each bind is checked under the replica's lock, so it must not read the whole application. A migration
            // also tries its partners in other clusters of the application.
            match kb.bindings.migrating(slot) {
                None => is.note_services(kb, &services),
                Some(_) => is.note_around(kb, &app),
            }
            near.extend(is.placed.values().flat_map(BTreeMap::values).cloned());
            near.insert(cluster.clone());
        }
        let ingress = kb
            .applications
            .goal(&slot.service)
            .into_iter()
            .flat_map(|it| &it.ingress);
        for users in ingress.filter(|it| it.max_latency.is_some()) {
            near.extend([users.cluster.clone(), cluster.clone()]);
        }
        is.grounds = Arc::new(capture_around(kb, now_ms, slot, (cluster, &near)));
        if !near.is_empty() {
            is.estimator = Estimator::of(kb, near.iter(), now_ms).map(Arc::new);
        }
        if is.has_breaks() {
            let calls = Call::around(kb, &slot.service);
            is.note_ends(kb, &calls);
            is.calls.insert(slot.service.clone(), calls);
        }
        Self::on_top_of(is, kb, now_ms)
    }

    /// The clusters of a service's slots, including trials.
    fn placed(&self, service: &ServiceName) -> Option<&BTreeMap<u32, Name>> {
        let tried = self.placed.get(service);
        tried.or_else(|| self.is.placed.get(service))
    }

    fn placed_mut(&mut self, service: &ServiceName) -> &mut BTreeMap<u32, Name> {
        let is = &self.is;
        self.placed
            .entry(service.clone())
            .or_insert_with(|| is.placed.get(service).cloned().unwrap_or_default())
    }

    /// The clusters before any trial. In a large mesh they lack the round trips, which [`View::rtt_us`] has.
    pub fn grounds(&self) -> &Arc<Grounds> {
        &self.grounds
    }

    /// The measured figures of an application; `None` where the declared ones hold.
    #[must_use]
    pub fn measured(&self, app: &AppName) -> Option<&AppMeasurements> {
        self.is.grounds.measured.get(app).map(Arc::as_ref)
    }

    /// The links from and to a service; none while the mesh has no break.
    pub fn calls(&self, service: &ServiceName) -> &[Call] {
        self.is.calls.get(service).map_or(&[], Vec::as_slice)
    }

    pub fn distances(&self) -> Rc<Distances> {
        let distances = || Rc::new(Distances::of(self.is.clone(), &self.grounds));
        self.distances.get_or_init(distances).clone()
    }

    /// A cluster before any trial; `None` if it is unknown.
    pub fn site(&self, cluster: &Name) -> Option<&Site> {
        self.grounds.clusters.get(cluster)
    }

    fn booked_mut(&mut self, cluster: &Name) -> &mut Load {
        let site = self.is.grounds.clusters.get(cluster);
        self.booked
            .entry(cluster.clone())
            .or_insert_with(|| site.map(|site| site.booked).unwrap_or_default())
    }

    /// The slot's cluster, including trials.
    #[must_use]
    pub fn at(&self, slot: &Slot) -> Option<&Name> {
        self.placed(&slot.service)?.get(&slot.instance)
    }

    /// The slot's cluster in the Knowledge Base.
    pub fn bound(&self, slot: &Slot) -> Option<&Name> {
        if self.forgotten.contains(slot) {
            return None;
        }
        self.is.placed.get(&slot.service)?.get(&slot.instance)
    }

    /// The clusters in which a service's slots are or are tried, one entry per slot.
    pub fn clusters_of(&self, service: &ServiceName) -> impl Iterator<Item = &Name> {
        self.slots_of(service).map(|(_, cluster)| cluster)
    }

    /// A service's slots that are somewhere or are tried there, by instance.
    pub fn slots_of(&self, service: &ServiceName) -> impl Iterator<Item = (u32, &Name)> {
        let placed = self.placed(service).into_iter().flatten();
        placed.map(|(instance, cluster)| (*instance, cluster))
    }

    /// The services whose slots trials have placed or removed.
    pub(crate) fn tried_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.placed.keys()
    }

    /// The clusters of a service's slots before any trial, one entry per slot.
    pub(crate) fn bound_clusters(&self, service: &ServiceName) -> impl Iterator<Item = &Name> {
        let placed = self.is.placed.get(service);
        placed.into_iter().flat_map(BTreeMap::values)
    }

    /// Whether the slot is bound in the cluster.
    pub fn held(&self, slot: &Slot, cluster: &Name) -> Reservation {
        match self.bound(slot) == Some(cluster) {
            true => Reservation::Already,
            false => Reservation::New,
        }
    }

    /// Whether the slot meets its constraints where it is bound.
    pub fn fits_where_it_is(&self, slot: &Slot) -> bool {
        self.bound(slot)
            .is_none_or(|name| self.refusals(slot, name, Reservation::Already).is_empty())
    }

    pub fn goal(&self, slot: &Slot) -> Option<&'a goal::Service> {
        self.kb.applications.goal(&slot.service)
    }

    pub(super) fn load(&self, slot: &Slot) -> Load {
        self.goal(slot)
            .map(|goal| Load::of(&goal.requests))
            .unwrap_or_default()
    }

    /// Tries the slot in a cluster.
    pub fn place(&mut self, slot: &Slot, cluster: &Name) {
        self.unplace(slot);
        let load = self.load(slot);
        let booked = self.booked_mut(cluster);
        *booked = booked.plus(load);
        let placed = self.placed_mut(&slot.service);
        placed.insert(slot.instance, cluster.clone());
    }

    /// Releases a slot's reservation in a cluster that it has left.
    pub fn leave(&mut self, slot: &Slot, cluster: &Name) {
        let load = self.load(slot);
        let booked = self.booked_mut(cluster);
        *booked = booked.minus(load);
    }

    /// The reasons why a slot cannot begin its trial move, given all other trials.
    pub fn obstacles(&mut self, slot: &Slot, held: Reservation) -> Vec<Unfit> {
        let Some(to) = self.at(slot).cloned() else {
            return vec![Unfit::Unknown];
        };
        self.unplace(slot);
        let obstacles = self.refusals(slot, &to, held);
        self.place(slot, &to);
        obstacles
    }

    /// Removes a slot and its reservation in the cluster. Its capacity on its node, if it has one, stays reserved.
    pub fn unplace(&mut self, slot: &Slot) {
        if self.at(slot).is_none() {
            return;
        }
        let load = self.load(slot);
        let placed = self.placed_mut(&slot.service);
        let Some(cluster) = placed.remove(&slot.instance) else {
            return;
        };
        let booked = self.booked_mut(&cluster);
        *booked = booked.minus(load);
    }

    /// Moves a slot but keeps its old reservation, which it needs until the migration ends.
    pub fn move_to(&mut self, slot: &Slot, to: &Name) {
        let from = self.at(slot).cloned();
        self.place(slot, to);
        let load = self.load(slot);
        if let Some(from) = from {
            let booked = self.booked_mut(&from);
            *booked = booked.plus(load);
        }
    }

    /// Takes a slot out that is to be bound anew, wherever it was.
    pub fn forget(&mut self, slot: &Slot) {
        let uncounted = self.drained_place(slot).cloned();
        let uncounted = uncounted.map(|cluster| (self.booked(&cluster), cluster));
        self.unplace(slot);
        if let Some((booked, cluster)) = uncounted {
            self.booked.insert(cluster, booked);
        }
        self.forgotten.insert(slot.clone());
    }

    /// The slot's cluster if it is on a drained node there, where it holds none of the cluster's capacity.
    pub fn drained_place(&self, slot: &Slot) -> Option<&Name> {
        let (_, live) = self
            .kb
            .bindings
            .live(slot)
            .filter(|(_, it)| self.kb.clusters.is_on_drained_node(it))?;
        self.bound(slot)
            .filter(|it| **it == live.cluster && self.kb.bindings.migrating(slot).is_none())
    }

    /// A cluster's reserved capacity, including trials.
    pub fn booked(&self, name: &Name) -> Load {
        let tried = self.booked.get(name).copied();
        tried.unwrap_or_else(|| self.site(name).map(|site| site.booked).unwrap_or_default())
    }

    /// The capacity of the cluster's nodes that can run the service.
    pub(crate) fn room(&self, service: &ServiceName, name: &Name) -> ClusterCapacity {
        let Some(site) = self.site(name) else {
            return ClusterCapacity::default();
        };
        let usable = self.usable(service, name);
        ClusterCapacity {
            capacity: usable.capacity,
            free: usable.free(site, self.booked(name)),
            freest: usable.freest,
        }
    }

    /// `None` for two clusters that are not known to lose packets.
    #[must_use]
    pub fn loss(&self, a: &Name, b: &Name) -> Option<MeasuredLoss> {
        self.is.grounds.loss.get(a, b).copied()
    }

    /// The round trip with the penalty for its loss, microseconds.
    #[must_use]
    pub fn delay_us(&self, a: &Name, b: &Name) -> Option<u32> {
        let penalty_us = self.loss(a, b).map_or(0, MeasuredLoss::penalty_us);
        Some(self.rtt_us(a, b)?.saturating_add(penalty_us))
    }

    /// The smallest measured round-trip time between two clusters, or else its estimate, microseconds; within one
    /// cluster 0 where it was not measured.
    #[must_use]
    pub fn rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        let estimate = || Some(self.is.estimator.as_ref()?.between(a, b)?.us);
        self.is.known_rtt_us(a, b).or_else(estimate)
    }

    /// `None` for a round trip that is measured, or not known at all.
    #[must_use]
    pub fn estimate(&self, a: &Name, b: &Name) -> Option<Estimate> {
        self.is.estimate(a, b, self.is.known_rtt_us(a, b))
    }

    /// The round trip that a latency limit is held against. For an estimate it is the lower bound, so that the search
    /// misses no place; the pair is [measured](Self::estimated_limits) before an instance goes there.
    pub(super) fn least_rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        match self.estimate(a, b) {
            Some(it) => Some(it.least_us).filter(|us| *us != Distances::UNKNOWN),
            None => self.is.known_rtt_us(a, b),
        }
    }
}
