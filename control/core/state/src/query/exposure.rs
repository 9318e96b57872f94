//! The names of the secrets that a stolen host may have, or that only an agent's word keeps from a cluster.
//!
//! The leads keep no record of the secrets that they sent. This reads the traces that a service leaves in a cluster,
//! which are bounded and end with its application.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    facts::stated::{Fact, StatedFacts},
    name::{Name, ServiceName, Slot},
};

use super::backups;
use crate::{base::KnowledgeBase, bindings::Binding};

/// The evidence that a host has a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    /// Its service is or was in the host's cluster.
    Possible,
    /// An instance on the host is ordered with it.
    Held,
}

/// True if a statement has turned a service out of a cluster. One that only a later edit of its constraints rules out
/// is not: it must be able to restart until it is replaced.
#[must_use]
pub fn is_expelled(kb: &KnowledgeBase, service: &ServiceName, cluster: &Name) -> bool {
    let was_named = || (kb.clusters.get(cluster)).is_some_and(|it| it.ruled_out.contains(service));
    (was_named() || !kb.clusters.allows_namespace(cluster, &service.namespace))
        && kb
            .clusters
            .rules_out(&kb.meta, &kb.applications, cluster, service)
}

/// True if an instance's secrets, backup key and uploads may go to its cluster. An agent's own `accepts` apply only to
/// starts, so an instance that has a node goes on getting them.
#[must_use]
pub fn may_deliver(kb: &KnowledgeBase, service: &ServiceName, binding: &Binding) -> bool {
    let is_refused = kb
        .clusters
        .agent_refuses(&binding.cluster, &service.namespace);
    !is_expelled(kb, service, &binding.cluster) && (!is_refused || !binding.node.is_empty())
}

/// The secrets that only a cluster's own facts keep from it, as `NAMESPACE/NAME`, and the facts that an admin would
/// have to state.
#[must_use]
pub fn unguarded_secrets(
    kb: &KnowledgeBase,
    name: &Name,
    users: &[(&ServiceName, &control_model::goal::Service)],
) -> (BTreeSet<String>, BTreeSet<Fact>) {
    let (mut secrets, mut facts) = (BTreeSet::new(), BTreeSet::new());
    let Some(cluster) = kb.clusters.get(name) else {
        return (secrets, facts);
    };
    let in_force = StatedFacts::of(&cluster.facts);
    for (service, goal) in users {
        let (namespace, wanted) = (&service.namespace, &goal.constraints);
        let is_named_out = !wanted.clusters.is_empty() && !wanted.clusters.contains(name);
        let is_far = wanted.location.is_some_and(|area| {
            (cluster.facts.location).is_none_or(|it| it.distance(area.centre) > area.radius)
        });
        // Nobody can state a location.
        let fact = in_force.objection(namespace, wanted);
        if let Some(fact) = fact.or(is_far.then_some(Fact::Namespaces))
            && !is_named_out
            && !kb
                .clusters
                .rules_out(&kb.meta, &kb.applications, name, service)
        {
            let backup = goal.backup.as_ref().map(|it| &it.secret);
            let named = goal.runtime.secret_names().chain(backup);
            secrets.extend(named.map(|it| format!("{namespace}/{it}")));
            facts.insert(fact);
        }
    }
    (secrets, facts)
}

/// The secrets, by namespace and name, of a host in `cluster`. Without `node` it is the agent, which has those of all nodes.
#[must_use]
pub fn exposed_secrets(
    kb: &KnowledgeBase,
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
    let mut services = earlier_services(kb, cluster);
    let bound = kb.bindings.iter();
    let bound = bound.flat_map(|(slot, all)| all.values().map(move |it| (slot, it)));
    let bound = bound.filter(|(_, it)| it.cluster == *cluster && !it.is_withheld);
    let replaced = kb.clusters.get(cluster).into_iter();
    let replaced = replaced.flat_map(|it| &it.replaced);
    for (slot, binding) in bound.chain(replaced.map(|it| (&it.slot, &it.binding))) {
        let exposure = match node.is_none_or(|node| *binding.node == *node) {
            true => Exposure::Held,
            false => Exposure::Possible,
        };
        add(&slot.service, secrets_of(kb, slot, binding), exposure);
        services.insert(slot.service.clone());
    }
    for service in &services {
        add(service, secrets_ever_of(kb, service), Exposure::Possible);
    }
    exposed
}

fn secrets_of(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Vec<Name> {
    let templates = [&binding.template].into_iter().chain(&binding.checks);
    let named = templates.flat_map(|it| it.runtime.secret_names()).cloned();
    let backup = backups::backup_order(kb, slot).map(|it| it.policy.secret);
    named.chain(backup).collect()
}

/// The secrets that the service's recorded versions and its backups name.
fn secrets_ever_of(kb: &KnowledgeBase, service: &ServiceName) -> Vec<Name> {
    let templates = kb.applications.service(service).into_iter().flat_map(|it| {
        let earlier = it.versions.earlier.iter().map(|it| &it.template);
        earlier.chain([&it.template])
    });
    let named = templates.flat_map(|it| it.runtime.secret_names()).cloned();
    let own = kb
        .applications
        .goal(service)
        .and_then(|it| it.backup.as_ref());
    let shared = backups::backup_order(kb, &service.slot(0));
    named
        .chain(own.map(|it| it.secret.clone()))
        .chain(shared.map(|it| it.policy.secret))
        .collect()
}

/// The services that have left a trace other than a binding in `cluster`.
fn earlier_services(kb: &KnowledgeBase, cluster: &Name) -> BTreeSet<ServiceName> {
    let moves = kb.applications.history().values().flat_map(|it| it.iter());
    let moves = moves.filter(|it| it.from == *cluster || it.to.as_ref() == Some(cluster));
    let transfers = kb.volumes.transfers().values();
    let transfers = transfers.filter(|it| it.from.cluster == *cluster || it.to.cluster == *cluster);
    let slots = moves
        .map(|it| &it.slot)
        .chain(transfers.flat_map(|it| it.slots.keys()))
        .chain(kb.volumes.volumes_in(cluster).map(|(slot, _)| slot));
    let owed = kb.bindings.owed_stops().get(cluster).into_iter().flatten();
    let ended = kb.applications.services().iter().filter(|(_, it)| {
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
