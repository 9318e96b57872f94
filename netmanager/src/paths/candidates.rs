//! Candidates: the addresses at which a tunnel may be reachable.

use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use ipnet::IpNet;
use netmanager_api::conditions::MAX_CANDIDATES;

/// An address of `--advertise`, with the outside port if it differs from the tunnel's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertised {
    ip: IpAddr,
    port: Option<u16>,
}

impl FromStr for Advertised {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (ip, port) = match (text.parse::<SocketAddr>(), text.parse()) {
            (Ok(address), _) => (address.ip(), Some(address.port())),
            (_, Ok(ip)) => (ip, None),
            _ => return Err("expected IP or IP:PORT, such as 203.0.113.7 or [2001:db8::7]:27460"),
        };
        if !is_usable(SocketAddr::new(ip, port.unwrap_or(1)), &[]) {
            return Err("other nodes cannot send there: give the public address of this node");
        }
        Ok(Self { ip, port })
    }
}

impl Advertised {
    /// The address of the device on `port`. The device of a renewal is `offset` above the configured port, outside too.
    #[must_use]
    pub fn of_device(self, port: u16, offset: u16) -> SocketAddr {
        let outside = self.port.map(|outside| outside.wrapping_add(offset));
        SocketAddr::new(self.ip, outside.unwrap_or(port))
    }
}

/// False for addresses that name no other host, or that lead into the mesh.
fn is_usable(address: SocketAddr, mesh: &[IpNet]) -> bool {
    let ip = address.ip().to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_special = is_special || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast();
    !is_special && address.port() != 0 && !mesh.iter().any(|net| net.contains(&ip))
}

/// The first [`MAX_CANDIDATES`] distinct usable addresses.
pub fn select(all: impl IntoIterator<Item = SocketAddr>, mesh: &[IpNet]) -> Vec<SocketAddr> {
    let mut selected = Vec::new();
    for address in all.into_iter().filter(|it| is_usable(*it, mesh)) {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        if selected.len() < MAX_CANDIDATES && !selected.contains(&address) {
            selected.push(address);
        }
    }
    selected
}

/// True if both sides have candidates and no two are of one family.
pub(super) fn lack_a_common_family(own: &[SocketAddr], theirs: &[SocketAddr]) -> bool {
    let is_shared = |it: &SocketAddr| own.iter().any(|own| own.is_ipv4() == it.is_ipv4());
    !own.is_empty() && !theirs.is_empty() && !theirs.iter().any(is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(text: &str) -> Vec<SocketAddr> {
        let words = text.split_whitespace();
        words.map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn an_advertised_port_moves_with_the_device() {
        let of = |text: &str, port, offset| {
            let advertised: Advertised = text.parse().unwrap();
            advertised.of_device(port, offset).to_string()
        };
        assert_eq!(of("203.0.113.7", 27_461, 1), "203.0.113.7:27461");
        assert_eq!(of("203.0.113.7:500", 27_461, 1), "203.0.113.7:501");
        assert_eq!(of("2001:db8::7", 27_460, 0), "[2001:db8::7]:27460");
        for bad in ["", "example.com", "0.0.0.0", "127.0.0.1", "192.0.2.1:0"] {
            assert!(bad.parse::<Advertised>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_peer_cannot_direct_copies_at_this_host_or_into_the_mesh() {
        let claimed = addresses(
            "127.0.0.1:53 [::ffff:127.0.0.1]:53 224.0.0.1:1 255.255.255.255:1 169.254.0.9:1 [fe80::1]:1 0.0.0.0:1 \
             10.16.0.1:1 192.0.2.1:0 192.0.2.1:1 [::ffff:192.0.2.1]:1 [2001:db8::1]:1",
        );
        let mesh = ["10.16.0.0/12".parse().unwrap()];
        assert_eq!(
            select(claimed, &mesh),
            addresses("192.0.2.1:1 [2001:db8::1]:1")
        );
        let many = (1..100).map(|port| SocketAddr::from(([192, 0, 2, 1], port)));
        assert_eq!(select(many, &[]).len(), MAX_CANDIDATES);
    }

    #[test]
    fn families_differ_only_if_both_sides_are_known() {
        let (v4, v6) = (addresses("192.0.2.1:1"), addresses("[2001:db8::1]:1"));
        assert!(lack_a_common_family(&v4, &v6));
        assert!(!lack_a_common_family(&v4, &[]));
        assert!(!lack_a_common_family(&v4, &[v6[0], v4[0]]));
    }
}
