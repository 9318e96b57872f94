//! The rights beyond their namespace that an admin has granted to deployers and clusters. An admin's own goals need none.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    goal::{Application, Backup, Runtime},
    grant::Grant,
    name::Name,
};
use serde::{Deserialize, Serialize};

use super::{Access, host_access, namespaces::MAX_NAMESPACES};
use crate::{
    meta::Meta,
    outcome::{Applied, Outcome, Refusal, Ungranted},
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Without empty entries.
    pub namespaces: BTreeMap<Name, BTreeSet<Grant>>,
    /// By namespace, the `backup.repository` of each fleet from before [`Feature::SiteSecrets`]. Its members' backups have one password.
    pub shared_repositories: BTreeMap<Name, BTreeSet<String>>,
}

/// The first field that reaches the host. A `podTemplate` is subject to its cluster's own admission, and privileges to their own right.
pub(crate) fn host_field(
    (image, command): (&Option<String>, &[String]),
    runtime: &Runtime,
    backup: Option<&Backup>,
) -> Option<String> {
    let (field, _) = host_access(image.as_deref(), command, runtime, backup)?;
    (field != "podTemplate" && Some(&field) != runtime.options().privilege().as_ref())
        .then_some(field)
}

/// The grants that a goal uses, each with a field.
pub(crate) fn needed_grants(spec: &Application) -> impl Iterator<Item = (Grant, String)> {
    let mut services = spec.services.iter();
    let hosts = services.find_map(|(name, it)| {
        Some((
            Grant::Hosts,
            format!(
                "spec.services.{name}.{}",
                host_field((&it.image, &it.command), &it.runtime, it.backup.as_deref())?
            ),
        ))
    });
    let preemption = (spec.priority > 0).then(|| {
        (
            Grant::Preemption,
            format!("spec.priority ({})", spec.priority),
        )
    });
    hosts.into_iter().chain(preemption)
}

impl Grants {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Access {
    /// True also if another setting makes the grant needless: privileges give the hosts, and a tenant preempts only its own.
    #[must_use]
    pub fn is_granted(&self, namespace: &Name, grant: Grant) -> bool {
        self.grants
            .namespaces
            .get(namespace)
            .is_some_and(|it| it.contains(&grant))
            || match grant {
                Grant::Hosts => self.privileged.contains(namespace),
                Grant::Logs => false,
                Grant::Preemption => self.is_tenant(namespace),
            }
    }

    /// Checks a goal that no admin applies.
    ///
    /// # Errors
    /// With the first field that needs a grant.
    pub fn check_grants(&self, meta: &Meta, spec: &Application) -> Result<(), Refusal> {
        let namespace = &spec.name.namespace;
        // No grant would help.
        self.check_restrictions(spec)?;
        let mut lacking = needed_grants(spec).filter(|it| !self.is_granted(namespace, it.0));
        match lacking.next().filter(|_| meta.supports(Feature::Grants)) {
            Some((grant, path)) => Err(Refusal::Ungranted(Box::new(Ungranted {
                path,
                namespace: namespace.clone(),
                grant,
            }))),
            None => Ok(()),
        }
    }

    pub(crate) fn set_grant(&mut self, namespace: &Name, grant: Grant, is_given: bool) -> Outcome {
        if is_given && self.restricted.contains(namespace) {
            return Err(Refusal::Restricted {
                path: grant.as_str().to_owned(),
                namespace: namespace.clone(),
                way_out: format!("run weft namespace unrestrict {namespace} first"),
            });
        }
        let all = &mut self.grants.namespaces;
        if is_given && all.len() >= MAX_NAMESPACES && !all.contains_key(namespace) {
            return Err(Refusal::Exhausted {
                what: "namespaces with grants".to_owned(),
                size: MAX_NAMESPACES as u64,
            });
        }
        let own = all.entry(namespace.clone()).or_default();
        let is_changed = if is_given {
            own.insert(grant)
        } else {
            own.remove(&grant)
        };
        if own.is_empty() {
            all.remove(namespace);
        }
        Ok(if is_changed {
            Applied::Changed
        } else {
            Applied::Unchanged
        })
    }

    /// Adds the grants that older goals use, and audits them.
    pub(crate) fn adopt_grants(&mut self, meta: &Meta, used: Grants) {
        for (namespace, grants) in used.namespaces {
            for grant in grants {
                if self.set_grant(&namespace, grant, true) == Ok(Applied::Changed) {
                    let what = format!(
                        "grant {} to namespace {namespace}, whose goals use that",
                        grant.as_str()
                    );
                    self.audit(meta, "upgrade".to_owned(), what);
                }
            }
        }
        self.keep_shared_repositories(used.shared_repositories);
    }

    pub(super) fn keep_shared_repositories(&mut self, all: BTreeMap<Name, BTreeSet<String>>) {
        for (namespace, repositories) in all {
            self.grants
                .shared_repositories
                .entry(namespace)
                .or_default()
                .extend(repositories);
        }
    }
}
