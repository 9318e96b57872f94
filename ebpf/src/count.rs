//! Counters of forwarded and refused packets, by VIP, backend and reason.
//!
//! The counters are per-CPU arrays, so a forwarded packet costs two array lookups and four additions. User space
//! assigns the indexes. Element 0 collects unattributed traffic.

use aya_ebpf::{
    macros::map,
    maps::{PerCpuArray, PerCpuHashMap},
};
use ebpf_common::{
    layout::{Count, FLOW_REVERSE, RefusedKey},
    reason::Reason,
};

use crate::{
    parse::{self, Packet},
    skb::Skb,
};

// The loader sets the sizes: half as many VIPs as `VIPS` has entries, because a VIP has two at least.
#[map]
static VIP_COUNTS: PerCpuArray<Count> = PerCpuArray::with_max_entries(8_192, 0);
#[map]
static BACKEND_COUNTS: PerCpuArray<Count> = PerCpuArray::with_max_entries(16_384, 0);
#[map]
static REFUSED: PerCpuHashMap<RefusedKey, u64> = PerCpuHashMap::with_max_entries(4_096, 0);

/// Counts a translated packet whose IP header is at `l2`.
#[inline(always)]
pub(crate) fn passed(skb: &Skb, l2: usize, packet: &Packet) {
    let packets = u64::from(skb.segments()).max(1);
    let bytes = u64::from(skb.len()) - l2 as u64;
    let is_reverse = packet.key.direction == FLOW_REVERSE;
    for count in [
        VIP_COUNTS.get_ptr_mut(packet.counter),
        BACKEND_COUNTS.get_ptr_mut(packet.backend),
    ] {
        let Some(count) = count else { continue };
        // SAFETY: the pointer is to this CPU's own element, and nothing interrupts a program with itself.
        let count = unsafe { &mut *count };
        let direction = usize::from(is_reverse);
        count.packets[direction] += packets;
        count.bytes[direction] += bytes;
    }
}

/// Counts a flow that was opened.
#[inline(always)]
pub(crate) fn opened(packet: &Packet) {
    for count in [
        VIP_COUNTS.get_ptr_mut(packet.counter),
        BACKEND_COUNTS.get_ptr_mut(packet.backend),
    ] {
        if let Some(count) = count {
            // SAFETY: as in `passed`.
            unsafe { (*count).flows += 1 }
        }
    }
}

/// Counts the packet at hand for the VIP that refuses it, where it is known.
#[inline(always)]
pub(crate) fn refused(reason: Reason) {
    let Ok(packet) = parse::scratch() else { return };
    if packet.counter == 0 {
        return;
    }
    let key = RefusedKey {
        counter: packet.counter,
        reason: reason as u32,
    };
    match REFUSED.get_ptr_mut(&key) {
        // SAFETY: as in `passed`. User space removes the entry once its VIP is gone; a race miscounts one packet for
        // the element's next owner.
        Some(count) => unsafe { *count += 1 },
        // A full map is no reason to stop: `REASONS` has counted it.
        None => {
            let _ = REFUSED.insert(&key, &1, 0);
        }
    }
}
