//! Views: the backends that admit a caller, where NetworkPolicies select only some of a service's pods.
//!
//! Backends with the same policies form a class. A view holds the ports that each class admits, and all callers with
//! the same ports share it. View 0 is that of the callers whom all backends treat alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::Ipv6Addr,
};

use netmanager_api::table::{
    Port, Protocol, Service,
    ingress::{IngressPolicy, Ports},
};

use super::targets::{self, PortCandidate, PortGroup};

/// The views of one service.
#[derive(Clone, Debug, Default)]
pub(super) struct Views {
    /// By the backend's IPv6 address.
    classes: BTreeMap<u128, usize>,
    ports: BTreeMap<u8, Vec<Ports>>,
}

impl Views {
    /// No views yet, and the policies of each class.
    pub(super) fn of(service: &Service) -> (Self, Vec<Vec<&IngressPolicy>>) {
        let Some(isolation) = service.isolation() else {
            return Default::default();
        };
        let mut members: BTreeMap<_, Vec<Ipv6Addr>> = BTreeMap::new();
        for backend in &service.backends {
            let policies = isolation.ingress.policies_of(backend.addr6);
            members.entry(policies).or_default().push(backend.addr6);
        }
        let mut views = Self::default();
        for (class, addresses) in members.values().enumerate() {
            views
                .classes
                .extend(addresses.iter().map(|it| (it.to_bits(), class)));
        }
        (views, members.into_keys().collect())
    }

    /// The number of the view with these ports for each class; `None` if all numbers are taken.
    pub(super) fn add(&mut self, classes: &[Vec<&IngressPolicy>], ports: &[Ports]) -> Option<u8> {
        if ports.iter().all(|it| *it == ports[0]) {
            return Some(0);
        }
        // By its hash, a view keeps its number while others come and go.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((classes, ports)) as u8;
        let mut numbers = (0..=u8::MAX).map(|it| hash.wrapping_add(it));
        numbers
            .find(|it| *it != 0 && self.ports.entry(*it).or_insert_with(|| ports.to_vec()) == ports)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u8> {
        self.ports.keys().copied()
    }

    /// True if a backend admits the callers of a view to a port, or with `None` to all.
    pub(super) fn admits(&self, view: u8, backend: u128, port: Option<(Protocol, u16)>) -> bool {
        let known = self.ports.get(&view).zip(self.classes.get(&backend));
        let ports = known.and_then(|(ports, class)| ports[*class].as_ref());
        ports.is_none_or(|ports| port.is_some_and(|it| ports.contains(&it)))
    }

    /// The undeclared ports that policies name. Within views they need entries of their own.
    pub(super) fn undeclared(&self, service: &Service) -> Vec<Port> {
        let named = self.ports.values().flatten().flatten().flatten();
        let mut named: BTreeSet<_> = named.copied().filter(|_| service.any_port).collect();
        for port in &service.ports {
            named.remove(&(port.protocol, port.port));
        }
        let same = |(protocol, port)| Port {
            protocol,
            port,
            target_port: port,
            follow: false,
        };
        named.into_iter().map(same).collect()
    }

    /// The candidates of every port in every view. The first group has all of them.
    pub(super) fn groups<'a>(
        &self,
        service: &'a Service,
        undeclared: &'a [Port],
        candidates: Vec<PortCandidate>,
    ) -> Vec<PortGroup<'a>> {
        let (whole, others) = targets::by_candidates(service, candidates);
        let mut narrowed = Vec::new();
        for view in self.numbers() {
            let declared = others.iter().chain([&whole]);
            let declared =
                declared.flat_map(|group| group.ports.iter().map(move |it| (Some(*it), group)));
            let rest = undeclared.iter().map(Some).chain([None]);
            for (port, group) in declared.chain(rest.map(|it| (it, &whole))) {
                let mut candidates = group.candidates.clone();
                candidates.retain(|(it, _)| {
                    self.admits(view, it.identity, port.map(|it| (it.protocol, it.port)))
                });
                narrowed.push(PortGroup {
                    view,
                    is_whole: port.is_none(),
                    ports: Vec::from_iter(port),
                    candidates,
                });
            }
        }
        [whole].into_iter().chain(others).chain(narrowed).collect()
    }
}
