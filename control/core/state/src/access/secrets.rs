//! Secrets: values that goals name and that are never shown.
//!
//! ```text
//!  weft secret set shop/db-password --> SetSecret --> secrets --projected for who names it--> Run::secrets --> agent
//! ```
//!
//! A value is stored in three places: the leads' log and state, the assignments of the instances that use it, and their
//! agents' state. Copies of the Knowledge Base have names without values; a backup has the values beside its copy,
//! encrypted. A restore keeps the present values, and adds the missing ones. An application's sealed record has the secrets whose
//! revisions its goal names, since no older value fits that goal.
//!
//! An import *stages* its secrets before it applies its goal. The application's versions keep the values that they had, by the
//! revision in their templates, and the goal gets a new revision. A value that is set by hand holds for all versions.
//!
//! Fleets are the exception: each of their revisions keeps the value that it began with, by the number in its members' templates.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    goal::Application,
    name::{AppName, Name, ServiceName},
    secret::{LONGEST, Value},
};
use serde::{Deserialize, Serialize};

pub use self::sites::{SecretKind, SiteChange};
use super::{Access, invalid};
use crate::{
    applications::Applications,
    bindings::Bindings,
    log_time::log_times,
    meta::{Meta, is_zero},
    outcome::{Applied, Outcome, Refusal},
    template::Template,
};

mod sites;

/// The limit per namespace.
const SECRETS: usize = 1_000;
/// Bytes of all values of a namespace: every lead has them in memory.
pub const TOGETHER: usize = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Its value; empty in a copy that is for no instance.
    pub value: Value,
    /// Log time at which it was set.
    pub changed_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    #[serde(default, skip_serializing_if = "SecretKind::is_shared")]
    pub kind: SecretKind,
    /// By cluster: the values that the members of fleets get there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sites: BTreeMap<Name, Value>,
    /// The number by which fleets name `value`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: u32,
    /// By number: the earlier values that revisions of fleets have. Any other number stands for `value`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub superseded: BTreeMap<u32, Value>,
}

/// The values of a secret that versions of the application which imports it still have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub application: Name,
    /// By revision, where 0 stands for none. Any other revision has the secret's present value.
    pub earlier: BTreeMap<u32, Value>,
    /// True if the application's next goal is to get the present value.
    pub is_staged: bool,
}

impl Secret {
    fn history_of(&self, application: &Name) -> Option<&History> {
        (self.history.as_ref()).filter(|it| it.application == *application)
    }

    fn value_at(&self, application: &Name, revision: u32) -> &Value {
        let history = self.history_of(application);
        (history.and_then(|it| it.earlier.get(&revision))).unwrap_or(&self.value)
    }

    fn value_in_fleet(&self, revision: u32) -> &Value {
        self.superseded.get(&revision).unwrap_or(&self.value)
    }

    /// The shared value in a member's template, in which the secret has this `name`.
    pub(crate) fn shared_with(&self, template: &Template, name: &Name) -> Option<&Value> {
        let revision = revision_in(template, name).filter(|_| self.kind.is_shared());
        revision.map(|it| self.value_in_fleet(it))
    }

    /// Numbers a new value, and sets aside those that the revisions in `kept` have. A value that returns gets its number back.
    fn supersede(&self, value: &Value, kept: &BTreeSet<u32>) -> (u32, BTreeMap<u32, Value>) {
        if *value == self.value {
            return (self.revision, self.superseded.clone());
        }
        let mut values = BTreeMap::from_iter(
            kept.iter()
                .map(|it| (*it, self.value_in_fleet(*it).clone())),
        );
        let known = values.iter().rfind(|it| it.1 == value).map(|it| *it.0);
        let next = kept
            .last()
            .map(|it| self.revision.max(*it).saturating_add(1));
        let revision = known.or(next).unwrap_or(self.revision);
        values.remove(&revision);
        (revision, values)
    }

    fn bytes(&self) -> usize {
        let earlier = self.history.iter().flat_map(|it| it.earlier.values());
        earlier
            .chain([&self.value])
            .chain(self.sites.values())
            .chain(self.superseded.values())
            .map(|it| it.reveal().len())
            .sum()
    }
}

fn checked(value: &Value) -> Result<Value, Refusal> {
    match value.reveal().len() {
        length if length > LONGEST => Err(invalid(
            "secret",
            format!("its value has {length} bytes, the most are {LONGEST}"),
        )),
        _ => Ok(value.clone()),
    }
}

/// The revision of a secret in a template that has it as a variable or a file.
fn revision_in(template: &Template, name: &Name) -> Option<u32> {
    let used = template.runtime.secrets.iter().find(|it| it.name == *name);
    used.map(|it| it.revision.unwrap_or(0))
}

/// The secrets of all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secrets(BTreeMap<Name, BTreeMap<Name, Secret>>);

log_times! { Secrets: 0; }

impl Secrets {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn get(&self, namespace: &Name, name: &Name) -> Option<&Secret> {
        self.0.get(namespace)?.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Name, &Name, &Secret)> {
        let all = self.0.iter();
        all.flat_map(|(namespace, it)| it.iter().map(move |(name, it)| (namespace, name, it)))
    }

    /// A copy of the secrets without their values.
    #[must_use]
    pub fn names(&self) -> Self {
        let mut names = Self::default();
        for namespace in self.0.keys() {
            names.name_those(self, namespace);
        }
        names
    }

    /// Takes the secrets of a namespace over, without their values.
    pub(crate) fn name_those(&mut self, of: &Self, namespace: &Name) {
        let blank = |(name, secret): (&Name, &Secret)| {
            let mut blank = secret.clone();
            let earlier = blank
                .history
                .iter_mut()
                .flat_map(|it| it.earlier.values_mut());
            for value in earlier
                .chain([&mut blank.value])
                .chain(blank.sites.values_mut())
                .chain(blank.superseded.values_mut())
            {
                *value = Value::default();
            }
            (name.clone(), blank)
        };
        if let Some(secrets) = of.0.get(namespace) {
            let blank = secrets.iter().map(blank).collect();
            self.0.insert(namespace.clone(), blank);
        }
    }

    /// The values that a service is given: of its own namespace, as far as they are set. `site` is that of a fleet's member.
    #[must_use]
    pub fn of(
        &self,
        service: &ServiceName,
        site: Option<&Name>,
        template: &Template,
    ) -> BTreeMap<Name, Value> {
        let value = |name: &Name| {
            let secret = self.get(&service.namespace, name)?;
            let own = site.and_then(|it| secret.of_site(it));
            if own.is_some() || !secret.kind.is_shared() {
                return own;
            }
            // A login to a registry has no revision, since only the last one may still be valid.
            let value = revision_in(template, name).map(|it| match site {
                Some(_) => secret.value_in_fleet(it),
                None => secret.value_at(&service.application, it),
            });
            Some(value.unwrap_or(&secret.value).clone())
        };
        (template.runtime.secret_names())
            .filter_map(|name| Some((name.clone(), value(name)?)))
            .collect()
    }
}

impl Access {
    /// The values that an application's versions keep if `value` is staged for its next goal.
    pub(crate) fn staged_history(
        &self,
        bindings: &Bindings,
        applications: &Applications,
        (namespace, name): (&Name, &Name),
        value: &Value,
        mut history: History,
    ) -> Option<History> {
        if let Some(old) = self
            .secrets
            .get(namespace, name)
            .filter(|it| it.kind.is_shared())
        {
            let app = AppName {
                namespace: namespace.clone(),
                name: history.application.clone(),
            };
            let used = secret_revisions(bindings, applications, &app, name).into_iter();
            let values = used.map(|it| (it, old.value_at(&app.name, it).clone()));
            history.earlier = values.filter(|it| it.1 != *value).collect();
            let services = applications
                .services_of_namespace(namespace)
                .filter(|it| it.0.is_of(&app));
            let mut current = services.filter_map(|(_, it)| revision_in(&it.template, name));
            history.is_staged = current.any(|it| history.earlier.contains_key(&it));
        }
        Some(history).filter(|it| !it.earlier.is_empty())
    }

    /// A goal as it would be stored. A service keeps the revisions that it has, unless another value is staged.
    #[must_use]
    pub fn with_secret_revisions<'a>(
        &self,
        applications: &Applications,
        spec: &'a Application,
    ) -> Cow<'a, Application> {
        let (app, mut revised) = (&spec.name, Cow::Borrowed(spec));
        for (service, goal) in &spec.services {
            for (at, used) in goal.runtime.secrets.iter().enumerate() {
                let secret = self.secrets.get(&app.namespace, &used.name);
                let history = secret.and_then(|it| it.history_of(&app.name));
                let is_superseded = |had: &u32| {
                    history.is_some_and(|it| it.is_staged && it.earlier.contains_key(had))
                };
                let known = applications.service(&app.service(service));
                let had = known.and_then(|it| revision_in(&it.template, &used.name));
                let next =
                    history.and_then(|it| Some(it.earlier.last_key_value()?.0.saturating_add(1)));
                let revision = had
                    .filter(|it| !is_superseded(it))
                    .or(next)
                    .filter(|it| *it > 0);
                if revision != used.revision
                    && let Some(goal) = revised.to_mut().services.get_mut(service)
                {
                    goal.runtime.secrets[at].revision = revision;
                }
            }
        }
        revised
    }

    /// Ends the staging of an application's secrets, and forgets the values that none of its versions has any more.
    pub(crate) fn prune_secrets(
        &mut self,
        bindings: &Bindings,
        applications: &Applications,
        app: &AppName,
    ) {
        let all = self.secrets.0.get(&app.namespace).into_iter().flatten();
        let own = all.filter(|it| it.1.history_of(&app.name).is_some());
        let own = own.map(|(name, _)| {
            (
                name.clone(),
                secret_revisions(bindings, applications, app, name),
            )
        });
        for (name, used) in Vec::from_iter(own) {
            let secrets = self.secrets.0.get_mut(&app.namespace);
            if let Some(secret) = secrets.and_then(|it| it.get_mut(&name)) {
                secret.history.take_if(|history| {
                    history.is_staged = false;
                    history.earlier.retain(|it, _| used.contains(it));
                    history.earlier.is_empty()
                });
            }
        }
    }

    /// `kept` has the numbers of the values that revisions of fleets keep.
    pub(crate) fn set_secret(
        &mut self,
        meta: &Meta,
        (namespace, name): (&Name, &Name),
        value: &Value,
        history: Option<History>,
        kept: &BTreeSet<u32>,
    ) -> Outcome {
        let old = self.secrets.get(namespace, name);
        if old.is_some_and(|it| it.kind == SecretKind::Generated) {
            let problem = format!(
                "{namespace}/{name} has a generated value in each site, which would be lost: set one site's with --cluster, or delete the secret first"
            );
            return Err(invalid("secret", problem));
        }
        let shared = old.filter(|it| it.kind.is_shared());
        // The values in `kept` are gone if the secret was deleted, and the new one takes none of their numbers.
        let first = || {
            (
                kept.last().map_or(0, |it| it.saturating_add(1)),
                BTreeMap::new(),
            )
        };
        let (revision, superseded) = shared.map_or_else(first, |it| it.supersede(value, kept));
        let secret = Secret {
            revision,
            superseded,
            value: checked(value)?,
            changed_ms: 0,
            history,
            kind: SecretKind::Shared,
            sites: old.map(|it| it.sites.clone()).unwrap_or_default(),
        };
        self.put_secret(meta, (namespace, name), secret, None)
    }

    /// Forgets the earlier values of a namespace's secrets, except those whose numbers `kept` returns.
    pub(crate) fn prune_superseded(
        &mut self,
        namespace: &Name,
        kept: impl Fn(&Name) -> BTreeSet<u32>,
    ) {
        let all = self.secrets.0.get_mut(namespace).into_iter().flatten();
        for (name, secret) in all.filter(|it| !it.1.superseded.is_empty()) {
            let (kept, before) = (kept(name), secret.superseded.len());
            secret.superseded.retain(|it, _| kept.contains(it));
            if secret.superseded.len() < before {
                self.marks.touch_secret(namespace, name, None);
            }
        }
    }

    /// Stores and dates a secret, unless it is there already. `site` is set if only that one's value differs.
    fn put_secret(
        &mut self,
        meta: &Meta,
        (namespace, name): (&Name, &Name),
        mut secret: Secret,
        site: Option<&Name>,
    ) -> Outcome {
        let known = self.secrets.0.get(namespace);
        let old = known.and_then(|it| it.get(name));
        secret.changed_ms = old.map_or(0, |it| it.changed_ms);
        if old == Some(&secret) {
            return Ok(Applied::Unchanged);
        }
        secret.changed_ms = meta.log_time_ms();
        let all = known.into_iter().flat_map(BTreeMap::values);
        let bytes =
            all.map(Secret::bytes).sum::<usize>() - old.map_or(0, Secret::bytes) + secret.bytes();
        if bytes > TOGETHER {
            return Err(invalid(
                "secret",
                format!(
                    "the values of namespace {namespace} would have {bytes} bytes, the most are {TOGETHER}: weft secret delete"
                ),
            ));
        }
        if old.is_none() && known.is_some_and(|it| it.len() >= SECRETS) {
            return Err(Refusal::Exhausted {
                what: format!("secrets of namespace {namespace}"),
                size: SECRETS as u64,
            });
        }
        let secrets = self.secrets.0.entry(namespace.clone()).or_default();
        secrets.insert(name.clone(), secret);
        self.marks.touch_secret(namespace, name, site);
        Ok(Applied::Changed)
    }

    /// The secrets of which an application's goal names a revision.
    pub(crate) fn revised_secrets(
        &self,
        applications: &Applications,
        app: &AppName,
    ) -> BTreeMap<Name, Secret> {
        let state = applications.get(app).into_iter();
        let goals = state.flat_map(|it| it.spec.services.values());
        let used = goals.flat_map(|it| &it.runtime.secrets);
        let names = used.filter(|it| it.revision.is_some()).map(|it| &it.name);
        let secret = |name| self.secrets.get(&app.namespace, name).cloned();
        (names.filter_map(|it| Some((it.clone(), secret(it)?)))).collect()
    }

    /// Takes a record's secret, unless a user has set a later one. A restore dates the backup's values up to `restored_ms`.
    pub(crate) fn learn_secret(
        &mut self,
        namespace: &Name,
        name: &Name,
        secret: &Secret,
        restored_ms: u64,
    ) {
        let secrets = self.secrets.0.entry(namespace.clone()).or_default();
        let is_older = |it: &Secret| it.changed_ms <= secret.changed_ms.max(restored_ms);
        if secrets.get(name).is_none_or(is_older) {
            secrets.insert(name.clone(), secret.clone());
            self.marks.touch_secret(namespace, name, None);
        }
    }

    pub(crate) fn delete_secret(&mut self, namespace: &Name, name: &Name) -> Outcome {
        let Some(secrets) = self.secrets.0.get_mut(namespace) else {
            return Ok(Applied::Unchanged);
        };
        if secrets.remove(name).is_none() {
            return Ok(Applied::Unchanged);
        }
        if secrets.is_empty() {
            self.secrets.0.remove(namespace);
        }
        self.marks.touch_secret(namespace, name, None);
        Ok(Applied::Changed)
    }
}

/// The revisions of a secret in an application's versions and instances.
fn secret_revisions(
    all_bindings: &Bindings,
    applications: &Applications,
    app: &AppName,
    name: &Name,
) -> BTreeSet<u32> {
    let services = applications.services_of_namespace(&app.namespace);
    let templates = services
        .filter(|it| it.0.is_of(app))
        .flat_map(|(service, state)| {
            let bindings = all_bindings
                .range(service.slots())
                .flat_map(|it| it.1.values());
            state.templates().chain(bindings.map(|it| &*it.template))
        });
    templates.filter_map(|it| revision_in(it, name)).collect()
}
