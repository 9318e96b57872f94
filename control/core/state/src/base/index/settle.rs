//! Absorbs the parts' [marks](crate::marks).

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};

use crate::{
    applications::Applications,
    base::KnowledgeBase,
    bindings::{Binding, Bindings},
    marks::{Change, Marks, ObjectKey, Spreading, Touch},
    template::Template,
};

impl KnowledgeBase {
    /// True if the index has absorbed every change that concerns its answers.
    pub(super) fn is_settled(&self) -> bool {
        let marks = [
            self.meta.marks(),
            self.bindings.marks(),
            self.applications.marks(),
            self.clusters.marks(),
            self.volumes.marks(),
            self.access.marks(),
            self.declared.marks(),
            self.recovery.marks(),
            self.fleets.marks(),
        ];
        self.lookup.is_settled() && !marks.iter().any(|it| it.outdates_index())
    }

    /// Brings the index up to date with the parts' marks.
    pub fn settle(&mut self) {
        self.clusters.retag();
        self.bindings.retag();
        let mut changes = Vec::new();
        self.meta.drain_marks(&mut changes);
        self.bindings.drain_marks(&mut changes);
        self.applications.drain_marks(&mut changes);
        self.clusters.drain_marks(&mut changes);
        self.volumes.drain_marks(&mut changes);
        self.access.drain_marks(&mut changes);
        self.declared.drain_marks(&mut changes);
        self.recovery.drain_marks(&mut changes);
        self.fleets.drain_marks(&mut changes);
        let spreading = self.absorb(changes);
        if !spreading.is_empty() {
            let (mut marks, mut changes) = (Marks::default(), Vec::new());
            for change in spreading {
                self.spread(change, &mut marks);
            }
            marks.drain(&mut changes);
            self.absorb(changes);
        }
    }

    /// Records that a command may change placement inputs other than goals.
    pub(crate) fn note_facts_change(&mut self) {
        self.lookup.facts = self.meta.index();
    }

    /// Asserts that the index equals a rebuilt one.
    #[cfg(any(test, feature = "testing"))]
    pub fn check_index(&self) {
        assert!(self.is_settled());
        self.lookup.check(self);
    }

    /// Updates the index. Returns the changes whose reach only the updated index can tell.
    fn absorb(&mut self, changes: Vec<Change>) -> Vec<Spreading> {
        let (at, mut spreading) = (self.meta.index(), Vec::new());
        for change in changes {
            let touched = &mut self.lookup.touched;
            match change {
                Change::Object(key) => self.lookup.mark(key, at),
                Change::Tables => self.meta.revise_tables(),
                Change::Facts => self.lookup.facts = at,
                Change::Standing(cluster) => _ = touched.standing.insert(cluster),
                Change::Record(name) => _ = touched.records.insert(name),
                Change::Everything => touched.everything = true,
                Change::Application(name) => _ = touched.applications.insert(name),
                Change::Service(name, touch) => touched.add_service(name, touch),
                Change::Instance(service, cluster) => {
                    // An instance gets its secrets from an agent that refuses its namespace only once it has a node.
                    if self.clusters.agent_refuses(&cluster, &service.namespace) {
                        touched.clusters.insert(cluster);
                    }
                    // With `failOpen` or forwarders, each instance's order depends on the readiness of all.
                    if self
                        .applications
                        .goal(&service)
                        .is_some_and(|it| it.fails_open || it.runtime.external.is_some())
                    {
                        touched.add_service(service, Touch::Bindings);
                    }
                }
                Change::Secret(namespace, name, site) => {
                    for service in secret_users(
                        &self.applications,
                        &self.bindings,
                        (&namespace, &name),
                        site.as_ref(),
                    ) {
                        touched.add_service(service, Touch::Bindings);
                    }
                }
                Change::Node(key) => _ = touched.nodes.insert(key),
                Change::Landmark(cluster) => _ = touched.landmarks.insert(cluster),
                Change::Measured(cluster) => _ = touched.measured.insert(cluster),
                Change::Orders(cluster) => _ = touched.clusters.insert(cluster),
                Change::Bound(cluster) => self.lookup.bind(&cluster),
                Change::Unbound(cluster) => self.lookup.unbind(&cluster),
                Change::Spreading(change) => spreading.push(change),
            }
        }
        if !self.lookup.is_settled() {
            let mut lookup = std::mem::take(&mut self.lookup);
            lookup.settle(self);
            self.lookup = lookup;
        }
        spreading
    }

    /// Marks the objects of other parts in which a change of a cluster shows.
    fn spread(&self, change: Spreading, marks: &mut Marks) {
        match change {
            Spreading::State(cluster) => {
                for (slot, epoch) in self.bindings_in(&cluster, |_, _, _| true) {
                    marks.mark(ObjectKey::Binding(slot, epoch));
                }
                let applications = self
                    .volumes
                    .volumes_in(&cluster)
                    .map(|(slot, _)| slot.service.app());
                for application in applications.collect::<BTreeSet<_>>() {
                    marks.mark(ObjectKey::Application(application));
                }
            }
            Spreading::Exports(cluster) => {
                for service in self.declared.exported_by(&cluster) {
                    marks.touch_export(service);
                }
            }
            Spreading::Health(cluster) if self.meta.supports(Feature::KeptConnections) => {
                let lists_starting = self.meta.supports(Feature::PeerAddresses);
                let is_unready = |_: &Slot, _, it: &Binding| {
                    it.phase == Phase::NotReady
                        || it.state == BindingState::Stopping
                        || !it.terminating.is_empty()
                        || (lists_starting && it.phase == Phase::Starting)
                };
                for (slot, _) in self.bindings_in(&cluster, is_unready) {
                    marks.touch_service(&slot.service, Touch::Backends);
                }
            }
            Spreading::Ports(cluster) => {
                for service in self.lookup.published_in(&cluster) {
                    marks.mark(ObjectKey::Service(service.clone()));
                }
            }
            Spreading::Paths(cluster, nodes) => {
                let hosted = nodes.iter().flat_map(|it| self.lookup.on(&cluster, it));
                let callers = hosted.flat_map(|it| self.lookup.callers_of(it).chain([it]));
                for application in BTreeSet::from_iter(callers.map(ServiceName::app)) {
                    marks.mark(ObjectKey::Application(application));
                }
            }
            Spreading::Peers if self.meta.supports(Feature::Paths) => {
                for cluster in self.clusters.keys() {
                    marks.mark(ObjectKey::Cluster(cluster.clone()));
                }
            }
            Spreading::Health(_) | Spreading::Peers => {}
        }
    }
}

/// The services whose orders may hold a secret.
fn secret_users(
    applications: &Applications,
    bindings: &Bindings,
    (namespace, name): (&Name, &Name),
    site: Option<&Name>,
) -> Vec<ServiceName> {
    let names_it = |it: &Template| it.runtime.secret_names().any(|it| it == name);
    let users = applications
        .services_of_namespace(namespace)
        .filter(|(service, _)| site.is_none() || applications.site_of(service) == site)
        .filter(|(service, state)| {
            // A running instance may have an older template than its service.
            let mut running = bindings.of_service(service);
            // A backup's order may be for the repository of a service that it shares a volume with.
            let has_backup = applications
                .goal(service)
                .is_some_and(|it| it.backup.is_some());
            has_backup || names_it(&state.template) || running.any(|it| names_it(&it.template))
        });
    users.map(|(service, _)| service.clone()).collect()
}
