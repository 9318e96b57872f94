//! The values that a secret has for the members of fleets: one site's opens nothing of another.
//!
//! A derived value is HMAC-SHA-256 of the cluster's name, in hexadecimal digits. Backups depend on it, so it must never change.

use control_model::{
    name::Name,
    secret::{BACKUP_PASSWORD, BACKUP_VARIABLES, Value, variables},
};
use serde::{Deserialize, Serialize};

use super::{Access, Secret, checked};
use crate::{
    meta::Meta,
    outcome::{Applied, Outcome},
};

/// The digits of a generated value: 128 bits, and no more than MySQL takes as a replica's password.
const GENERATED_DIGITS: usize = 32;

/// The meaning of a secret's `value`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretKind {
    /// Every service gets it, except in a site that has its own.
    #[default]
    Shared,
    /// It is empty: only sites have values.
    PerSite,
    /// The sites' values derive from it, and no service gets it.
    Generated,
}

impl SecretKind {
    #[must_use]
    pub fn is_shared(&self) -> bool {
        *self == Self::Shared
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteChange {
    /// Derives the sites' values from this seed, unless the secret has one.
    Generate(Value),
    Set(Name, Value),
    Delete(Name),
}

fn derived(key: &[u8], site: &Name) -> String {
    hex::encode(hmac_sha256::HMAC::mac(site.as_str(), key))
}

impl Secret {
    /// The value that no other site gets.
    pub(crate) fn of_site(&self, site: &Name) -> Option<Value> {
        let generated =
            || Value::new(&derived(self.value.reveal(), site).as_bytes()[..GENERATED_DIGITS]);
        (self.sites.get(site).cloned())
            .or_else(|| (self.kind == SecretKind::Generated).then(generated))
    }

    /// The shared variables of a backup with a site's own password. A line that the host will refuse loses its text.
    pub(crate) fn with_own_password(&self, site: &Name) -> Value {
        let text = self.value.reveal_lossy();
        let mut lines = Vec::new();
        for (number, variable) in variables(&text) {
            lines.resize(number - 1, String::new());
            lines.push(
                match variable.filter(|it| BACKUP_VARIABLES.contains(&it.0)) {
                    Some((BACKUP_PASSWORD, shared)) if !shared.is_empty() => {
                        format!("{BACKUP_PASSWORD}={}", derived(shared.as_bytes(), site))
                    }
                    Some((name, value)) => format!("{name}='{value}'"),
                    None => "?".to_owned(),
                },
            );
        }
        Value::new(lines.join("\n").as_bytes())
    }
}

impl Access {
    pub(crate) fn change_site_secret(
        &mut self,
        meta: &Meta,
        (namespace, name): (&Name, &Name),
        change: &SiteChange,
    ) -> Outcome {
        let mut secret = self
            .secrets
            .get(namespace, name)
            .cloned()
            .unwrap_or(Secret {
                value: Value::default(),
                changed_ms: 0,
                history: None,
                kind: SecretKind::PerSite,
                sites: Default::default(),
                revision: 0,
                superseded: Default::default(),
            });
        match change {
            SiteChange::Generate(_) if secret.kind == SecretKind::Generated => {
                return Ok(Applied::Unchanged);
            }
            SiteChange::Generate(_) if secret.kind.is_shared() => {
                let problem = format!(
                    "{namespace}/{name} has a value, which would be lost: delete it first, or choose another name"
                );
                return Err(crate::access::invalid("secret", problem));
            }
            SiteChange::Generate(seed) => {
                (secret.kind, secret.value) = (SecretKind::Generated, checked(seed)?)
            }
            SiteChange::Set(site, value) => _ = secret.sites.insert(site.clone(), checked(value)?),
            SiteChange::Delete(site) => _ = secret.sites.remove(site),
        }
        // A new secret also changes the reason for which other sites' members wait.
        let site = match change {
            SiteChange::Generate(_) => None,
            SiteChange::Set(site, _) | SiteChange::Delete(site) => Some(site),
        };
        let site = site.filter(|_| self.secrets.get(namespace, name).is_some());
        match secret.kind == SecretKind::PerSite && secret.sites.is_empty() {
            true => self.delete_secret(namespace, name),
            false => self.put_secret(meta, (namespace, name), secret, site),
        }
    }
}
