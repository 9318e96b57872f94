//! Admission and eviction for the cells of `FLOWS_DIRECT`.
//!
//! A cell's owner is checked twice: before locking, so that a connection that stays is not disturbed, and after, when
//! the read is certainly consistent.

use ebpf_common::layout::{ACCOUNT_TCP, Connection, FLOW_ESTABLISHED, FlowKey};

use super::{is_over, tell_closed};
use crate::maps::{DirectCell, LockedCell, is_shared};

/// A closed connection keeps its cell this long, so that retransmissions are translated. Its timestamp is accurate to a
/// second.
const OVER_NS: u64 = 10_000_000_000;
/// A half-open connection keeps its cell this long: beyond Linux's fourth SYN, 15 s after the first.
const OPENING_NS: u64 = 20_000_000_000;

/// Locks the cell for a new connection; `None` if it must go to `FLOWS`.
#[inline(always)]
pub(crate) fn place(key: &FlowKey, reverse: &FlowKey, now_ns: u64) -> Option<LockedCell> {
    let place = DirectCell::of(key)?;
    let (state, owner) = place.owner()?;
    if owner.is_some_and(|owner| !gives_way(owner, reverse, now_ns)) {
        return None;
    }
    let taken = place.take(state)?;
    let is_kept = owner.is_some_and(|owner| !gives_way(owner, reverse, now_ns));
    // A connection in `FLOWS` may already own the reverse key.
    if is_kept || (place.is_spilled() && is_shared(reverse)) {
        taken.give_back();
        return None;
    }
    if let Some(owner) = owner
        && !is_over(owner.flags())
    {
        tell_closed(owner.connection().key.endpoint, ACCOUNT_TCP);
    }
    Some(taken)
}

/// Whether the cell's owner may be evicted. A closed one yields at once to a connection with the same reverse key.
#[inline(always)]
fn gives_way(owner: DirectCell, reverse: &FlowKey, now_ns: u64) -> bool {
    let flags = owner.flags();
    // Another CPU's clock may be a tick ahead.
    let idle = now_ns.saturating_sub(owner.last_seen_ns());
    if is_over(flags) {
        let connection: &Connection = owner.connection();
        idle > OVER_NS || connection.is_answered_by(reverse)
    } else {
        flags & FLOW_ESTABLISHED == 0 && idle > OPENING_NS
    }
}
