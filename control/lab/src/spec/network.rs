//! The kinds of network that a site can have.

use serde::{Deserialize, Serialize};

/// A site's connection to the WAN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Network {
    #[default]
    Public,
    /// Public addresses behind a stateful firewall.
    Firewalled,
    /// A cloud VM's: each machine has a public address that is on no interface.
    OneToOneNat,
    /// One public address for all; source ports are kept where they are free.
    Nat,
    /// One public address for all; each destination sees another port.
    RandomNat,
    /// A NAT that lets only TCP to port 443 out.
    #[serde(rename = "tcp-443")]
    Tcp443,
}

impl Network {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Firewalled => "firewalled",
            Self::OneToOneNat => "one-to-one-nat",
            Self::Nat => "nat",
            Self::RandomNat => "random-nat",
            Self::Tcp443 => "tcp-443",
        }
    }

    /// True if IPv4 addresses on the LAN are private.
    pub(crate) const fn translates(self) -> bool {
        !matches!(self, Self::Public | Self::Firewalled)
    }

    pub(crate) const fn admits_inbound(self) -> bool {
        matches!(self, Self::Public | Self::OneToOneNat)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "ipv4",
            Self::Ipv6 => "ipv6",
        }
    }
}
