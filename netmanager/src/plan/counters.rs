//! Allocates the elements of `VIP_COUNTS`.
//!
//! A VIP, identified by its IPv6 address, keeps its element even after removal, until another VIP needs it. Flows that
//! outlive their VIP thus count into an unexported element. The element idle longest is reused first, and may still
//! hold its former owner's counts ([`Counters::take_given`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::layout::{self, Addr, PROTO_ICMP6, VIP_ITSELF_PORT, VipKey};

#[derive(Clone, Debug)]
pub(super) struct Counters {
    capacity: u32,
    held: BTreeMap<Addr, CounterAllocation>,
    /// Idle elements, oldest first.
    idle: BTreeSet<(Duration, Addr)>,
    /// The lowest element never allocated. VIPs without an element share element 0.
    next: u32,
    given: Vec<u32>,
}

#[derive(Clone, Copy, Debug)]
struct CounterAllocation {
    index: u32,
    idle_since: Option<Duration>,
}

impl Counters {
    /// All elements start free.
    pub(super) fn new(capacity: u32) -> Self {
        Self {
            capacity,
            held: BTreeMap::new(),
            idle: BTreeSet::new(),
            next: 1,
            given: Vec::new(),
        }
    }

    /// Recovers the allocation from `VIPS`.
    pub(super) fn adopt(capacity: u32, vips: &BTreeMap<VipKey, layout::Vip>) -> Self {
        let mut counters = Self::new(capacity);
        for (key, vip) in vips {
            if is_vip6(key) && vip.counter != 0 {
                let held = CounterAllocation {
                    index: vip.counter,
                    idle_since: None,
                };
                counters.held.insert(key.addr, held);
                counters.next = counters.next.max(vip.counter + 1);
            }
        }
        counters
    }

    /// The element of the VIP with this IPv6 address; 0 where all are in use.
    pub(super) fn hold(&mut self, vip6: Addr) -> u32 {
        if let Some(held) = self.held.get_mut(&vip6) {
            if let Some(since) = held.idle_since.take() {
                self.idle.remove(&(since, vip6));
            }
            return held.index;
        }
        let index = if self.next < self.capacity {
            self.next += 1;
            self.next - 1
        } else if let Some((_, former)) = self.idle.pop_first() {
            self.held.remove(&former).map_or(0, |held| held.index)
        } else {
            return 0;
        };
        let held = CounterAllocation {
            index,
            idle_since: None,
        };
        self.held.insert(vip6, held);
        self.given.push(index);
        index
    }

    /// Handles the removal of a `VIPS` entry. If it was the VIP's own, its element is idle from `now`.
    pub(super) fn rest(&mut self, key: &VipKey, now: Duration) {
        if let Some(held) = self.held.get_mut(&key.addr).filter(|_| is_vip6(key))
            && held.idle_since.is_none()
        {
            held.idle_since = Some(now);
            self.idle.insert((now, key.addr));
        }
    }

    /// The elements allocated since the last call. The caller must zero them.
    pub(super) fn take_given(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.given)
    }
}

/// Whether an entry of `VIPS` is a VIP's own in its IPv6 form, which every VIP has.
fn is_vip6(key: &VipKey) -> bool {
    key.proto == PROTO_ICMP6 && key.port_be == VIP_ITSELF_PORT && key.view == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn vip(number: u128) -> Addr {
        Addr::from_v6((0xfd << 120) | number)
    }

    fn key(number: u128, port_be: u16) -> VipKey {
        VipKey {
            addr: vip(number),
            port_be,
            proto: PROTO_ICMP6,
            view: 0,
        }
    }

    #[test]
    fn an_element_is_given_to_another_only_when_all_are_taken_and_the_oldest_first() {
        let mut counters = Counters::new(4);
        assert_eq!([1, 2, 3].map(|n| counters.hold(vip(n))), [1, 2, 3]);
        assert_eq!(counters.take_given(), [1, 2, 3]);
        assert_eq!(counters.hold(vip(4)), 0, "all are in use");
        let second = Duration::from_secs(1);
        counters.rest(&key(2, 80), second);
        assert_eq!(counters.hold(vip(4)), 0, "only a port went");
        counters.rest(&key(2, VIP_ITSELF_PORT), second);
        counters.rest(&key(3, VIP_ITSELF_PORT), 2 * second);
        assert_eq!(counters.hold(vip(3)), 3, "it is back");
        assert_eq!(counters.take_given(), [0; 0], "and goes on from its count");
        assert_eq!(counters.hold(vip(4)), 2);
        assert_eq!(counters.take_given(), [2]);
        assert_eq!(counters.hold(vip(5)), 0);
    }

    #[test]
    fn a_restarted_daemon_goes_on_with_every_vips_element() {
        let entry = |counter| layout::Vip {
            counter,
            ..layout::Vip::default()
        };
        let vips = BTreeMap::from([
            (key(1, VIP_ITSELF_PORT), entry(7)),
            (key(2, VIP_ITSELF_PORT), entry(0)),
            (key(3, 80), entry(9)),
        ]);
        let mut counters = Counters::adopt(16, &vips);
        assert_eq!(counters.hold(vip(1)), 7);
        assert_eq!(counters.take_given(), [0; 0]);
        assert_eq!([vip(2), vip(3)].map(|vip| counters.hold(vip)), [8, 9]);
    }
}
