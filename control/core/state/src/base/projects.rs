//! The rules for applications that stand for Compose projects, and for the networks between them.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::{Application, size::MAX_LINKS},
    name::{AppName, Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::KnowledgeBase;
use crate::command::Refusal;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    pub name: String,
    /// The claims from before its first goal that none has used since. A new claim may take their data over.
    pub earlier_claims: BTreeSet<Name>,
}

impl KnowledgeBase {
    /// Records the project of an application, after its claims. The record outlasts it for as long as its volumes do.
    pub(super) fn put_project(&mut self, spec: &Application) {
        let known = self.projects.remove(&spec.name);
        let Some(name) = spec.project.clone() else {
            return;
        };
        let claims = self
            .claims
            .get(&spec.name)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let is_earlier = |claim: &&Name| {
            known
                .as_ref()
                .is_none_or(|it| it.earlier_claims.contains(*claim))
        };
        let mut earlier_claims: BTreeSet<_> = claims.filter(is_earlier).cloned().collect();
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

    pub(super) fn prune_project(&mut self, app: &AppName) {
        if !self.applications.contains_key(app) && self.volumes_of_app(app).next().is_none() {
            self.projects.remove(app);
        }
    }

    /// The services that have exited, and that applying `spec` starts again, as `docker compose up` does. A cluster that
    /// keeps the goal applies it unasked.
    #[must_use]
    pub fn exited_services(&self, spec: &Application) -> Vec<ServiceName> {
        if spec.project.is_none() || self.declared.owners.contains_key(&spec.name) {
            return Vec::new();
        }
        let names = spec.services.keys().map(|it| spec.name.service(it));
        names
            .filter(|it| (self.services.get(it)).is_some_and(|it| !it.completed.is_empty()))
            .collect()
    }

    /// Bounds the links that shared networks imply, since their number grows with the square of the members.
    pub(super) fn check_networks(&self, spec: &Application) -> Result<(), Refusal> {
        let mut own = BTreeMap::<_, usize>::new();
        for network in spec.services.values().flat_map(|it| it.networks.keys()) {
            *own.entry(network).or_default() += 1;
        }
        let others = self.applications.iter().take_while(|_| !own.is_empty());
        let links: usize = others
            .filter(|(name, _)| name.namespace == spec.name.namespace && **name != spec.name)
            .flat_map(|(_, state)| state.spec.services.values())
            .flat_map(|it| it.networks.keys())
            .filter_map(|it| own.get(it))
            .sum();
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
