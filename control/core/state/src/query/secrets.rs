//! The secrets that a service gets, which depends on whether it is a fleet's member.

use control_model::{
    feature::Feature,
    goal::Backup,
    name::{Name, ServiceName},
    secret::Value,
};

use crate::{access::SecretKind, base::KnowledgeBase};

impl KnowledgeBase {
    /// True if the secret has a value for this service.
    #[must_use]
    pub fn has_secret(&self, service: &ServiceName, name: &Name) -> bool {
        let secret = self.access.secrets().get(&service.namespace, name);
        secret.is_some_and(|it| match (it.kind, self.applications.site_of(service)) {
            (SecretKind::Shared, _) | (SecretKind::Generated, Some(_)) => true,
            (SecretKind::PerSite, Some(site)) => it.sites.contains_key(site),
            (_, None) => false,
        })
    }

    /// The variables that open a service's backups.
    pub(crate) fn backup_secret(&self, service: &ServiceName, backup: &Backup) -> Option<Value> {
        let secret = self
            .access
            .secrets()
            .get(&service.namespace, &backup.secret)?;
        let site = self.applications.site_of(service);
        let own = site.and_then(|it| secret.of_site(it));
        if own.is_some() || !secret.kind.is_shared() {
            return own;
        }
        let shared = self
            .access
            .grants()
            .shared_repositories
            .get(&service.namespace);
        let is_shared = !self.meta.supports(Feature::SiteSecrets)
            || shared.is_some_and(|it| it.contains(&backup.repository));
        Some(
            site.filter(|_| !is_shared)
                .map_or_else(|| secret.value.clone(), |it| secret.with_own_password(it)),
        )
    }
}
