//! The ports of backends that run another template than their service's others: their entries in `TARGETS`.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_common::layout::{self, BACKEND_TARGETS, TargetKey};
use netmanager_api::table::{Backend, BackendState, Port, Service};

use super::{Planner, ServiceAllocation};
use crate::{
    plan::{Shortage, desired},
    policy::Candidate,
};

/// A candidate, and whether it has an IPv4 address.
pub(super) type PortCandidate = (Candidate, bool);

/// The declared ports that the same candidates serve.
pub(super) struct PortGroup<'a> {
    pub(super) view: u8,
    /// True if the VIP itself leads to these candidates.
    pub(super) is_whole: bool,
    pub(super) ports: Vec<&'a Port>,
    pub(super) candidates: Vec<PortCandidate>,
}

/// The ports that every candidate serves, and each other port with those that serve it.
pub(super) fn by_candidates(
    service: &Service,
    candidates: Vec<PortCandidate>,
) -> (PortGroup<'_>, Vec<PortGroup<'_>>) {
    let own = |backend: &'_ Backend| Some((backend.addr6.to_bits(), backend.ports.clone()?));
    let own: BTreeMap<u128, Vec<Port>> = service.backends.iter().filter_map(own).collect();
    let serves = |(candidate, _): &PortCandidate, port: &Port| {
        let own = own.get(&candidate.identity);
        own.is_none_or(|own| target(own, port).is_some())
    };
    let (ports, others): (Vec<_>, Vec<_>) = service
        .ports
        .iter()
        .partition(|port| candidates.iter().all(|candidate| serves(candidate, port)));
    let others = others.into_iter().map(|port| {
        let some = candidates
            .iter()
            .filter(|candidate| serves(candidate, port));
        PortGroup {
            view: 0,
            is_whole: false,
            ports: vec![port],
            candidates: some.copied().collect(),
        }
    });
    let others = others.collect();
    let whole = PortGroup {
        view: 0,
        is_whole: true,
        ports,
        candidates,
    };
    (whole, others)
}

/// The port behind a VIP's port, of those that a backend serves.
fn target(own: &[Port], port: &Port) -> Option<u16> {
    let is_same = |own: &&Port| (own.protocol, own.port) == (port.protocol, port.port);
    own.iter().find(is_same).map(|own| own.target_port)
}

impl Planner {
    /// Plans the `TARGETS` entries of backends with different ports and reports a shortage.
    pub(super) fn plan_targets(
        &mut self,
        service: &Service,
        planned: &mut ServiceAllocation,
    ) -> Option<Shortage> {
        let mut shortage = None;
        let mut targets = BTreeSet::new();
        let is_called = |it: &&Backend| it.state == BackendState::Ready || it.unready;
        for backend in service.backends.iter().filter(is_called) {
            let (Some(own), Some(index)) =
                (&backend.ports, self.index_of(desired::addr(backend.addr6)))
            else {
                continue;
            };
            for port in &service.ports {
                let Some(target) = target(own, port).filter(|own| *own != port.target_port) else {
                    continue;
                };
                let key = TargetKey {
                    backend: index,
                    service: service.number,
                    port_be: port.port.to_be(),
                    proto: desired::proto(port),
                    pad: 0,
                };
                let value = u32::from(target.to_be());
                let known = self.want.targets.get(&key);
                if known.is_none()
                    && self.want.targets.len() as u32 + self.unwritten.targets
                        >= self.capacity.targets
                {
                    shortage.get_or_insert_with(|| Shortage::Targets {
                        service: service.name.clone(),
                        capacity: self.capacity.targets,
                    });
                    continue;
                }
                if known != Some(&value) {
                    self.want.targets.insert(key, value);
                    self.touch(|touched| touched.targets.insert(key));
                }
                targets.insert(key);
                if let Some(&known) = self.want.backends.get(&index) {
                    let flags = known.flags | BACKEND_TARGETS;
                    self.put_backend(index, layout::Backend { flags, ..known });
                }
            }
        }
        self.drop_targets(planned.targets.difference(&targets));
        planned.targets = targets;
        shortage
    }

    pub(super) fn drop_targets<'a>(&mut self, keys: impl Iterator<Item = &'a TargetKey>) {
        for key in keys {
            self.unwritten.targets += u32::from(self.want.targets.remove(key).is_some());
            self.touch(|touched| touched.targets.insert(*key));
        }
    }
}
