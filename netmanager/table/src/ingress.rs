//! Kubernetes' NetworkPolicies as the callers' nodes enforce them.
//!
//! A node admits a call before it picks a backend, so a call must pass the policy of every backend.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Callers, LabelSelector, Protocol};

pub type Labels = BTreeMap<String, String>;
/// Ports of a VIP; `None` is all.
pub type Ports = Option<BTreeSet<(Protocol, u16)>>;
/// The rules of an isolated backend. A call needs one of them.
pub type IngressPolicy = BTreeSet<IngressRule>;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRule {
    /// `None` is every caller, hosts too.
    pub namespaces: Option<BTreeSet<String>>,
    pub pods: LabelSelector,
    pub ports: Ports,
}

/// The callers of a service with isolated backends.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Isolation {
    /// Those with a link or a grant, whom the policies narrow down.
    pub linked: Callers,
    pub policies: BTreeSet<IngressPolicy>,
    /// The node's pods by UID, with the labels that the policies look at. The agent fills it in.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Labels>,
}

impl Isolation {
    /// The ports that a caller may use. A host has an empty namespace. Unknown labels meet no selector's term.
    #[must_use]
    pub fn ports(&self, namespace: &str, labels: Option<&Labels>) -> Ports {
        let applies = |rule: &&IngressRule| {
            rule.namespaces
                .as_ref()
                .is_none_or(|it| it.contains(namespace))
                && labels.map_or(rule.pods.selects_all(), |it| rule.pods.matches(it))
        };
        let limits = self.policies.iter().filter_map(|policy| {
            let mut rules = policy.iter().filter(applies);
            rules.try_fold(BTreeSet::new(), |all, rule| {
                Some(&all | rule.ports.as_ref()?)
            })
        });
        limits.reduce(|a, b| &a & &b)
    }
}

impl Callers {
    /// The callers with a link or a grant, whatever the policies say.
    #[must_use]
    pub fn linked(&self) -> &Self {
        self.isolation.as_ref().map_or(self, |it| &it.linked)
    }

    pub fn linked_mut(&mut self) -> &mut Self {
        match self.isolation {
            Some(ref mut isolation) => &mut isolation.linked,
            None => self,
        }
    }

    pub fn policies(&self) -> impl Iterator<Item = &IngressPolicy> {
        self.isolation.iter().flat_map(|it| &it.policies)
    }

    /// Adds policies.
    #[must_use]
    pub fn isolated<'a>(self, more: impl IntoIterator<Item = &'a IngressPolicy>) -> Self {
        let mut policies: BTreeSet<_> = more.into_iter().cloned().collect();
        if policies.is_empty() {
            return self;
        }
        policies.extend(self.policies().cloned());
        let isolation = Isolation {
            linked: self.linked().clone(),
            policies,
            labels: BTreeMap::new(),
        };
        Self {
            isolation: Some(Box::new(isolation)),
            ..Self::default()
        }
    }
}
