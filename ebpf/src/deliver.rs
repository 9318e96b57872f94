//! The last step: into a local endpoint, or into the tunnel.

use ebpf_common::{
    layout::{
        Addr, CONFIG_KERNEL_TUNNEL, Config, ENDPOINT_PLAIN_REDIRECT, Endpoint, PATH_FLOOR,
        PATH_PORT, PROTO_TCP,
    },
    reason::Reason,
};

use crate::{
    address::{self, Name},
    header::{
        ETH_P_IP, ETH_P_IPV6, ETHERNET_LEN, Ethernet, IPV4_DONT_FRAGMENT, IPV4_PLAIN, Ipv4, TCP_SYN,
    },
    maps, mss,
    parse::{Family, Kind, Packet},
    skb::{Skb, copy_mac},
};

/// Every tunnel has buffers for packets of this size, whatever its device's MTU.
const ETHERNET_MTU: u32 = 1_500;

/// The next hop towards an endpoint address.
#[derive(Clone, Copy)]
pub(crate) enum NextHop {
    Local(&'static Endpoint),
    Tunnel,
}

/// Looks up the next hop.
#[inline(always)]
pub(crate) fn way(config: &Config, family: Family, address: &Addr) -> Result<NextHop, Reason> {
    if let Some(endpoint) = maps::local(address) {
        return Ok(NextHop::Local(endpoint));
    }
    let here = address::name(config, family, address) == (Name::Endpoint { here: true });
    if here || config.tunnel_ifindex == 0 {
        Err(Reason::NoEndpoint)
    } else {
        Ok(NextHop::Tunnel)
    }
}

/// Enforces the path MTU: refuses an oversized frame, leaving the MTU in `packet.path_mtu`, and clamps the MSS of a SYN
/// or SYN-ACK.
#[inline(always)]
pub(crate) fn fit(
    skb: &mut Skb,
    config: &Config,
    packet: &mut Packet,
    way: NextHop,
    to: &Addr,
) -> Result<(), Reason> {
    if let NextHop::Local(_) = way {
        return Ok(());
    }
    let len = match skb.segment_len() {
        0 => skb.len() - ETHERNET_LEN as u32,
        segment => segment + packet.l4() as u32 - ETHERNET_LEN as u32 + packet.l4_len,
    };
    if len > PATH_FLOOR {
        packet.path_mtu = path_mtu(config, to);
        if len > packet.path_mtu
            && !(len <= config.tunnel_mtu && measures(config, packet))
            && !(len <= largest_fragmented(config, packet.path_mtu) && may_fragment(skb, packet))
        {
            return Err(Reason::TooBig);
        }
    }
    clamp(skb, config, packet, to)
}

/// Clamps the MSS to the path to the remote endpoint `peer`.
#[inline(always)]
pub(crate) fn clamp(
    skb: &mut Skb,
    config: &Config,
    packet: &mut Packet,
    peer: &Addr,
) -> Result<(), Reason> {
    if packet.tcp_flags & TCP_SYN == 0 {
        return Ok(());
    }
    let most = mss::most(packet.family, path_mtu(config, peer));
    mss::clamp(skb, packet, most)
}

/// The largest packet that reaches an endpoint of another node.
#[inline(always)]
fn path_mtu(config: &Config, address: &Addr) -> u32 {
    match maps::peer(address) {
        Some(peer) if peer.mtu >= PATH_FLOOR && peer.mtu < config.tunnel_mtu => peer.mtu,
        _ => config.tunnel_mtu,
    }
}

/// Whether a packet is the node endpoint's probe, by which paths are measured.
#[inline(always)]
fn measures(config: &Config, packet: &Packet) -> bool {
    packet.kind == Kind::Udp
        && packet.key.dport_be == PATH_PORT.to_be()
        && packet.key.src == config.node6
}

/// The largest packet that the tunnel carries in fragments. The kernel's WireGuard lets its probes be fragmented too, so
/// what exceeds a narrow path would be lost without an error.
#[inline(always)]
fn largest_fragmented(config: &Config, path_mtu: u32) -> u32 {
    if config.flags & CONFIG_KERNEL_TUNNEL != 0 && path_mtu < config.tunnel_mtu {
        path_mtu
    } else {
        config.tunnel_mtu.max(ETHERNET_MTU)
    }
}

/// Whether the tunnel carries a packet in fragments: plain IPv4 without DF. TCP is told the size instead, and adapts.
#[inline(always)]
fn may_fragment(skb: &Skb, packet: &Packet) -> bool {
    packet.family == Family::V4
        && skb.header::<Ipv4>(ETHERNET_LEN).is_some_and(|ip| {
            ip.version_ihl == IPV4_PLAIN
                && ip.proto != PROTO_TCP
                && u16::from_be(ip.fragment_be) & IPV4_DONT_FRAGMENT == 0
        })
}

/// Sends the Ethernet frame to its next hop.
#[inline(always)]
pub(crate) fn frame(skb: &mut Skb, config: &Config, way: NextHop) -> Result<i32, Reason> {
    match way {
        // The device has no Ethernet; the kernel strips the header.
        NextHop::Tunnel => Ok(skb.redirect(config.tunnel_ifindex)),
        NextHop::Local(endpoint) => {
            let ethernet = skb.header_mut::<Ethernet>(0).ok_or(Reason::Internal)?;
            copy_mac(&mut ethernet.dst, &endpoint.mac);
            copy_mac(&mut ethernet.src, &endpoint.host_mac);
            Ok(hand_over(skb, endpoint))
        }
    }
}

/// Gives a packet without Ethernet header one, and hands it to a local endpoint.
#[inline(always)]
pub(crate) fn packet(skb: &mut Skb, family: Family, endpoint: &Endpoint) -> Result<i32, Reason> {
    skb.grow_head(ETHERNET_LEN)?;
    let ethernet = skb.header_mut::<Ethernet>(0).ok_or(Reason::Internal)?;
    copy_mac(&mut ethernet.dst, &endpoint.mac);
    copy_mac(&mut ethernet.src, &endpoint.host_mac);
    ethernet.kind_be = match family {
        Family::V4 => ETH_P_IP.to_be(),
        Family::V6 => ETH_P_IPV6.to_be(),
    };
    Ok(hand_over(skb, endpoint))
}

#[inline(always)]
fn hand_over(skb: &mut Skb, endpoint: &Endpoint) -> i32 {
    if endpoint.flags & ENDPOINT_PLAIN_REDIRECT != 0 {
        return skb.redirect(endpoint.ifindex);
    }
    skb.accept();
    skb.redirect_peer(endpoint.ifindex)
}
