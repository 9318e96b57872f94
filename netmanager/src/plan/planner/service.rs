//! One service: its backends' indexes, its runs of slots, its entries in `VIPS`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::layout::{
    self, Addr, BACKEND_TARGETS, VIP_CALLERS, VIP_HOLD, VIP_NO_HOSTS, VIP_SPARES_SHIFT, VipKey,
};
use netmanager_api::table::{self, Protocol, Service};

use super::{Planner, ServiceAllocation, targets::PortGroup};
use crate::{
    plan::{
        Inputs, Shortage,
        desired::{self, Run},
    },
    policy::Candidate,
};

/// The longest that new flows wait in a planned gap. Linux repeats a SYN for about two minutes.
const MAX_HOLD: Duration = Duration::from_secs(30);

/// A service's entries in `VIPS` and `SLOTS`.
#[derive(Default)]
struct Entries {
    vips: BTreeSet<VipKey>,
    runs: BTreeSet<u32>,
    gaps: BTreeMap<Addr, Duration>,
    now: Duration,
}

impl Entries {
    /// Notes a planned gap of an address; true while its flows wait.
    fn hold(&mut self, address: Addr, planned: &ServiceAllocation) -> bool {
        let since = planned.gaps.get(&address).copied().unwrap_or(self.now);
        self.gaps.insert(address, since);
        self.now < since + MAX_HOLD
    }
}

/// True for an entry of a published service that is not a published port.
fn is_barred_to_hosts(service: &Service, vip: &table::Vip, key: &VipKey) -> bool {
    let published = service
        .callers
        .as_ref()
        .map_or(&[][..], |it| &it.linked().host_ports);
    let is_it = |it: &table::HostPort| {
        let is_udp = it.protocol == Protocol::Udp;
        let proto = if is_udp {
            layout::PROTO_UDP
        } else {
            layout::PROTO_TCP
        };
        (it.policy, proto, it.port.to_be()) == (vip.policy, key.proto, key.port_be)
    };
    !published.is_empty() && !published.iter().any(is_it)
}

impl Planner {
    /// Replans one service and reports a shortage.
    pub(super) fn plan_service(
        &mut self,
        service: &Service,
        inputs: &Inputs<'_>,
        planned: &mut ServiceAllocation,
        now: Duration,
    ) -> Option<Shortage> {
        let (mut candidates, mut shortage) = self.hold_backends(service, planned, now);
        let advice = inputs.sight.advice.get(&service.number);
        let is_cut = |it: &Candidate| inputs.sight.unreachable.contains(&it.node);
        let has_reachable = candidates.iter().any(|(it, _)| !is_cut(it));
        for (candidate, _) in &mut candidates {
            let advice = advice.and_then(|it| it.get(&candidate.identity));
            candidate.advice = advice.copied().unwrap_or_default();
            if (candidate.advice.is_ejected || has_reachable && is_cut(candidate))
                && let Some(mut backend) = self.want.backends.get(&candidate.index).copied()
            {
                backend.flags |= layout::BACKEND_EJECTED;
                self.put_backend(candidate.index, backend);
            }
            candidate.load = inputs.sight.load.get(&candidate.identity).copied();
            candidate.carbon_g_kwh = self.carbon.get(&candidate.node).copied();
        }
        let short = self.plan_targets(service, planned);
        shortage = shortage.or(short);
        let short = self.plan_callers(service, planned);
        shortage = shortage.or(short);
        let undeclared = planned.views.undeclared(service);
        let with_unready = (!planned.unready.is_empty()).then(|| {
            planned
                .views
                .groups(service, &undeclared, candidates.clone())
        });
        candidates.retain(|(candidate, _)| !planned.unready.contains(&candidate.index));
        let ready = planned.views.groups(service, &undeclared, candidates);
        let mut wanted = Entries {
            now,
            ..Entries::default()
        };
        for vip in &service.vips {
            let groups = vip.instance.and(with_unready.as_ref()).unwrap_or(&ready);
            let (whole, others) = (&groups[0], &groups[1..]);
            let mut chosen = std::mem::take(&mut planned.chosen);
            for choice in desired::families(vip, &whole.candidates, inputs, &mut chosen) {
                let short = self.plan_address((service, vip), whole, choice, planned, &mut wanted);
                shortage = shortage.or(short);
            }
            for some in others {
                // These reuse the others' policy state without changing it.
                let mut chosen = chosen.clone();
                for choice in desired::families(vip, &some.candidates, inputs, &mut chosen) {
                    let short =
                        self.plan_address((service, vip), some, choice, planned, &mut wanted);
                    shortage = shortage.or(short);
                }
            }
            planned.chosen = chosen;
        }
        let views = &planned.views;
        let direct = [0].into_iter().chain(views.numbers()).flat_map(|view| {
            let admits = move |it: &&table::Backend| views.admits(view, it.addr6.to_bits(), None);
            desired::backend_entries(service, service.backends.iter().filter(admits), view)
        });
        for (key, entry) in direct {
            if self.put_vip(key, entry) {
                wanted.vips.insert(key);
            } else {
                shortage.get_or_insert_with(|| Shortage::Vips {
                    service: service.name.clone(),
                    capacity: self.capacity.vips,
                });
            }
        }
        let Entries {
            vips, runs, gaps, ..
        } = wanted;
        planned.is_holding = gaps.values().any(|since| now < *since + MAX_HOLD);
        planned.gaps = gaps;
        if service.any_port {
            self.open_undeclared_ports(service, &vips);
        }
        self.drop_vips(service.number, planned.vips.difference(&vips), now);
        for &base in planned.runs.difference(&runs) {
            self.runs.release(base, now);
        }
        planned.vips = vips;
        planned.runs = runs;
        shortage
    }

    /// Sets `VIP_ANY_PORT` on each address whose declared ports all found room. A missing one would lose its target.
    fn open_undeclared_ports(&mut self, service: &Service, keys: &BTreeSet<VipKey>) {
        for key in keys
            .iter()
            .filter(|it| VipKey { view: 0, ..**it } == desired::itself(it.addr))
        {
            let Some(mut itself) = self.want.vips.get(key).copied() else {
                continue;
            };
            let mut ports = service
                .ports
                .iter()
                .map(|it| desired::declared(key.addr, itself, it).0);
            if ports.all(|it| {
                keys.contains(&VipKey {
                    view: key.view,
                    ..it
                })
            }) {
                itself.flags |= layout::VIP_ANY_PORT;
                self.put_vip(*key, itself);
            }
        }
    }

    /// Plans the ports of one VIP address that the same backends serve, and the address itself.
    fn plan_address(
        &mut self,
        (service, vip): (&Service, &table::Vip),
        served: &PortGroup<'_>,
        (address, Run { slots, spares }): (Addr, Run),
        planned: &ServiceAllocation,
        wanted: &mut Entries,
    ) -> Option<Shortage> {
        let length = slots.len() as u32;
        let slot_count = length - u32::from(spares);
        let Some(slot_base) = self.run(slots, &planned.runs, &wanted.runs) else {
            self.keep(address, planned, wanted);
            return Some(Shortage::Slots {
                service: service.name.clone(),
                length,
                capacity: self.capacity.slots,
            });
        };
        if slot_count > 0 {
            wanted.runs.insert(slot_base);
        }
        let mut flags = spares << VIP_SPARES_SHIFT;
        if service.callers.is_some() {
            flags |= VIP_CALLERS;
        }
        if slot_count == 0 && service.holds && wanted.hold(address, planned) {
            flags |= VIP_HOLD;
        }
        let itself = layout::Vip {
            slot_base,
            slot_count,
            service: service.number,
            target_port_be: 0,
            policy: vip.policy.0.code(),
            flags,
            counter: self.counters.hold(desired::addr(vip.addr6)),
        };
        let own = served.is_whole.then(|| (desired::itself(address), itself));
        let ports = served.ports.iter();
        let declared = ports.map(|port| desired::declared(address, itself, port));
        let mut shortage = None;
        for (mut key, mut entry) in own.into_iter().chain(declared) {
            key.view = served.view;
            if is_barred_to_hosts(service, vip, &key) {
                entry.flags |= VIP_NO_HOSTS;
            }
            if self.put_vip(key, entry) {
                wanted.vips.insert(key);
            } else {
                shortage.get_or_insert_with(|| Shortage::Vips {
                    service: service.name.clone(),
                    capacity: self.capacity.vips,
                });
            }
        }
        shortage
    }

    /// Gives every backend of a service its index; those that new flows may pick are returned, with whether they
    /// have an IPv4 address.
    fn hold_backends(
        &mut self,
        service: &Service,
        planned: &mut ServiceAllocation,
        now: Duration,
    ) -> (Vec<(Candidate, bool)>, Option<Shortage>) {
        let mut held: BTreeMap<u32, layout::Backend> = BTreeMap::new();
        let mut candidates = BTreeMap::new();
        let mut shortage = None;
        planned.unready.clear();
        let takes_unready = service.is_called_by_replicas();
        for backend in &service.backends {
            let Some(mut entry) = desired::backend(backend) else {
                continue;
            };
            let Some((index, is_new)) = self.indexes.take(entry.addr6, now) else {
                shortage.get_or_insert_with(|| Shortage::Backends {
                    service: service.name.clone(),
                    capacity: self.capacity.backends,
                });
                continue;
            };
            if is_new {
                self.given.push(index);
            }
            if !held.contains_key(&index) && !planned.backends.contains_key(&index) {
                self.indexes.hold(index);
            }
            entry.generation = match (held.get(&index), self.want.backends.get(&index)) {
                (Some(same), _) => same.generation,
                (None, Some(old)) if is_new => old.generation.wrapping_add(1).max(1),
                (None, Some(same)) => same.generation,
                (None, None) => 1,
            };
            if takes_unready && backend.unready && !held.contains_key(&index) {
                // The kernel opens flows only to live backends.
                entry.flags = layout::BACKEND_LIVE;
                planned.unready.insert(index);
            }
            if backend.unready {
                entry.flags |= layout::BACKEND_UNREADY;
            }
            let is_ready = entry.flags & layout::BACKEND_LIVE != 0;
            if is_ready || !held.contains_key(&index) {
                held.insert(index, entry);
            }
            if is_ready {
                let candidate = Candidate {
                    index,
                    identity: backend.addr6.to_bits(),
                    instance: backend.instance,
                    epoch: backend.epoch,
                    node: backend.node,
                    ..Candidate::default()
                };
                candidates.insert(candidate.identity, (candidate, backend.addr4.is_some()));
            }
        }
        let before = std::mem::take(&mut planned.backends);
        for (&index, entry) in &held {
            let is_ready = entry.flags & layout::BACKEND_LIVE != 0;
            let was_ready = before.get(&index).is_some_and(|ready| *ready);
            self.indexes.say(index, was_ready, is_ready);
            planned.backends.insert(index, is_ready);
            let mut stated = self.stated(index, *entry);
            stated.flags |= entry.flags & layout::BACKEND_UNREADY;
            self.put_backend(index, stated);
        }
        for (&index, &was_ready) in before.iter().filter(|(index, _)| !held.contains_key(index)) {
            self.release_backend(index, was_ready, now);
        }
        (candidates.into_values().collect(), shortage)
    }

    /// A run that holds `slots`: one that the service has, else a new one; `None` where there is no room. Equal
    /// runs of a service are shared.
    fn run(&mut self, slots: Vec<u32>, old: &BTreeSet<u32>, new: &BTreeSet<u32>) -> Option<u32> {
        if slots.is_empty() {
            return Some(0);
        }
        let is_same = |base: &&u32| self.want.runs.get(base) == Some(&slots);
        if let Some(&base) = new.iter().chain(old).find(is_same) {
            return Some(base);
        }
        let base = self.runs.take(slots.len() as u32)?;
        self.want.runs.insert(base, slots);
        self.touch(|touched| touched.runs.insert(base));
        Some(base)
    }

    /// Leaves the entries of one VIP address as they are.
    fn keep(&self, address: Addr, planned: &ServiceAllocation, wanted: &mut Entries) {
        for key in planned.vips.iter().filter(|key| key.addr == address) {
            wanted.vips.insert(*key);
            if let Some(vip) = self.want.vips.get(key).filter(|vip| vip.slot_count > 0) {
                wanted.runs.insert(vip.slot_base);
            }
        }
    }

    /// False where there is no room.
    fn put_vip(&mut self, key: VipKey, vip: layout::Vip) -> bool {
        let known = self.want.vips.get(&key);
        if known.is_none() && self.want.vips.len() as u32 >= self.capacity.vips {
            return false;
        }
        if known != Some(&vip) {
            self.want.vips.insert(key, vip);
            self.touch(|touched| touched.vips.insert(key));
        }
        true
    }

    /// Removes entries, but for those that another service has taken meanwhile.
    fn drop_vips<'a>(
        &mut self,
        service: u32,
        keys: impl Iterator<Item = &'a VipKey>,
        now: Duration,
    ) {
        for key in keys {
            if self
                .want
                .vips
                .get(key)
                .is_some_and(|vip| vip.service == service)
            {
                self.want.vips.remove(key);
                self.counters.rest(key, now);
                self.touch(|touched| touched.vips.insert(*key));
            }
        }
    }

    pub(super) fn put_backend(&mut self, index: u32, backend: layout::Backend) {
        if self.want.backends.get(&index) != Some(&backend) {
            self.want.backends.insert(index, backend);
            self.touch(|touched| touched.backends.insert(index));
        }
    }

    /// Merges a backend's state across services: one address is one backend, ready if any service says so. The flag for
    /// ports of its own is sticky, because its VIPs may still name other ports.
    fn stated(&self, index: u32, backend: layout::Backend) -> layout::Backend {
        let state = if self.indexes.is_ready(index) {
            layout::BACKEND_LIVE
        } else {
            layout::BACKEND_DRAINING
        };
        let known = self.want.backends.get(&index);
        let known = known.filter(|known| known.generation == backend.generation);
        let flags = state | known.map_or(0, |known| known.flags & BACKEND_TARGETS);
        layout::Backend { flags, ..backend }
    }

    /// Drops a service's reference to a backend that it listed as `was_ready`.
    fn release_backend(&mut self, index: u32, was_ready: bool, now: Duration) {
        self.indexes.say(index, was_ready, false);
        if self.indexes.release(index) {
            self.bury(index, now);
        } else if let Some(&backend) = self.want.backends.get(&index) {
            self.put_backend(index, self.stated(index, backend));
        }
    }

    pub(super) fn bury(&mut self, index: u32, now: Duration) {
        self.indexes.bury(index, now);
        if let Some(&backend) = self.want.backends.get(&index) {
            self.put_backend(
                index,
                layout::Backend {
                    flags: 0,
                    ..backend
                },
            );
        }
    }

    /// Takes a service out of the maps.
    pub(super) fn forget(&mut self, number: u32, planned: &ServiceAllocation, now: Duration) {
        self.drop_vips(number, planned.vips.iter(), now);
        self.drop_callers(number, planned.callers.iter());
        self.drop_targets(planned.targets.iter());
        for &base in &planned.runs {
            self.runs.release(base, now);
        }
        for (&index, &was_ready) in &planned.backends {
            self.release_backend(index, was_ready, now);
        }
    }
}
