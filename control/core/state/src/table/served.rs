//! The calls that a node admits from other nodes: for each of its services, the clusters that have a caller.
//!
//! A cluster counts from its caller's `Bind` until the last binding is gone, and also while it is lost. So neither a
//! restart, nor a scale-out within it, nor a flapping line changes a callee's table.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::Port,
    name::{Name, ServiceName},
};
use netmanager_table::{Admitted, Served, ingress::Ports};

use crate::{
    base::{Index, KnowledgeBase},
    publish,
};

pub(super) fn on(kb: &KnowledgeBase, index: &Index, cluster: &Name, node: &str) -> Vec<Served> {
    let callable = index.on(cluster, node).filter(|it| {
        let is_group = index.members(it).next().is_some();
        kb.applications.goal(it).is_some() && !is_group
    });
    let served = callable.map(|service| {
        let export = kb.declared.export(service, cluster).into_iter();
        let pods = export
            .flat_map(|it| &it.pods)
            .filter(|it| *it.node == *node);
        let admits = admitted(kb, index, service).into_iter();
        Served {
            name: service.to_string(),
            pods: pods.map(|it| it.endpoint.addr6).collect(),
            admits: (admits.filter(|it| !it.1.is_empty()))
                .map(|(ports, clusters)| Admitted { clusters, ports })
                .collect(),
        }
    });
    served.collect()
}

/// The callers' clusters by the ports that they may call: the service's own callers, its groups', and those of the services
/// that fall back on either. Those come in advance, so that a fallback needs no lead.
fn admitted(
    kb: &KnowledgeBase,
    index: &Index,
    service: &ServiceName,
) -> BTreeMap<Ports, BTreeSet<String>> {
    let has_any_port = |name| {
        kb.applications.goal(name).is_some_and(|it| it.any_port) || kb.declared.has_any_port(name)
    };
    let target = |port: &&Port| (port.protocol.into(), port.target_port);
    let mut admitted: BTreeMap<Ports, BTreeSet<String>> = BTreeMap::new();
    for called in index.groups_of(service).chain([service]) {
        let ports = ports(kb, called);
        for front in index.fronts_of(called).chain([called]) {
            let targets = (!has_any_port(front)).then(|| ports.iter().map(target).collect());
            let clusters = index.calling_clusters(kb, front).into_iter();
            (admitted.entry(targets).or_default()).extend(clusters.map(ToString::to_string));
            let declared = kb.applications.goal(front).map_or(&[][..], |it| &it.ports);
            for cluster in index.publishing(front) {
                let published = publish::ports_in(kb, index, (front, cluster)).into_iter();
                let open = published.flat_map(|open| {
                    // An update may give the port's name another number.
                    let name = declared.iter().find(|it| open.leads_to(it));
                    let name = name.map(|it| (&it.name, it.protocol));
                    let is_it = move |it: &&&Port| {
                        open.leads_to(it) || name == Some((&it.name, it.protocol))
                    };
                    ports.iter().filter(is_it)
                });
                let clusters = admitted.entry(Some(open.map(target).collect()));
                clusters.or_default().insert(cluster.to_string());
            }
        }
    }
    admitted
}

/// The ports of a service in every version that runs.
fn ports<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> Vec<&'a Port> {
    let goal = kb.applications.goal(service).map(|it| &it.ports);
    let bound = kb.bindings.of_service(service).map(|it| &it.template.ports);
    let exports = kb.declared.exports.get(service).into_iter().flatten();
    let exported = exports.flat_map(|(_, export)| {
        let own = export.pods.iter().flat_map(|it| &it.ports);
        own.chain([&export.ports])
    });
    let mut versions = Vec::new();
    for ports in goal.into_iter().chain(bound).chain(exported) {
        if !versions.contains(&ports) {
            versions.push(ports);
        }
    }
    versions.into_iter().flatten().collect()
}
