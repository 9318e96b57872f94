//! `FLOWS_DIRECT`: a direct-mapped connection table in front of `FLOWS`.
//!
//! A cell is claimed and released by compare-and-swap on a state word with a generation. Only one of two racing CPUs
//! wins, and a stale read never removes the next connection. A connection that finds its cell occupied spills into
//! `FLOWS` and leaves a timestamp in the cell, so a miss shows whether `FLOWS` must be searched.

use core::ptr::NonNull;

use aya_ebpf::{macros::map, maps::Array};
use ebpf_common::layout::{
    Addr, Connection, DIRECT_FLOWS, FLOW_FORWARD, FLOW_REVERSE, Flow, FlowKey, PLACE_BITS,
    PLACE_EMPTY, PLACE_LIVE, PLACE_TAKEN, direct_flow,
};

use super::{Entry, MMAPABLE, seconds};
use crate::atomic;

#[map]
static FLOWS_DIRECT: Array<Connection> = Array::with_max_entries(DIRECT_FLOWS, MMAPABLE);

/// A cell in map memory.
#[derive(Clone, Copy)]
pub(crate) struct DirectCell(NonNull<Connection>);

pub(super) enum CellLookup {
    Here(Entry),
    /// Only `FLOWS` can have it.
    Elsewhere,
    Nowhere,
}

/// Looks up `key` in its cell.
#[inline(always)]
pub(super) fn find(key: &FlowKey) -> CellLookup {
    let Some(place) = DirectCell::of(key) else {
        return CellLookup::Elsewhere;
    };
    match place.entry(key) {
        Some(entry) => CellLookup::Here(entry),
        None if place.is_spilled() => CellLookup::Elsewhere,
        None => CellLookup::Nowhere,
    }
}

/// Notes that the entry of `key` goes to `FLOWS`.
#[inline(always)]
pub(super) fn spill(key: &FlowKey, now_ns: u64) {
    if let Some(place) = DirectCell::of(key) {
        // SAFETY: as in `DirectCell::connection`; an aligned word.
        unsafe { (&raw mut (*place.0.as_ptr()).spilled_s).write_volatile(seconds(now_ns) | 1) }
    }
}

/// Whether the cell holds `key`, or is locked by a writer that may store it.
#[inline(always)]
pub(super) fn is_contended(key: &FlowKey) -> bool {
    DirectCell::of(key).is_some_and(|place| {
        place.state() & PLACE_BITS == PLACE_TAKEN || place.entry(key).is_some()
    })
}

/// Removes the connection with this key, of either direction; `None` if its cell does not hold it.
#[inline(always)]
pub(super) fn remove(key: &FlowKey) -> Option<bool> {
    let place = DirectCell::of(key)?;
    let state = place.state();
    place.entry(key)?;
    Some(place.exchange(state, state & !PLACE_BITS | PLACE_EMPTY))
}

impl DirectCell {
    #[inline(always)]
    pub(crate) fn of(key: &FlowKey) -> Option<Self> {
        FLOWS_DIRECT
            .get_ptr_mut(direct_flow(key))
            .and_then(NonNull::new)
            .map(Self)
    }

    #[cfg(feature = "portable")]
    #[inline(always)]
    pub(crate) fn state_word(index: u32) -> Option<*mut u64> {
        // SAFETY: the lookup returned it.
        Some(unsafe { &raw mut (*FLOWS_DIRECT.get_ptr_mut(index)?).state })
    }

    #[inline(always)]
    fn state(self) -> u64 {
        // SAFETY: the lookup returned it, so it is map memory, and an aligned word.
        unsafe { (&raw const (*self.0.as_ptr()).state).read_volatile() }
    }

    /// Compare-and-swap on the state word.
    #[inline(always)]
    fn exchange(self, old: u64, new: u64) -> bool {
        // SAFETY: as in `state`.
        unsafe { atomic::exchange(&raw mut (*self.0.as_ptr()).state, old, new) }
    }

    #[inline(always)]
    pub(crate) fn connection(self) -> &'static Connection {
        // SAFETY: the lookup returned it, so it is map memory; torn reads as in the module's text.
        unsafe { self.0.as_ref() }
    }

    /// Whether an entry of this cell may have spilled into `FLOWS`.
    #[inline(always)]
    pub(crate) fn is_spilled(self) -> bool {
        // SAFETY: as in `state`.
        unsafe { (&raw const (*self.0.as_ptr()).spilled_s).read_volatile() != 0 }
    }

    /// The entry of a key, if it is here.
    #[inline(always)]
    fn entry(self, key: &FlowKey) -> Option<Entry> {
        let connection = self.connection();
        if self.state() & PLACE_BITS != PLACE_LIVE || connection.key.proto != key.proto {
            return None;
        }
        // SAFETY: as in `state`.
        let (forward, reverse) = unsafe {
            let connection = self.0.as_ptr();
            (
                NonNull::new_unchecked(&raw mut (*connection).forward),
                NonNull::new_unchecked(&raw mut (*connection).reverse),
            )
        };
        let (flow, other) = match key.direction {
            FLOW_FORWARD if connection.is_asked_by(key) => (forward, reverse),
            FLOW_REVERSE if connection.is_answered_by(key) => (reverse, forward),
            _ => return None,
        };
        Some(Entry {
            flow,
            other: Some(other),
        })
    }

    /// The flags of the connection that is here.
    #[inline(always)]
    pub(crate) fn flags(self) -> u32 {
        // SAFETY: as in `state`; both directions' CPUs set bits, each on the forward entry at last.
        unsafe { (&raw const (*self.0.as_ptr()).forward.flags).read_volatile() }
    }

    /// The connection's last use, in either direction.
    #[inline(always)]
    pub(crate) fn last_seen_ns(self) -> u64 {
        // SAFETY: as in `state`.
        let (forward, reverse) = unsafe {
            let connection = self.0.as_ptr();
            (
                (&raw const (*connection).forward.last_seen_ns).read_volatile(),
                (&raw const (*connection).reverse.last_seen_ns).read_volatile(),
            )
        };
        if forward > reverse { forward } else { reverse }
    }

    /// The state word for claiming the cell, and its occupant if any; `None` while it is locked.
    #[inline(always)]
    pub(crate) fn owner(self) -> Option<(u64, Option<Self>)> {
        let state = self.state();
        match state & PLACE_BITS {
            PLACE_EMPTY => Some((state, None)),
            PLACE_LIVE => Some((state, Some(self))),
            _ => None,
        }
    }

    /// Locks the cell, given the state from [`DirectCell::owner`]; `None` if another CPU was first.
    #[inline(always)]
    pub(crate) fn take(self, state: u64) -> Option<LockedCell> {
        let taken = state & !PLACE_BITS | PLACE_TAKEN;
        self.exchange(state, taken).then_some(LockedCell {
            place: self,
            before: state,
            taken,
        })
    }
}

/// A locked cell: others cannot claim it, release it or find entries in it.
#[derive(Clone, Copy)]
pub(crate) struct LockedCell {
    place: DirectCell,
    before: u64,
    taken: u64,
}

impl LockedCell {
    /// Unlocks it unchanged.
    #[inline(always)]
    pub(crate) fn give_back(self) {
        self.place.exchange(self.taken, self.before);
    }

    /// Writes the connection with this reverse entry, and with `addr` and `port_be` in its forward one.
    #[inline(always)]
    pub(crate) fn fill(
        self,
        key: &FlowKey,
        reverse: &Flow,
        (addr, port_be): (&Addr, u16),
    ) -> &'static Connection {
        // SAFETY: as in `connection`; nobody else writes it while it is taken.
        unsafe {
            let connection = self.place.0.as_ptr();
            // A copy that may overlap would compile to a byte loop.
            (&raw mut (*connection).key).copy_from_nonoverlapping(key, 1);
            for flow in [
                &raw mut (*connection).reverse,
                &raw mut (*connection).forward,
            ] {
                let (flow, other) = (NonNull::new_unchecked(flow), None);
                Entry { flow, other }.replace(reverse);
            }
            (&raw mut (*connection).forward.addr).write(*addr);
            (&raw mut (*connection).forward.port_be).write(port_be);
        }
        let number = (self.taken | PLACE_BITS).wrapping_add(1);
        self.place.exchange(self.taken, number | PLACE_LIVE);
        self.place.connection()
    }
}
