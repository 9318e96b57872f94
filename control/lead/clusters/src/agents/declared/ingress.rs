//! The NetworkPolicies of a cluster's instances. They bind only its own pods, so the namespace need not be shared.

use std::collections::BTreeSet;

use control_api::declared::{Addresses, Exports, limit_ingress};
use control_state::declared::Declaration;

use super::Round;

/// Notes the declarations that are due, and confirms the policies that are logged.
pub(super) fn compare(round: &mut Round<'_>, exports: &Exports, answers: &mut Addresses) {
    let (base, cluster) = (round.base, round.cluster);
    for service in BTreeSet::from_iter(base.declared().ingress.keys().chain(exports.ingress.keys()))
    {
        let known = base
            .declared()
            .ingress
            .get(service)
            .and_then(|it| it.get(cluster));
        let bindings = base.bindings().of_service(service);
        let own = bindings.filter(|it| it.cluster == *cluster);
        let reported = exports
            .ingress
            .get(service)
            .filter(|_| own.clone().next().is_some());
        let wanted = reported.cloned().map(|mut ingress| {
            limit_ingress(&mut ingress.policies, &mut ingress.selection);
            let mut addresses = BTreeSet::new();
            for binding in own {
                addresses.extend(binding.terminating.iter().map(|it| it.endpoint.addr6));
                addresses.extend(binding.endpoint.iter().map(|it| it.addr6));
            }
            ingress.selection.retain(|it, _| addresses.contains(it));
            // The agent does not know the addresses of the pods on a node that it has not heard.
            if let Some(known) =
                known.filter(|it| it.policies == ingress.policies && !exports.unlisted.is_empty())
            {
                let unheard = known
                    .selection
                    .iter()
                    .filter(|(it, _)| addresses.contains(it) && !exports.running.contains(it));
                ingress
                    .selection
                    .extend(unheard.map(|(it, own)| (*it, own.clone())));
            }
            ingress
        });
        if known.map(|it| &**it) != wanted.as_ref() {
            // No object could show a refusal; it is tried again.
            let _ = round.propose(Declaration::Ingress(service.clone(), wanted));
        } else if known.is_some() {
            answers.insert(service.clone(), Ok(Vec::new()));
        }
    }
}
