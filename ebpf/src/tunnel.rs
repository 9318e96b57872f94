//! Packets that come out of the tunnel: from remote endpoints, for local ones, and never into a tunnel again.

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{Config, Endpoint, FLOW_REVERSE},
    reason::Reason,
};

use crate::{
    address::{self, Name},
    admission, call, count,
    deliver::{self, NextHop},
    error, flow, fragment,
    header::TCP_LEN,
    log, maps,
    parse::{self, Family, Kind, Packet, Part},
    skb::Skb,
    traffic, translate, vip,
};

/// The sender number of fragments from the tunnel.
const TUNNEL: u32 = 0;

/// Handles one packet without Ethernet header; returns the TC action that forwards it.
#[inline(always)]
pub(crate) fn from_tunnel(skb: &mut Skb) -> Result<i32, Reason> {
    let packet = parse::scratch()?;
    packet.begin();
    let config = maps::config()?;
    let family = Family::of_packet(skb)?;
    skb.pull(family.len() + TCP_LEN);
    packet.read(skb, 0, family)?;
    if address::name(config, family, &packet.key.src) != (Name::Endpoint { here: false })
        || maps::local(&packet.key.src).is_some()
    {
        return Err(Reason::TunnelSource);
    }
    let endpoint = maps::local(&packet.key.dst).ok_or(Reason::TunnelDestination)?;
    if packet.hops <= 1 {
        return Err(Reason::HopLimit);
    }
    if packet.is_later() {
        fragment::recall(packet, TUNNEL)?;
        packet.key.endpoint = endpoint.number;
        translate::readdress(skb, 0, packet)?;
        count::passed(skb, 0, packet);
        traffic::count(skb, 0, packet);
        log::passed(packet, NextHop::Local(endpoint));
        return deliver::packet(skb, family, endpoint);
    }
    packet.stays();
    let peer = packet.key.src;
    deliver::clamp(skb, config, packet, &peer)?;
    if packet.kind == Kind::IcmpError {
        packet.key.direction = FLOW_REVERSE;
        packet.key.endpoint = endpoint.number;
        if error::translate(skb, 0, config, packet)?.is_none() {
            translate::pass(skb, 0, family)?;
        }
        admission::check_error(config, packet)?;
    } else if flow::undo(config, packet, endpoint.number, 0).is_some() {
        call::prefetch_reply(packet);
        translate::translate(skb, 0, packet)?;
        count::passed(skb, 0, packet);
        call::note(skb, packet);
        traffic::count(skb, 0, packet);
        vip::retry::conceal_refusal(skb, packet);
    } else {
        admit(config, packet, endpoint)?;
        translate::pass(skb, 0, family)?;
    }
    if packet.part == Part::First {
        fragment::remember(packet, TUNNEL);
    }
    log::passed(packet, NextHop::Local(endpoint));
    deliver::packet(skb, family, endpoint)
}

/// Checks a packet that answers no call to a VIP. A TCP segment other than a SYN passes: it opens nothing.
#[inline(always)]
fn admit(config: &Config, packet: &Packet, endpoint: &Endpoint) -> Result<(), Reason> {
    if endpoint.number == NODE_ENDPOINT {
        return is_for_host(packet)
            .then_some(())
            .ok_or(Reason::TunnelDestination);
    }
    if packet.kind == Kind::Udp {
        if !flow::is_inbound(packet, endpoint.number) {
            admission::check(config, packet, endpoint.number)?;
            flow::note_inbound(packet, endpoint)?;
        }
    } else if packet.opens() || packet.kind == Kind::EchoRequest {
        admission::check(config, packet, endpoint.number)?;
    }
    Ok(())
}

/// Whether the node endpoint accepts a packet outside its own flows. The host is only a client and a target of its
/// peers' probes; its other listeners are not exposed to the mesh.
#[inline(always)]
const fn is_for_host(packet: &Packet) -> bool {
    match packet.kind {
        Kind::Tcp => !packet.opens(),
        Kind::Udp => packet.is_to_probe_port(),
        _ => true,
    }
}
