//! The maps by which a node admits new flows from the tunnel.
//!
//! WireGuard proves only the sending node, and its agent moves instances among a cluster's nodes. So the unit of trust is the
//! cluster, here called a site. Local endpoints that admit the same calls form a class. `ADMITS` has the format of
//! [`CALLERS`](CallerKey), with a site in place of an endpoint and a class in place of a service.
//!
//! ```text
//!  SITES    prefix of a peer's endpoints -> site: the least number of its cluster's nodes
//!  ADMITS   endpoint's number, 0         -> class: the least number of its endpoints
//!           site, class                  -> ALL_PORTS or a port set
//! ```

use super::{CallerKey, PROTO_TCP, PROTO_UDP};

/// The first packet of a flow from the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Arrival {
    /// 0 if the sender is unknown.
    pub site: u32,
    /// The receiver's number.
    pub endpoint: u32,
    pub port_be: u16,
    pub proto: u8,
    /// Zero.
    pub pad: u8,
}

impl Arrival {
    /// The key of an endpoint's class.
    #[inline(always)]
    #[must_use]
    pub const fn class_key(endpoint: u32) -> CallerKey {
        CallerKey {
            endpoint,
            service: 0,
        }
    }

    /// Whether `ADMITS`, read by `get`, lets it in. A site that may call any port may also send echoes.
    #[inline(always)]
    pub fn is_admitted(&self, get: impl Fn(&CallerKey) -> Option<u32>) -> bool {
        let Some(class) = get(&Self::class_key(self.endpoint)) else {
            return false;
        };
        let key = CallerKey {
            endpoint: self.site,
            service: class,
        };
        match self.proto {
            PROTO_TCP | PROTO_UDP => key.view(self.proto, self.port_be, get).is_some(),
            _ => get(&key).is_some(),
        }
    }
}
