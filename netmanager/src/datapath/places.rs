//! `FLOWS_DIRECT`, memory-mapped and shared with the eBPF programs. Removal uses the same atomic word with which the
//! programs claim and free a slot, and checks the connection's creation time, so it never removes a successor in that
//! slot.

use std::{
    path::Path,
    sync::atomic::{AtomicU32, AtomicU64, Ordering, fence},
};

use aya::maps::MapData;
use ebpf_common::layout::{
    Connection, EXCHANGE_FLOWS, Exchange, FLOW_REVERSE, Flow, FlowKey, PLACE_BITS, PLACE_EMPTY,
    PLACE_LIVE, direct_flow,
};

use super::{DatapathError, mapped::Mapped, primitives::Exchanger};

pub(super) const FLOWS_DIRECT: &str = "FLOWS_DIRECT";
/// Attempts to read a slot without a concurrent write.
const TRIES: usize = 8;

/// The direct-mapped connection slots.
#[derive(Debug)]
pub struct DirectFlows {
    cells: Mapped<Connection>,
    exchanger: Exchanger,
}

impl DirectFlows {
    /// Opens the map that is pinned in `maps`.
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            cells: Mapped::open(FLOWS_DIRECT, &maps.join(FLOWS_DIRECT))?,
            exchanger: Exchanger::open(maps)?,
        })
    }

    /// Maps the slots into memory. The mapping outlives the descriptor.
    ///
    /// # Errors
    /// When the map's values are not connection slots, or mmap fails.
    pub fn new(data: &MapData) -> Result<Self, DatapathError> {
        Ok(Self {
            cells: Mapped::new(FLOWS_DIRECT, data)?,
            exchanger: Exchanger::default(),
        })
    }

    pub(super) const fn len(&self) -> u32 {
        self.cells.len()
    }

    fn state(&self, place: u32) -> Option<&AtomicU64> {
        let connection = self.cells.at(place)?;
        // SAFETY: an aligned word of the mapping, which lives as long as `self`; programs change it atomically.
        Some(unsafe { AtomicU64::from_ptr(&raw mut (*connection.as_ptr()).state) })
    }

    fn spilled(&self, place: u32) -> Option<&AtomicU32> {
        let connection = self.cells.at(place)?;
        // SAFETY: as in `state`.
        Some(unsafe { AtomicU32::from_ptr(&raw mut (*connection.as_ptr()).spilled_s) })
    }

    /// Every slot that differs from its initial state.
    pub fn used(&self) -> impl Iterator<Item = (u32, Connection)> {
        let read = |place| {
            // SAFETY: as in `read`.
            let connection = self
                .cells
                .at(place)
                .map(|memory| unsafe { memory.as_ptr().read_volatile() });
            connection.map(|connection| (place, connection))
        };
        (0..self.len())
            .filter_map(read)
            .filter(|(_, connection)| *connection != Connection::default())
    }

    /// The connection in a slot, if any.
    fn read(&self, place: u32) -> Option<Connection> {
        let (state, memory) = (self.state(place)?, self.cells.at(place)?);
        for _ in 0..TRIES {
            let before = state.load(Ordering::Acquire);
            if before & PLACE_BITS != PLACE_LIVE {
                return None;
            }
            // SAFETY: within the mapping; plain integers, which are whatever the programs have written.
            let connection = unsafe { memory.as_ptr().read_volatile() };
            fence(Ordering::Acquire);
            if state.load(Ordering::Relaxed) == before {
                return Some(Connection {
                    state: before,
                    ..connection
                });
            }
        }
        None
    }

    /// The forward and reverse entries of a slot's connection. They share flags and time of last use, so they expire
    /// together.
    pub(super) fn entries(&self, place: u32) -> Option<[(FlowKey, Flow); 2]> {
        self.read(place).map(|connection| entries(&connection))
    }

    /// The entries of all connections.
    pub(super) fn all(&self) -> impl Iterator<Item = (FlowKey, Flow)> {
        (0..self.len())
            .filter_map(|place| self.entries(place))
            .flatten()
    }

    /// Looks for the connection that has this key, of either direction.
    pub(super) fn find(&self, key: &FlowKey) -> Option<Connection> {
        let connection = self.read(direct_flow(key))?;
        let is_it = match key.direction {
            FLOW_REVERSE => connection.is_answered_by(key),
            _ => connection.is_asked_by(key),
        };
        (is_it && connection.key.proto == key.proto).then_some(connection)
    }

    /// The entry of a key.
    pub(super) fn get(&self, key: &FlowKey) -> Option<Flow> {
        let connection = self.find(key)?;
        let entries = entries(&connection);
        entries
            .iter()
            .find(|(k, _)| k == key)
            .map(|(_, flow)| *flow)
    }

    /// Removes the connection with this key, in either direction, if `flow` was read from it. False if it was gone.
    pub(super) fn remove(&self, key: &FlowKey, flow: &Flow) -> bool {
        let is_it = |connection: &Connection| connection.forward.born_s == flow.born_s;
        let Some(connection) = self.find(key).filter(is_it) else {
            return false;
        };
        let request = Exchange {
            old: connection.state,
            new: connection.state & !PLACE_BITS | PLACE_EMPTY,
            map: EXCHANGE_FLOWS,
            index: direct_flow(key),
            ..Exchange::default()
        };
        (self.state(request.index)).is_some_and(|it| self.exchanger.exchange(it, &request))
    }

    /// Marks all slots as spilled, so that lookups also consult `FLOWS`.
    pub(super) fn ask_flows(&self, now_s: u32) {
        for place in 0..self.len() {
            if let Some(spilled) = self.spilled(place) {
                spilled.store(now_s.max(1), Ordering::Release);
            }
        }
    }

    /// Updates the spill marks after a walk of `FLOWS` that began at `since_s`: sets them where `is_needed`, and clears
    /// the others.
    pub(super) fn spare_flows(&self, since_s: u32, is_needed: impl Fn(u32) -> bool) {
        for place in 0..self.len() {
            let Some(spilled) = self.spilled(place) else {
                continue;
            };
            let at = spilled.load(Ordering::Acquire);
            let says = match (at, is_needed(place)) {
                (0, true) => since_s.max(1),
                (0, false) | (_, true) => continue,
                // The programs write the time before the entry, so the walk saw every spill that is a full second older
                // than its start.
                (at, false) if at.saturating_add(1) >= since_s => continue,
                (_, false) => 0,
            };
            // A concurrent spill writes another time and wins.
            let _ = spilled.compare_exchange(at, says, Ordering::AcqRel, Ordering::Relaxed);
        }
    }
}

/// See [`DirectFlows::entries`].
fn entries(connection: &Connection) -> [(FlowKey, Flow); 2] {
    let Connection {
        forward, reverse, ..
    } = connection;
    let flags = forward.flags | reverse.flags;
    let last_seen_ns = forward.last_seen_ns.max(reverse.last_seen_ns);
    [
        (connection.key, forward),
        (connection.reverse_key(), reverse),
    ]
    .map(|(key, flow)| {
        let flow = Flow {
            flags,
            last_seen_ns,
            ..*flow
        };
        (key, flow)
    })
}
