//! The namespaces whose containers may have power over their hosts; at first none.

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    goal::{Application, Runtime},
    name::{Name, ServiceName},
    text::listed,
};

use super::KnowledgeBase;
use crate::command::{Applied, Outcome, Refusal};

const MAX_NAMESPACES: usize = 10_000;

impl KnowledgeBase {
    pub(super) fn check_privileges(&self, spec: &Application) -> Result<(), Refusal> {
        let namespace = &spec.name.namespace;
        let mut services = spec.services.iter();
        let asked = services.find_map(|(name, it)| {
            let field = it.runtime.privilege()?;
            // Earlier releases mounted /dev for anybody, and such a service stays as it is.
            let known = self
                .goal(&spec.name.service(name))
                .and_then(|it| it.runtime.privilege());
            let is_old = it.runtime.options().privilege().is_none()
                && (known.as_ref() == Some(&field) || !self.supports(Feature::ContainerOptions));
            (!is_old).then_some((name, field))
        });
        match asked.filter(|_| !self.privileged.contains(namespace)) {
            Some((service, field)) => Err(Refusal::MayNotBePrivileged {
                path: format!("spec.services.{service}.{field}"),
                namespace: namespace.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(super) fn allow_privileges(&mut self, namespace: &Name) -> Outcome {
        if self.privileged.contains(namespace) {
            return Ok(Applied::Unchanged);
        }
        if self.privileged.len() >= MAX_NAMESPACES {
            return Err(Refusal::Exhausted {
                what: "privileged namespaces".to_owned(),
                size: MAX_NAMESPACES as u64,
            });
        }
        self.privileged.insert(namespace.clone());
        Ok(Applied::Changed)
    }

    /// It is refused while a service has privileges, so that a denial never leaves one running.
    pub(super) fn deny_privileges(&mut self, namespace: &Name) -> Outcome {
        let users = Vec::from_iter(
            self.privileged_services(namespace)
                .iter()
                .map(ToString::to_string),
        );
        if !users.is_empty() {
            return Err(Refusal::StillPrivileged(listed(
                users.iter().map(String::as_str),
            )));
        }
        Ok(match self.privileged.remove(namespace) {
            true => Applied::Changed,
            false => Applied::Unchanged,
        })
    }

    /// The services with privileges in their goal, in an instance, or in the version to which their update may go back.
    #[must_use]
    pub fn privileged_services(&self, namespace: &Name) -> BTreeSet<ServiceName> {
        let asks = |runtime: &Runtime| runtime.privilege().is_some();
        let services = self
            .services
            .iter()
            .filter(|it| it.0.namespace == *namespace);
        let wanted = services.filter(|(name, service)| {
            let fallback = self
                .updates
                .get(name)
                .and_then(|it| service.versions.get(it.fallback));
            asks(&service.template.runtime) || fallback.is_some_and(|it| asks(&it.template.runtime))
        });
        let slots = self
            .slots
            .iter()
            .filter(|it| it.0.service.namespace == *namespace);
        let running =
            slots.filter(|(_, bindings)| bindings.values().any(|it| asks(&it.template.runtime)));
        let names = wanted.map(|it| it.0).chain(running.map(|it| &it.0.service));
        names.cloned().collect()
    }
}
