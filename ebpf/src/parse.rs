//! Parses a packet into a flow key.
//!
//! Plain headers are read here: IPv4 without options, IPv6 without extension headers, no fragments. What is not
//! plain is walked in [`odd`]; after that nothing depends on it but the place of the transport header
//! ([`Packet::l4`]), and that a later fragment has none ([`Packet::is_later`]).

pub(crate) mod odd;

use aya_ebpf::{macros::map, maps::PerCpuArray};
use ebpf_common::{
    addr::ECHO_PORT,
    call::Step,
    layout::{
        Addr, FLOW_REVERSE, Flow, FlowKey, LOG_MARK, PATH_PORT, PROTO_ICMP, PROTO_ICMP6, PROTO_TCP,
        PROTO_UDP,
    },
    reason::Reason,
};

use crate::{
    header::{
        ETH_P_IP, ETH_P_IPV6, Ethernet, ICMP_LEN, ICMP4_ECHO_REPLY, ICMP4_ECHO_REQUEST,
        ICMP4_PARAMETER_PROBLEM, ICMP4_TIME_EXCEEDED, ICMP4_UNREACHABLE, ICMP6_ECHO_REPLY,
        ICMP6_ECHO_REQUEST, ICMP6_PARAMETER_PROBLEM, ICMP6_UNREACHABLE, IPV4_FRAGMENT, IPV4_LEN,
        IPV4_PLAIN, IPV6_LEN, Icmp, Ipv4, Ipv6, TCP_ACK, TCP_FIN, TCP_LEN, TCP_RST, TCP_SYN, Tcp,
        UDP_LEN, Udp,
    },
    maps::{self, Cursor},
    skb::{Skb, copy_address},
};

/// The version of the IP header.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    /// The family that an Ethernet header says.
    #[inline(always)]
    pub(crate) fn of_frame(skb: &Skb) -> Result<Self, Reason> {
        match skb
            .header::<Ethernet>(0)
            .map(|ethernet| u16::from_be(ethernet.kind_be))
        {
            Some(ETH_P_IP) => Ok(Self::V4),
            Some(ETH_P_IPV6) => Ok(Self::V6),
            Some(_) => Err(Reason::NotMesh),
            None => Err(Reason::Malformed),
        }
    }

    /// The family that the first octet of an IP header says.
    #[inline(always)]
    pub(crate) fn of_packet(skb: &Skb) -> Result<Self, Reason> {
        match skb
            .header::<[u16; 1]>(0)
            .map(|[word]| word.to_ne_bytes()[0] >> 4)
        {
            Some(4) => Ok(Self::V4),
            Some(6) => Ok(Self::V6),
            _ => Err(Reason::Malformed),
        }
    }

    /// The length of the IP header.
    #[inline(always)]
    pub(crate) const fn len(self) -> usize {
        match self {
            Self::V4 => IPV4_LEN,
            Self::V6 => IPV6_LEN,
        }
    }
}

/// The kind of transport header.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Tcp,
    Udp,
    EchoRequest,
    EchoReply,
    IcmpError,
}

/// A packet's position in its datagram.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Part {
    /// All of it.
    Whole,
    /// The first fragment, with all headers.
    First,
    /// A fragment without a transport header that is not the last.
    Later,
    /// The last fragment.
    Last,
}

/// Addresses and ports; for ICMP echo the identifier stands in `sport_be` (request) or `dport_be` (reply).
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Tuple {
    pub(crate) src: Addr,
    pub(crate) dst: Addr,
    pub(crate) sport_be: u16,
    pub(crate) dport_be: u16,
}

/// A packet's tuple and what its flow needs to know of it. It lives in a map ([`scratch`]).
pub(crate) struct Packet {
    /// The tuple; `endpoint` and `direction` are the caller's to set. A later fragment has no ports.
    pub(crate) key: FlowKey,
    /// Whether addresses and protocol in `key` are this packet's: 0 or 1.
    pub(crate) known: u32,
    /// The VIP's counter and the backend's index to account to; 0 until known.
    pub(crate) counter: u32,
    pub(crate) backend: u32,
    /// 1 if its data begins a call, else 0.
    pub(crate) calls: u32,
    /// 1 if it opened a flow, else 0.
    pub(crate) opened: u32,
    /// For a packet to a VIP: its visitor's mark, or 0.
    pub(crate) visitor: u32,
    /// The number of the endpoint that sent it; 0 is the tunnel.
    pub(crate) sender: u32,
    /// For an opening SYN: 1 if the connection is in `FLOWS_DIRECT`, else 0.
    pub(crate) placed: u32,
    /// Whether it carries [`LOG_MARK`]: 0 or 1.
    pub(crate) marked: u32,
    pub(crate) family: Family,
    /// Undefined for a later fragment.
    pub(crate) kind: Kind,
    pub(crate) part: Part,
    /// Time to live or hop limit.
    pub(crate) hops: u8,
    /// TCP's flags; 0 for the others.
    pub(crate) tcp_flags: u8,
    /// TCP's sequence number; 0 for the others.
    pub(crate) seq_be: u32,
    /// TCP's acknowledgement number; undefined for other protocols.
    pub(crate) ack_be: u32,
    /// The tuple after translation, once decided.
    pub(crate) to: Tuple,
    /// For an ICMP error: the key of the flow that it is about.
    pub(crate) quoted: FlowKey,
    /// The offset of the IP packet's end.
    pub(crate) end: u32,
    /// Length of the transport header, bytes.
    pub(crate) l4_len: u32,
    /// For a fragment: its offset in the datagram, and the datagram's identification.
    pub(crate) offset: u32,
    pub(crate) id_be: u32,
    /// The path MTU, set if the packet exceeds it.
    pub(crate) path_mtu: u32,
    /// The offset of the transport header, or of a later fragment's data.
    pub(crate) l4: Cursor,
    /// Cursors for header walks: the next header's type and an offset in the options.
    pub(crate) next: Cursor,
    pub(crate) at: Cursor,
    /// While backends are compared: the turn, and the lowest cost so far. Afterwards `turn` is scratch space.
    pub(crate) turn: Cursor,
    pub(crate) cost: Cursor,
    /// For a repeated SYN: the index of the backend that it tries.
    pub(crate) rival: u32,
    /// For a SYN that opens a connection: one more than the index of a backend that has refused it, or 0.
    /// For a backend's RST: 1 if it is such a refusal and another backend may be asked, else 0.
    pub(crate) refused: u32,
    /// For such a refusal: the client's initial sequence number.
    pub(crate) isn_be: u32,
    /// Its effect on its call.
    pub(crate) step: Step,
    /// Bytes of the packet that an answer quotes.
    pub(crate) quote: [u8; QUOTE_MOST],
}

/// The longest quote of an answer: an IPv6 header with a chain, and a TCP header.
pub(crate) const QUOTE_MOST: usize = odd::DEEPEST;

#[map]
static SCRATCH: PerCpuArray<Packet> = PerCpuArray::with_max_entries(1, 0);

/// Per-CPU working memory for the current packet. It saves stack, and the verifier does not track its contents. A
/// program borrows it at its start; the code that answers, counts and logs a refusal borrows it again, strictly in
/// turn.
#[inline(always)]
pub(crate) fn scratch() -> Result<&'static mut Packet, Reason> {
    let packet = SCRATCH.get_ptr_mut(0).ok_or(Reason::Internal)?;
    // SAFETY: the element is this CPU's own, and a program runs to its end before the next starts on this CPU
    // (softirq). It is borrowed again only after the refusing code has returned and the earlier reference is dead. The
    // initial zeroes are valid for each of its enums.
    Ok(unsafe { &mut *packet })
}

impl Packet {
    /// The number of the endpoint that opened a translated packet's flow.
    #[inline(always)]
    pub(crate) fn caller(&self) -> u32 {
        // The reply of a hairpin is addressed to the node endpoint, and goes back to its sender.
        if self.key.direction == FLOW_REVERSE && self.to.dst != self.key.dst {
            self.sender
        } else {
            self.key.endpoint
        }
    }

    /// A TCP segment that opens a connection.
    #[inline(always)]
    pub(crate) const fn opens(&self) -> bool {
        self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN
    }

    /// A datagram to a port on which nodes probe each other.
    #[inline(always)]
    pub(crate) const fn is_to_probe_port(&self) -> bool {
        matches!(u16::from_be(self.key.dport_be), ECHO_PORT | PATH_PORT)
    }

    /// A TCP segment that accepts a connection.
    #[inline(always)]
    pub(crate) const fn accepts(&self) -> bool {
        self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN | TCP_ACK
    }

    #[inline(always)]
    pub(crate) const fn is_syn(&self) -> bool {
        self.tcp_flags & TCP_SYN != 0
    }

    /// A TCP segment that ends its direction, or the connection.
    #[inline(always)]
    pub(crate) const fn closes(&self) -> bool {
        self.tcp_flags & (TCP_FIN | TCP_RST) != 0
    }

    /// Whether a TCP segment has a payload.
    #[inline(always)]
    pub(crate) fn has_payload(&self) -> bool {
        payload(self) as u32 != self.l4_len
    }

    #[inline(always)]
    pub(crate) fn payload_len(&self) -> u32 {
        (payload(self) as u32).wrapping_sub(self.l4_len)
    }

    /// The sequence number after a TCP segment's payload.
    #[inline(always)]
    pub(crate) fn next_seq(&self) -> u32 {
        u32::from_be(self.seq_be).wrapping_add(self.payload_len())
    }

    /// The number that acknowledges a TCP segment with a FIN.
    #[inline(always)]
    pub(crate) fn fin_acknowledged_be(&self) -> u32 {
        self.next_seq().wrapping_add(1).to_be()
    }

    /// Whether a TCP segment acknowledges what ends before `number_be`, and nothing after it.
    #[inline(always)]
    pub(crate) const fn acknowledges(&self, number_be: u32) -> bool {
        self.tcp_flags & TCP_ACK != 0 && self.ack_be == number_be
    }

    /// The offset of the transport header; a bound that the verifier knows is part of it.
    #[inline(always)]
    pub(crate) fn l4(&self) -> usize {
        self.l4.get() & odd::FURTHEST
    }

    /// Marks the packet as untranslated; a later translation overrides this.
    #[inline(always)]
    pub(crate) fn stays(&mut self) {
        if self.part == Part::First {
            self.to.src = self.key.src;
            self.to.dst = self.key.dst;
        }
    }

    /// A fragment without transport header.
    #[inline(always)]
    pub(crate) const fn is_later(&self) -> bool {
        matches!(self.part, Part::Later | Part::Last)
    }
}

impl Packet {
    /// Resets the state for a new packet.
    #[inline(always)]
    pub(crate) fn begin(&mut self) {
        maps::clear([
            &mut self.sender,
            &mut self.marked,
            &mut self.known,
            &mut self.counter,
            &mut self.backend,
            &mut self.calls,
            &mut self.opened,
        ]);
    }

    /// Accounts the packet to the flow's VIP and backend.
    #[inline(always)]
    pub(crate) fn belongs_to(&mut self, flow: &Flow) {
        self.counter = flow.counter;
        self.backend = flow.backend;
    }

    /// Reads the headers from `l2` on, the offset of the IP header.
    #[inline(always)]
    pub(crate) fn read(&mut self, skb: &mut Skb, l2: usize, family: Family) -> Result<(), Reason> {
        self.key.sport_be = 0;
        self.key.dport_be = 0;
        self.key.pad = 0;
        self.family = family;
        self.part = Part::Whole;
        self.tcp_flags = 0;
        self.seq_be = 0;
        match family {
            Family::V4 => ipv4(skb, l2, self)?,
            Family::V6 => ipv6(skb, l2, self)?,
        }
        self.known = 1;
        if self.is_later() {
            self.kind = Kind::Udp;
            return Ok(());
        }
        match (family, self.key.proto) {
            (_, PROTO_TCP) => tcp(skb, self),
            (_, PROTO_UDP) => udp(skb, self),
            (Family::V4, PROTO_ICMP) | (Family::V6, PROTO_ICMP6) => icmp(skb, self),
            _ => Err(Reason::Protocol),
        }
    }
}

/// Bytes of the packet from the IP header on.
#[inline(always)]
fn available(skb: &Skb, l2: usize) -> usize {
    (skb.len() as usize).wrapping_sub(l2)
}

/// Reads the IP header.
#[inline(always)]
fn ipv4(skb: &mut Skb, l2: usize, packet: &mut Packet) -> Result<(), Reason> {
    let ip = skb.header::<Ipv4>(l2).ok_or(Reason::Malformed)?;
    // The mesh carries neither multicast nor broadcast.
    if ip.dst.to_ne_bytes()[0] >= 224 {
        return Err(Reason::NotMesh);
    }
    let total = usize::from(u16::from_be(ip.total_be));
    if total > available(skb, l2) || total < IPV4_LEN {
        return Err(Reason::Malformed);
    }
    packet.key.src = Addr::from_v4_be(ip.src);
    packet.key.dst = Addr::from_v4_be(ip.dst);
    packet.key.proto = ip.proto;
    packet.hops = ip.ttl;
    packet.end = (l2 + total) as u32;
    if ip.version_ihl == IPV4_PLAIN && u16::from_be(ip.fragment_be) & IPV4_FRAGMENT == 0 {
        packet.l4.set(l2 + IPV4_LEN);
        return Ok(());
    }
    odd::ipv4(skb, l2, packet)
}

/// Reads the IP header.
#[inline(always)]
fn ipv6(skb: &mut Skb, l2: usize, packet: &mut Packet) -> Result<(), Reason> {
    let ip = skb.header::<Ipv6>(l2).ok_or(Reason::Malformed)?;
    let total = IPV6_LEN + usize::from(u16::from_be(ip.payload_be));
    if ip.version_be.to_ne_bytes()[0] >> 4 != 6 || total > available(skb, l2) {
        return Err(Reason::Malformed);
    }
    // Multicast, as above: neighbour and listener discovery are what every IPv6 link chatters.
    if ip.dst[0].to_ne_bytes()[0] == 0xff {
        return Err(Reason::NotMesh);
    }
    copy_address(&mut packet.key.src.words, &ip.src);
    copy_address(&mut packet.key.dst.words, &ip.dst);
    packet.key.proto = ip.next;
    packet.hops = ip.hops;
    packet.end = (l2 + total) as u32;
    if matches!(ip.next, PROTO_TCP | PROTO_UDP | PROTO_ICMP6) {
        packet.l4.set(l2 + IPV6_LEN);
        return Ok(());
    }
    packet.next.set(usize::from(ip.next));
    odd::ipv6(skb, l2, packet)
}

/// Bytes after the IP header and what belongs to it.
#[inline(always)]
fn payload(packet: &Packet) -> usize {
    packet.end.wrapping_sub(packet.l4() as u32) as usize
}

/// The drop reason for a truncated transport header. In a first fragment it is an attempt to hide the rest.
#[inline(always)]
fn cut_short(packet: &Packet) -> Reason {
    match packet.part {
        Part::Whole => Reason::Malformed,
        _ => Reason::Fragment,
    }
}

#[inline(always)]
fn tcp(skb: &Skb, packet: &mut Packet) -> Result<(), Reason> {
    let payload = payload(packet);
    let tcp = skb
        .header::<Tcp>(packet.l4())
        .ok_or_else(|| cut_short(packet))?;
    let header = usize::from(tcp.offset >> 4) * 4;
    if header < TCP_LEN {
        return Err(Reason::Malformed);
    }
    if header > payload {
        return Err(cut_short(packet));
    }
    packet.kind = Kind::Tcp;
    packet.key.sport_be = tcp.sport_be;
    packet.key.dport_be = tcp.dport_be;
    packet.tcp_flags = tcp.flags;
    packet.seq_be = tcp.seq_be;
    packet.ack_be = tcp.ack_be;
    if tcp.flags & (TCP_SYN | TCP_RST) != 0 {
        let number_be = if tcp.flags & TCP_ACK == 0 {
            tcp.seq_be
        } else {
            tcp.ack_be
        };
        packet.marked = u32::from(u32::from_be(number_be) >> 16 == u32::from(LOG_MARK));
    }
    packet.l4_len = header as u32;
    Ok(())
}

#[inline(always)]
fn udp(skb: &Skb, packet: &mut Packet) -> Result<(), Reason> {
    let payload = payload(packet);
    let udp = skb
        .header::<Udp>(packet.l4())
        .ok_or_else(|| cut_short(packet))?;
    let len = usize::from(u16::from_be(udp.len_be));
    // An aggregate of several datagrams has a length of its own, and the first fragment that of the whole.
    if payload < UDP_LEN {
        return Err(cut_short(packet));
    }
    if packet.part == Part::Whole && skb.segment_len() == 0 && (len < UDP_LEN || len > payload) {
        return Err(Reason::Malformed);
    }
    packet.kind = Kind::Udp;
    packet.key.sport_be = udp.sport_be;
    packet.key.dport_be = udp.dport_be;
    packet.l4_len = UDP_LEN as u32;
    Ok(())
}

#[inline(always)]
fn icmp(skb: &Skb, packet: &mut Packet) -> Result<(), Reason> {
    let payload = payload(packet);
    let icmp = skb
        .header::<Icmp>(packet.l4())
        .ok_or_else(|| cut_short(packet))?;
    if payload < ICMP_LEN {
        return Err(cut_short(packet));
    }
    packet.l4_len = ICMP_LEN as u32;
    packet.kind = match (packet.family, icmp.kind) {
        (Family::V4, ICMP4_ECHO_REQUEST) | (Family::V6, ICMP6_ECHO_REQUEST) => Kind::EchoRequest,
        (Family::V4, ICMP4_ECHO_REPLY) | (Family::V6, ICMP6_ECHO_REPLY) => Kind::EchoReply,
        (Family::V4, ICMP4_UNREACHABLE | ICMP4_TIME_EXCEEDED | ICMP4_PARAMETER_PROBLEM)
        | (Family::V6, ICMP6_UNREACHABLE..=ICMP6_PARAMETER_PROBLEM) => Kind::IcmpError,
        _ => return Err(Reason::Protocol),
    };
    // ICMP errors fit the minimum MTU, so they are never fragmented.
    if packet.kind == Kind::IcmpError && packet.part != Part::Whole {
        return Err(Reason::Fragment);
    }
    match packet.kind {
        Kind::EchoRequest => packet.key.sport_be = icmp.rest[0],
        Kind::EchoReply => packet.key.dport_be = icmp.rest[0],
        _ => return Ok(()),
    }
    packet.marked = u32::from(u16::from_be(icmp.rest[1]) == LOG_MARK);
    Ok(())
}
