//! The services that claims tie to one node.

use std::collections::{BTreeMap, BTreeSet};

use super::{Application, Service, size::MAX_SHARING};
use crate::name::Name;

impl Service {
    fn claims(&self) -> impl Iterator<Item = &Name> {
        let volumes = self.runtime.volumes.iter();
        volumes.filter_map(|it| it.claim_name.as_ref())
    }
}

impl Application {
    /// The service and those that share a claim with it, also through others. Empty if it has no claim.
    #[must_use]
    pub fn sharing(&self, service: &Name) -> BTreeSet<&Name> {
        let own = self.services.get(service).into_iter();
        let mut open: Vec<&Name> = own.flat_map(Service::claims).collect();
        let (mut users, mut found) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for (name, service) in self.services.iter().take_while(|_| !open.is_empty()) {
            for claim in service.claims() {
                users.entry(claim).or_default().push((name, service));
            }
        }
        while let Some(claim) = open.pop() {
            for (name, service) in users.remove(claim).unwrap_or_default() {
                if found.insert(name) {
                    open.extend(service.claims());
                }
            }
        }
        found
    }

    /// The reason why a service cannot run on one node with those that share its claims, with the way out.
    pub(super) fn sharing_problem(&self, name: &Name) -> Option<String> {
        let (own, names) = (self.services.get(name)?, self.sharing(name));
        let all = names.iter().map(|it| (*it, &self.services[*it]));
        let replicas: u32 = all.clone().map(|(_, it)| it.most_replicas()).sum();
        if replicas > MAX_SHARING {
            return Some(format!(
                "ties {replicas} replicas to one node, and the limit is {MAX_SHARING}: lower replicas, or use a hostPath that all hosts share"
            ));
        }
        if !names.is_empty() && own.spread.is_some() && own.most_replicas() > 1 {
            return Some("keeps all replicas on one node: leave it or spread out".to_owned());
        }
        all.filter(|(other, _)| *other != name).find_map(|(other, its)| {
            let mut labels = own.runtime.node_selector.iter();
            let is_apart = labels.any(|(key, value)| {
                (its.runtime.node_selector.get(key)).is_some_and(|it| it != value)
            });
            let differs = own.runtime.volumes.iter().any(|ours| {
                its.runtime.volumes.iter().any(|theirs| {
                    ours.claim_name.is_some()
                        && ours.claim_name == theirs.claim_name
                        && (ours.host_path.is_some() != theirs.host_path.is_some()
                            || ours.upload.is_some() && theirs.upload.is_some() && ours.upload != theirs.upload)
                })
            });
            match (is_apart, differs) {
                (true, _) => Some(format!(
                    "puts it on the node of {other}, which has another nodeSelector: give both the same"
                )),
                (_, true) => Some(format!(
                    "is also a claim of {other}, with another upload or kind of storage: give both the same, or another claim"
                )),
                _ => None,
            }
        })
    }
}
