//! The verdicts of egress NetworkPolicies for the pods of one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use serde::{Deserialize, Serialize};

use crate::ingress::Ports;

const NO_PORT: &Ports = &Some(BTreeSet::new());

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Egress {
    /// True while a new agent has not read the policies. The node then keeps the verdicts that it has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unknown: bool,
    /// The namespaces that have a policy, with the class of each pod by its UID; `None` if no policy selects it.
    pub namespaces: BTreeMap<String, BTreeMap<String, Option<usize>>>,
    /// For each class of pods, the verdicts by the callee's name.
    pub classes: Vec<BTreeMap<String, Verdicts>>,
}

/// The ports of a service's VIPs at which a pod may reach each backend.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Verdicts {
    /// For every backend that `backends` does not list.
    pub ports: Ports,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backends: BTreeMap<Ipv6Addr, Ports>,
}

impl Egress {
    /// The ports that a pod may call at a backend. One that the agent has not listed yet may call none.
    #[must_use]
    pub fn ports(
        &self,
        (namespace, uid): (&str, &str),
        service: &str,
        backend: Ipv6Addr,
    ) -> &Ports {
        match self.namespaces.get(namespace).map(|it| it.get(uid)) {
            None | Some(Some(None)) => &None,
            Some(None) => NO_PORT,
            Some(Some(Some(class))) => self.class_ports(*class, service, backend),
        }
    }

    /// The ports that the pods of a class may call at a backend.
    #[must_use]
    pub fn class_ports(&self, class: usize, service: &str, backend: Ipv6Addr) -> &Ports {
        let verdicts = self.classes.get(class).and_then(|it| it.get(service));
        verdicts.map_or(NO_PORT, |it| it.backends.get(&backend).unwrap_or(&it.ports))
    }
}
