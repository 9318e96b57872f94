//! The members of each network. Those of different applications may call each other as if they were linked.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::{AppName, Name, ServiceName};

use crate::base::KnowledgeBase;

/// A namespace, and a network's name in it.
type NetworkKey = (Name, String);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Networks {
    members: BTreeMap<NetworkKey, BTreeMap<AppName, Vec<Name>>>,
    /// The inverse of `members`.
    joined: BTreeMap<AppName, BTreeSet<NetworkKey>>,
}

impl Networks {
    /// Reindexes an application. If it has joined or left a network, returns the members of that.
    pub(super) fn put(&mut self, kb: &KnowledgeBase, app: &AppName) -> BTreeSet<AppName> {
        let before = self.joined.remove(app).unwrap_or_default();
        let mut left = BTreeMap::new();
        for key in &before {
            if let Some(members) = self.members.get_mut(key) {
                left.insert(key, members.remove(app));
                if members.is_empty() {
                    self.members.remove(key);
                }
            }
        }
        let mut keys = before.clone();
        let state = kb.applications.get(app).into_iter();
        for (name, goal) in state.flat_map(|it| &it.spec.services) {
            for network in goal.networks.keys() {
                let key = (app.namespace.clone(), network.clone());
                let members = self.members.entry(key.clone()).or_default();
                members.entry(app.clone()).or_default().push(name.clone());
                self.joined
                    .entry(app.clone())
                    .or_default()
                    .insert(key.clone());
                keys.insert(key);
            }
        }
        keys.retain(|key| {
            let present = self.members.get(key).and_then(|it| it.get(app));
            present != left.get(key).and_then(Option::as_ref)
        });
        let members = keys.iter().filter_map(|it| self.members.get(it));
        members.flat_map(BTreeMap::keys).cloned().collect()
    }

    /// The services of other applications that share a network with `service`.
    pub(super) fn neighbours(
        &self,
        kb: &KnowledgeBase,
        service: &ServiceName,
    ) -> BTreeSet<ServiceName> {
        let networks = kb
            .applications
            .goal(service)
            .into_iter()
            .flat_map(|it| it.networks.keys());
        networks
            .filter_map(|it| self.members.get(&(service.namespace.clone(), it.clone())))
            .flatten()
            .filter(|(app, _)| !service.is_of(app))
            .flat_map(|(app, names)| names.iter().map(|it| app.service(it)))
            .collect()
    }
}
