//! What would have to be searched for: who calls whom, what runs where, and whose tables and orders may differ.
//!
//! ```text
//!  a command --touch--> Touched --settle--> calls, places (by service and back) --> dirt (by cluster and node)
//! ```
//!
//! A pure function of the rest of the Knowledge Base but for the dirt, which says at which entry something last may have
//! changed: a stream looks only at what changed after it looked last. Too much dirt costs time; too little would leave a
//! node with an old table, so the simulated worlds compare with everything searched for anew. It is never in a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use self::{links::Links, trail::Trail};
pub use self::{look::Changed, trail::Thing};
use self::{measured::Measured, promised::Promised};
use crate::{
    base::{AppState, BindingState, KnowledgeBase, Lives},
    name::{AppName, Atom, Name, ServiceName},
    peers,
    placement::Load,
};

mod links;
mod look;
mod measured;
mod promised;
mod trail;

/// A node; its name is empty for what has no node yet.
pub(crate) type Place = (Name, Atom);

/// See the module.
#[derive(Debug)]
pub struct Index {
    touched: Touched,
    /// Where each service has bindings, and what is promised to them there.
    places: BTreeMap<ServiceName, BTreeMap<Place, Load>>,
    promised: Promised,
    measured: Measured,
    /// Services with bindings that end once they are idle.
    draining: BTreeSet<ServiceName>,
    /// Services whose instances are reached by IPv6 alone.
    only6: BTreeSet<ServiceName>,
    /// The same by cluster and node.
    hosted: BTreeMap<Name, BTreeMap<Atom, BTreeSet<ServiceName>>>,
    /// How many bindings each cluster has.
    bound: BTreeMap<Name, u32>,
    /// Who may call whom by a link.
    calls: Links,
    /// Whose instances are told whose addresses.
    told: Links,
    /// The applications that grant something.
    granting: BTreeSet<AppName>,
    /// By cluster, the entry at which something last may have changed.
    dirt: BTreeMap<Name, Dirt>,
    /// The same for all clusters.
    everything: u64,
    all_tables: u64,
    /// Whether all nodes are peers.
    is_full_mesh: bool,
    /// The entry that last changed what applications are placed by, but for goals.
    facts: u64,
    /// What users are shown, as far as it changed lately.
    trail: Trail,
    /// By application, the entry that last changed what it wants, runs, or moved.
    applications: BTreeMap<AppName, u64>,
    /// The entry that last changed which clusters and nodes are there, and may be used.
    standing: u64,
}

#[derive(Debug, Default)]
struct Dirt {
    orders: u64,
    tables: u64,
    nodes: BTreeMap<Atom, u64>,
}

/// What commands changed since the index was settled.
#[derive(Debug, Default)]
struct Touched {
    everything: bool,
    nodes: BTreeSet<Place>,
    /// Those with another landmark.
    landmarks: BTreeSet<Name>,
    /// Those whose nodes measured other round-trip times.
    measured: BTreeSet<Name>,
    services: BTreeMap<ServiceName, Touch>,
    applications: BTreeSet<AppName>,
    clusters: BTreeSet<Name>,
}

/// What changed of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Touch {
    /// Where its instances are reached, and whether.
    Backends,
    /// What must run where as well.
    Bindings,
}

impl Default for Index {
    fn default() -> Self {
        let touched = Touched {
            everything: true,
            ..Touched::default()
        };
        Self {
            touched,
            places: BTreeMap::new(),
            promised: Promised::default(),
            measured: Measured::default(),
            draining: BTreeSet::new(),
            only6: BTreeSet::new(),
            hosted: BTreeMap::new(),
            bound: BTreeMap::new(),
            calls: Links::default(),
            told: Links::default(),
            granting: BTreeSet::new(),
            dirt: BTreeMap::new(),
            everything: 0,
            all_tables: 0,
            is_full_mesh: true,
            facts: 0,
            trail: Trail::default(),
            applications: BTreeMap::new(),
            standing: 0,
        }
    }
}

/// A copy of a Knowledge Base makes its own when it needs one.
impl Clone for Index {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// It follows from the rest.
impl PartialEq for Index {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Index {}

impl Index {
    /// Of `kb`, from nothing.
    pub(crate) fn of(kb: &KnowledgeBase) -> Self {
        let mut index = Self::default();
        index.rebuild(kb);
        index.touched = Touched::default();
        index
    }

    pub(crate) fn touch_everything(&mut self) {
        self.touched.everything = true;
    }

    /// What applications are placed by has changed at entry `index`.
    pub(crate) fn touch_facts(&mut self, index: u64) {
        self.facts = index;
    }

    /// Other clusters or nodes are there, or may be used, since entry `index`.
    pub(crate) fn touch_standing(&mut self, index: u64) {
        self.standing = index;
    }

    pub(crate) fn facts(&self) -> u64 {
        self.facts
    }

    /// What others are told of a node has changed.
    pub(crate) fn touch_node(&mut self, cluster: &Name, node: &str) {
        let place = (cluster.clone(), node.into());
        self.touched.nodes.insert(place);
    }

    /// Another node is a cluster's landmark.
    pub(crate) fn touch_landmark(&mut self, cluster: &Name) {
        self.touched.landmarks.insert(cluster.clone());
    }

    pub(crate) fn touch_service(&mut self, service: &ServiceName, touch: Touch) {
        match self.touched.services.get_mut(service) {
            Some(known) => *known = touch.max(*known),
            None => _ = self.touched.services.insert(service.clone(), touch),
        }
    }

    pub(crate) fn touch_application(&mut self, application: &AppName) {
        self.touched.applications.insert(application.clone());
    }

    /// What a cluster owes has changed.
    pub(crate) fn touch_cluster(&mut self, cluster: &Name) {
        self.touched.clusters.insert(cluster.clone());
    }

    /// A cluster's nodes measured other round-trip times.
    pub(crate) fn touch_measured(&mut self, cluster: &Name) {
        self.touched.measured.insert(cluster.clone());
    }

    /// A cluster has one binding more.
    pub(crate) fn bind(&mut self, cluster: &Name) {
        let bound = self.bound.entry(cluster.clone()).or_default();
        *bound = bound.saturating_add(1);
    }

    /// A cluster has one binding less.
    pub(crate) fn unbind(&mut self, cluster: &Name) {
        if let Some(bound) = self.bound.get_mut(cluster) {
            *bound = bound.saturating_sub(1);
            if *bound == 0 {
                self.bound.remove(cluster);
            }
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        let touched = &self.touched;
        !touched.everything
            && touched.nodes.is_empty()
            && touched.landmarks.is_empty()
            && touched.measured.is_empty()
            && touched.services.is_empty()
            && touched.applications.is_empty()
            && touched.clusters.is_empty()
    }

    /// Brings everything up to date with `kb`.
    pub(crate) fn settle(&mut self, kb: &KnowledgeBase) {
        let touched = std::mem::take(&mut self.touched);
        let grants = |name: &AppName| {
            let state = kb.applications.get(name);
            state.is_some_and(|state| !state.spec.grants.is_empty())
        };
        let regranted = |name: &AppName| self.granting.contains(name) || grants(name);
        if touched.everything || touched.applications.iter().any(regranted) {
            self.rebuild(kb);
            self.everything = kb.index;
            return;
        }
        for cluster in touched.clusters {
            self.dirt.entry(cluster).or_default().orders = kb.index;
        }
        for application in &touched.applications {
            self.respecify(kb, application, touched.services.keys());
        }
        for (service, touch) in &touched.services {
            self.replace(kb, service, *touch);
        }
        let is_gone = |(cluster, node): &Place| {
            let cluster = kb.clusters.get(cluster);
            !cluster.is_some_and(|it| it.nodes.contains_key(node))
        };
        if touched.nodes.iter().any(is_gone) {
            self.measured = Measured::of(kb);
        } else {
            for place in &touched.nodes {
                self.measured.know(kb, place);
            }
            for cluster in &touched.measured {
                self.measured.look(kb, cluster);
            }
        }
        self.meet(kb, touched.nodes, &touched.landmarks);
    }

    /// Asserts that it is as if made anew.
    #[cfg(test)]
    pub(crate) fn check(&self, kb: &KnowledgeBase) {
        assert!(self.is_settled());
        let new = Self::of(kb);
        assert_eq!(self.places, new.places);
        assert_eq!(self.promised, new.promised);
        assert_eq!(self.measured, new.measured);
        assert_eq!(self.draining, new.draining);
        assert_eq!(self.only6, new.only6);
        assert_eq!(self.hosted, new.hosted);
        assert_eq!(self.bound, new.bound);
        assert_eq!(self.calls, new.calls);
        assert_eq!(self.told, new.told);
        assert_eq!(self.granting, new.granting);
        assert_eq!(self.is_full_mesh, new.is_full_mesh);
    }

    /// The peers of `nodes` are told of them, and whom `landmarks` concern of these.
    fn meet(&mut self, kb: &KnowledgeBase, nodes: BTreeSet<Place>, landmarks: &BTreeSet<Name>) {
        let is_full_mesh = peers::is_full_mesh(kb);
        if std::mem::replace(&mut self.is_full_mesh, is_full_mesh) != is_full_mesh {
            self.all_tables = kb.index;
            return;
        }
        let mut concerned = BTreeSet::new();
        for place in nodes {
            concerned.extend(peers::of(kb, self, &place));
            concerned.insert(place);
        }
        for cluster in landmarks {
            concerned.extend(peers::nodes_of(kb, cluster));
        }
        if !landmarks.is_empty() {
            concerned.extend(peers::landmarks(kb));
        }
        self.soil(kb, concerned);
    }

    fn rebuild(&mut self, kb: &KnowledgeBase) {
        self.is_full_mesh = peers::is_full_mesh(kb);
        self.dirt.clear();
        self.applications.clear();
        self.places.clear();
        self.promised = Promised::default();
        self.measured = Measured::of(kb);
        self.draining.clear();
        self.only6.clear();
        self.hosted.clear();
        self.bound.clear();
        for binding in kb.slots.values().flat_map(Lives::values) {
            self.bind(&binding.cluster);
        }
        (self.calls, self.told) = (Links::default(), Links::default());
        let granting = |(name, state): (&AppName, &Arc<AppState>)| {
            (!state.spec.grants.is_empty()).then(|| name.clone())
        };
        self.granting = kb.applications.iter().filter_map(granting).collect();
        let mut slots = kb.slots.keys().peekable();
        while let Some(slot) = slots.next() {
            if slots.peek().is_none_or(|next| next.service != slot.service) {
                let bound = Bound::of(kb, &slot.service);
                if bound.is_draining {
                    self.draining.insert(slot.service.clone());
                }
                if bound.families == Some(Families::Only6) {
                    self.only6.insert(slot.service.clone());
                }
                self.put_places(&slot.service, bound.places);
                self.told.put(&slot.service, bound.calls);
            }
        }
        for service in kb.declared.placed() {
            if kb.declared.has_ipv6_alone(&service) {
                self.only6.insert(service.clone());
            }
            self.put_places(&service, Bound::of(kb, &service).places);
        }
        for name in kb.applications.keys() {
            for (caller, called) in links(kb, name) {
                self.calls.put(&caller, called);
            }
        }
    }

    fn put_places(&mut self, service: &ServiceName, places: BTreeMap<Place, Load>) {
        for (place, load) in self.places.remove(service).unwrap_or_default() {
            self.promised.take(&place, load);
            let (cluster, node) = place;
            let Some(nodes) = self.hosted.get_mut(&cluster) else {
                continue;
            };
            if let Some(services) = nodes.get_mut(&node) {
                services.remove(service);
                if services.is_empty() {
                    nodes.remove(&node);
                }
            }
            if nodes.is_empty() {
                self.hosted.remove(&cluster);
            }
        }
        for (place, load) in &places {
            self.promised.add(place, *load);
            let (cluster, node) = place;
            let nodes = self.hosted.entry(cluster.clone()).or_default();
            let services = nodes.entry(node.clone()).or_default();
            services.insert(service.clone());
        }
        if !places.is_empty() {
            self.places.insert(service.clone(), places);
        }
    }

    /// The links of an application are other ones, its addresses and ports too; `gone` may be its services that are no
    /// more.
    fn respecify<'a>(
        &mut self,
        kb: &KnowledgeBase,
        application: &AppName,
        gone: impl Iterator<Item = &'a ServiceName>,
    ) {
        let of = |name: &&ServiceName| name.app() == *application;
        let mut links = links(kb, application);
        let mut services: BTreeSet<ServiceName> = gone.filter(of).cloned().collect();
        let first = application.service(&Name::least());
        let callers = self.calls.from.range(first.clone()..).map(|(name, _)| name);
        services.extend(callers.take_while(of).cloned());
        let placed = self.places.range(first..).map(|(name, _)| name);
        services.extend(placed.take_while(of).cloned());
        if let Some(state) = kb.applications.get(application) {
            let names = state.spec.services.keys();
            services.extend(names.map(|name| application.service(name)));
        }
        for service in &services {
            self.soil_around(kb, service);
            let called = links.remove(service).unwrap_or_default();
            self.calls.put(service, called);
        }
        for service in &services {
            self.replace(kb, service, Touch::Bindings);
            self.soil_around(kb, service);
            self.soil_callers(kb, service);
        }
    }

    /// The bindings of a service are other ones.
    fn replace(&mut self, kb: &KnowledgeBase, service: &ServiceName, touch: Touch) {
        let Bound {
            places,
            calls,
            is_draining,
            families,
        } = Bound::of(kb, service);
        if is_draining {
            self.draining.insert(service.clone());
        } else {
            self.draining.remove(service);
        }
        let is_other = match families {
            Some(Families::Only6) => self.only6.insert(service.clone()),
            _ => self.only6.remove(service),
        };
        if is_other {
            self.soil_callers(kb, service);
        }
        let before = self.places.get(service);
        let moved = before.map_or(!places.is_empty(), |before| {
            !before.keys().eq(places.keys())
        });
        let is_told_others = !self.told.called_by(service).eq(&calls);
        if moved || is_told_others {
            self.soil_around(kb, service);
            self.soil_orders(kb, service);
            self.put_places(service, places);
            self.told.put(service, calls);
            self.soil_around(kb, service);
        } else {
            if before != Some(&places) {
                self.put_places(service, places);
            }
            let concerned = self.concerned(kb, service);
            self.soil(kb, concerned);
        }
        if moved || is_told_others || touch == Touch::Bindings {
            self.soil_orders(kb, service);
        }
    }

    /// The callers of a service are told other addresses of it.
    fn soil_callers(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let callers: Vec<_> = self.told.callers_of(service).cloned().collect();
        for caller in callers {
            self.soil_orders(kb, &caller);
        }
    }

    fn soil_orders(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        for (cluster, _) in self
            .places
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::keys)
        {
            self.dirt.entry(cluster.clone()).or_default().orders = kb.index;
        }
    }

    /// The service, who calls it and whom it calls: peers of each other, with links between them.
    fn soil_around(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let mut places = self.concerned(kb, service);
        let called = self.callable_from(kb, service);
        for service in called.iter().chain([service]) {
            let known = self.places.get(service).into_iter();
            places.extend(known.flat_map(BTreeMap::keys).cloned());
        }
        self.soil(kb, places);
    }

    fn soil(&mut self, kb: &KnowledgeBase, places: BTreeSet<Place>) {
        for (cluster, node) in places {
            let dirt = self.dirt.entry(cluster).or_default();
            dirt.tables = kb.index;
            dirt.nodes.insert(node, kb.index);
        }
    }
}

/// What a service's bindings say.
struct Bound {
    places: BTreeMap<Place, Load>,
    calls: BTreeSet<ServiceName>,
    is_draining: bool,
    /// `None` while no instance is known to be reached.
    families: Option<Families>,
}

/// How the instances of a service are reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Families {
    Only6,
    Both,
}

impl Bound {
    fn of(kb: &KnowledgeBase, service: &ServiceName) -> Self {
        let slots = kb.slots.range(service.slots());
        let bindings = slots.flat_map(|(_, bindings)| bindings.values());
        let mut bound = Self {
            places: BTreeMap::new(),
            calls: BTreeSet::new(),
            is_draining: false,
            families: None,
        };
        let mut last = None;
        for binding in bindings {
            let place = (binding.cluster.clone(), binding.node.clone());
            let load = bound.places.entry(place).or_default();
            if kb.takes_room(binding) {
                *load = load.plus(Load::of(&binding.template.requests));
            }
            bound.is_draining |= matches!(binding.state, BindingState::Draining { .. });
            if let Some(endpoint) = &binding.endpoint {
                let is_only6 = endpoint.addr4.is_none() && bound.families != Some(Families::Both);
                bound.families = Some(if is_only6 {
                    Families::Only6
                } else {
                    Families::Both
                });
            }
            // Instances mostly run the same.
            if last != Some(&binding.template.calls) {
                bound.calls.extend(binding.template.calls.iter().cloned());
                last = Some(&binding.template.calls);
            }
        }
        if kb.declared.has_ipv6_alone(service) {
            bound.families = Some(Families::Only6);
        }
        for place in kb.declared.places(service) {
            bound.places.entry(place).or_default();
        }
        bound
    }
}

/// The links of an application within its namespace, by caller.
fn links(kb: &KnowledgeBase, name: &AppName) -> BTreeMap<ServiceName, BTreeSet<ServiceName>> {
    let mut links: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let state = kb.applications.get(name);
    for link in state.into_iter().flat_map(|state| &state.spec.links) {
        if link.to.namespace == name.namespace {
            let called = links.entry(name.service(&link.from)).or_default();
            called.insert(link.to.clone());
        }
    }
    links
}
