//! A snapshot of the node's links and routes, and the choices that follow from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use futures::TryStreamExt;
use ipnet::{IpNet, Ipv4Net};
use rtnetlink::{
    Handle, RouteMessageBuilder,
    packet_route::{
        link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage},
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType},
    },
};
use serde::{Deserialize, Serialize};

use super::kernel::failed_to;

/// The names of the node's ends of egress links begin with this. The mesh's own go on with a hexadecimal digit.
pub(super) const LINK_PREFIX: &str = "wfo";
/// The NetManager's routing table (`netmanager/src/links/node.rs`).
const MESH_TABLE: u32 = 0x5746;
/// Ranges for instances, in order of preference. The first is reserved for benchmarks (RFC 2544), so it hides no
/// network behind the default route.
const RANGES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 128, 0), 17),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 128, 0), 17),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 254, 128, 0), 17),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 224, 0), 20),
];
/// Shorter prefixes are default routes, like the two halves that VPNs add.
const MIN_NETWORK_PREFIX: u8 = 8;
/// The links of Podman and of CNI plugins begin with these. They write `all/forwarding` only if it is off.
const CONTAINER_LINKS: [&str; 3] = ["podman", "cni", "cali"];
const ETHERNET_MTU: u32 = 1_500;
/// Linux turns IPv6 off on a link below this (RFC 8200, section 5).
const MIN_MTU: u32 = 1_280;

#[derive(Clone, Debug, Default)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) mtu: u32,
    pub(super) is_up: bool,
    /// Its MAC address, if it is a bridge.
    pub(super) bridge_mac: Option<Vec<u8>>,
}

#[derive(Clone, Debug)]
struct Route {
    prefix: IpNet,
    kind: RouteType,
    table: u32,
    /// Its link, or the first of several; empty if it has none.
    link: String,
    /// The least of its own MTU and its link's.
    mtu: Option<u32>,
}

/// The mesh as the node routes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mesh {
    pub(super) prefixes: BTreeSet<IpNet>,
    /// The name of the node endpoint's link.
    pub(super) link: Option<String>,
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) links: BTreeMap<String, Link>,
    routes: Vec<Route>,
}

impl Host {
    pub(super) async fn read(netlink: &Handle) -> io::Result<Self> {
        let links = netlink.link().get().execute().map_ok(parse_link);
        let links: BTreeMap<_, _> = links.try_collect().await.map_err(failed_to("list links"))?;
        let mut routes = Vec::new();
        for family in [
            RouteMessageBuilder::<Ipv4Addr>::new().build(),
            RouteMessageBuilder::<Ipv6Addr>::new().build(),
        ] {
            let listed = netlink.route().get(family).execute();
            let listed = listed.map_ok(|message| parse_route(&message, &links));
            let listed: Vec<_> = listed
                .try_collect()
                .await
                .map_err(failed_to("list routes"))?;
            routes.extend(listed.into_iter().flatten());
        }
        Ok(Self { links, routes })
    }

    pub(super) fn mesh(&self) -> Mesh {
        let routes = || self.routes.iter().filter(|route| route.table == MESH_TABLE);
        let unicast = routes().find(|route| route.kind == RouteType::Unicast);
        Mesh {
            prefixes: routes().map(|route| route.prefix).collect(),
            link: unicast
                .map(|route| route.link.clone())
                .filter(|name| is_plain_name(name)),
        }
    }

    /// Routes to other machines, outside the mesh.
    fn uplink_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| {
            let is_link_local = matches!(route.prefix.addr(), IpAddr::V6(address) if address.is_unicast_link_local());
            route.kind == RouteType::Unicast
                && route.table != MESH_TABLE
                && route.link != "lo"
                && !route.link.starts_with(LINK_PREFIX)
                && !is_link_local
                && !self.is_own_address(route.prefix)
        })
    }

    /// IPv6 lists a /128 address, such as the node endpoint's, as a route too.
    fn is_own_address(&self, prefix: IpNet) -> bool {
        prefix.prefix_len() == prefix.max_prefix_len() && self.is_local(prefix.addr())
    }

    pub(super) fn has_ipv6(&self) -> bool {
        self.uplink_routes()
            .any(|route| route.prefix.addr().is_ipv6())
    }

    /// True if other software's containers need IPv6 forwarding, and would find it on without leaving a trace.
    pub(super) fn has_ipv6_containers(&self) -> bool {
        self.uplink_routes().any(|route| {
            route.prefix.addr().is_ipv6()
                && CONTAINER_LINKS.iter().any(|it| route.link.starts_with(it))
        })
    }

    pub(super) fn is_local(&self, address: IpAddr) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| route.kind == RouteType::Local && route.prefix.contains(&address))
    }

    pub(super) fn reaches(&self, address: IpAddr) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| {
            matches!(route.kind, RouteType::Unicast | RouteType::Local)
                && route.prefix.contains(&address)
        })
    }

    /// True if the node routes `address` by that link.
    pub(super) fn routes_by(&self, address: IpAddr, link: &str) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| route.prefix == IpNet::from(address) && route.link == link)
    }

    /// The least MTU of the default routes, or without one of all routes.
    pub(super) fn uplink_mtu(&self) -> u32 {
        let defaults = self.uplink_routes();
        let defaults = defaults.filter(|route| route.prefix.prefix_len() < MIN_NETWORK_PREFIX);
        let least = defaults.filter_map(|route| route.mtu).min();
        let least = least.or_else(|| self.uplink_routes().filter_map(|route| route.mtu).min());
        least.unwrap_or(ETHERNET_MTU).max(MIN_MTU)
    }

    /// An address that is not `taken`, from the first range that overlaps none of the node's networks. If all do, any
    /// address outside those networks.
    pub(super) fn free_address(&self, taken: &BTreeSet<Ipv4Addr>) -> Option<Ipv4Addr> {
        let networks = self.routes.iter().filter(|route| {
            route.prefix.prefix_len() >= MIN_NETWORK_PREFIX && !route.link.starts_with(LINK_PREFIX)
        });
        let networks: Vec<_> = networks.map(|route| route.prefix).collect();
        let mut ranges = RANGES;
        ranges.sort_by_key(|range| {
            let range = IpNet::V4(*range);
            networks
                .iter()
                .any(|it| it.contains(&range) || range.contains(it))
        });
        let mut addresses = ranges.iter().flat_map(Ipv4Net::hosts);
        addresses.find(|address| {
            !taken.contains(address)
                && !networks.iter().any(|it| it.contains(&IpAddr::V4(*address)))
        })
    }
}

/// True if a link's name can stand in a rule as it is.
pub(super) fn is_plain_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    !name.is_empty() && name.chars().all(is_plain)
}

fn parse_link(message: LinkMessage) -> (String, Link) {
    let mut link = Link {
        index: message.header.index,
        is_up: message.header.flags.contains(LinkFlags::Up),
        ..Link::default()
    };
    let (mut name, mut mac, mut is_bridge) = (String::new(), None, false);
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(text) => name = text,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(bytes) => mac = Some(bytes),
            LinkAttribute::LinkInfo(info) => {
                is_bridge = info.contains(&LinkInfo::Kind(InfoKind::Bridge));
            }
            _ => {}
        }
    }
    link.bridge_mac = mac.filter(|_| is_bridge);
    (name, link)
}

fn parse_route(message: &RouteMessage, links: &BTreeMap<String, Link>) -> Option<Route> {
    use rtnetlink::packet_route::AddressFamily::{Inet, Inet6};
    let mut network = match message.header.address_family {
        Inet => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        Inet6 => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        _ => return None,
    };
    let (mut table, mut index, mut mtu) = (message.header.table.into(), None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => network = (*address).into(),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => {
                network = (*address).into()
            }
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Oif(number) => index = Some(*number),
            RouteAttribute::MultiPath(hops) => index = hops.first().map(|hop| hop.interface_index),
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let link = links.iter().find(|(_, link)| Some(link.index) == index);
    Some(Route {
        prefix: IpNet::new(network, message.header.destination_prefix_length).ok()?,
        kind: message.header.kind,
        table,
        link: link.map(|(name, _)| name.clone()).unwrap_or_default(),
        mtu: mtu.into_iter().chain(link.map(|(_, link)| link.mtu)).min(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each route is `PREFIX LINK MTU`.
    fn host(routes: &[&str]) -> Host {
        let route = |text: &&str| {
            let words: Vec<_> = text.split(' ').collect();
            Route {
                prefix: words[0].parse().unwrap(),
                kind: RouteType::Unicast,
                table: 254,
                link: words[1].to_owned(),
                mtu: words[2].parse().ok(),
            }
        };
        Host {
            links: BTreeMap::new(),
            routes: routes.iter().map(route).collect(),
        }
    }

    #[test]
    fn an_address_lies_in_none_of_the_hosts_networks() {
        let crowded = ["198.18.0.0/15 a 0", "172.16.0.0/12 a 0", "10.0.0.0/8 a 0"];
        for (routes, address) in [
            (
                &["0.0.0.0/0 a 0", "128.0.0.0/1 b 0"][..],
                Some("198.19.128.2"),
            ),
            (&["198.19.128.1/32 wfoc6138001 0"], Some("198.19.128.2")),
            (&["198.19.200.0/24 a 0"], Some("172.30.128.1")),
            (&crowded, Some("192.168.224.1")),
            (
                &[&crowded[..], &["192.168.224.0/24 a 0"]].concat(),
                Some("192.168.225.0"),
            ),
            (&[&crowded[..], &["192.168.0.0/16 a 0"]].concat(), None),
        ] {
            let taken = BTreeSet::from([Ipv4Addr::new(198, 19, 128, 1)]);
            let found = host(routes).free_address(&taken).map(|it| it.to_string());
            assert_eq!(found.as_deref(), address, "{routes:?}");
        }
    }

    #[test]
    fn the_mtu_is_that_of_the_narrowest_default_route() {
        for (routes, mtu) in [
            (&[][..], 1_500),
            (&["192.0.2.0/24 a 1400"], 1_400),
            (&["0.0.0.0/0 a 1492", "192.0.2.0/24 b 1300"], 1_492),
            (&["0.0.0.0/0 a 1500", "128.0.0.0/1 vpn 1420"], 1_420),
            (&["0.0.0.0/0 a 576"], 1_280),
        ] {
            assert_eq!(host(routes).uplink_mtu(), mtu, "{routes:?}");
        }
    }

    #[test]
    fn link_local_routes_and_instances_are_no_ipv6() {
        assert!(!host(&["fe80::/64 a 0", "fd57::1/128 wfo1 0", "0.0.0.0/0 a 0"]).has_ipv6());
        assert!(host(&["2001:db8::/64 a 0"]).has_ipv6());
    }
}
