//! The oracle: the mesh's forwarding rules, written independently of the programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_common::{
    addr::{ECHO_PORT, NODE_ENDPOINT, Name4, Name6},
    layout::PATH_PORT,
};
use weft_tests::program::{
    DROPPED, Outcome, REDIRECTED,
    stage::{
        Family, NODE, REMOTE_NODE, TARGET, TUNNEL_MTU, endpoint_address, mesh4, mesh6, receiver,
        vip_address,
    },
    wire::{self, Layout, TCP, UDP},
};

use super::{OTHER_TARGET, SERVICES, Service};

/// The MAC addresses of a frame that a pod sends: its gateway's and its own.
const GATEWAY: [u8; 12] = [2, 0, 0, 9, 9, 9, 2, 0, 0, 8, 8, 8];

/// A packet's ingress or egress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PacketPort {
    Pod(u32),
    Tunnel,
}

/// Ends of a packet, without the ports where there are none.
type Tuple = (IpAddr, IpAddr, u8, [u16; 2]);

/// Identifies a datagram's fragments: sender, both addresses, identification and protocol.
type Datagram = (PacketPort, IpAddr, IpAddr, u32, u8);

/// The oracle's state within a sequence.
#[derive(Debug, Default)]
pub(super) struct PacketOracle {
    /// Backends that are dead, by the local endpoint's number, 0 for the other node's.
    dead: BTreeSet<u32>,
    /// Tuples sent to a VIP, each with its client.
    asked: BTreeSet<(Tuple, u32)>,
    /// Datagrams that were delivered as they were sent.
    delivered: BTreeSet<Tuple>,
    /// Egress and translated addresses of first fragments.
    firsts: BTreeMap<Datagram, (PacketPort, IpAddr, IpAddr)>,
}

/// A forwarded packet, before and after the program.
struct ForwardedPacket<'a> {
    from: PacketPort,
    was: &'a Layout,
    sent: &'a [u8],
    to: PacketPort,
    is: &'a Layout,
    seen: &'a [u8],
}

impl PacketOracle {
    pub(super) fn turned(&mut self, backend: u32, flags: u32) {
        if flags == 0 {
            self.dead.insert(backend);
        } else {
            self.dead.remove(&backend);
        }
    }

    /// Checks a packet's outcome. Returns its egress and delivered bytes if it can be answered.
    ///
    /// # Panics
    ///
    /// When it broke a rule.
    pub(super) fn judge(
        &mut self,
        from: PacketPort,
        sent: &[u8],
        outcome: &Outcome,
    ) -> Option<(PacketPort, Vec<u8>)> {
        if outcome.action == DROPPED {
            return None;
        }
        assert_eq!(outcome.action, REDIRECTED, "{sent:02x?}");
        let story = || format!("{from:?} sent {sent:02x?}, out came {:02x?}", outcome.bytes);
        let was = wire::walk(sent).unwrap_or_else(|error| panic!("{error}: {}", story()));
        // An answer into the tunnel has no Ethernet header; ours begin with a MAC address that is no IP version.
        let ethernet = match (from, outcome.bytes[0] >> 4) {
            (PacketPort::Tunnel, 4 | 6) => 0,
            _ => 14,
        };
        let (ethernet, seen) = outcome.bytes.split_at(ethernet);
        let is = wire::walk(seen).unwrap_or_else(|error| panic!("{error}: {}", story()));
        if wire::check(sent).is_ok() {
            wire::check(seen).unwrap_or_else(|error| panic!("{error}: {}", story()));
        }
        if let PacketPort::Pod(number) = from {
            assert_eq!(was.src, local(&was, number), "spoofed: {}", story());
        }
        if ethernet.is_empty() {
            assert!(is_expiry(&was, &is, sent, seen), "{}", story());
            return None;
        }
        let turned = [&GATEWAY[6..], &GATEWAY[..6]].concat();
        if ethernet[..12] == turned[..] {
            let PacketPort::Pod(number) = from else {
                panic!("the tunnel was answered: {}", story());
            };
            assert!(is_answer(&was, &is, seen, number), "{}", story());
            return None;
        }
        let to = match receiver(&outcome.bytes) {
            0 => {
                assert_eq!(ethernet[..12], GATEWAY, "{}", story());
                PacketPort::Tunnel
            }
            number => PacketPort::Pod(number),
        };
        let hops = [sent, seen].map(wire::hops);
        assert!(
            hops[0] > 1 && hops[1] == hops[0] - 1,
            "a hop is one less: {}",
            story()
        );
        let moved = ForwardedPacket {
            from,
            was: &was,
            sent,
            to,
            is: &is,
            seen,
        };
        if let Err(rule) = self.allows(&moved) {
            panic!("{rule}: {}", story());
        }
        Some((to, seen[..is.l4.end].to_vec()))
    }

    /// Checks that the delivery was permitted.
    fn allows(&mut self, moved: &ForwardedPacket<'_>) -> Result<(), &'static str> {
        let ForwardedPacket {
            from, was, is, to, ..
        } = *moved;
        // IPv4 without DF leaves in fragments.
        let may_fragment = moved.seen[0] == 0x45 && moved.seen[6] & 0x40 == 0 && is.proto != TCP;
        let largest = if may_fragment {
            1_500
        } else {
            TUNNEL_MTU as usize
        };
        match to {
            PacketPort::Tunnel if from == PacketPort::Tunnel => {
                return Err("out of a tunnel into a tunnel");
            }
            PacketPort::Tunnel if !is_remote(is.dst) => return Err("to nobody behind the tunnel"),
            PacketPort::Tunnel if is.l4.end > largest => {
                return Err("too big for the tunnel");
            }
            PacketPort::Pod(number) if is.dst != local(is, number) => {
                return Err("to another than its destination");
            }
            _ => {}
        }
        if from == PacketPort::Tunnel && !is_remote(was.src) {
            return Err("the tunnel brought a foreign source");
        }
        if let Some((offset, _)) = was.fragment {
            // In IPv6 only the first fragment's protocol counts.
            let proto = if was.src.is_ipv4() { was.proto } else { 0 };
            let datagram = (from, was.src, was.dst, was.id, proto);
            let became = (to, is.src, is.dst);
            if offset == 0 {
                self.firsts.insert(datagram, became);
            } else if self.firsts.get(&datagram) != Some(&became) {
                return Err("a fragment went another way than its first one");
            }
        }
        if let Some(service) = service(was.dst) {
            return self.allows_to_vip(moved, service);
        }
        if service(is.src).is_some() {
            return self.allows_from_vip(moved);
        }
        self.allows_directly(moved)
    }

    /// A client's packet to a VIP, at a backend.
    fn allows_to_vip(
        &mut self,
        moved: &ForwardedPacket<'_>,
        service: &Service,
    ) -> Result<(), &'static str> {
        let PacketPort::Pod(client) = moved.from else {
            return Err("the tunnel brought a packet to a VIP");
        };
        if !service.callers.contains(&client) {
            return Err("to a VIP of a service without a link");
        }
        let backend = match moved.to {
            PacketPort::Pod(number) => number,
            PacketPort::Tunnel if moved.is.dst == remote(moved.is, 2) => 0,
            PacketPort::Tunnel => return Err("to no backend"),
        };
        if !service.backends.contains(&backend) {
            return Err("to a pod that is no backend of the VIP");
        }
        let error = is_error(moved.was, moved.sent);
        // Later fragments follow the first.
        let rest = matches!(moved.was.fragment, Some((1.., _)));
        if self.dead.contains(&backend) && !error && !rest {
            return Err("to a dead backend");
        }
        let hairpin = backend == client;
        let own = local(moved.is, if hairpin { NODE_ENDPOINT } else { client });
        if moved.is.src != own {
            return Err("to a backend from another than the client");
        }
        if let Some(tuple) = tuple(moved.was, moved.sent) {
            let target = match moved.was.proto {
                TCP | UDP if backend == OTHER_TARGET.0 => OTHER_TARGET.1,
                TCP | UDP => TARGET,
                _ => 0,
            };
            let ports = ports(moved.is, moved.seen);
            if !error && ports.is_some_and(|[_, port]| port != target) {
                return Err("to another port than the backend's");
            }
            self.asked.insert((tuple, client));
        }
        Ok(())
    }

    /// A backend's packet, as the VIP's, at a client.
    fn allows_from_vip(&self, moved: &ForwardedPacket<'_>) -> Result<(), &'static str> {
        let PacketPort::Pod(client) = moved.to else {
            return Err("a VIP is a source in the tunnel");
        };
        let backend = match moved.from {
            PacketPort::Pod(number) => number,
            PacketPort::Tunnel => 0,
        };
        if !service(moved.is.src).is_some_and(|it| it.backends.contains(&backend)) {
            return Err("in the name of a VIP by no backend of it");
        }
        if is_error(moved.was, moved.sent) {
            return Ok(());
        }
        let Some((src, dst, proto, [sport, dport])) = tuple(moved.is, moved.seen) else {
            return Ok(());
        };
        if self
            .asked
            .contains(&((dst, src, proto, [dport, sport]), client))
        {
            Ok(())
        } else {
            Err("an answer of a VIP to what nobody asked")
        }
    }

    /// From endpoint to endpoint, untranslated.
    fn allows_directly(&mut self, moved: &ForwardedPacket<'_>) -> Result<(), &'static str> {
        let ForwardedPacket { was, is, .. } = *moved;
        if (was.src, was.dst) != (is.src, is.dst) {
            return Err("translated without a VIP");
        }
        let tuple = tuple(was, moved.sent);
        let is_answer = match (was.proto, tuple) {
            (UDP, Some((src, dst, proto, [sport, dport]))) => {
                self.delivered.contains(&(dst, src, proto, [dport, sport]))
            }
            (TCP, _) if was.fragment.is_none_or(|(offset, _)| offset == 0) => {
                moved.sent[was.l4.start + 13] & 0x12 != 2
            }
            (1 | 58, _) if was.fragment.is_none_or(|(offset, _)| offset == 0) => {
                !matches!(moved.sent[was.l4.start], 8 | 128)
            }
            _ => true,
        };
        let may = match moved.from {
            PacketPort::Tunnel if moved.to == PacketPort::Pod(NODE_ENDPOINT) => {
                is_for_host(was, moved.sent) || is_answer && was.proto != UDP
            }
            PacketPort::Tunnel => true,
            PacketPort::Pod(number) => number == NODE_ENDPOINT || is_answer,
        };
        if !may {
            return Err("called an endpoint directly");
        }
        if let (UDP, Some(tuple)) = (was.proto, tuple) {
            self.delivered.insert(tuple);
        }
        Ok(())
    }
}

fn family(layout: &Layout) -> Family {
    match layout.src {
        IpAddr::V4(_) => Family::V4,
        IpAddr::V6(_) => Family::V6,
    }
}

/// The address of a local endpoint, in a packet's family.
fn local(layout: &Layout, number: u32) -> IpAddr {
    endpoint_address(family(layout), NODE, number)
}

fn remote(layout: &Layout, number: u32) -> IpAddr {
    endpoint_address(family(layout), REMOTE_NODE, number)
}

/// Whether an address is an endpoint's of the mesh and not one of this node's.
fn is_remote(address: IpAddr) -> bool {
    let here = [NODE_ENDPOINT, 2, 3, 4];
    match address {
        IpAddr::V4(v4) => {
            matches!(mesh4().decode(v4.to_bits()), Some(Name4::Endpoint { .. }))
                && here
                    .iter()
                    .all(|&number| endpoint_address(Family::V4, NODE, number) != address)
        }
        IpAddr::V6(v6) => {
            matches!(mesh6().decode(v6.to_bits()), Some(Name6::Endpoint { node, .. }) if node != NODE)
        }
    }
}

/// The service of a VIP; `None` for what is none, or that this node does not know.
fn service(address: IpAddr) -> Option<&'static Service> {
    let family = match address {
        IpAddr::V4(_) => Family::V4,
        IpAddr::V6(_) => Family::V6,
    };
    SERVICES
        .iter()
        .find(|it| vip_address(family, it.policy, it.number) == address)
}

/// Ports of a packet that carries them, or the identifier of an echo where a port would be.
fn ports(layout: &Layout, packet: &[u8]) -> Option<[u16; 2]> {
    if layout.fragment.is_some_and(|(offset, _)| offset != 0) {
        return None;
    }
    let l4 = packet.get(layout.l4.clone())?;
    let word = |at: usize| Some(u16::from_be_bytes([*l4.get(at)?, *l4.get(at + 1)?]));
    match (layout.proto, *l4.first()?) {
        (TCP | UDP, _) => Some([word(0)?, word(2)?]),
        (1, 8) | (58, 128) => Some([word(4)?, 0]),
        (1, 0) | (58, 129) => Some([0, word(4)?]),
        _ => None,
    }
}

fn tuple(layout: &Layout, packet: &[u8]) -> Option<Tuple> {
    let ports = ports(layout, packet)?;
    Some((layout.src, layout.dst, layout.proto, ports))
}

fn is_error(layout: &Layout, packet: &[u8]) -> bool {
    match (layout.proto, packet.get(layout.l4.start)) {
        (1, Some(kind)) => matches!(kind, 3 | 11 | 12),
        (58, Some(kind)) => matches!(kind, 1..=4),
        _ => false,
    }
}

/// Whether a peer may send this to the host: probes, echoes, and their later fragments.
fn is_for_host(layout: &Layout, packet: &[u8]) -> bool {
    let is_rest = matches!(layout.fragment, Some((1.., _)));
    match ports(layout, packet) {
        _ if is_rest => true,
        Some([_, port]) if layout.proto == UDP => matches!(port, ECHO_PORT | PATH_PORT),
        _ => matches!(layout.proto, 1 | 58),
    }
}

/// Whether a packet is a time-exceeded error to a remote endpoint.
fn is_expiry(was: &Layout, is: &Layout, sent: &[u8], seen: &[u8]) -> bool {
    let kind = match family(was) {
        Family::V4 => 11,
        Family::V6 => 3,
    };
    let from_here = is.src == local(is, NODE_ENDPOINT);
    wire::hops(sent) <= 1
        && is_remote(was.src)
        && is.dst == was.src
        && from_here
        && seen[is.l4.start] == kind
}

/// Whether a packet is an answer of the node to the pod that sent one: a reset or an ICMP error, to its own address.
fn is_answer(was: &Layout, is: &Layout, seen: &[u8], sender: u32) -> bool {
    let to_sender = is.dst == local(is, sender);
    let from_there = is.src == was.dst || is.src == local(is, NODE_ENDPOINT);
    let reset = is.proto == TCP && seen[is.l4.start + 13] & 4 != 0;
    to_sender && from_there && (reset || is_error(is, seen))
}
