//! A service in a table: its VIPs, backends and callers.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};

use crate::{
    ingress::{Ingress, IngressPolicy, Labels},
    policy::PolicyName,
    port::{Port, Protocol},
};

/// A service that may be called from this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Service {
    /// `namespace/application/service`.
    pub name: String,
    /// Its number.
    pub number: u32,
    /// The ports its VIPs answer.
    pub ports: Vec<Port>,
    /// Its VIPs.
    pub vips: Vec<Vip>,
    /// Its instances that are ready or draining.
    pub backends: Vec<Backend>,
    /// True if undeclared TCP and UDP ports of its VIPs lead to the same port of a backend.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    /// True while an instance is stopped on purpose before its successor starts. Without a ready backend, new
    /// connections then wait instead of being refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds: bool,
    /// True if no backend is ejected for its failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_outliers: bool,
    /// True if the leads have accepted an export of it from this node's cluster, whose agent may then add pods to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_exported_here: bool,
    /// The services whose instances are its backends, if it has none of its own. The table has them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// The service whose backends take its new flows while none of its own is usable. The table has that too, if it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// The node's endpoints that may call it; `None` is every one, as leads say that know no callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Callers>,
    /// The labels that all its pods have, beyond those that follow from its name. Egress policies select by them.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Service {
    /// True if the service has `instance` VIPs and one of its own replicas may call it from this node.
    #[must_use]
    pub fn is_called_by_replicas(&self) -> bool {
        let mut callers = self.callers.iter().flat_map(|it| &it.linked().services);
        callers.any(|it| *it == self.name) && self.vips.iter().any(|it| it.instance.is_some())
    }

    /// Takes a newer entry of the service, and keeps its own callers.
    pub fn patch(&mut self, newer: &Self) {
        *self = Self {
            callers: self.callers.take(),
            ..newer.clone()
        };
    }

    /// False if the rest of the table, or its callers, may depend on its backends.
    #[must_use]
    pub fn is_patchable(&self) -> bool {
        !self.is_exported_here && self.callers.iter().all(|it| it.isolation.is_none())
    }
}

/// The endpoints of one node that may call a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Callers {
    /// The services whose instances may, `namespace/application/service`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The namespaces all of whose pods may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// The host's processes may call the service, and so may pods that are not attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hosts: bool,
    /// Narrows `hosts` to the published ports; empty means every port of every VIP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// If it is set, the other fields are empty: an agent or a node that does not know it admits nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Box<Isolation>>,
}

/// A port of the VIP of one policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// The VIP's policy.
    pub policy: PolicyName,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The VIP's port.
    pub port: u16,
}

/// A semantic service IP; its addresses say its policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vip {
    /// The policy's name, as in the address.
    pub policy: PolicyName,
    /// The instance's number for policy `instance`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<u32>,
    /// Its IPv6 address.
    pub addr6: Ipv6Addr,
    /// Its IPv4 address; `None` where the mesh or the number space has none.
    pub addr4: Option<Ipv4Addr>,
}

/// An instance that takes traffic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Backend {
    /// The slot's number within its service.
    pub instance: u32,
    /// The binding's epoch: another epoch of the same slot is another backend.
    pub epoch: u64,
    /// The number of its node.
    pub node: u32,
    /// Its endpoint's IPv6 address.
    pub addr6: Ipv6Addr,
    /// Its endpoint's IPv4 address.
    pub addr4: Option<Ipv4Addr>,
    /// The state decides whether new flows may pick this backend.
    pub state: BackendState,
    /// It is draining only because it is not ready, and is still its slot's live instance. Where
    /// [`Service::is_called_by_replicas`], its `instance` VIP leads to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// The ports that it serves, where they are other ones than its service's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
}

/// A backend's availability to new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// New flows may pick it.
    Ready,
    /// It keeps its flows and gets no new ones.
    Draining,
    /// It takes no traffic yet: nodes only try to reach it and report that they did (`Measured::reached`).
    Probing,
}

/// The callers of a service with isolated backends.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Isolation {
    /// Those with a link or a grant, whom the policies narrow down.
    pub linked: Callers,
    #[serde(flatten)]
    pub ingress: Ingress,
    /// The node's pods by UID, with the labels that the policies look at. The agent fills it in.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Labels>,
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
}

impl Service {
    #[must_use]
    pub fn isolation(&self) -> Option<&Isolation> {
        self.callers.as_ref()?.isolation.as_deref()
    }

    /// Its callers if each backend has these policies.
    pub fn isolated_callers<'a>(
        &self,
        policies_of: impl Fn(&Backend) -> Vec<&'a IngressPolicy>,
    ) -> Option<Callers> {
        let linked = self.callers.as_ref()?.linked().clone();
        let declared = self.any_port.then_some(&self.ports[..]);
        let mut groups: Vec<(_, Vec<_>)> = Vec::new();
        for backend in &self.backends {
            let key = (
                policies_of(backend),
                backend.ports.as_ref().unwrap_or(&self.ports),
            );
            match groups.iter_mut().find(|it| it.0 == key) {
                Some((_, addresses)) => addresses.push(backend.addr6),
                None => groups.push((key, vec![backend.addr6])),
            }
        }
        let ingress = Ingress::of(groups.into_iter().map(|((policies, served), addresses)| {
            let on_vips = |policy: &IngressPolicy| {
                policy
                    .iter()
                    .map(|it| it.clone().on_vips(served, declared))
                    .collect()
            };
            (addresses, policies.into_iter().map(on_vips).collect())
        }));
        if ingress.policies.is_empty() {
            return Some(linked);
        }
        let labels = BTreeMap::new();
        Some(Callers {
            isolation: Some(Box::new(Isolation {
                linked,
                ingress,
                labels,
            })),
            ..Callers::default()
        })
    }
}
