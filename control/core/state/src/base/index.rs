//! Secondary indexes: the call graph, the locations of instances, and dirty marks for tables and assignments.
//!
//! ```text
//!  a command --touch--> PendingChanges --settle--> calls, places (by service and back) --> dirt (by cluster and node)
//! ```
//!
//! The index is derived from the rest of the Knowledge Base and is never in a snapshot. Only the dirty marks (`dirt`)
//! have history: they hold the log index of the last possible change, so that a stream projects only newer changes. An
//! extra mark costs time, but a missing one would leave a node with a stale table, so the simulations compare against a
//! full recomputation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    goal::Implied,
    name::{AppName, Atom, Name, ServiceName},
    placement::Load,
    table::BindingState,
};
use ebpf_common::addr::Policy;

use self::{
    links::Links, measured::ClusterRtts, networks::Networks, promised::ReservedCapacity,
    published::ServiceClusters, trail::Trail,
};
pub use self::{measured::RoundTrips, query::DirtyTables};
use super::{KnowledgeBase, peers};
use crate::{
    applications::AppState,
    bindings::SlotBindings,
    marks::{NodeKey, ObjectKey, Touch},
};

mod links;
mod measured;
mod networks;
mod promised;
mod published;
mod query;
mod settle;
mod trail;

/// The place of the instances whose pods are unschedulable. No node has this name.
pub(crate) const NO_NODE: &str = "(unschedulable)";
/// The most applications whose orders a cluster's marks tell apart.
const MAX_ORDERED: usize = 256;

#[derive(Debug)]
pub struct Index {
    touched: PendingChanges,
    /// The nodes on which each service has bindings, with the capacity reserved there.
    places: BTreeMap<ServiceName, BTreeMap<NodeKey, Load>>,
    promised: ReservedCapacity,
    measured: ClusterRtts,
    /// Services with bindings that end once they are idle.
    draining: BTreeSet<ServiceName>,
    /// Services whose instances are reached by IPv6 alone.
    only6: BTreeSet<ServiceName>,
    /// The inverse of `places`: services by cluster and node.
    hosted: BTreeMap<Name, BTreeMap<Atom, BTreeSet<ServiceName>>>,
    /// The number of bindings per cluster.
    bound: BTreeMap<Name, u32>,
    /// Calls that links and shared networks permit.
    calls: Links,
    networks: Networks,
    /// The callees whose addresses each service's instances get.
    known_callees: Links,
    /// From each service with `backends` to those. It counts as being wherever they are.
    members: Links,
    /// From each service to its `fallback`.
    standbys: Links,
    /// The services that wait for their `dependsOn`.
    awaiting: BTreeSet<ServiceName>,
    /// The applications that grant something.
    granting: BTreeSet<AppName>,
    /// The label keys in each application's node selectors; without empty entries.
    selected: BTreeMap<AppName, BTreeSet<String>>,
    /// Without the namespaces that may not publish.
    published: ServiceClusters,
    /// The clusters of the services that belong to no fleet's member, and so may depend on other clusters.
    unsited: ServiceClusters,
    /// Dirty marks per cluster.
    dirt: BTreeMap<Name, DirtyMarks>,
    /// The last entry that marked all clusters dirty.
    everything: u64,
    all_tables: u64,
    /// Whether all nodes are peers.
    is_full_mesh: bool,
    /// The last entry that changed placement inputs other than goals.
    facts: u64,
    /// Recently changed API objects, for watches.
    trail: Trail<ObjectKey>,
    /// Recently marked clusters, for their streams.
    dirty_clusters: Trail<Name>,
    /// The last entry that changed each application's goals, bindings or migrations.
    applications: BTreeMap<AppName, u64>,
    /// The last entry that changed the set of usable clusters and nodes.
    standing: u64,
    /// The last entry that changed each service's own entry in its callers' tables, and nothing else there.
    entries: BTreeMap<ServiceName, u64>,
}

#[derive(Debug, Default)]
struct DirtyMarks {
    /// The latest of these, or of a change of the cluster itself.
    any: u64,
    orders: u64,
    /// A change of the orders that may be of any application.
    all_orders: u64,
    /// The later changes of single applications' orders.
    ordered: BTreeMap<AppName, u64>,
    records: u64,
    tables: u64,
    nodes: BTreeMap<Atom, NodeMarks>,
}

#[derive(Debug, Default)]
struct NodeMarks {
    table: u64,
    /// A change that is not among the index's `entries`.
    structure: u64,
}

/// Changes that the index has not absorbed yet.
#[derive(Debug, Default)]
struct PendingChanges {
    everything: bool,
    nodes: BTreeSet<NodeKey>,
    /// Clusters with a new landmark.
    landmarks: BTreeSet<Name>,
    /// Clusters with new round-trip times.
    measured: BTreeSet<Name>,
    services: BTreeMap<ServiceName, Touch>,
    applications: BTreeSet<AppName>,
    clusters: BTreeSet<Name>,
    standing: BTreeSet<Name>,
    records: BTreeSet<AppName>,
}

impl PendingChanges {
    fn add_service(&mut self, service: ServiceName, touch: Touch) {
        let known = self.services.entry(service).or_insert(touch);
        *known = touch.max(*known);
    }
}

impl Default for Index {
    fn default() -> Self {
        let touched = PendingChanges {
            everything: true,
            ..PendingChanges::default()
        };
        Self {
            touched,
            places: BTreeMap::new(),
            promised: ReservedCapacity::default(),
            measured: ClusterRtts::default(),
            draining: BTreeSet::new(),
            only6: BTreeSet::new(),
            hosted: BTreeMap::new(),
            bound: BTreeMap::new(),
            calls: Links::default(),
            networks: Networks::default(),
            known_callees: Links::default(),
            members: Links::default(),
            standbys: Links::default(),
            awaiting: BTreeSet::new(),
            granting: BTreeSet::new(),
            selected: BTreeMap::new(),
            published: ServiceClusters::default(),
            unsited: ServiceClusters::default(),
            dirt: BTreeMap::new(),
            everything: 0,
            all_tables: 0,
            is_full_mesh: true,
            facts: 0,
            trail: Trail::EMPTY,
            dirty_clusters: Trail::EMPTY,
            applications: BTreeMap::new(),
            standing: 0,
            entries: BTreeMap::new(),
        }
    }
}

/// A clone of the Knowledge Base rebuilds its index on demand.
impl Clone for Index {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// Derived state does not affect equality.
impl PartialEq for Index {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Index {}

impl Index {
    /// Builds the index from scratch.
    pub(crate) fn of(kb: &KnowledgeBase) -> Self {
        let mut index = Self::default();
        index.rebuild(kb);
        index.touched = PendingChanges::default();
        index
    }

    pub(crate) fn bind(&mut self, cluster: &Name) {
        let bound = self.bound.entry(cluster.clone()).or_default();
        *bound = bound.saturating_add(1);
    }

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
            && touched.standing.is_empty()
            && touched.records.is_empty()
    }

    /// Brings everything up to date with `kb`.
    pub(crate) fn settle(&mut self, kb: &KnowledgeBase) {
        let touched = std::mem::take(&mut self.touched);
        if !touched.standing.is_empty() {
            self.standing = kb.meta.index();
        }
        let grants = |name: &AppName| {
            let state = kb.applications.get(name);
            state.is_some_and(|state| !state.spec.grants.is_empty())
        };
        let regranted = |name: &AppName| self.granting.contains(name) || grants(name);
        if touched.everything || touched.applications.iter().any(regranted) {
            self.rebuild(kb);
            self.everything = kb.meta.index();
            return;
        }
        for cluster in touched.clusters {
            let dirt = self.dirt_of(&cluster, kb.meta.index());
            (dirt.orders, dirt.all_orders) = (kb.meta.index(), kb.meta.index());
        }
        let mut applications = touched.applications.clone();
        for application in &touched.applications {
            applications.extend(self.networks.put(kb, application));
        }
        for application in &applications {
            self.respecify(kb, application, touched.services.keys());
            self.select(kb, application);
        }
        for (service, touch) in &touched.services {
            self.replace(kb, service, *touch);
            for group in self
                .members
                .callers_of(service)
                .cloned()
                .collect::<Vec<_>>()
            {
                self.replace(kb, &group, Touch::Backends);
            }
        }
        for cluster in &touched.standing {
            let hosted = self.within(cluster).into_iter().map(ServiceName::app);
            for name in BTreeSet::from_iter(hosted) {
                self.mark(ObjectKey::Application(name), kb.meta.index());
            }
        }
        for name in &touched.records {
            let places = self.places.range(name.service(&Name::least())..);
            let places = places.take_while(|it| it.0.is_of(name));
            let hosts = places.flat_map(|it| it.1.keys().map(|it| &it.0));
            for cluster in BTreeSet::from_iter(hosts.chain(kb.declared.exporters(name)).cloned()) {
                self.dirt_of(&cluster, kb.meta.index()).records = kb.meta.index();
            }
        }
        let is_gone = |(cluster, node): &NodeKey| {
            let cluster = kb.clusters.get(cluster);
            !cluster.is_some_and(|it| it.nodes.contains_key(node))
        };
        if touched.nodes.iter().any(is_gone) {
            self.measured = ClusterRtts::of(kb);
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

    /// Asserts that it equals a rebuilt index.
    #[cfg(any(test, feature = "testing"))]
    pub fn check(&self, kb: &KnowledgeBase) {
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
        assert_eq!(self.networks, new.networks);
        assert_eq!(self.known_callees, new.known_callees);
        assert_eq!(self.members, new.members);
        assert_eq!(self.standbys, new.standbys);
        assert_eq!(self.awaiting, new.awaiting);
        assert_eq!(self.granting, new.granting);
        assert_eq!(self.selected, new.selected);
        assert_eq!(self.published, new.published);
        assert_eq!(self.unsited, new.unsited);
        assert_eq!(self.is_full_mesh, new.is_full_mesh);
    }

    /// Marks the tables dirty that show `nodes` or the changed `landmarks`.
    fn meet(&mut self, kb: &KnowledgeBase, nodes: BTreeSet<NodeKey>, landmarks: &BTreeSet<Name>) {
        let is_full_mesh = peers::is_full_mesh(kb);
        if std::mem::replace(&mut self.is_full_mesh, is_full_mesh) != is_full_mesh {
            self.all_tables = kb.meta.index();
            return;
        }
        let mut concerned = BTreeSet::new();
        for place in nodes {
            concerned.extend(peers::of(kb, self, &place));
            concerned.insert(place);
        }
        for cluster in landmarks {
            concerned.extend(peers::nodes_of(kb, cluster));
            concerned.extend(peers::measured_landmarks(kb, cluster));
        }
        self.mark_dirty(kb, concerned);
    }

    fn rebuild(&mut self, kb: &KnowledgeBase) {
        self.is_full_mesh = peers::is_full_mesh(kb);
        self.dirt.clear();
        self.applications.clear();
        self.entries.clear();
        self.places.clear();
        self.promised = ReservedCapacity::default();
        self.measured = ClusterRtts::of(kb);
        self.draining.clear();
        self.only6.clear();
        self.hosted.clear();
        self.selected.clear();
        self.bound.clear();
        for binding in kb.bindings.values().flat_map(SlotBindings::values) {
            self.bind(&binding.cluster);
        }
        (self.calls, self.known_callees) = (Links::default(), Links::default());
        let granting = |(name, state): (&AppName, &Arc<AppState>)| {
            (!state.spec.grants.is_empty()).then(|| name.clone())
        };
        self.granting = kb.applications.iter().filter_map(granting).collect();
        let mut slots = kb.bindings.keys().peekable();
        while let Some(slot) = slots.next() {
            if slots.peek().is_none_or(|next| next.service != slot.service) {
                let bound = BindingSummary::of(kb, &slot.service);
                if bound.is_draining {
                    self.draining.insert(slot.service.clone());
                }
                if bound.families == Some(Families::Only6) {
                    self.only6.insert(slot.service.clone());
                }
                self.put_places(&slot.service, bound.places);
                self.known_callees.put(&slot.service, bound.calls);
            }
        }
        for service in kb.declared.placed() {
            if kb.declared.has_ipv6_alone(&service) {
                self.only6.insert(service.clone());
            }
            self.put_places(&service, BindingSummary::of(kb, &service).places);
        }
        self.networks = Networks::default();
        for name in kb.applications.keys() {
            self.networks.put(kb, name);
        }
        for name in kb.applications.keys() {
            self.select(kb, name);
            for (caller, called) in links(kb, &self.networks, name) {
                self.calls.put(&caller, called);
            }
        }
        self.rebuild_groups(kb);
        self.rebuild_published(kb);
        self.unsited = ServiceClusters::default();
        for service in Vec::from_iter(self.places.keys().cloned()) {
            self.put_unsited(kb, &service);
        }
        let awaiting = kb
            .applications
            .services()
            .iter()
            .filter(|(_, it)| it.awaits_dependencies);
        self.awaiting = awaiting.map(|(name, _)| name.clone()).collect();
    }

    fn rebuild_groups(&mut self, kb: &KnowledgeBase) {
        (self.members, self.standbys) = Default::default();
        for (app, state) in kb.applications.iter() {
            let services = state.spec.services.iter();
            for (name, goal) in services.clone() {
                if let Some(standby) = goal.fallback.clone() {
                    self.standbys.put(&app.service(name), [standby].into());
                }
            }
            for (name, _) in services.filter(|(_, it)| !it.backends.is_empty()) {
                let group = app.service(name);
                self.members
                    .put(&group, kb.applications.members(&group).collect());
                let bound = BindingSummary::of(kb, &group);
                if bound.families == Some(Families::Only6) {
                    self.only6.insert(group.clone());
                }
                self.put_places(&group, bound.places);
            }
        }
    }

    fn select(&mut self, kb: &KnowledgeBase, application: &AppName) {
        let services = kb.applications.get(application).into_iter();
        let services = services.flat_map(|it| it.spec.services.values());
        let keys = services.flat_map(|it| it.runtime.node_selector.keys());
        let keys: BTreeSet<String> = keys.cloned().collect();
        match keys.is_empty() {
            true => self.selected.remove(application),
            false => self.selected.insert(application.clone(), keys),
        };
    }

    fn put_unsited(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let places = self
            .places
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let is_unsited = kb.applications.site_of(service).is_none();
        let clusters = places.take_while(|_| is_unsited).map(|it| it.0.clone());
        self.unsited.put(service, clusters.collect());
    }

    fn put_places(&mut self, service: &ServiceName, places: BTreeMap<NodeKey, Load>) {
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

    /// Reindexes an application whose links, addresses or ports changed. `gone` holds services that it may have lost.
    fn respecify<'a>(
        &mut self,
        kb: &KnowledgeBase,
        application: &AppName,
        gone: impl Iterator<Item = &'a ServiceName>,
    ) {
        let of = |name: &&ServiceName| name.app() == *application;
        let mut links = links(kb, &self.networks, application);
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
            self.mark_dirty_around(kb, service);
            self.entries.remove(service);
            let called = links.remove(service).unwrap_or_default();
            self.calls.put(service, called);
            self.members
                .put(service, kb.applications.members(service).collect());
            let standby = kb
                .applications
                .goal(service)
                .and_then(|it| it.fallback.clone());
            self.standbys.put(service, standby.into_iter().collect());
        }
        for service in &services {
            self.replace(kb, service, Touch::Bindings);
            self.mark_dirty_around(kb, service);
            self.mark_dirty_callers(kb, service);
        }
    }

    /// Reindexes a service whose bindings changed.
    fn replace(&mut self, kb: &KnowledgeBase, service: &ServiceName, touch: Touch) {
        let BindingSummary {
            places,
            calls,
            is_draining,
            families,
        } = BindingSummary::of(kb, service);
        match kb
            .applications
            .service(service)
            .is_some_and(|it| it.awaits_dependencies)
        {
            true => self.awaiting.insert(service.clone()),
            false => self.awaiting.remove(service),
        };
        if is_draining {
            self.draining.insert(service.clone());
        } else {
            self.draining.remove(service);
        }
        let is_other = match families {
            Some(Families::Only6) => self.only6.insert(service.clone()),
            _ => self.only6.remove(service),
        };
        // The callers' name `instance.SERVICE` follows readiness.
        let policies = kb.applications.goal(service).map(|it| &it.policies);
        if is_other || policies.is_some_and(|it| it.iter().any(|it| it.0 == Policy::Instance)) {
            self.mark_dirty_callers(kb, service);
        }
        let before = self.places.get(service);
        let moved = before.map_or(!places.is_empty(), |before| {
            !before.keys().eq(places.keys())
        });
        let has_other_callees = !self.known_callees.called_by(service).eq(&calls);
        if moved || has_other_callees {
            self.mark_dirty_around(kb, service);
            self.mark_dirty_orders(kb, service);
            self.put_places(service, places);
            self.known_callees.put(service, calls);
            self.mark_dirty_around(kb, service);
        } else {
            if before != Some(&places) {
                self.put_places(service, places);
            }
            let mut concerned = self.concerned(kb, service);
            if touch == Touch::Bindings {
                // Their nodes admit the ports of every version that runs.
                let called = self.standby(service).chain([service]);
                concerned.extend(called.flat_map(|it| self.nodes_with(it)).cloned());
            }
            if touch == Touch::Backends && is_self_contained(kb, service) {
                self.entries.insert(service.clone(), kb.meta.index());
                for place in concerned {
                    self.mark_table(kb, place);
                }
            } else {
                self.mark_dirty(kb, concerned);
            }
        }
        self.put_unsited(kb, service);
        if moved || has_other_callees || touch == Touch::Bindings {
            self.mark_dirty_orders(kb, service);
        }
        self.republish(kb, service);
    }

    /// Marks the callers of a service dirty after its addresses changed.
    fn mark_dirty_callers(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let mut callers = self.networks.neighbours(kb, service);
        callers.extend(self.known_callees.callers_of(service).cloned());
        for caller in callers {
            self.mark_dirty_orders(kb, &caller);
        }
    }

    fn mark_dirty_orders(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let places = self
            .places
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let mut clusters = Vec::from_iter(places.map(|it| it.0.clone()));
        clusters.dedup();
        for cluster in clusters {
            let dirt = self.dirt_of(&cluster, kb.meta.index());
            dirt.orders = kb.meta.index();
            dirt.ordered.insert(service.app(), dirt.orders);
            if dirt.ordered.len() > MAX_ORDERED {
                dirt.ordered.clear();
                dirt.all_orders = dirt.orders;
            }
        }
    }

    /// Marks the nodes of the service, its callers and its callees dirty: they are peers.
    fn mark_dirty_around(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let mut places = self.concerned(kb, service);
        let own = self
            .places
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let clusters = BTreeSet::from_iter(own.map(|(cluster, _)| cluster));
        let called = self.callable_from(kb, service, |it| clusters.contains(it));
        let called = called.iter().chain([service]);
        for service in called.flat_map(|it| self.standby(it).chain([it])) {
            let known = self.places.get(service).into_iter();
            places.extend(known.flat_map(BTreeMap::keys).cloned());
        }
        self.mark_dirty(kb, places);
    }

    fn mark_dirty(&mut self, kb: &KnowledgeBase, places: BTreeSet<NodeKey>) {
        for place in places {
            self.mark_table(kb, place).structure = kb.meta.index();
        }
    }

    fn mark_table(&mut self, kb: &KnowledgeBase, (cluster, node): NodeKey) -> &mut NodeMarks {
        let dirt = self.dirt_of(&cluster, kb.meta.index());
        let marks = dirt.nodes.entry(node).or_default();
        (dirt.tables, marks.table) = (kb.meta.index(), kb.meta.index());
        marks
    }
}

/// True if a service's backends show only in its own entry of a table, and alike on all nodes of a cluster.
fn is_self_contained(kb: &KnowledgeBase, service: &ServiceName) -> bool {
    !kb.declared.exports.contains_key(service)
        && !kb.declared.ingress.contains_key(service)
        && kb.applications.goal(service).is_some_and(|it| {
            it.backends.is_empty()
                && it.published.is_empty()
                && it.policies.iter().all(|it| it.0 != Policy::Instance)
        })
}

/// A summary of one service's bindings.
struct BindingSummary {
    places: BTreeMap<NodeKey, Load>,
    calls: BTreeSet<ServiceName>,
    is_draining: bool,
    /// `None` while no instance is known to be reached.
    families: Option<Families>,
}

/// The address families by which a service's instances are reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Families {
    Only6,
    Both,
}

impl BindingSummary {
    fn of(kb: &KnowledgeBase, service: &ServiceName) -> Self {
        let mut bound = Self::of_own(kb, service);
        for member in kb
            .applications
            .members(service)
            .map(|it| Self::of_own(kb, &it))
        {
            for place in member.places.into_keys() {
                bound.places.entry(place).or_default();
            }
            if bound.families != Some(Families::Both) {
                bound.families = member.families.or(bound.families);
            }
        }
        bound
    }

    fn of_own(kb: &KnowledgeBase, service: &ServiceName) -> Self {
        let bindings = kb.bindings.of_service(service);
        let mut bound = Self {
            places: BTreeMap::new(),
            calls: BTreeSet::new(),
            is_draining: false,
            families: None,
        };
        if bindings.clone().any(|it| it.template.calls_all) {
            bound.calls.extend(kb.applications.called_siblings(service));
        }
        let mut last = None;
        for binding in bindings {
            let node = binding
                .node_wait
                .map_or_else(|| binding.node.clone(), |_| NO_NODE.into());
            let place = (binding.cluster.clone(), node);
            let load = bound.places.entry(place).or_default();
            if binding.takes_room(&kb.meta) {
                *load = load.plus(Load::of(&binding.template.requests));
            }
            // Their nodes keep the service's peers and links.
            for pod in &binding.terminating {
                let place = (binding.cluster.clone(), pod.node.as_str().into());
                bound.places.entry(place).or_default();
            }
            bound.is_draining |= matches!(binding.state, BindingState::Draining { .. });
            if let Some(endpoint) = &binding.endpoint
                && binding.state != BindingState::Stopping
            {
                let is_only6 = endpoint.addr4.is_none() && bound.families != Some(Families::Both);
                bound.families = Some(if is_only6 {
                    Families::Only6
                } else {
                    Families::Both
                });
            }
            // Most instances share a template.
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

/// The links of an application within its namespace, by caller, with those that its networks imply.
fn links(
    kb: &KnowledgeBase,
    networks: &Networks,
    name: &AppName,
) -> BTreeMap<ServiceName, BTreeSet<ServiceName>> {
    let mut links: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let state = kb.applications.get(name);
    for link in state.into_iter().flat_map(|state| &state.spec.links) {
        if link.to.namespace == name.namespace && link.implied != Some(Implied::Backend) {
            let called = links.entry(name.service(&link.from)).or_default();
            called.insert(link.to.clone());
        }
    }
    for service in state.into_iter().flat_map(|it| it.spec.services.keys()) {
        let service = name.service(service);
        for neighbour in networks.neighbours(kb, &service) {
            links.entry(service.clone()).or_default().insert(neighbour);
        }
    }
    links
}
