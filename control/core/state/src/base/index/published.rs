//! The clusters in which each service has published ports.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::publish::PublishedPort,
    name::{Atom, Name, ServiceName},
};

use super::Index;
use crate::base::KnowledgeBase;

/// Pairs of a service and a cluster, by either; without empty entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceClusters {
    pub(super) clusters: BTreeMap<ServiceName, BTreeSet<Name>>,
    pub(super) services: BTreeMap<Name, BTreeSet<ServiceName>>,
}

impl ServiceClusters {
    pub(super) fn put(&mut self, service: &ServiceName, clusters: BTreeSet<Name>) {
        if self.clusters.get(service) == Some(&clusters) {
            return;
        }
        for cluster in self.clusters.remove(service).unwrap_or_default() {
            let services = self.services.entry(cluster.clone()).or_default();
            services.remove(service);
            if services.is_empty() {
                self.services.remove(&cluster);
            }
        }
        for cluster in &clusters {
            let services = self.services.entry(cluster.clone()).or_default();
            services.insert(service.clone());
        }
        if !clusters.is_empty() {
            self.clusters.insert(service.clone(), clusters);
        }
    }
}

fn gap_clusters<'a>(
    kb: &'a KnowledgeBase,
    service: &ServiceName,
) -> impl Iterator<Item = &'a Name> + use<'a> {
    kb.applications
        .service(service)
        .into_iter()
        .flat_map(|it| it.gap_clusters.values())
}

impl Index {
    /// The services with published ports in a cluster.
    pub(crate) fn published_in(
        &self,
        cluster: &Name,
    ) -> impl Iterator<Item = &ServiceName> + use<'_> {
        self.published.services.get(cluster).into_iter().flatten()
    }

    /// The clusters with published ports of a service.
    pub(crate) fn publishing(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = &Name> + use<'_> {
        self.published.clusters.get(service).into_iter().flatten()
    }

    /// True if the service has a binding or a planned gap there.
    pub(crate) fn is_present_in(
        &self,
        kb: &KnowledgeBase,
        service: &ServiceName,
        cluster: &Name,
    ) -> bool {
        let first = (cluster.clone(), Atom::default());
        let places = self.places.get(service);
        let next = places.and_then(|places| places.range(first..).next());
        next.is_some_and(|((next, _), _)| next == cluster)
            || gap_clusters(kb, service).any(|it| it == cluster)
    }

    /// The clusters that a port names, or else those in which its service [is present](Self::is_present_in).
    pub(crate) fn clusters_of_port<'a>(
        &'a self,
        kb: &'a KnowledgeBase,
        service: &ServiceName,
        port: &'a PublishedPort,
    ) -> BTreeSet<&'a Name> {
        let places = self.places.get(service);
        let places = places.filter(|_| port.clusters.is_empty()).into_iter();
        let bound = places.flat_map(BTreeMap::keys).map(|(cluster, _)| cluster);
        let left = gap_clusters(kb, service).filter(|_| port.clusters.is_empty());
        port.clusters.iter().chain(bound).chain(left).collect()
    }

    fn clusters_to_publish_in(&self, kb: &KnowledgeBase, service: &ServiceName) -> BTreeSet<Name> {
        let ports = kb
            .applications
            .goal(service)
            .into_iter()
            .flat_map(|it| &it.published);
        let ports = ports.filter(|_| kb.access.may_publish(&service.namespace));
        let clusters = ports.flat_map(|port| self.clusters_of_port(kb, service, port));
        clusters.cloned().collect()
    }

    /// Needs the places to be current.
    pub(super) fn rebuild_published(&mut self, kb: &KnowledgeBase) {
        self.published = ServiceClusters::default();
        for service in kb.applications.services().keys() {
            let clusters = self.clusters_to_publish_in(kb, service);
            self.published.put(service, clusters);
        }
    }

    /// Reindexes a service whose places are current, and marks the assignments and tables that show its ports.
    pub(super) fn republish(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let clusters = self.clusters_to_publish_in(kb, service);
        let before: BTreeSet<Name> = self.publishing(service).cloned().collect();
        for cluster in before.union(&clusters) {
            self.dirt_of(cluster, kb.meta.index()).orders = kb.meta.index();
        }
        if before != clusters {
            self.mark_dirty_around(kb, service);
            self.published.put(service, clusters);
            self.mark_dirty_around(kb, service);
        }
    }
}
