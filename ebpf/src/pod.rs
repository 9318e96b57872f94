//! Packets that an endpoint sends: a pod through its veth, the host's processes through the node endpoint.

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{Addr, Config, Endpoint, FLOW_FORWARD, FLOW_REVERSE},
    reason::Reason,
};

use crate::{
    address::{self, Name},
    call, count,
    deliver::{self, NextHop},
    error, flow, fragment,
    header::{ETHERNET_LEN, TCP_LEN},
    log, maps,
    parse::{self, Family, Kind, Packet, Part},
    skb::Skb,
    traffic, translate, vip,
};

/// Handles one frame; returns the TC action that forwards it.
#[inline(always)]
pub(crate) fn from_endpoint(skb: &mut Skb) -> Result<i32, Reason> {
    let packet = parse::scratch()?;
    packet.begin();
    let config = maps::config()?;
    let endpoint = maps::endpoint(skb.ifindex()).ok_or(Reason::SpoofedSource)?;
    packet.sender = endpoint.number;
    let family = Family::of_frame(skb)?;
    skb.pull(ETHERNET_LEN + family.len() + TCP_LEN);
    packet.read(skb, ETHERNET_LEN, family)?;
    let name = address::name(config, family, &packet.key.dst);
    if name != Name::Foreign && packet.key.src != own_address(endpoint, family) {
        return Err(Reason::SpoofedSource);
    }
    if name == Name::Foreign {
        return Err(Reason::NotMesh);
    }
    if packet.hops <= 1 {
        return Err(Reason::HopLimit);
    }
    if packet.is_later() {
        return later_fragment(skb, config, endpoint, packet);
    }
    if matches!(name, Name::Vip(_)) {
        call::prefetch_request(packet);
    }
    packet.stays();
    let action = forward(skb, config, endpoint, packet, name)?;
    if packet.part == Part::First {
        fragment::remember(packet, endpoint.number);
    }
    Ok(action)
}

/// A packet that has a transport header.
#[inline(always)]
fn forward(
    skb: &mut Skb,
    config: &Config,
    endpoint: &Endpoint,
    packet: &mut Packet,
    name: Name,
) -> Result<i32, Reason> {
    let family = packet.family;
    match name {
        Name::Foreign => Err(Reason::NotMesh),
        Name::Vip(_) if packet.kind == Kind::IcmpError => {
            packet.key.direction = FLOW_FORWARD;
            packet.key.endpoint = endpoint.number;
            error::translate(skb, ETHERNET_LEN, config, packet)?.ok_or(Reason::NoFlow)?;
            let way = deliver::way(config, family, &packet.to.dst)?;
            send(skb, config, packet, way)
        }
        Name::Vip(policy) => {
            packet.visitor = skb.take_visitor();
            vip::resolve(config, endpoint, packet, policy)?;
            let way = deliver::way(config, family, &packet.to.dst)?;
            let to = packet.to.dst;
            deliver::fit(skb, config, packet, way, &to)?;
            translate::translate(skb, ETHERNET_LEN, packet)?;
            count::passed(skb, ETHERNET_LEN, packet);
            call::note(skb, packet);
            traffic::count(skb, ETHERNET_LEN, packet);
            send(skb, config, packet, way)
        }
        Name::Endpoint { .. } => to_endpoint(skb, config, endpoint, packet),
    }
}

/// A packet straight to an endpoint: a backend's answer, a call to an announced address, or a probe of the node endpoint.
#[inline(always)]
fn to_endpoint(
    skb: &mut Skb,
    config: &Config,
    endpoint: &Endpoint,
    packet: &mut Packet,
) -> Result<i32, Reason> {
    let way = deliver::way(config, packet.family, &packet.key.dst)?;
    if let (NextHop::Local(receiver), Kind::IcmpError) = (way, packet.kind) {
        packet.key.direction = FLOW_REVERSE;
        packet.key.endpoint = receiver.number;
        return match error::translate(skb, ETHERNET_LEN, config, packet)? {
            Some(_) => back(skb, config, packet, way),
            None => {
                translate::pass(skb, ETHERNET_LEN, packet.family)?;
                send(skb, config, packet, way)
            }
        };
    }
    if let NextHop::Local(receiver) = way
        && flow::undo(config, packet, receiver.number, endpoint.number).is_some()
    {
        call::prefetch_reply(packet);
        translate::translate(skb, ETHERNET_LEN, packet)?;
        count::passed(skb, ETHERNET_LEN, packet);
        call::note(skb, packet);
        traffic::count(skb, ETHERNET_LEN, packet);
        vip::retry::conceal_refusal(skb, packet);
        return back(skb, config, packet, way);
    }
    admit(endpoint, packet, way)?;
    let to = packet.key.dst;
    deliver::fit(skb, config, packet, way, &to)?;
    translate::pass(skb, ETHERNET_LEN, packet.family)?;
    send(skb, config, packet, way)
}

/// A fragment that goes where its first one went.
#[inline(always)]
fn later_fragment(
    skb: &mut Skb,
    config: &Config,
    endpoint: &Endpoint,
    packet: &mut Packet,
) -> Result<i32, Reason> {
    fragment::recall(packet, endpoint.number)?;
    let to = packet.to.dst;
    let way = deliver::way(config, packet.family, &to)?;
    packet.key.endpoint = match way {
        NextHop::Local(receiver) if packet.key.direction == FLOW_REVERSE => receiver.number,
        _ => endpoint.number,
    };
    deliver::fit(skb, config, packet, way, &to)?;
    translate::readdress(skb, ETHERNET_LEN, packet)?;
    count::passed(skb, ETHERNET_LEN, packet);
    traffic::count(skb, ETHERNET_LEN, packet);
    send(skb, config, packet, way)
}

/// Delivers what was translated back; a hairpin's answer goes to the pod that it came from, not to the node endpoint.
#[inline(always)]
fn back(skb: &mut Skb, config: &Config, packet: &Packet, way: NextHop) -> Result<i32, Reason> {
    let way = if packet.to.dst == packet.key.dst {
        way
    } else {
        NextHop::Local(maps::local(&packet.to.dst).ok_or(Reason::NoEndpoint)?)
    };
    send(skb, config, packet, way)
}

/// Only answers go from endpoint to endpoint; so do the node endpoint's probes, and linked calls to a service with `anyPort`.
#[inline(always)]
fn admit(endpoint: &Endpoint, packet: &Packet, way: NextHop) -> Result<(), Reason> {
    let is_host = endpoint.number == NODE_ENDPOINT;
    let passes = match packet.kind {
        Kind::Tcp => !packet.opens(),
        Kind::Udp if is_host => matches!(way, NextHop::Tunnel) && packet.is_to_probe_port(),
        Kind::Udp => flow::answers_inbound(packet, endpoint.number),
        Kind::EchoRequest => is_host,
        Kind::EchoReply | Kind::IcmpError => true,
    };
    if passes {
        return Ok(());
    }
    if !vip::is_linked_backend(packet) {
        return Err(Reason::DirectEndpoint);
    }
    match (packet.kind, way) {
        (Kind::Udp, NextHop::Local(receiver)) => flow::note_inbound(packet, receiver),
        (Kind::Udp, NextHop::Tunnel) if !is_host => flow::await_replies(packet, endpoint),
        _ => Ok(()),
    }
}

/// Sends the Ethernet frame to its next hop.
#[inline(always)]
fn send(skb: &mut Skb, config: &Config, packet: &Packet, way: NextHop) -> Result<i32, Reason> {
    log::passed(packet, way);
    deliver::frame(skb, config, way)
}

#[inline(always)]
fn own_address(endpoint: &Endpoint, family: Family) -> Addr {
    match family {
        Family::V4 => endpoint.addr4,
        Family::V6 => endpoint.addr6,
    }
}
