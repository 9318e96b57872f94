//! Asks another backend for a connection that the first leaves unanswered, or refuses.
//!
//! Silence may be a dead node, a lost packet or a slow line. So a repeated SYN only lets another backend
//! [race](crate::flow::race) the first, which gets every second repetition. The call counts as the first's until another answers.
//!
//! A refusal is certain, but only the client can send its SYN again. It gets a wrong acknowledgement in place of the RST, which
//! it answers with a reset (RFC 9293, 3.10.7.3), and on Linux with the same SYN a few milliseconds later. A second refusal is final.

use ebpf_common::{
    addr::Policy,
    layout::{
        BACKEND_EJECTED, Config, FLOW_HAIRPIN, FLOW_RACING, FLOW_REDISPATCH, FLOW_SYN, Flow,
        MAX_SPARES, Vip,
    },
    pick,
};

use super::{address_of, hash_flow, hash_source, lookup, target_of};
use crate::{
    csum,
    flow::{
        self,
        race::{self, Attempt},
    },
    header::{TCP_ACK, TCP_RST, Tcp},
    maps::{self, Entry},
    parse::{Family, Packet},
    skb::{ChecksumScope, Skb},
};

/// Replaces the packet's translation, if it is another backend's turn and there is one.
#[inline(never)]
pub(super) fn try_another(config: &Config, packet: &mut Packet, forward: Entry) -> Option<()> {
    let first = maps::backend(forward.flow().backend)?;
    if forward.set(FLOW_RACING) & FLOW_RACING != 0 && first.flags & BACKEND_EJECTED == 0 {
        forward.clear(FLOW_RACING);
        return None;
    }
    if !race::is_open(config, &packet.key, forward) {
        return None;
    }
    let vip = lookup(packet).ok()?;
    packet.rival = packet.backend;
    if vip.policy == Policy::Sticky.code() {
        // A lost packet must not cost a client its session. It moves only once the policy has moved it.
        let offset = pick::slot(hash_source(config, packet), vip.slot_count)?;
        consider(packet, vip, offset, first.node);
    } else {
        // The time makes each repetition begin at another slot.
        let hash = hash_flow(config, packet).wrapping_mul((maps::now_ns() >> 20) as u32 | 1);
        search(packet, vip, pick::slot(hash, vip.slot_count)?, first.node);
    }
    if packet.rival == packet.backend {
        return None;
    }
    enter(config, packet, vip, forward.flow())
}

/// [`FLOW_REDISPATCH`] for a new connection that could have another backend, else 0.
#[inline(always)]
pub(super) fn redispatch(packet: &Packet, vip: &Vip) -> u32 {
    let has_choice = vip.run_length() > 1 && vip.policy != Policy::Sticky.code();
    u32::from(has_choice && packet.refused == 0) * FLOW_REDISPATCH
}

/// Replaces `packet.backend`, which has refused the connection.
#[inline(always)]
pub(super) fn avoid(packet: &mut Packet, vip: &Vip, start: u32) {
    packet.rival = packet.backend;
    // Its node works, so none is passed over.
    search(packet, vip, start, u32::MAX);
    packet.backend = packet.rival;
}

/// Turns a backend's translated refusal into a wrong acknowledgement, if another may be asked.
#[inline(always)]
pub(crate) fn conceal_refusal(skb: &mut Skb, packet: &Packet) {
    if packet.tcp_flags == TCP_RST | TCP_ACK && packet.refused != 0 {
        misacknowledge(skb, packet);
    }
}

#[inline(never)]
fn misacknowledge(skb: &mut Skb, packet: &Packet) -> Option<()> {
    const CHECK: usize = 16;
    // Any later number would be acceptable for a SYN with data (TCP Fast Open).
    let ack_be = packet.isn_be;
    let word = |flags| u32::from(u16::from_ne_bytes([0, flags]));
    let difference = csum::difference(packet.ack_be, ack_be)
        + csum::difference(word(TCP_RST | TCP_ACK), word(TCP_ACK));
    let (at, sum) = (packet.l4() + CHECK, csum::fold32(difference));
    skb.add_to_checksum(at, sum, ChecksumScope::Payload, 0)
        .ok()?;
    let tcp = skb.header_mut::<Tcp>(packet.l4())?;
    (tcp.ack_be, tcp.flags) = (ack_be, TCP_ACK);
    Some(())
}

/// Looks among the slots that a new flow would compare.
#[inline(never)]
fn search(packet: &mut Packet, vip: &Vip, start: u32, silent_node: u32) -> Option<()> {
    for turn in 0..pick::COMPARED_SLOTS as usize + MAX_SPARES {
        packet.turn.set(turn);
        let offset = pick::compared(vip, start, packet.turn.get() as u32)?;
        if consider(packet, vip, offset, silent_node) {
            break;
        }
    }
    Some(())
}

/// Makes a slot's backend the rival if it is usable; true if it is on another node, and so none can be better.
#[inline(never)]
fn consider(packet: &mut Packet, vip: &Vip, offset: u32, silent_node: u32) -> bool {
    let Some(index) = maps::slot(vip.slot_base.wrapping_add(offset)).map(pick::backend_of) else {
        return false;
    };
    let Some(backend) = maps::backend(index)
        .filter(|it| index != packet.backend && pick::takes(it, packet.family == Family::V4))
    else {
        return false;
    };
    packet.rival = index;
    backend.node != silent_node
}

// A frame of its own takes the portable object past the stack.
#[inline(always)]
fn enter(config: &Config, packet: &mut Packet, vip: &Vip, first: &Flow) -> Option<()> {
    let backend = maps::backend(packet.rival)?;
    let addr = address_of(backend, packet.family);
    let hairpin = u32::from(addr == packet.key.src) * FLOW_HAIRPIN;
    let attempt = Attempt {
        flow: Flow {
            addr,
            port_be: target_of(packet, vip, packet.rival, backend),
            client_port_be: packet.key.sport_be,
            flags: FLOW_SYN | hairpin,
            backend: packet.rival,
            generation: backend.generation,
            ..*first
        },
        key: packet.key,
        pad: 0,
    };
    race::enter(config, &attempt).then(|| {
        packet.to = flow::translated(config, &packet.key, &attempt.flow);
    })
}
