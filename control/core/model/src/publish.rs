//! Published ports as agents get and report them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::goal::{Protocol, publish::Reach};

/// An order to open a port on every node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Publication {
    /// `namespace/application/service`.
    pub service: String,
    pub protocol: Protocol,
    /// The nodes' port.
    pub port: u16,
    /// The VIPs that it leads to, one per family; without IPv4 if the service listens on IPv6 alone. The nodes'
    /// tables let their node endpoints call them.
    pub vips: Vec<IpAddr>,
    pub vip_port: u16,
    #[serde(default, skip_serializing_if = "Reach::is_default")]
    pub reach: Reach,
    /// Stands in for `vips` if `reach` keeps visitors out, so that an agent which does not know that leaves the port closed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restricted_vips: Vec<IpAddr>,
}

/// The outcome of a [`Publication`] on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortStatus {
    /// `namespace/application/service`.
    pub service: String,
    pub protocol: Protocol,
    /// The port that was ordered.
    pub port: u16,
    /// `HOST:PORT` of a Kubernetes load balancer or node port. If empty, it is `port` on the node's own addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The reason why it is closed, with the holder of a taken port; empty while it is open.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl Publication {
    /// With the VIP that `WEFT_..._ADDR` would name as the only one. Nobody knows if a server that listens on IPv4 also
    /// does on IPv6, so a host that can relay between the families sends all clients there.
    #[must_use]
    pub fn with_one_vip(&self) -> Self {
        let vips = self.vips.iter().chain(&self.restricted_vips);
        let best = vips.min_by_key(|vip| vip.is_ipv6());
        Self {
            vips: best.into_iter().copied().collect(),
            ..self.clone()
        }
    }
}
