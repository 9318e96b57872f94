//! Evicts half-open and closed connections, oldest first, through `AGEING`.

use core::mem::MaybeUninit;

use ebpf_common::layout::{Config, FLOW_QUEUED, FlowKey, age_tag};

use super::{find, forget_connection, gives_way};
use crate::maps::{self, Table};

/// Queues a half-open or closed connection for eviction. `isn_be` is its client's initial sequence number.
#[inline(always)]
pub(crate) fn age(config: &Config, key: &mut FlowKey, isn_be: u32) {
    // In place, because stack is scarce.
    key.pad = age_tag(isn_be);
    let mut is_queued = maps::age(key);
    if !is_queued {
        give_way(config);
        is_queued = maps::age(key);
    }
    key.pad = 0;
    if !is_queued && let Some(entry) = Table::Connections.get(key) {
        // Another CPU took the free entry. The key is queued on close, or user space collects the flow.
        entry.clear(FLOW_QUEUED);
    }
}

/// The limit on keys popped per eviction. Most may belong to connections that are already gone.
const LOOKS: u32 = 8;

/// Evicts a connection; false if no candidate is left.
#[inline(always)]
pub(crate) fn make_room() -> bool {
    let Ok(config) = maps::config() else {
        return false;
    };
    for _ in 0..LOOKS {
        match give_way(config) {
            Eviction::Gave => return true,
            Eviction::Stayed => {}
            Eviction::Nobody => return false,
        }
    }
    true
}

/// The result of popping the oldest key of `AGEING`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Eviction {
    /// Its connection was evicted.
    Gave,
    /// Its connection is established, or was forgotten before.
    Stayed,
    /// There is no key.
    Nobody,
}

/// Pops the oldest key of `AGEING` and evicts its connection unless that is established.
#[inline(never)]
fn give_way(config: &Config) -> Eviction {
    let mut key = MaybeUninit::uninit();
    let Some(key) = maps::oldest(&mut key) else {
        return Eviction::Nobody;
    };
    let tag = key.pad;
    key.pad = 0;
    let Some(entry) = find(key) else {
        return Eviction::Stayed;
    };
    // A newer connection reuses the tuple, and is queued separately.
    if tag != 0 && tag != age_tag(entry.flow().isn_be) {
        return Eviction::Stayed;
    }
    let mut flags = entry.flags();
    if !gives_way(flags) {
        // A close after this requeues the key; a close before this leaves the eviction to us.
        flags = entry.clear(FLOW_QUEUED);
    }
    if !gives_way(flags) {
        return Eviction::Stayed;
    }
    forget_connection(config, key, entry);
    Eviction::Gave
}
