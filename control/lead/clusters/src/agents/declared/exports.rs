//! The difference between a cluster's exports and the Knowledge Base.

use std::collections::BTreeSet;

use control_api::{
    declared::{Addresses, Exports, Imports, limit_ingress},
    stream::MESSAGE_LIMIT,
};
use control_model::{
    declared::shared_labels,
    declared::{Export, Vip},
    feature::Feature,
    name::ServiceName,
};
use control_state::{declared::Declaration, query::exports};

use super::{MAX_CLIENTS, Round, named_pods::NameBudget};
use crate::confinement;

/// Notes the declarations that are due; returns the answer for each export that has one yet.
pub(super) fn compare(round: &mut Round<'_>, exports: &Exports) -> Addresses {
    let (base, cluster) = (round.base, round.cluster);
    let own = base.clusters().get(cluster);
    let has_ipv4 = own.is_some_and(|it| it.without_ipv4.is_none());
    let mut addresses = Addresses::new();
    let bits = base
        .meta()
        .mesh()
        .and_then(|it| Some(it.space4()?.number_bits()));
    let pool = bits.map_or(usize::MAX, |it| 1_usize << it);
    let mut budget = NameBudget::new(base.declared().declared(), cluster, pool);
    for (service, export) in &exports.services {
        let has_ipv4 = has_ipv4 && !base.declared().has_ipv6_alone(service);
        let answer = declare(round, service, export, exports, &mut budget).map(|()| {
            let vips = base.applications().vips(base.meta(), service).into_iter();
            vips.map(|vip| Vip {
                addr4: vip.addr4.filter(|_| has_ipv4),
                ..vip
            })
            .collect()
        });
        if answer.is_err() || base.declared().export(service, cluster).is_some() {
            addresses.insert(service.clone(), answer);
        }
    }
    // No object is left to show the refusal of any of the following; they are tried again.
    for service in base.declared().exported_by(cluster) {
        if !exports.services.contains_key(service) || round.admit(&service.namespace).is_err() {
            let _ = round.propose(Declaration::Export(service.clone(), None));
        }
    }
    let namespaces = base.declared().clients.keys().chain(exports.clients.keys());
    let namespaces: BTreeSet<_> = namespaces.collect();
    let all = base.declared().clients.values();
    let mut count = all.filter(|it| it.contains_key(cluster)).count();
    for namespace in namespaces {
        let exported = exports
            .clients
            .get(namespace)
            .filter(|_| round.admit(namespace).is_ok());
        let mut nodes = exported.cloned().unwrap_or_default();
        let known = base
            .declared()
            .clients
            .get(namespace)
            .and_then(|it| it.get(cluster));
        if round.admit(namespace).is_ok() {
            nodes.extend(
                known
                    .iter()
                    .flat_map(|it| it.intersection(&exports.unlisted))
                    .cloned(),
            );
        }
        nodes.retain(|node| own.is_some_and(|it| it.nodes.contains_key(node)));
        if !known.into_iter().flatten().eq(&nodes) && admit_client(&mut count, known.is_some()) {
            let _ = round.propose(Declaration::Clients(namespace.clone(), nodes));
        }
    }
    addresses
}

/// Counts a cluster's new namespace with attached pods; false at the limit. Known ones may always change.
fn admit_client(count: &mut usize, is_known: bool) -> bool {
    *count += usize::from(!is_known);
    is_known || *count <= MAX_CLIENTS
}

/// Answers the ServiceExports whose imports did not fit into the message.
pub(super) fn refuse_dropped(
    addresses: &mut Addresses,
    exports: &Exports,
    is_dropped: impl Fn(&ServiceName) -> bool,
) {
    for (service, answer) in addresses {
        let exported = exports.services.get(service);
        if answer.is_ok()
            && exported.is_some_and(|it| it.multicluster.is_some())
            && is_dropped(service)
        {
            *answer = Err(format!(
                "it is exported, but this cluster gets no ServiceImport for it, because older imports fill the limit of {} MiB: export fewer Services, headless pods, labels or annotations",
                (MESSAGE_LIMIT / 2) >> 20
            ));
        }
    }
}

/// The cluster's imports, if it wants them .
pub(super) fn imports(round: &Round<'_>, exports: &Exports) -> Option<Imports> {
    let (base, cluster) = (round.base, round.cluster);
    if !exports.wants_imports {
        return None;
    }
    let services = base.declared().exports.keys();
    let shared = services.filter(|it| round.admit(&it.namespace).is_ok());
    let mut all: Vec<_> = shared
        .filter_map(|it| Some((it.clone(), exports::import(base, it, cluster)?)))
        .collect();
    // A message beyond the stream's limit would end the cluster's lease. New imports displace no old ones.
    all.sort_by_key(|(_, it)| it.spec.created_s);
    let mut room = MESSAGE_LIMIT / 2;
    all.retain(|import| {
        let bytes = serde_json::to_vec(import).map_or(usize::MAX, |it| it.len());
        let left = room.checked_sub(bytes);
        room = left.unwrap_or(room);
        left.is_some()
    });
    Some(all.into_iter().collect())
}

fn declare(
    round: &mut Round<'_>,
    service: &ServiceName,
    exported: &Export,
    Exports {
        unlisted, running, ..
    }: &Exports,
    budget: &mut NameBudget,
) -> Result<(), String> {
    round.admit(&service.namespace)?;
    let (base, cluster) = (round.base, round.cluster);
    let known = base.declared().export(service, cluster);
    let mut export = exported.clone();
    if let Some(known) = known.filter(|_| export.policies.is_empty()) {
        // A typo in an annotation takes nothing away.
        export.policies.clone_from(&known.policies);
    }
    let implied = export.multicluster.as_ref().map(|it| it.policy());
    export.policies.extend(implied);
    if known.is_none() && export.policies.is_empty() {
        return Ok(());
    }
    let before = known.iter().flat_map(|it| &it.pods);
    export.pods.retain(|it| !unlisted.contains(&it.node));
    export.pods.extend(
        before
            .clone()
            .filter(|it| unlisted.contains(&it.node))
            .cloned(),
    );
    export.drain_former_pods(before, running);
    export.pods.retain_mut(|pod| {
        if !confinement::is_own(base, cluster, pod) {
            // Its node may have lost its IPv4 blocks.
            pod.endpoint.addr4 = None;
        }
        confinement::is_own(base, cluster, pod)
    });
    limit_ingress(&mut export.ingress, &mut export.selection);
    let selection = export.pods.iter().filter_map(|pod| {
        let source = match unlisted.contains(&pod.node) {
            true => known.filter(|it| it.ingress == export.ingress)?,
            false => &export,
        };
        Some((
            pod.endpoint.addr6,
            source.selection.get(&pod.endpoint.addr6)?.clone(),
        ))
    });
    export.selection = selection.collect();
    let labels = [&export.labels].into_iter();
    export.labels = shared_labels(labels.filter(|_| base.meta().supports(Feature::Admission)));
    let named = budget.limit(base.declared().declared(), (service, cluster), &mut export);
    if known == Some(&export) {
        return named;
    }
    let proposed = round.propose(Declaration::Export(service.clone(), Some(export.clone())));
    if let Some(known) = known.filter(|_| proposed.is_err()) {
        // The known ports and policies go on, with the pods of now.
        for pod in &mut export.pods {
            let ports = pod.ports.get_or_insert_with(|| export.ports.clone());
            ports.retain(|own| {
                known
                    .ports
                    .iter()
                    .any(|it| (it.protocol, it.port) == (own.protocol, own.port))
            });
        }
        let export = Export {
            ports: known.ports.clone(),
            policies: known.policies.clone(),
            multicluster: export.multicluster.as_ref().and(known.multicluster.clone()),
            ..export
        };
        if export != *known {
            round.propose(Declaration::Export(service.clone(), Some(export)))?;
        }
    }
    proposed.and(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_namespaces_have_clients_beyond_the_limit() {
        let mut count = MAX_CLIENTS - 1;
        let admitted = [true, false, false, true].map(|it| admit_client(&mut count, it));
        assert_eq!(admitted, [true, true, false, true]);
    }

    #[test]
    fn a_service_export_whose_import_is_dropped_learns_of_the_limit() {
        let web: ServiceName = "shop/kubernetes/web".parse().unwrap();
        for (has_service_export, is_dropped) in [(true, true), (true, false), (false, true)] {
            let export = Export {
                multicluster: has_service_export.then(Box::default),
                ..Export::default()
            };
            let exports = Exports {
                services: [(web.clone(), export)].into(),
                ..Exports::default()
            };
            let mut addresses = Addresses::from([(web.clone(), Ok(Vec::new()))]);
            refuse_dropped(&mut addresses, &exports, |_| is_dropped);
            let is_refused = addresses[&web]
                .as_ref()
                .is_err_and(|it| it.contains("8 MiB"));
            assert_eq!(is_refused, has_service_export && is_dropped);
        }
    }
}
