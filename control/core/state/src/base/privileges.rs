//! The namespaces whose containers may have power over their hosts; at first none.

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    goal::Application,
    name::{Name, ServiceName},
    text::listed,
};

use super::{KnowledgeBase, Template};
use crate::command::{Applied, Outcome, Refusal};

const MAX_NAMESPACES: usize = 10_000;

impl KnowledgeBase {
    pub(super) fn check_privileges(&self, spec: &Application) -> Result<(), Refusal> {
        self.check_restrictions(spec)?;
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
        if self.restricted.contains(namespace) {
            return Err(Refusal::Restricted {
                path: "privileges".to_owned(),
                namespace: namespace.clone(),
                way_out: format!("run weft namespace unrestrict {namespace} first"),
            });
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

    #[must_use]
    pub fn privileged_services(&self, namespace: &Name) -> BTreeSet<ServiceName> {
        let templates = self.templates_in_use(namespace);
        let asking = templates.filter(|it| it.1.runtime.privilege().is_some());
        asking.map(|it| it.0.clone()).collect()
    }

    /// The templates of a namespace's goals and instances, and of the versions to which its updates may go back.
    pub(super) fn templates_in_use<'a>(
        &'a self,
        namespace: &'a Name,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a Template)> {
        let services = (self.services.iter()).filter(move |it| it.0.namespace == *namespace);
        let wanted = services.flat_map(|(name, service)| {
            let update = self.updates.get(name);
            let fallback = update.and_then(|it| service.versions.get(it.fallback));
            let all = [Some(&*service.template), fallback.map(|it| &*it.template)];
            all.into_iter().flatten().map(move |it| (name, it))
        });
        let slots = (self.slots.iter()).filter(move |it| it.0.service.namespace == *namespace);
        wanted.chain(slots.flat_map(|(slot, bindings)| {
            bindings.values().map(|it| (&slot.service, &*it.template))
        }))
    }
}
