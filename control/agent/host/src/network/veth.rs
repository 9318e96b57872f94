//! An instance's egress link.
//!
//! ```text
//!  instance:  eth0          ADDRESS/32, /128    default via GATEWAY onlink
//!  node:      wfoADDRESS    GATEWAY/32          ADDRESS dev wfoADDRESS
//! ```
//!
//! Neighbours are permanent, so the link carries neither ARP nor neighbour discovery.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
    path::Path,
};

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::{
    Handle, LinkUnspec, LinkVeth, RouteMessageBuilder,
    packet_route::{
        address::{AddressHeaderFlags, AddressScope},
        link::{InfoData, InfoVeth},
        route::RouteScope,
    },
};

use super::{
    filter,
    host::LINK_PREFIX,
    kernel::{Netlink, NetnsGuard, failed_to, or_existing, set_sysctl},
};

/// The node as its instances see it. Link-local, so that nothing takes it for the host's address.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 87, 71);
const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x5747);
/// A unique local prefix (RFC 4193). An instance's IPv4 address follows it.
const PREFIX6: Ipv6Addr = Ipv6Addr::new(0xfd57, 0x9c3e, 0x41b7, 0, 0, 0, 0, 0);
const INSIDE: &str = "eth0";
/// Leaves room for a default route that the instance adds itself, as a VPN client does.
const METRIC: u32 = 100;

/// The desired configuration of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Veth {
    pub(super) address: Ipv4Addr,
    pub(super) mtu: u32,
    pub(super) has_ipv6: bool,
    pub(super) mesh: BTreeSet<IpNet>,
}

/// The name of the node's end.
pub(super) fn name(address: Ipv4Addr) -> String {
    format!("{LINK_PREFIX}{:08x}", address.to_bits())
}

/// The inverse of [`name`].
pub(super) fn address_of(name: &str) -> Option<Ipv4Addr> {
    let digits = name
        .strip_prefix(LINK_PREFIX)
        .filter(|digits| digits.len() == 8)?;
    u32::from_str_radix(digits, 16)
        .ok()
        .map(Ipv4Addr::from_bits)
}

/// An instance's addresses of both families.
pub(super) fn addresses(address: Ipv4Addr) -> [IpAddr; 2] {
    [address.into(), address6(address).into()]
}

fn address6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX6.to_bits() | u128::from(address.to_bits()))
}

impl Veth {
    /// Creates the link, or the parts of it that are missing.
    pub(super) async fn ensure(&self, node: &Handle, netns: &Path) -> io::Result<()> {
        let (name, netns) = (name(self.address), File::open(netns)?);
        let peer = LinkUnspec::new_with_name(INSIDE)
            .address(self.instance_mac())
            .setns_by_fd(netns.as_raw_fd());
        let pair = LinkVeth::new(&name, INSIDE)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer.build())))
            .address(self.node_mac());
        let added = node.link().add(pair.build()).execute().await;
        or_existing(added.map_err(failed_to("add a veth pair")))?;

        let index = index_of(node, &name).await?;
        // The filters come before the link is up.
        filter::install(node, index, &addresses(self.address), &self.mesh).await?;
        self.set_sysctls(&name)?;
        self.configure_node(node, index).await?;

        let instance = {
            let _inside = NetnsGuard::enter(&netns)?;
            self.set_sysctls(INSIDE)?;
            Netlink::open()?
        };
        self.configure_instance(&instance.handle).await
    }

    fn node_mac(&self) -> Vec<u8> {
        [&[0x02, 0x57][..], &self.address.octets()].concat()
    }

    fn instance_mac(&self) -> Vec<u8> {
        [&[0x02, 0x58][..], &self.address.octets()].concat()
    }

    fn set_sysctls(&self, link: &str) -> io::Result<()> {
        // No link-local address, so no router solicitation either.
        set_sysctl(&format!("ipv6/conf/{link}/addr_gen_mode"), 1)?;
        set_sysctl(&format!("ipv6/conf/{link}/accept_ra"), 0)?;
        set_sysctl(&format!("ipv4/conf/{link}/accept_source_route"), 0)?;
        if self.has_ipv6 {
            set_sysctl(&format!("ipv6/conf/{link}/disable_ipv6"), 0)?;
        }
        Ok(())
    }

    async fn configure_node(&self, node: &Handle, index: u32) -> io::Result<()> {
        self.set_up(node, index).await?;
        set_sysctl(&format!("ipv4/conf/{}/forwarding", name(self.address)), 1)?;
        add_address(node, index, GATEWAY.into()).await?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(self.address, 32)
            .scope(RouteScope::Link);
        add_neighbour(node, index, self.address.into(), &self.instance_mac()).await?;
        add_route(node, index, route).await?;
        if self.has_ipv6 {
            let address = address6(self.address);
            let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128);
            add_neighbour(node, index, address.into(), &self.instance_mac()).await?;
            add_route(node, index, route).await?;
        }
        Ok(())
    }

    async fn configure_instance(&self, instance: &Handle) -> io::Result<()> {
        let index = index_of(instance, INSIDE).await?;
        self.set_up(instance, index).await?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .gateway(GATEWAY)
            .pref_source(self.address);
        add_address(instance, index, self.address.into()).await?;
        add_neighbour(instance, index, GATEWAY.into(), &self.node_mac()).await?;
        add_route(instance, index, route.onlink()).await?;
        if self.has_ipv6 {
            let address = address6(self.address);
            let route = RouteMessageBuilder::<Ipv6Addr>::new()
                .gateway(GATEWAY6)
                .pref_source(address);
            add_address(instance, index, address.into()).await?;
            add_neighbour(instance, index, GATEWAY6.into(), &self.node_mac()).await?;
            add_route(instance, index, route).await?;
        }
        Ok(())
    }

    async fn set_up(&self, netlink: &Handle, index: u32) -> io::Result<()> {
        let change = LinkUnspec::new_with_index(index).mtu(self.mtu).up().build();
        let set = netlink.link().set(change).execute().await;
        set.map_err(failed_to("set a link up"))
    }
}

/// Removes a link with its peer, addresses, routes and filters.
pub(super) async fn remove(node: &Handle, index: u32) -> io::Result<()> {
    match node.link().del(index).execute().await {
        // It goes with the instance's namespace too.
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::ENODEV => {
            Ok(())
        }
        removed => removed.map_err(failed_to("remove a link")),
    }
}

async fn index_of(netlink: &Handle, name: &str) -> io::Result<u32> {
    let found = netlink.link().get().match_name(name).execute();
    let found: Vec<_> = found
        .try_collect()
        .await
        .map_err(failed_to("find the link"))?;
    let index = found.first().map(|link| link.header.index);
    index.ok_or_else(|| io::Error::other(format!("the link {name} is gone")))
}

async fn add_address(netlink: &Handle, index: u32, address: IpAddr) -> io::Result<()> {
    let length = IpNet::from(address).prefix_len();
    let mut request = netlink.address().add(index, address, length);
    let header = &mut request.message_mut().header;
    if address.is_ipv6() {
        header.flags = AddressHeaderFlags::Nodad;
    } else if address == GATEWAY {
        header.scope = AddressScope::Link;
    }
    or_existing(request.execute().await.map_err(failed_to("add an address")))
}

async fn add_neighbour(
    netlink: &Handle,
    index: u32,
    address: IpAddr,
    mac: &[u8],
) -> io::Result<()> {
    let request = netlink.neighbours().add(index, address);
    let added = request.link_layer_address(mac).replace().execute().await;
    added.map_err(failed_to("add a neighbour"))
}

async fn add_route<T>(
    netlink: &Handle,
    index: u32,
    route: RouteMessageBuilder<T>,
) -> io::Result<()> {
    let route = route.output_interface(index).priority(METRIC).build();
    let added = netlink.route().add(route).execute().await;
    or_existing(added.map_err(failed_to("add a route")))
}
