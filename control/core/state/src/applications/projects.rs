//! The rules for applications that stand for Compose projects, and for the networks between them.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::{Application, Implied, size::MAX_LINKS},
    name::{AppName, Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::Applications;
use crate::{
    marks::ObjectKey,
    outcome::{Applied, Outcome, Refusal},
    template::Claims,
};

/// The services on a network that several applications share. Each gets the names of all the others.
const MAX_SHARING: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    pub name: String,
    /// The claims from before its first goal that none has used since. A new claim may take their data over.
    pub earlier_claims: BTreeSet<Name>,
}

impl Applications {
    /// Records the project of an application, after its claims. The record outlasts it for as long as its volumes do.
    pub(crate) fn put_project(&mut self, spec: &Application, claims: &Claims) {
        let known = self.projects.remove(&spec.name);
        let Some(name) = spec.project.clone() else {
            return;
        };
        let is_earlier = |claim: &&Name| {
            known
                .as_ref()
                .is_none_or(|it| it.earlier_claims.contains(*claim))
        };
        let mut earlier_claims: BTreeSet<_> = claims.keys().filter(is_earlier).cloned().collect();
        let volumes = spec.services.values().flat_map(|it| &it.runtime.volumes);
        for claim in volumes.filter_map(|it| it.claim_name.as_ref()) {
            earlier_claims.remove(claim);
        }
        self.projects.insert(
            spec.name.clone(),
            Project {
                name,
                earlier_claims,
            },
        );
    }

    pub(crate) fn forget_project(&mut self, app: &AppName) {
        self.projects.remove(app);
        self.folders.remove(app);
    }

    pub(crate) fn note_folder(&mut self, app: &AppName, folder: &str) -> Outcome {
        if !self.applications.contains_key(app) {
            return Err(Refusal::UnknownApplication(app.clone()));
        }
        self.folders.insert(app.clone(), folder.to_owned());
        self.marks.mark(ObjectKey::Application(app.clone()));
        Ok(Applied::Changed)
    }

    /// The services that [`Template::calls_all`](crate::template::Template::calls_all) stands for: in a project those of its
    /// present links, and else the whole application.
    pub(crate) fn called_siblings(&self, caller: &ServiceName) -> Vec<ServiceName> {
        let spec = self.applications.get(&caller.app()).map(|it| &it.spec);
        let Some(spec) = spec.filter(|it| it.project.is_some()) else {
            return self.siblings(caller).collect();
        };
        let links = spec.links.iter().filter(|it| it.from == caller.service);
        if links.clone().any(|it| it.implied == Some(Implied::All)) {
            return self.siblings(caller).collect();
        }
        let own = links.filter(|it| it.implied.is_none() && it.to.is_of(&spec.name));
        own.map(|it| it.to.clone()).collect()
    }

    /// Bounds the links that shared networks imply, since their number grows with the square of the members.
    pub(crate) fn check_networks(&self, spec: &Application) -> Result<(), Refusal> {
        // The members of this application, and of the others.
        let mut members = BTreeMap::<_, (usize, usize)>::new();
        for network in spec.services.values().flat_map(|it| it.networks.keys()) {
            members.entry(network).or_default().0 += 1;
        }
        if members.is_empty() {
            return Ok(());
        }
        let others = (self.applications.iter())
            .filter(|(name, _)| name.namespace == spec.name.namespace && **name != spec.name)
            .flat_map(|(_, state)| state.spec.services.values());
        for network in others.flat_map(|it| it.networks.keys()) {
            members.entry(network).and_modify(|it| it.1 += 1);
        }
        let mut shared = members.iter().filter(|(_, (_, others))| *others > 0);
        if let Some((network, (own, others))) = shared.find(|(_, it)| it.0 + it.1 > MAX_SHARING) {
            return Err(Refusal::Invalid {
                path: "spec.services.networks".to_owned(),
                problem: format!(
                    "{network} would have {} services of several applications, and the limit is {MAX_SHARING}: use a further network",
                    own + others
                ),
            });
        }
        let links: usize = members.values().map(|(own, others)| own * others).sum();
        if links <= MAX_LINKS {
            return Ok(());
        }
        Err(Refusal::Invalid {
            path: "spec.services.networks".to_owned(),
            problem: format!(
                "would link {links} pairs of services, and the limit is {MAX_LINKS}: put only those on a shared network that other applications call"
            ),
        })
    }
}
