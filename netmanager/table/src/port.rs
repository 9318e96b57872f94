//! The ports of a service.

use serde::{Deserialize, Serialize};

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A declared port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Port {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The VIP's port.
    pub port: u16,
    /// The backends' port.
    pub target_port: u16,
    /// The port's UDP flows move to another backend at once when theirs drains or dies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
}
