//! The difference between a cluster's exports and the Knowledge Base.

use std::collections::BTreeSet;

use control_api::declared::{Addresses, Exports};
use control_core::{
    base::Vip,
    declared::{Declaration, Export},
    name::ServiceName,
};

use super::Round;
use crate::claims;

/// Notes the declarations that are due; returns the answer for each export that has one yet.
pub(super) fn compare(round: &mut Round<'_>, exports: &Exports) -> Addresses {
    let (base, cluster) = (round.base, round.cluster);
    let own = base.clusters.get(cluster);
    let has_ipv4 = own.is_some_and(|it| it.without_ipv4.is_none());
    let mut addresses = Addresses::new();
    for (service, export) in &exports.services {
        let answer = declare(round, service, export).map(|()| {
            let vips = base.vips(service).into_iter();
            vips.map(|vip| Vip {
                addr4: vip.addr4.filter(|_| has_ipv4),
                ..vip
            })
            .collect()
        });
        if answer.is_err() || base.declared.export(service, cluster).is_some() {
            addresses.insert(service.clone(), answer);
        }
    }
    // No object is left to show the refusal of any of the following; they are tried again.
    for service in base.declared.exported_by(cluster) {
        if !exports.services.contains_key(service) || round.admit(&service.namespace).is_err() {
            let _ = round.propose(Declaration::Export(service.clone(), None));
        }
    }
    let namespaces: BTreeSet<_> = base.declared.clients.keys().chain(round.shared).collect();
    for namespace in namespaces {
        let said = exports
            .clients
            .get(namespace)
            .filter(|_| round.admit(namespace).is_ok());
        let mut nodes = said.cloned().unwrap_or_default();
        nodes.retain(|node| own.is_some_and(|it| it.nodes.contains_key(node)));
        let known = base
            .declared
            .clients
            .get(namespace)
            .and_then(|it| it.get(cluster));
        if !known.into_iter().flatten().eq(&nodes) {
            let _ = round.propose(Declaration::Clients(namespace.clone(), nodes));
        }
    }
    addresses
}

fn declare(round: &mut Round<'_>, service: &ServiceName, said: &Export) -> Result<(), String> {
    round.admit(&service.namespace)?;
    let (base, cluster) = (round.base, round.cluster);
    let known = base.declared.export(service, cluster);
    let mut export = said.clone();
    if export.policies.is_empty() {
        // A typo in an annotation takes nothing away.
        let Some(known) = known else { return Ok(()) };
        export = Export {
            ports: export.ports,
            pods: export.pods,
            ..known.clone()
        };
    }
    export.pods.retain_mut(|pod| {
        if !claims::is_own(base, cluster, pod) {
            // Its node may have lost its IPv4 blocks.
            pod.endpoint.addr4 = None;
        }
        claims::is_own(base, cluster, pod)
    });
    if known == Some(&export) {
        return Ok(());
    }
    round.propose(Declaration::Export(service.clone(), Some(export)))
}
