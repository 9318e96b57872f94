//! Secrets: values that goals name and that are never shown.
//!
//! ```text
//!  weft secret set shop/db-password --> SetSecret --> secrets --projected for who names it--> Run::secrets --> agent
//! ```
//!
//! A value is stored in three places: the leads' log and state, the assignments of the instances that use it, and their
//! agents' state. Copies of the Knowledge Base have names without values; a backup has the values beside its copy,
//! encrypted. A restore keeps the present values, and adds the missing ones.

use std::collections::BTreeMap;

use control_model::{
    goal,
    name::{Name, ServiceName},
    secret::{LONGEST, Value},
};
use serde::{Deserialize, Serialize};

use crate::{
    base::KnowledgeBase,
    command::{Applied, Outcome, Refusal},
    index::Touch,
};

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
}

/// The secrets of all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secrets(BTreeMap<Name, BTreeMap<Name, Secret>>);

crate::base::rewind::log_times! { Secrets: 0; }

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

    /// The same without their values.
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
            let blank = Secret {
                value: Value::default(),
                changed_ms: secret.changed_ms,
            };
            (name.clone(), blank)
        };
        if let Some(secrets) = of.0.get(namespace) {
            let blank = secrets.iter().map(blank).collect();
            self.0.insert(namespace.clone(), blank);
        }
    }

    /// The values that a service is given: of its own namespace, as far as they are set.
    #[must_use]
    pub fn of(&self, service: &ServiceName, runtime: &goal::Runtime) -> BTreeMap<Name, Value> {
        let value = |name: &Name| Some(self.get(&service.namespace, name)?.value.clone());
        runtime
            .secret_names()
            .filter_map(|name| Some((name.clone(), value(name)?)))
            .collect()
    }
}

impl KnowledgeBase {
    pub(crate) fn set_secret(&mut self, namespace: &Name, name: &Name, value: &Value) -> Outcome {
        let length = value.reveal().len();
        let invalid = |problem: String| Refusal::Invalid {
            path: "secret".to_owned(),
            problem,
        };
        if length > LONGEST {
            return Err(invalid(format!(
                "its value has {length} bytes, the most are {LONGEST}"
            )));
        }
        let known = self.secrets.0.get(namespace);
        let old = known.and_then(|it| it.get(name));
        if old.is_some_and(|old| old.value == *value) {
            return Ok(Applied::Unchanged);
        }
        let had = old.map_or(0, |old| old.value.reveal().len());
        let all = known.into_iter().flat_map(BTreeMap::values);
        let bytes = all.map(|it| it.value.reveal().len()).sum::<usize>() - had + length;
        if bytes > TOGETHER {
            return Err(invalid(format!(
                "the values of namespace {namespace} would have {bytes} bytes, the most are {TOGETHER}: weft secret delete"
            )));
        }
        if old.is_none() && known.is_some_and(|it| it.len() >= SECRETS) {
            return Err(Refusal::Exhausted {
                what: format!("secrets of namespace {namespace}"),
                size: SECRETS as u64,
            });
        }
        let secret = Secret {
            value: value.clone(),
            changed_ms: self.log_time_ms,
        };
        let secrets = self.secrets.0.entry(namespace.clone()).or_default();
        secrets.insert(name.clone(), secret);
        self.touch_users(namespace, name);
        Ok(Applied::Changed)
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
        self.touch_users(namespace, name);
        Ok(Applied::Changed)
    }

    /// Marks the services that use a secret dirty.
    fn touch_users(&mut self, namespace: &Name, name: &Name) {
        let services = self.services.iter();
        let users = services.filter(|(service, _)| service.namespace == *namespace);
        let names_it = |runtime: &goal::Runtime| runtime.secret_names().any(|it| it == name);
        // A running instance may have an older template than its service.
        let users = users.filter(|(service, state)| {
            let mut running = self
                .slots
                .range(service.slots())
                .flat_map(|(_, it)| it.values());
            let backup = self.goal(service).and_then(|it| it.backup.as_ref());
            // Its order may be for the repository of a service that it shares a volume with.
            let order = backup.and_then(|_| self.backup_order(&service.slot(0)));
            order.is_some_and(|it| it.policy.secret == *name)
                || names_it(&state.template.runtime)
                || running.any(|it| names_it(&it.template.runtime))
        });
        let users: Vec<_> = users.map(|(service, _)| service.clone()).collect();
        for service in users {
            self.lookup.touch_service(&service, Touch::Bindings);
        }
    }
}
