//! The grants that stored goals and versions need.

use control_model::{
    feature::Feature,
    grant::Grant,
    name::{AppName, Name, ServiceName},
};

use super::namespaces::templates_in_use;
use crate::{
    access::{Grants, host_field, needed_grants},
    base::KnowledgeBase,
    outcome::{Refusal, Ungranted},
    template::Template,
};

impl Grants {
    /// The grants that keep the goals of a state from before [`Feature::Grants`] working.
    pub(crate) fn used_in(kb: &KnowledgeBase) -> Self {
        let mut used = Self::default();
        let applications = kb
            .applications
            .iter()
            .filter(|it| kb.volumes.transfer_by(it.0).is_none());
        let revisions = kb.fleets.values().flat_map(|it| it.revisions.values());
        for spec in applications
            .map(|it| &it.1.spec)
            .chain(revisions.map(|it| &*it.goal))
        {
            let namespace = &spec.name.namespace;
            for (grant, _) in
                needed_grants(spec).filter(|it| !kb.access.is_granted(namespace, it.0))
            {
                used.namespaces
                    .entry(namespace.clone())
                    .or_default()
                    .insert(grant);
            }
            let backups = spec.services.values().filter_map(|it| it.backup.as_ref());
            for backup in backups.filter(|_| spec.fleet.is_some() || spec.member.is_some()) {
                let known = used
                    .shared_repositories
                    .entry(namespace.clone())
                    .or_default();
                known.insert(backup.repository.clone());
            }
        }
        used
    }
}

impl KnowledgeBase {
    /// Refuses a deployer a change that enters an admin's service on the hosts: a command, or the image or a secret for which
    /// `is_entered` holds.
    ///
    /// # Errors
    /// With the service's field.
    pub fn check_off_hosts(
        &self,
        namespace: &Name,
        is_entered: impl Fn(&ServiceName, &Template) -> bool,
    ) -> Result<(), Refusal> {
        let templates = templates_in_use(&self.bindings, &self.applications, namespace);
        self.check_templates(namespace, templates.filter(|it| is_entered(it.0, it.1)))
    }

    /// Refuses a deployer a rollback that may bring a version on the hosts back: that of this number, or else any.
    ///
    /// # Errors
    /// With the version's field.
    pub fn check_rollback(&self, name: &ServiceName, number: Option<u64>) -> Result<(), Refusal> {
        let Some(versions) = self.applications.service(name).map(|it| &it.versions) else {
            return Ok(());
        };
        let named = number.and_then(|it| versions.get(it));
        let any = versions.earlier.iter().filter(|_| number.is_none());
        self.check_templates(
            &name.namespace,
            named.into_iter().chain(any).map(|it| (name, &*it.template)),
        )
    }

    /// Refuses a deployer a fleet's rollback to a revision with a grant that needs an admin: that of this number, or else any.
    ///
    /// # Errors
    /// With the revision's field.
    pub fn check_fleet_rollback(&self, name: &AppName, number: Option<u64>) -> Result<(), Refusal> {
        let all = self
            .fleets
            .get(name)
            .into_iter()
            .flat_map(|it| &it.revisions);
        let mut possible = all.filter(|it| number.is_none_or(|number| *it.0 == number));
        possible.try_for_each(|it| self.access.check_grants(&self.meta, &it.1.goal))
    }

    fn check_templates<'a>(
        &self,
        namespace: &Name,
        mut templates: impl Iterator<Item = (&'a ServiceName, &'a Template)>,
    ) -> Result<(), Refusal> {
        if !self.meta.supports(Feature::Grants)
            || self.access.is_granted(namespace, Grant::Hosts)
            || self.access.restricted().contains(namespace)
        {
            return Ok(());
        }
        let found = templates.find_map(|(name, it)| {
            Some(format!(
                "{} of {name}",
                host_field((&it.image, &it.command), &it.runtime, None)?
            ))
        });
        match found {
            Some(path) => Err(Refusal::Ungranted(Box::new(Ungranted {
                path,
                namespace: namespace.clone(),
                grant: Grant::Hosts,
            }))),
            None => Ok(()),
        }
    }
}
