//! Kubernetes' NetworkPolicies as the callers' nodes enforce them.
//!
//! A policy binds the backends that it selects, and a call goes to one of those that admit it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use serde::{Deserialize, Serialize};

use crate::{
    port::{Port, Protocol},
    selector::LabelSelector,
};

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
    /// Further ports, as the first and last of ranges of the pod's own. A table has them in `ports`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub pod_ports: BTreeSet<(Protocol, u16, u16)>,
}

impl IngressRule {
    /// Replaces the ports of a pod that serves `served` by those of the VIPs. `declared` is set if the VIPs also serve
    /// other ports than these. A range covers none of those.
    #[must_use]
    pub fn on_vips(mut self, served: &[Port], declared: Option<&[Port]>) -> Self {
        for (protocol, first, last) in std::mem::take(&mut self.pod_ports) {
            let within = served
                .iter()
                .filter(|it| it.protocol == protocol && (first..=last).contains(&it.target_port));
            let ports = self.ports.get_or_insert_default();
            ports.extend(within.map(|it| (protocol, it.port)));
            let is_other = |it: &Port| (it.protocol, it.port) != (protocol, first);
            if first == last && declared.is_some_and(|it| it.iter().all(is_other)) {
                ports.insert((protocol, first));
            }
        }
        self
    }
}

/// The backends that not all of a set of policies bind, each with the positions of those that do.
pub type Selection = BTreeMap<Ipv6Addr, BTreeSet<usize>>;

/// The policies of a service's backends. All of them bind a backend that is not known yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ingress {
    pub policies: BTreeSet<IngressPolicy>,
    /// Weft 0.3 ignores it, and so admits too few calls, never too many.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selection: Selection,
}

impl Ingress {
    /// From the policies of each group of backends, which may have no addresses yet.
    pub fn of<A: IntoIterator<Item = Ipv6Addr>>(
        backends: impl Iterator<Item = (A, Vec<IngressPolicy>)>,
    ) -> Self {
        let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (addresses, policies) in backends {
            classes.entry(policies).or_default().extend(addresses);
        }
        let policies: BTreeSet<_> = classes.keys().flatten().cloned().collect();
        let mut selection = Selection::new();
        for (own, addresses) in classes {
            let binding = policies
                .iter()
                .enumerate()
                .filter(|(_, it)| own.contains(it));
            let positions: BTreeSet<_> = binding.map(|(at, _)| at).collect();
            if positions.len() < policies.len() {
                selection.extend(addresses.into_iter().map(|it| (it, positions.clone())));
            }
        }
        Self {
            policies,
            selection,
        }
    }

    #[must_use]
    pub fn policies_of(&self, backend: Ipv6Addr) -> Vec<&IngressPolicy> {
        selected(&self.policies, &self.selection, backend)
    }
}

/// The policies that bind a backend.
#[must_use]
pub fn selected<'a>(
    policies: &'a BTreeSet<IngressPolicy>,
    selection: &Selection,
    backend: Ipv6Addr,
) -> Vec<&'a IngressPolicy> {
    let (all, own) = (policies.iter().enumerate(), selection.get(&backend));
    let binding = all.filter(|(at, _)| own.is_none_or(|it| it.contains(at)));
    binding.map(|(_, it)| it).collect()
}

/// The ports to which all `policies` admit a caller. A host has an empty namespace. Unknown labels meet no selector's term.
#[must_use]
pub fn admitted(policies: &[&IngressPolicy], namespace: &str, labels: Option<&Labels>) -> Ports {
    let applies = |rule: &&IngressRule| {
        rule.namespaces
            .as_ref()
            .is_none_or(|it| it.contains(namespace))
            && labels.map_or(rule.pods.selects_all(), |it| rule.pods.matches(it))
    };
    let limits = policies
        .iter()
        .filter_map(|policy| union(policy.iter().filter(applies).map(|it| &it.ports)));
    limits.reduce(|a, b| &a & &b)
}

pub fn union<'a>(each: impl IntoIterator<Item = &'a Ports>) -> Ports {
    each.into_iter()
        .try_fold(BTreeSet::new(), |all, ports| Some(&all | ports.as_ref()?))
}

pub fn intersection<'a>(each: impl IntoIterator<Item = &'a Ports>) -> Ports {
    each.into_iter().flatten().cloned().reduce(|a, b| &a & &b)
}

/// The labels that every pod of a goal's service has.
#[must_use]
pub fn instance_labels(service: &str) -> Labels {
    let keys = ["part-of", "name", "managed-by"].map(|it| format!("app.kubernetes.io/{it}"));
    let values = service.split('/').skip(1).chain(["weft"]);
    keys.into_iter().zip(values.map(str::to_owned)).collect()
}
