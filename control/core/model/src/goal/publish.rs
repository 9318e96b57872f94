//! A port that a service opens on the nodes of its clusters.

use std::collections::BTreeSet;

use ebpf_common::addr::Policy;
use serde::{Deserialize, Serialize};

use super::{PolicyName, Protocol};
use crate::{goal, name::Name};

/// The most ports that one application publishes.
pub const MAX_PORTS: usize = 256;

/// The policies that a published port may use, best first. `sticky` comes last: it hashes the source, which is the node.
const POLICIES: [Policy; 5] = [
    Policy::Closest,
    Policy::Balanced,
    Policy::LeastLoaded,
    Policy::Greenest,
    Policy::Sticky,
];

/// A port that a goal publishes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    pub protocol: Protocol,
    /// The declared port that it leads to.
    pub vip_port: u16,
    /// The nodes' port.
    pub port: u16,
    /// Empty means the clusters in which the service runs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub clusters: BTreeSet<Name>,
}

impl PublishedPort {
    /// The nodes' port with its protocol, as in `443/TCP`.
    #[must_use]
    pub fn label(&self) -> String {
        match self.protocol {
            Protocol::Tcp => format!("{}/TCP", self.port),
            Protocol::Udp => format!("{}/UDP", self.port),
        }
    }

    pub fn key(&self) -> (Protocol, u16) {
        (self.protocol, self.port)
    }

    pub fn leads_to(&self, port: &goal::Port) -> bool {
        (self.protocol, self.vip_port) == (port.protocol, port.port)
    }

    /// The clusters that it may ever be open in; empty means all.
    pub fn scope<'a>(&'a self, goal: &'a goal::Service) -> &'a BTreeSet<Name> {
        match self.clusters.is_empty() {
            true => &goal.constraints.clusters,
            false => &self.clusters,
        }
    }
}

/// The policy of the VIP that a service's published ports lead to.
pub fn policy(policies: &BTreeSet<PolicyName>) -> Option<PolicyName> {
    let mut best = POLICIES.into_iter().map(PolicyName);
    best.find(|it| policies.contains(it))
}
