//! The names of the secrets that a stolen host may have.
//!
//! The leads keep no record of the secrets that they sent. This reads the traces that a service leaves in a cluster,
//! which are bounded and end with its application.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::{Name, ServiceName, Slot};

use crate::base::{Binding, KnowledgeBase};

/// The evidence that a host has a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    /// Its service is or was in the host's cluster.
    Possible,
    /// An instance on the host is ordered with it.
    Held,
}

impl KnowledgeBase {
    /// The secrets, by namespace and name, of a host in `cluster`. Without `node` it is the agent, which has those of all nodes.
    #[must_use]
    pub fn exposed_secrets(
        &self,
        cluster: &Name,
        node: Option<&str>,
    ) -> BTreeMap<(Name, Name), Exposure> {
        let mut exposed = BTreeMap::new();
        let mut add = |service: &ServiceName, names: Vec<Name>, exposure: Exposure| {
            for name in names {
                let known = exposed.entry((service.namespace.clone(), name));
                let known = known.or_insert(exposure);
                *known = exposure.max(*known);
            }
        };
        let mut services = self.earlier_services(cluster);
        let bound = self.slots.iter();
        let bound = bound.flat_map(|(slot, all)| all.values().map(move |it| (slot, it)));
        let bound = bound.filter(|(_, it)| it.cluster == *cluster && !it.is_withheld);
        let replaced = self.clusters.get(cluster).into_iter();
        let replaced = replaced.flat_map(|it| &it.replaced);
        for (slot, binding) in bound.chain(replaced.map(|it| (&it.slot, &it.binding))) {
            let exposure = match node.is_none_or(|node| *binding.node == *node) {
                true => Exposure::Held,
                false => Exposure::Possible,
            };
            add(&slot.service, self.secrets_of(slot, binding), exposure);
            services.insert(slot.service.clone());
        }
        for service in &services {
            add(service, self.secrets_ever_of(service), Exposure::Possible);
        }
        exposed
    }

    fn secrets_of(&self, slot: &Slot, binding: &Binding) -> Vec<Name> {
        let templates = [&binding.template].into_iter().chain(&binding.checks);
        let named = templates.flat_map(|it| it.runtime.secret_names()).cloned();
        let backup = self.backup_order(slot).map(|it| it.policy.secret);
        named.chain(backup).collect()
    }

    /// The secrets that the service's recorded versions and its backups name.
    fn secrets_ever_of(&self, service: &ServiceName) -> Vec<Name> {
        let templates = self.services.get(service).into_iter().flat_map(|it| {
            let earlier = it.versions.earlier.iter().map(|it| &it.template);
            earlier.chain([&it.template])
        });
        let named = templates.flat_map(|it| it.runtime.secret_names()).cloned();
        let own = self.goal(service).and_then(|it| it.backup.as_ref());
        let shared = self.backup_order(&service.slot(0));
        named
            .chain(own.map(|it| it.secret.clone()))
            .chain(shared.map(|it| it.policy.secret))
            .collect()
    }

    /// The services that have left a trace other than a binding in `cluster`.
    fn earlier_services(&self, cluster: &Name) -> BTreeSet<ServiceName> {
        let moves = self.history.values().flat_map(|it| it.iter());
        let moves = moves.filter(|it| it.from == *cluster || it.to.as_ref() == Some(cluster));
        let transfers = self.transfers.values();
        let transfers =
            transfers.filter(|it| it.from.cluster == *cluster || it.to.cluster == *cluster);
        let slots = moves
            .map(|it| &it.slot)
            .chain(transfers.flat_map(|it| it.slots.keys()))
            .chain(self.volumes_in(cluster).map(|(slot, _)| slot));
        let owed = self.owed_stops.get(cluster).into_iter().flatten();
        let ended = self.services.iter().filter(|(_, it)| {
            it.refused_by.contains_key(cluster)
                || it.completed.values().any(|it| it.cluster == *cluster)
                || it.preempted.values().any(|it| it.cluster == *cluster)
                || it.gap_clusters.values().any(|it| it == cluster)
        });
        slots
            .map(|it| it.service.clone())
            .chain(owed.filter_map(|id| id.service.parse().ok()))
            .chain(ended.map(|(service, _)| service.clone()))
            .collect()
    }
}
