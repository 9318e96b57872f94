//! Queries on the index.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    feature::Feature,
    goal::{Grant, Grantee},
    host::NodePath,
    name::{AppName, Atom, Name, ServiceName, Slot},
    placement::Load,
};

use super::{Index, measured::RoundTrips};
use crate::{
    base::{KnowledgeBase, peers},
    bindings::Binding,
    clusters::NodeRef,
    marks::NodeKey,
};

/// The nodes whose tables may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirtyTables {
    All,
    Nodes(Vec<Atom>),
}

/// Whether a link of a template allows a call. One into another namespace never does: that takes a grant.
fn links_earlier(kb: &KnowledgeBase, from: &ServiceName, to: &ServiceName) -> bool {
    kb.meta.supports(Feature::KeptLinks) && from.namespace == to.namespace
}

fn is_node((_, node): &&NodeKey) -> bool {
    !node.is_empty() && node.as_str() != super::NO_NODE
}

impl Index {
    /// The services that `from` may call: those it links to (in another namespace only with a grant), and those
    /// that are granted to its namespace in the clusters for which `is_in` holds.
    pub(crate) fn callable_from(
        &self,
        kb: &KnowledgeBase,
        from: &ServiceName,
        is_in: impl Fn(&Name) -> bool,
    ) -> BTreeSet<ServiceName> {
        let mut services = self.granted(kb, &Grantee::Namespace(from.namespace.clone()), is_in);
        services.extend(self.linked_from(kb, from).cloned());
        services
    }

    /// The services that `from` may call by a link: of the goal, and of the templates that its instances still run. One may
    /// come twice.
    pub(crate) fn linked_from(
        &self,
        kb: &KnowledgeBase,
        from: &ServiceName,
    ) -> impl Iterator<Item = &ServiceName> {
        let earlier = self.known_callees.called_by(from);
        let earlier = earlier.filter(|to| links_earlier(kb, from, to));
        self.calls.called_by(from).chain(earlier)
    }

    /// The services that may call `to` by a link, as [`Index::linked_from`].
    fn linked_to(
        &self,
        kb: &KnowledgeBase,
        to: &ServiceName,
    ) -> impl Iterator<Item = &ServiceName> {
        let earlier = self.known_callees.callers_of(to);
        let earlier = earlier.filter(|from| links_earlier(kb, from, to));
        self.calls.callers_of(to).chain(earlier)
    }

    /// The services of its namespace whose goals link to `to`.
    pub(crate) fn callers_of(&self, to: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.calls.callers_of(to)
    }

    /// The services of other applications that share a network with `service`.
    pub(crate) fn neighbours(
        &self,
        kb: &KnowledgeBase,
        service: &ServiceName,
    ) -> BTreeSet<ServiceName> {
        self.networks.neighbours(kb, service)
    }

    pub(crate) fn node_by_number(&self, number: u32) -> Option<&NodeKey> {
        self.measured.owners.get(&number)
    }

    /// The services that are granted to `to` in the clusters for which `is_in` holds. A member's grant to a namespace holds in
    /// its own site alone.
    pub(crate) fn granted(
        &self,
        kb: &KnowledgeBase,
        to: &Grantee,
        is_in: impl Fn(&Name) -> bool,
    ) -> BTreeSet<ServiceName> {
        let mut services = BTreeSet::new();
        for name in &self.granting {
            let Some(state) = kb.applications.get(name) else {
                continue;
            };
            let site = state.spec.member.as_ref().map(|it| &it.cluster);
            if matches!(to, Grantee::Namespace(_)) && !site.is_none_or(&is_in) {
                continue;
            }
            for grant in state.spec.grants.iter().filter(|grant| grant.to == *to) {
                let of = |service: &Name| name.service(service);
                if grant.services.is_empty() {
                    services.extend(state.spec.services.keys().map(of));
                } else {
                    services.extend(grant.services.iter().map(of));
                }
            }
        }
        services
    }

    /// The nodes whose tables hold `service`.
    pub(crate) fn concerned(&self, kb: &KnowledgeBase, service: &ServiceName) -> BTreeSet<NodeKey> {
        let mut nodes = BTreeSet::new();
        for called in self.groups_of(service).chain([service]) {
            for called in self.fronts_of(called).chain([called]) {
                nodes.extend(self.calling(kb, called));
            }
        }
        nodes
    }

    /// The service's `fallback`, if it has one.
    pub(crate) fn standby(&self, service: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.standbys.called_by(service)
    }

    /// The services that fall back on `standby`.
    pub(crate) fn fronts_of(&self, standby: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.standbys.callers_of(standby)
    }

    pub(crate) fn members(&self, group: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.members.called_by(group)
    }

    pub fn groups_of(&self, member: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.members.callers_of(member)
    }

    pub(crate) fn awaiting(&self) -> impl Iterator<Item = &ServiceName> {
        self.awaiting.iter()
    }

    /// The nodes from which `service` may be called.
    fn calling(&self, kb: &KnowledgeBase, service: &ServiceName) -> BTreeSet<NodeKey> {
        let nodes = self.caller_places(kb, service).filter(is_node).cloned();
        let clusters = self
            .publishing(service)
            .chain(self.granted_hosts(kb, service));
        nodes
            .chain(clusters.flat_map(|cluster| peers::nodes_of(kb, cluster)))
            .collect()
    }

    /// The clusters with a linked or granted caller of `service`, even if that has no node yet.
    pub(crate) fn calling_clusters<'a>(
        &'a self,
        kb: &'a KnowledgeBase,
        service: &'a ServiceName,
    ) -> BTreeSet<&'a Name> {
        let clusters = self.caller_places(kb, service).map(|(cluster, _)| cluster);
        clusters.chain(self.granted_hosts(kb, service)).collect()
    }

    /// The places of the services that may call `service` by a link, or by a grant to their namespace. One may come twice.
    fn caller_places<'a>(
        &'a self,
        kb: &'a KnowledgeBase,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a NodeKey> {
        let places =
            move |it: &ServiceName| self.places.get(it).into_iter().flat_map(BTreeMap::keys);
        let namespaces = self.grantees(kb, service).filter_map(|it| match it {
            Grantee::Namespace(namespace) => Some(namespace),
            Grantee::HostsOf(_) => None,
        });
        let granted = namespaces.flat_map(move |namespace| {
            let site = kb.applications.site_of(service);
            let anywhere = site.is_none().then(|| self.placed_in(namespace));
            let local = site.into_iter().flat_map(move |it| self.within(it));
            let local = local.filter(move |it| it.namespace == *namespace);
            let callers = anywhere.into_iter().flatten().chain(local);
            callers
                .flat_map(places)
                .filter(move |it| site.is_none_or(|site| it.0 == *site))
        });
        self.linked_to(kb, service).flat_map(places).chain(granted)
    }

    fn granted_hosts<'a>(
        &self,
        kb: &'a KnowledgeBase,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Name> + use<'a> {
        self.grantees(kb, service).filter_map(|it| match it {
            Grantee::HostsOf(cluster) => Some(cluster),
            Grantee::Namespace(_) => None,
        })
    }

    fn grantees<'a>(
        &self,
        kb: &'a KnowledgeBase,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Grantee> + use<'a> {
        let application = (!self.granting.is_empty()).then(|| kb.applications.get(&service.app()));
        application
            .flatten()
            .into_iter()
            .flat_map(move |application| {
                let is_there = application.spec.services.contains_key(&service.service);
                let of_it = move |grant: &&Grant| match &grant.services {
                    all if all.is_empty() => is_there,
                    some => some.contains(&service.service),
                };
                let grants = application.spec.grants.iter();
                grants.filter(of_it).map(|it| &it.to)
            })
    }

    /// The services of a namespace that have bindings or pods.
    fn placed_in<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = &'a ServiceName> {
        let first = ServiceName {
            namespace: namespace.clone(),
            application: Name::least(),
            service: Name::least(),
        };
        let services = self.places.range(first..).map(|(name, _)| name);
        services.take_while(|name| name.namespace == *namespace)
    }

    /// The nodes on which a service has instances.
    pub fn nodes_with(&self, service: &ServiceName) -> impl Iterator<Item = &NodeKey> {
        let places = self.places.get(service).into_iter();
        let places = places.flat_map(BTreeMap::keys);
        places.filter(is_node)
    }

    /// The services with bindings on a node.
    pub fn on(&self, cluster: &Name, node: &str) -> impl Iterator<Item = &ServiceName> {
        let services = self.hosted.get(cluster).and_then(|nodes| nodes.get(node));
        services.into_iter().flatten()
    }

    /// The label keys that any node selector names.
    pub(crate) fn selected_labels(&self) -> BTreeSet<&str> {
        self.selected
            .values()
            .flatten()
            .map(String::as_str)
            .collect()
    }

    /// Reserved capacity per node. The empty name holds bindings that have no node yet.
    pub fn promised(&self, cluster: &Name) -> impl Iterator<Item = (&str, Load)> {
        self.promised.within(cluster)
    }

    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.measured.clusters
    }

    /// The smallest measured round-trip time between two clusters, microseconds.
    pub(crate) fn rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        self.round_trips().between(a, b)
    }

    /// The services that have bindings and belong to no fleet's member, by cluster.
    pub fn unsited(&self) -> &BTreeMap<Name, BTreeSet<ServiceName>> {
        &self.unsited.services
    }

    /// The services with bindings that end once they are idle.
    pub fn draining(&self) -> impl Iterator<Item = &ServiceName> {
        self.draining.iter()
    }

    /// True for a service whose known instances all lack IPv4.
    pub fn is_reached_by_ipv6_alone(&self, service: &ServiceName) -> bool {
        self.only6.contains(service)
    }

    /// The services with bindings in a cluster.
    pub fn within(&self, cluster: &Name) -> BTreeSet<&ServiceName> {
        let nodes = self
            .hosted
            .get(cluster)
            .into_iter()
            .flat_map(BTreeMap::values);
        nodes.flatten().collect()
    }
}

impl KnowledgeBase {
    /// The last entry that may have changed placement inputs other than goals: membership, capacity and load.
    #[must_use]
    pub fn facts_index(&self) -> u64 {
        self.lookup.facts
    }

    /// The bindings on a node, each with its slot and epoch.
    #[must_use]
    pub fn bindings_on(&self, path: &NodePath) -> Vec<(&Slot, u64, &Binding)> {
        let index = self.index();
        let services = index.on(&path.cluster, &path.node);
        let slots = services.flat_map(|service| self.bindings.range(service.slots()));
        slots
            .flat_map(|(slot, all)| all.iter().map(move |(epoch, it)| (slot, *epoch, &**it)))
            .filter(|(_, _, it)| it.cluster == path.cluster && it.node == path.node)
            .collect()
    }

    pub(crate) fn bindings_in(
        &self,
        cluster: &Name,
        pick: impl Fn(&Slot, u64, &Binding) -> bool,
    ) -> Vec<(Slot, u64)> {
        let index = self.index();
        let services = index.within(cluster);
        let slots = services
            .iter()
            .flat_map(|service| self.bindings.range(service.slots()));
        slots
            .flat_map(|(slot, bindings)| bindings.iter().map(move |(epoch, it)| (slot, *epoch, it)))
            .filter(|(slot, epoch, it)| it.cluster == *cluster && pick(slot, *epoch, it))
            .map(|(slot, epoch, _)| (slot.clone(), epoch))
            .collect()
    }

    /// Returns whether the records of the applications in `cluster` may have changed after entry `seen`.
    #[must_use]
    pub fn records_changed(&self, cluster: &Name, seen: u64) -> bool {
        let dirt = self.lookup.dirt.get(cluster);
        dirt.is_some_and(|it| it.records > seen) || self.orders_changed(cluster, seen)
    }

    /// Whether the assignments of `cluster` may have changed after entry `seen`.
    #[must_use]
    pub fn orders_changed(&self, cluster: &Name, seen: u64) -> bool {
        let dirt = self.lookup.dirt.get(cluster);
        !self.is_settled()
            || self.lookup.everything > seen
            || dirt.is_some_and(|dirt| dirt.orders > seen)
    }

    /// The applications whose assignments in `cluster` may have changed after entry `seen`; `None` stands for all.
    #[must_use]
    pub fn reordered(&self, cluster: &Name, seen: u64) -> Option<BTreeSet<String>> {
        let dirt = self.lookup.dirt.get(cluster);
        let all = self
            .lookup
            .everything
            .max(dirt.map_or(0, |it| it.all_orders));
        let newer = dirt.into_iter().flat_map(|it| &it.ordered);
        let newer = newer.filter(|it| *it.1 > seen).map(|it| it.0.to_string());
        (self.is_settled() && all <= seen).then(|| newer.collect())
    }

    /// The nodes of `cluster` whose tables may have changed after entry `seen`.
    #[must_use]
    pub fn tables_changed(&self, cluster: &Name, seen: u64) -> DirtyTables {
        let all = self.lookup.everything.max(self.lookup.all_tables);
        if !self.is_settled() || all > seen {
            return DirtyTables::All;
        }
        let dirt = self
            .lookup
            .dirt
            .get(cluster)
            .filter(|dirt| dirt.tables > seen);
        let nodes = dirt.into_iter().flat_map(|dirt| &dirt.nodes);
        let newer = nodes.filter(|(_, it)| it.table > seen);
        DirtyTables::Nodes(newer.map(|(node, _)| node.clone()).collect())
    }

    /// True if a node's table can have changed after entry `seen` only in the [entries](Self::entry_changed) of services.
    #[must_use]
    pub fn keeps_structure(&self, cluster: &Name, node: &Atom, seen: u64) -> bool {
        let marks = (self.lookup.dirt.get(cluster)).and_then(|it| it.nodes.get(node));
        let all = self.lookup.everything.max(self.lookup.all_tables);
        self.is_settled() && all <= seen && marks.is_none_or(|it| it.structure <= seen)
    }

    /// True if a service's [entry](crate::table::entry) may have changed after `seen`, in the tables that keep their structure.
    #[must_use]
    pub fn entry_changed(&self, service: &ServiceName, seen: u64) -> bool {
        self.lookup.entries.get(service) > Some(&seen)
    }

    /// The last entry that may have changed an application's goals, bindings or usable clusters.
    #[must_use]
    pub fn touched_index(&self, app: &AppName) -> u64 {
        let touched = self.lookup.applications.get(app);
        let touched = touched.copied().unwrap_or_default();
        let is_member = (self.applications.get(app)).is_some_and(|it| it.spec.member.is_some());
        let mesh = match is_member {
            true => self.rebuilt_index(),
            false => self.standing_index(),
        };
        touched.max(mesh)
    }

    /// The last entry that may have changed anything.
    #[must_use]
    pub fn rebuilt_index(&self) -> u64 {
        self.lookup.everything
    }

    /// The last entry that may have changed which clusters, nodes and paths are usable.
    #[must_use]
    pub fn standing_index(&self) -> u64 {
        self.lookup.standing.max(self.lookup.everything)
    }

    #[must_use]
    pub fn bound_to(&self, cluster: &Name) -> u32 {
        self.index().bound.get(cluster).copied().unwrap_or(0)
    }

    /// The services of its namespace whose goals link to `service`.
    #[must_use]
    pub fn callers_of(&self, service: &ServiceName) -> Vec<ServiceName> {
        self.index().callers_of(service).cloned().collect()
    }

    /// The capacity that is reserved for a cluster's instances.
    #[must_use]
    pub fn requested_in(&self, cluster: &Name) -> Load {
        let index = self.index();
        let loads = index.promised(cluster).map(|(_, load)| load);
        loads.fold(Load::default(), Load::plus)
    }

    /// The smallest measured round-trip time between two clusters, microseconds.
    #[must_use]
    pub fn rtt_between(&self, a: &Name, b: &Name) -> Option<u32> {
        self.index().rtt_us(a, b)
    }

    /// The services with bindings in a cluster.
    #[must_use]
    pub fn services_in(&self, cluster: &Name) -> BTreeSet<ServiceName> {
        self.index().within(cluster).into_iter().cloned().collect()
    }

    /// The index, rebuilt if changes are pending.
    pub fn index(&self) -> Cow<'_, Index> {
        if self.is_settled() {
            Cow::Borrowed(&self.lookup)
        } else {
            Cow::Owned(Index::of(self))
        }
    }

    #[must_use]
    pub fn node_by_number(&self, number: u32) -> Option<NodeRef<'_>> {
        let index = self.index();
        let (cluster, name) = index.node_by_number(number)?;
        self.clusters.node(cluster, name)
    }
}
