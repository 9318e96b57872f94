//! Calls and bytes by caller and VIP, for placement and scaling.
//!
//! A call is a turn of direction: the caller's first data on a flow, or its first after a reply. Connections would say
//! nothing under keep-alive. The state is half a word of the forward entry (`FLOW_TURN`). TCP shows a reply in the
//! caller's own acknowledgement number, so only UDP replies have to find the forward entry.
//! For a flow that is timed, [`crate::call`] overrules this count, and so leaves TLS's own messages out.
//!
//! Only packets with data look into `TRAFFIC`. User space reads it and removes idle entries.

use aya_ebpf::{macros::map, maps::PerCpuHashMap};
use ebpf_common::layout::{Traffic, TrafficKey, turn_tag};

use crate::{
    call,
    maps::Entry,
    parse::{Kind, Packet},
    skb::Skb,
};

// Eight VIPs in use at once for each of 1,024 endpoints.
#[map]
static TRAFFIC: PerCpuHashMap<TrafficKey, Traffic> = PerCpuHashMap::with_max_entries(8_192, 0);

/// Decides whether a caller's segment begins a call. A retransmission does not.
#[inline(always)]
pub(crate) fn note_segment(packet: &mut Packet, forward: Entry) {
    if !packet.has_payload() {
        return;
    }
    let tag = turn_tag(packet.ack_be);
    if forward.turn() != tag {
        packet.calls = 1;
        // The write would take the entry's cache line from the CPU that handles the replies.
        if !call::is_timed(packet) {
            forward.set_turn(tag);
        }
    }
}

/// Decides whether a caller's datagram on a known flow begins a call.
#[inline(always)]
pub(crate) fn note_datagram(packet: &mut Packet, forward: Entry) {
    if forward.turn() != 0 {
        forward.set_turn(0);
        packet.calls = 1;
    }
}

/// Makes the caller's next datagram a call.
#[inline(always)]
pub(crate) fn note_reply(forward: Entry) {
    forward.set_turn(1);
}

/// Counts a translated packet whose IP header is at `l2`.
#[inline(always)]
pub(crate) fn count(skb: &Skb, l2: usize, packet: &Packet) {
    add(packet, u64::from(skb.len()) - l2 as u64);
}

#[inline(never)]
fn add(packet: &Packet, bytes: u64) {
    let has_data = match packet.kind {
        Kind::Tcp => packet.has_payload(),
        Kind::Udp => true,
        _ => false,
    };
    if !has_data || packet.counter == 0 {
        return;
    }
    let key = TrafficKey {
        endpoint: packet.caller(),
        counter: packet.counter,
    };
    let calls = u64::from(packet.calls);
    match TRAFFIC.get_ptr_mut(&key) {
        // SAFETY: the pointer is to this CPU's own value, and nothing interrupts a program with itself. User space
        // removes only idle entries; a race miscounts one packet for the element's next owner.
        Some(traffic) => unsafe {
            (*traffic).calls += calls;
            (*traffic).bytes += bytes;
        },
        // A full map is no reason to stop: user space sees that it is full.
        None => {
            let _ = TRAFFIC.insert(&key, &Traffic { calls, bytes }, 0);
        }
    }
}
