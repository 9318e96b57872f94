//! The copy of clusters and locations on which a view rests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    host::{HostFacts, NodePath},
    name::{AppName, Atom, Name, ServiceName, Slot},
    placement::{AppMeasurements, Grounds, Load, Measurements, SMALL_MESH},
};

use crate::{
    base::{KnowledgeBase, RoundTrips},
    clusters::Extent,
    eligibility::{
        breaks::{Call, Calls},
        estimates::{Estimate, Estimator},
        inputs::{Growth, capture, capture_sites},
        traffic,
    },
};

/// The time for which a node that is not ready is expected back: enough for a reboot.
const RETURN_MS: u64 = 120_000;

/// The actual locations of slots and the state of the clusters.
#[derive(Clone, Debug, Default)]
pub struct PlacementState {
    pub(super) grounds: Arc<Grounds>,
    /// In a large mesh they are shared with the index, and `grounds` has none.
    pub round_trips: Option<RoundTrips>,
    /// Estimates the round trips that are not measured. In a large mesh it is shared with the index.
    pub estimator: Option<Arc<Estimator>>,
    pub(super) placed: BTreeMap<ServiceName, BTreeMap<u32, Name>>,
    pub(super) calls: Calls,
    pub nodes: Arc<NodeRooms>,
    /// The clusters that were captured.
    pub extent: Arc<Extent>,
}

/// The facts of single nodes on which an update decides to stop an instance for room. An excerpt lacks them.
#[derive(Debug, Default)]
pub struct NodeRooms {
    pub booked: BTreeMap<(Name, Atom), Load>,
    /// The nodes that are drained or have just gone away, in clusters that are not lost. Each has its capacity.
    pub absent: Vec<(NodePath, Load, HostFacts)>,
}

impl NodeRooms {
    fn of(kb: &KnowledgeBase, now_ms: u64, extent: &Extent) -> Self {
        let (index, mut rooms) = (kb.index(), Self::default());
        let clusters = extent.of(&kb.clusters).into_iter();
        for (name, cluster) in clusters.filter(|it| !kb.clusters.is_lost(it.0)) {
            let booked = index
                .promised(name)
                .map(|(node, load)| ((name.clone(), node.into()), load));
            rooms.booked.extend(booked);
            for (node, it) in &cluster.nodes {
                let is_drained =
                    cluster.drained_since_ms.is_some() || cluster.drained_nodes.contains_key(node);
                if it
                    .not_ready_since_ms
                    .map_or(is_drained, |since_ms| now_ms < since_ms + RETURN_MS)
                {
                    let path = NodePath {
                        cluster: name.clone(),
                        node: node.clone(),
                    };
                    rooms
                        .absent
                        .push((path, it.report.capacity(), it.report.host.clone()));
                }
            }
        }
        rooms
    }
}

/// The slot's cluster, or its target if it is moving.
pub fn place_of<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a Name> {
    if let Some(migration) = kb.bindings.migrating(slot) {
        return Some(&migration.to);
    }
    if let Some(planned) = kb.bindings.moves().get(slot) {
        return Some(&planned.to);
    }
    let (_, binding) = kb.bindings.live(slot)?;
    binding.takes_room(&kb.meta).then_some(&binding.cluster)
}

/// The measured figures of some applications.
pub(super) fn measured(
    applications: &[&AppName],
    all: &Measurements,
) -> BTreeMap<AppName, Arc<AppMeasurements>> {
    let known = (applications.iter()).filter_map(|app| all.applications.get_key_value(*app));
    known.map(|it| (it.0.clone(), it.1.clone())).collect()
}

impl PlacementState {
    pub(super) fn of(kb: &KnowledgeBase, now_ms: u64, measurements: &Measurements) -> Self {
        Self::capture(
            kb,
            now_ms,
            measurements,
            measurements.applications.clone(),
            Extent::Mesh,
        )
        .with_all_slots(kb)
    }

    pub(super) fn by(grounds: Arc<Grounds>, kb: &KnowledgeBase) -> Self {
        Self::on(grounds).with_all_slots(kb)
    }

    pub(super) fn on(grounds: Arc<Grounds>) -> Self {
        Self {
            grounds,
            ..Self::default()
        }
    }

    /// The clusters without any slots, in time linear in the nodes.
    fn capture(
        kb: &KnowledgeBase,
        now_ms: u64,
        all: &Measurements,
        measured: BTreeMap<AppName, Arc<AppMeasurements>>,
        extent: Extent,
    ) -> Self {
        let is_large = kb.clusters.len() > SMALL_MESH;
        let mut grounds = match is_large {
            true => capture_sites(kb, now_ms, Growth::Pools, &extent),
            false => capture(kb, now_ms),
        };
        if kb.meta.supports(Feature::Measurements) {
            grounds.measured = measured;
        }
        grounds.loss = all.loss.clone();
        traffic::capture(&mut grounds, kb, all, now_ms);
        Self {
            round_trips: is_large.then(|| kb.index().round_trips().within(&extent)),
            estimator: Estimator::of(kb, grounds.clusters.keys(), now_ms).map(Arc::new),
            nodes: Arc::new(NodeRooms::of(kb, now_ms, &extent)),
            grounds: Arc::new(grounds),
            extent: Arc::new(extent),
            ..Self::default()
        }
    }

    /// Recomputes the clusters' room for `growth`. By default it is that of the present nodes and the declared pools.
    #[must_use]
    pub fn with_growth(mut self, kb: &KnowledgeBase, now_ms: u64, growth: Growth) -> Self {
        if growth != Growth::Pools {
            let mut grown = capture_sites(kb, now_ms, growth, &self.extent).clusters;
            for (name, site) in &mut grown {
                let before = self.grounds.clusters.get(name);
                site.uplink_load = before.map_or([None; 2], |it| it.uplink_load);
            }
            Arc::make_mut(&mut self.grounds).clusters = grown;
        }
        self
    }

    fn with_all_slots(mut self, kb: &KnowledgeBase) -> Self {
        for slot in kb.bindings.keys().chain(kb.bindings.moves().keys()) {
            self.note(kb, slot);
        }
        for app in kb.applications.keys() {
            self.note_calls(kb, app);
        }
        self
    }

    /// Only the state needed to place `applications`.
    pub fn around<'a>(
        kb: &KnowledgeBase,
        now_ms: u64,
        applications: impl Iterator<Item = &'a AppName>,
    ) -> Self {
        Self::measured_around(kb, now_ms, applications, &Measurements::default())
    }

    /// Only the state needed to place `applications`, with their measured figures.
    pub fn measured_around<'a>(
        kb: &KnowledgeBase,
        now_ms: u64,
        applications: impl Iterator<Item = &'a AppName>,
        measurements: &Measurements,
    ) -> Self {
        let applications = Vec::from_iter(applications);
        Self::within(kb, now_ms, &applications, measurements, Extent::Mesh)
    }

    /// [`Self::measured_around`], without the clusters beyond `extent`.
    pub fn within(
        kb: &KnowledgeBase,
        now_ms: u64,
        applications: &[&AppName],
        measurements: &Measurements,
        extent: Extent,
    ) -> Self {
        let own = measured(applications, measurements);
        Self::capture(kb, now_ms, measurements, own, extent).with_slots_around(kb, applications)
    }

    pub(super) fn with_slots_around(mut self, kb: &KnowledgeBase, apps: &[&AppName]) -> Self {
        for app in apps {
            self.note_around(kb, app);
            let calls = self.note_calls(kb, app);
            self.note_ends(kb, &calls);
        }
        self
    }

    /// A measurement, or an estimate in stored grounds.
    pub(crate) fn known_rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        match &self.round_trips {
            Some(all) => all.between(a, b).or((a == b).then_some(0)),
            None => self.grounds.rtt_us(a, b),
        }
    }

    /// The estimate for a pair with this [known](Self::known_rtt_us) round trip.
    pub(crate) fn estimate(&self, a: &Name, b: &Name, known_us: Option<u32>) -> Option<Estimate> {
        let Some(us) = known_us else {
            return self.estimator.as_ref()?.between(a, b);
        };
        let least_us = *self.grounds.estimated.get(a, b)?;
        Some(Estimate { us, least_us })
    }

    pub(super) fn has_breaks(&self) -> bool {
        !self.grounds.paths.unreachable.is_empty()
    }

    /// Records and returns the calls of an application's services, if any could cross a break.
    fn note_calls(&mut self, kb: &KnowledgeBase, app: &AppName) -> Vec<Call> {
        if !self.has_breaks() {
            return Vec::new();
        }
        let calls = Call::of(kb, app);
        let mut by_service = Calls::new();
        for call in &calls {
            let ends = BTreeSet::from([&call.from, &call.to]);
            for service in ends.into_iter().filter(|it| it.is_of(app)) {
                let own = by_service.entry(service.clone()).or_default();
                own.push(call.clone());
            }
        }
        self.calls.extend(by_service);
        calls
    }

    /// Records the locations of the slots at both ends of each call.
    pub(super) fn note_ends(&mut self, kb: &KnowledgeBase, calls: &[Call]) {
        let ends = calls.iter().flat_map(|it| [&it.from, &it.to]);
        self.note_services(kb, &ends.cloned().collect());
    }

    /// Records the locations of an application's slots and those of its callees.
    pub(super) fn note_around(&mut self, kb: &KnowledgeBase, app: &AppName) {
        let Some(state) = kb.applications.get(app) else {
            return;
        };
        let (own, links) = (state.spec.services.keys(), &state.spec.links);
        let mut services: BTreeSet<ServiceName> = own.map(|name| app.service(name)).collect();
        services.extend(links.iter().map(|link| link.to.clone()));
        self.note_services(kb, &services);
    }

    pub(super) fn note_services(&mut self, kb: &KnowledgeBase, services: &BTreeSet<ServiceName>) {
        for service in services {
            if self.placed.contains_key(service) {
                continue;
            }
            let bound = kb.bindings.range(service.slots()).map(|(slot, _)| slot);
            let planned = kb
                .bindings
                .moves()
                .range(service.slots())
                .map(|(slot, _)| slot);
            for slot in bound.chain(planned) {
                self.note(kb, slot);
            }
        }
    }

    fn note(&mut self, kb: &KnowledgeBase, slot: &Slot) {
        let Some(cluster) = place_of(kb, slot).cloned() else {
            return;
        };
        match self.placed.get_mut(&slot.service) {
            Some(placed) => _ = placed.insert(slot.instance, cluster),
            None => {
                let placed = BTreeMap::from([(slot.instance, cluster)]);
                self.placed.insert(slot.service.clone(), placed);
            }
        }
    }
}
