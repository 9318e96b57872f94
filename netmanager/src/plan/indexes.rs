//! Allocates the indexes of `BACKENDS`.
//!
//! A backend keeps its index while a service refers to it, and for [`DEAD_REST`] afterwards, so that its flows can be
//! collected. Reuse increments the generation. Index 0 is never allocated, so a zeroed slot refers to no backend.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use ebpf_common::layout::Addr;

/// Quarantine of a dead backend's index: longer than a janitor pass over the largest map.
pub const DEAD_REST: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub(super) struct Indexes {
    /// By index; 0 is unused.
    slots: Vec<Slot>,
    by_addr: HashMap<Addr, u32>,
    dead: BTreeSet<(Duration, u32)>,
    capacity: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    addr: Addr,
    /// Number of services that refer to it.
    holders: u32,
    /// Number of those that list it as ready.
    ready: u32,
    dead_since: Option<Duration>,
}

impl Indexes {
    pub(super) fn new(capacity: u32) -> Self {
        Self {
            slots: vec![Slot::default()],
            by_addr: HashMap::new(),
            dead: BTreeSet::new(),
            capacity,
        }
    }

    /// Takes over an index that a predecessor gave; it has no holder yet.
    pub(super) fn adopt(&mut self, index: u32, addr: Addr) {
        let length = self.slots.len().max(index as usize + 1);
        self.slots.resize(length, Slot::default());
        self.slots[index as usize].addr = addr;
        if addr != Addr::default() {
            self.by_addr.insert(addr, index);
        }
    }

    /// The index of an address, living or dead.
    pub(super) fn get(&self, addr: Addr) -> Option<u32> {
        self.by_addr.get(&addr).copied()
    }

    /// The index for `addr`: its current one, else an unused one, else the oldest out of quarantine. `None` if there is
    /// none. The flag is true if the index was not this address's before.
    pub(super) fn take(&mut self, addr: Addr, now: Duration) -> Option<(u32, bool)> {
        if let Some(index) = self.get(addr) {
            return Some((index, false));
        }
        let next = self.slots.len() as u32;
        let index = if next < self.capacity {
            self.slots.push(Slot::default());
            next
        } else {
            let (_, index) = *self
                .dead
                .first()
                .filter(|(since, _)| now.saturating_sub(*since) >= DEAD_REST)?;
            self.by_addr.remove(&self.slots[index as usize].addr);
            index
        };
        self.slots[index as usize].addr = addr;
        self.by_addr.insert(addr, index);
        Some((index, true))
    }

    /// Adds a service's reference to `index`.
    pub(super) fn hold(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        slot.holders += 1;
        if let Some(since) = slot.dead_since.take() {
            self.dead.remove(&(since, index));
        }
    }

    /// Records that one service's readiness for `index` changed from `before` to `now`.
    pub(super) fn say(&mut self, index: u32, before: bool, now: bool) {
        let slot = &mut self.slots[index as usize];
        slot.ready = (slot.ready + u32::from(now)).saturating_sub(u32::from(before));
    }

    /// Whether any service lists `index` as ready.
    pub(super) fn is_ready(&self, index: u32) -> bool {
        self.slots[index as usize].ready > 0
    }

    /// Drops a reference to `index`; true if it was the last.
    pub(super) fn release(&mut self, index: u32) -> bool {
        let slot = &mut self.slots[index as usize];
        slot.holders = slot.holders.saturating_sub(1);
        slot.holders == 0
    }

    /// Whether a service names `index`.
    pub(super) fn is_held(&self, index: u32) -> bool {
        self.slots[index as usize].holders > 0
    }

    /// `index` is dead from `now` on, unless it was before.
    pub(super) fn bury(&mut self, index: u32, now: Duration) {
        let slot = &mut self.slots[index as usize];
        if slot.dead_since.is_none() {
            slot.dead_since = Some(now);
            self.dead.insert((now, index));
        }
    }
}
