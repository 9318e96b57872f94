//! The node endpoint and its routes, by rtnetlink.
//!
//! ```text
//!  host process --> weft0 (the addresses) ==veth== weft1 --TCX ingress--> the programs
//!                     ^ plain redirect into weft1 <-----------------------'
//!
//!  rules: iif lo to MESH lookup TABLE    table TABLE: MESH via GATEWAY dev weft0 src OWN metric 10
//!         from MESH to MESH blackhole                 unreachable MESH           metric 1000
//!         to MESH lookup TABLE           table main:  unreachable MESH           metric 1000
//!         to MESH unreachable
//! ```
//!
//! Host processes, host-network pods and probes reach VIPs through it. The gateway is a permanent neighbour entry, so
//! it needs no address resolution. The guards are routes without a device: they survive the pair going down or away, so
//! mesh traffic never leaves by a default route. Only local processes may send as the node: a forwarded packet, from an
//! unattached pod or the underlay, must not have a mesh source address. [`Links::ensure_node`] is idempotent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_route::{
    address::{AddressAttribute, AddressHeaderFlags},
    link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute},
    route::{RouteHeader, RouteMessage, RouteProtocol, RouteType},
};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::{EEXIST, KUBERNETES_NAME, Link, Links, LinksError, errno, failed, prefix_of, table_of};
use crate::{plan::NodeEndpoint, sysctl};

/// Our routing table and our routes' protocol number: "WF", and a number that nobody registered in
/// `/etc/iproute2/rt_protos`.
pub(super) const TABLE: u32 = 0x5746;
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(157);
const METRIC: u32 = 10;
const GUARD_METRIC: u32 = 1_000;
/// Next hops that exist as permanent neighbours only (link-local, RFC 3927 and RFC 4291).
const GATEWAY4: Ipv4Addr = Ipv4Addr::new(169, 254, 87, 70);
const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x5746);
/// The desired configuration of the node endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEndpointSpec {
    /// The end with the addresses.
    pub name: String,
    /// The end with the program.
    pub peer: String,
    /// True if `name` is only an alternative name, because Calico would take the addresses.
    pub is_on_kubernetes: bool,
    /// Largest packet, bytes.
    pub mtu: u32,
    /// The mesh's IPv6 prefix.
    pub mesh6: Ipv6Net,
    /// Its IPv4 prefix.
    pub mesh4: Option<Ipv4Net>,
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
}

impl NodeEndpointSpec {
    /// The mesh's prefixes.
    #[must_use]
    pub fn prefixes(&self) -> Vec<IpNet> {
        std::iter::once(IpNet::V6(self.mesh6))
            .chain(self.mesh4.map(IpNet::V4))
            .collect()
    }
}

impl Links {
    /// Makes the node endpoint, its routes, rules and guards, or what is missing of them.
    ///
    /// # Errors
    /// When the kernel refuses. Partial changes stay, and another call resumes.
    pub async fn ensure_node(&self, spec: &NodeEndpointSpec) -> Result<NodeEndpoint, LinksError> {
        self.ensure_guards(&spec.prefixes()).await?;
        let (own, peer) = self.ensure_pair(spec).await?;
        loosen_reverse_path(&own.name);
        with_ipv6(&own.name)?;
        self.ensure_addresses(own.ifindex, spec).await?;
        self.ensure_routes(own.ifindex, peer.mac, spec).await?;
        Ok(NodeEndpoint {
            ifindex: peer.ifindex,
            mac: own.mac,
            host_mac: peer.mac,
            addr6: spec.addr6,
            addr4: spec.addr4,
        })
    }

    async fn ensure_pair(&self, spec: &NodeEndpointSpec) -> Result<(Link, Link), LinksError> {
        if self.by_name(&spec.name).await?.is_none() {
            let result = self
                .handle
                .link()
                .add(LinkVeth::new(&spec.name, &spec.peer).mtu(spec.mtu).build())
                .execute()
                .await;
            ignore_existing(result)
                .map_err(|source| failed(format!("make the veth pair {}", spec.name), source))?;
        }
        if spec.is_on_kubernetes {
            self.hide_from_calico(&spec.name).await?;
        }
        let mut ends = Vec::with_capacity(2);
        for name in [&spec.name, &spec.peer] {
            let gone = || LinksError::Gone(name.clone());
            let link = self.by_name(name).await?.ok_or_else(gone)?;
            if !link.is_up || link.mtu != spec.mtu {
                let change = LinkUnspec::new_with_index(link.ifindex)
                    .mtu(spec.mtu)
                    // No link-local address of its own, so no router solicitations into the programs.
                    .append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(
                        vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)],
                    )]))
                    .up()
                    .build();
                self.handle
                    .link()
                    .set(change)
                    .execute()
                    .await
                    .map_err(|source| failed(format!("set {name} up"), source))?;
            }
            ends.push(link);
        }
        let peer = ends.pop().expect("two ends were pushed");
        let own = ends.pop().expect("two ends were pushed");
        Ok((own, peer))
    }

    async fn ensure_addresses(
        &self,
        ifindex: u32,
        spec: &NodeEndpointSpec,
    ) -> Result<(), LinksError> {
        let present: Vec<_> = self
            .handle
            .address()
            .get()
            .set_link_index_filter(ifindex)
            .execute()
            .try_collect()
            .await
            .map_err(|source| failed(format!("list the addresses of {}", spec.name), source))?;
        let wanted: Vec<IpAddr> = std::iter::once(spec.addr6.into())
            .chain(spec.addr4.map(IpAddr::from))
            .collect();
        let mut found = Vec::new();
        for message in present {
            let address = message
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    AddressAttribute::Address(address) => Some(*address),
                    _ => None,
                });
            match address {
                Some(address) if wanted.contains(&address) => found.push(address),
                Some(IpAddr::V6(address)) if address.is_unicast_link_local() => {}
                _ => {
                    let result = self.handle.address().del(message).execute().await;
                    result.map_err(|source| {
                        failed(format!("remove an old address from {}", spec.name), source)
                    })?;
                }
            }
        }
        for address in wanted
            .into_iter()
            .filter(|address| !found.contains(address))
        {
            let length = if address.is_ipv4() { 32 } else { 128 };
            let mut request = self
                .handle
                .address()
                .add(ifindex, address, length)
                .replace();
            if address.is_ipv6() {
                let nodad = AddressHeaderFlags::Nodad;
                request.message_mut().header.flags |= nodad;
            }
            request
                .execute()
                .await
                .map_err(|source| failed(format!("give {address} to {}", spec.name), source))?;
        }
        Ok(())
    }

    async fn ensure_routes(
        &self,
        ifindex: u32,
        gateway_mac: [u8; 6],
        spec: &NodeEndpointSpec,
    ) -> Result<(), LinksError> {
        let routes6 = RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(spec.mesh6.network(), spec.mesh6.prefix_len())
            .gateway(GATEWAY6)
            .pref_source(spec.addr6);
        let mut routes = vec![(IpAddr::from(GATEWAY6), ours(routes6, ifindex))];
        if let (Some(mesh4), Some(addr4)) = (spec.mesh4, spec.addr4) {
            let route4 = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(mesh4.network(), mesh4.prefix_len())
                .gateway(GATEWAY4)
                .pref_source(addr4);
            routes.push((GATEWAY4.into(), ours(route4, ifindex)));
        }
        for (gateway, route) in routes {
            self.handle
                .neighbours()
                .add(ifindex, gateway)
                .link_layer_address(&gateway_mac)
                .replace()
                .execute()
                .await
                .map_err(|source| failed(format!("make {gateway} a neighbour"), source))?;
            self.handle
                .route()
                .add(route)
                .replace()
                .execute()
                .await
                .map_err(|source| failed(format!("route the mesh to {}", spec.name), source))?;
        }
        Ok(())
    }

    /// Creates the guard routes of these prefixes, then the rules that lead to them. Removes our rules and routes for
    /// other prefixes.
    ///
    /// # Errors
    /// When the kernel refuses. Partial changes stay, and another call resumes.
    pub async fn ensure_guards(&self, prefixes: &[IpNet]) -> Result<(), LinksError> {
        // wg-quick asks the main table before its own: the guard there holds until our rules are ahead of its again.
        for table in [TABLE, RouteHeader::RT_TABLE_MAIN.into()] {
            for prefix in prefixes {
                let (network, length) = (prefix.network(), prefix.prefix_len());
                let route = match network {
                    IpAddr::V4(network) => guard(
                        RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(network, length),
                        table,
                    ),
                    IpAddr::V6(network) => guard(
                        RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(network, length),
                        table,
                    ),
                };
                let result = self.handle.route().add(route).execute().await;
                ignore_existing(result).map_err(|source| {
                    failed(format!("add an unreachable route for {prefix}"), source)
                })?;
            }
        }
        let mut first = self.ensure_rules(prefixes).await;
        for route in self.routes().await? {
            let is_ours = route.header.protocol == PROTOCOL
                && (table_of(&route) == TABLE || route.header.kind == RouteType::Unreachable);
            if is_ours && prefix_of(&route).is_some_and(|prefix| !prefixes.contains(&prefix)) {
                let result = self.handle.route().del(route).execute().await;
                first = first.and(result.map_err(|source| failed("remove a route", source)));
            }
        }
        first
    }

    /// Removes links by their names. Goes on after an error and gives the first.
    ///
    /// # Errors
    /// When the kernel refuses for another reason than that there is none.
    pub async fn remove_links(&self, names: &[String]) -> Result<(), LinksError> {
        let mut first = Ok(());
        for name in names {
            let Some(link) = self.by_name(name).await? else {
                continue;
            };
            let result = self.handle.link().del(link.ifindex).execute().await;
            first = first.and(result.map_err(|source| failed(format!("remove {name}"), source)));
        }
        first
    }

    /// Removes the node endpoint, rules and guards. Goes on after an error and gives the first.
    ///
    /// # Errors
    /// When the kernel refuses for another reason than that there is nothing.
    pub async fn remove_node(&self, name: &str) -> Result<(), LinksError> {
        let guards = self.ensure_guards(&[]).await;
        let names = [name, KUBERNETES_NAME].map(str::to_owned);
        guards.and(self.remove_links(&names).await)
    }
}

/// Lets answers come in where the host checks reverse paths strictly. The effective setting is the larger of
/// all's and the link's, so that the link's own 2 (loose) wins over a strict 1. A read-only /proc/sys is no
/// failure: the routes are symmetric and pass the strict check too.
fn loosen_reverse_path(name: &str) {
    let key = format!("ipv4/conf/{name}/rp_filter");
    if let Err(error) = sysctl::set(&key, "2") {
        tracing::debug!(key, %error, "failed to set rp_filter to loose mode");
    }
}

/// The node endpoint has an IPv6 address, also on a host that switched IPv6 off for new links.
fn with_ipv6(name: &str) -> Result<(), LinksError> {
    let key = format!("ipv6/conf/{name}/disable_ipv6");
    match sysctl::get(&key).as_deref() {
        None | Some("0") => Ok(()),
        Some(_) => sysctl::set(&key, "0").map_err(|source| LinksError::NoIpv6 {
            name: name.to_owned(),
            source,
        }),
    }
}

fn ours<T>(route: RouteMessageBuilder<T>, ifindex: u32) -> RouteMessage {
    route
        .table_id(TABLE)
        .protocol(PROTOCOL)
        .priority(METRIC)
        .output_interface(ifindex)
        .onlink()
        .build()
}

fn guard<T>(route: RouteMessageBuilder<T>, table: u32) -> RouteMessage {
    route
        .table_id(table)
        .protocol(PROTOCOL)
        .priority(GUARD_METRIC)
        .kind(RouteType::Unreachable)
        .build()
}

pub(super) fn ignore_existing(
    result: Result<(), rtnetlink::Error>,
) -> Result<(), rtnetlink::Error> {
    match result {
        Err(error) if errno(&error) == Some(EEXIST) => Ok(()),
        result => result,
    }
}
