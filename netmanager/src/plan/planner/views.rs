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
    egress::Egress,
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

/// Backends that treat every caller alike.
pub(super) struct Class<'a> {
    pub(super) policies: Vec<&'a IngressPolicy>,
    /// One of them. A service without backends has one class, with the unspecified address.
    pub(super) member: Ipv6Addr,
}

impl Views {
    /// No views yet, and the classes.
    pub(super) fn of<'a>(service: &'a Service, egress: Option<&Egress>) -> (Self, Vec<Class<'a>>) {
        let mut members: BTreeMap<_, Vec<Ipv6Addr>> = BTreeMap::new();
        let none = service.backends.is_empty().then_some(Ipv6Addr::UNSPECIFIED);
        for address in service.backends.iter().map(|it| it.addr6).chain(none) {
            let policies = service
                .isolation()
                .map(|it| it.ingress.policies_of(address));
            let verdicts = egress.into_iter().flat_map(|egress| {
                (0..egress.classes.len())
                    .map(move |it| egress.class_ports(it, &service.name, address))
            });
            let key = (policies.unwrap_or_default(), Vec::from_iter(verdicts));
            members.entry(key).or_default().push(address);
        }
        let mut views = Self::default();
        for (class, addresses) in members.values().enumerate() {
            views
                .classes
                .extend(addresses.iter().map(|it| (it.to_bits(), class)));
        }
        let classes = members.into_iter().map(|((policies, _), members)| Class {
            policies,
            member: members[0],
        });
        (views, classes.collect())
    }

    /// The number of the view with these ports for each class; `None` if all numbers are taken.
    pub(super) fn add(&mut self, classes: &[Class<'_>], ports: &[Ports]) -> Option<u8> {
        if ports.iter().all(|it| *it == ports[0]) {
            return Some(0);
        }
        // By its hash, a view keeps its number while others come and go.
        let policies = Vec::from_iter(classes.iter().map(|it| &it.policies));
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((policies, ports)) as u8;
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
