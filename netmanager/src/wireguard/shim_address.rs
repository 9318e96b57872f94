//! The loopback addresses at which a path manager's shim stands in for peers.

use std::net::{Ipv4Addr, SocketAddr};

/// Node N is 127.128.0.0 + N. The lower half of 127/8 is left to resolvers and proxies.
pub(crate) const FIRST: u32 = Ipv4Addr::new(127, 128, 0, 0).to_bits();
/// The last address, 127.255.255.255, is a broadcast address.
const NODES: u32 = (1 << 23) - 1;

/// The endpoint that stands in for a node, on a shim with this port.
#[must_use]
pub fn endpoint(node: u32, port: u16) -> Option<SocketAddr> {
    (node < NODES).then(|| (Ipv4Addr::from_bits(FIRST + node), port).into())
}

/// The node that an address of any shim stands in for.
#[must_use]
pub fn node_at(address: SocketAddr) -> Option<u32> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let node = address.ip().to_bits().checked_sub(FIRST)?;
    (node < NODES).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_names_its_node() {
        for node in [0, 1, 256, NODES - 1] {
            assert_eq!(node_at(endpoint(node, 9).unwrap()), Some(node));
        }
        assert_eq!(endpoint(NODES, 9), None);
        for other in ["127.0.0.1:9", "192.0.2.1:9", "[::1]:9"] {
            assert_eq!(node_at(other.parse().unwrap()), None, "{other}");
        }
    }
}
