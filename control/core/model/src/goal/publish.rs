//! A port that a service opens on the nodes of its clusters.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{PolicyName, Protocol};
use crate::{goal, name::Name};

/// The most ports that one application publishes.
pub const MAX_PORTS: usize = 256;

/// The most `sourceRanges` of one port.
pub const MAX_SOURCE_RANGES: usize = 256;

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
    #[serde(default, skip_serializing_if = "Reach::is_default")]
    pub reach: Reach,
}

/// The addresses, visitors and nodes of a published port; by default all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Reach {
    pub host_ip: Option<IpAddr>,
    /// Empty admits every visitor.
    pub source_ranges: BTreeSet<IpNet>,
    pub local: Locality,
}

/// The use of an instance on the node at which a visitor arrives. Only such an instance sees the visitor's address.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Locality {
    /// The VIP's policy chooses the instance.
    #[default]
    Any,
    /// The node's own instance serves, if it has one.
    Preferred,
    /// Also, only such nodes open the port.
    Only,
}

impl Locality {
    /// Its value in a goal file, unless it is the default.
    #[must_use]
    pub fn word(self) -> Option<&'static str> {
        match self {
            Self::Any => None,
            Self::Preferred => Some("preferred"),
            Self::Only => Some("true"),
        }
    }
}

impl Reach {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The first field that keeps visitors out. A node that does not know it must not open the port.
    #[must_use]
    pub fn restriction(&self) -> Option<&'static str> {
        let fields = [
            ("publish.hostIP", self.host_ip.is_some()),
            ("publish.sourceRanges", !self.source_ranges.is_empty()),
            ("publish.local", self.local == Locality::Only),
        ];
        fields
            .into_iter()
            .find_map(|(field, is_set)| is_set.then_some(field))
    }

    #[must_use]
    pub fn admits(&self, visitor: IpAddr) -> bool {
        let (visitor, ranges) = (visitor.to_canonical(), &self.source_ranges);
        ranges.is_empty() || ranges.iter().any(|it| it.contains(&visitor))
    }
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
    let ranked = policies.iter().filter_map(|it| Some((it.rank()?, *it)));
    ranked.min().map(|(_, policy)| policy)
}
