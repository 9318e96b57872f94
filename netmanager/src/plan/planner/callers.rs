//! The endpoints of this node that may call a service: its entries in `CALLERS`.
//!
//! An endpoint's number is never given again, so that an entry which outlives its endpoint lets nobody in.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{CallerKey, PROTO_TCP, PROTO_UDP},
};
use netmanager_api::table::{
    Callers, Protocol, Service,
    egress::Egress,
    ingress::{self, Labels, instance_labels},
};

use super::{Planner, ServiceAllocation, Views};
use crate::plan::{Permits, PodEndpoint, PortSets, Shortage};

/// This node's endpoints, indexed by the names that links and grants use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CallerIndex {
    services: BTreeMap<String, Vec<u32>>,
    namespaces: BTreeMap<String, Vec<u32>>,
    pods: BTreeMap<u32, PodIdentity>,
    /// `None` if no egress policy limits any of them.
    pub(super) egress: Option<Arc<Egress>>,
}

/// An endpoint as NetworkPolicies see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PodIdentity {
    namespace: String,
    uid: String,
    /// For an instance on a plain host: those that its pod would have.
    labels: Option<Labels>,
}

impl CallerIndex {
    pub(super) fn of(pods: &[PodEndpoint], egress: Option<&Arc<Egress>>) -> Self {
        let limits = |it: &&Arc<Egress>| {
            pods.iter()
                .any(|pod| it.namespaces.contains_key(&pod.namespace))
        };
        let mut residents = Self {
            egress: egress.filter(limits).cloned(),
            ..Self::default()
        };
        for pod in pods {
            let named = pod.service.as_deref().and_then(|service| {
                let (namespace, _) = service.split_once('/')?;
                Some((namespace, service))
            });
            // A pod may claim only a service of its own namespace.
            let instance = named.filter(|(namespace, _)| {
                pod.namespace.is_empty() || pod.namespace.as_str() == *namespace
            });
            if let Some((_, service)) = instance {
                let endpoints = residents.services.entry(service.to_owned()).or_default();
                endpoints.push(pod.number);
            }
            let namespace = instance.map_or(pod.namespace.as_str(), |(namespace, _)| namespace);
            let identity = PodIdentity {
                namespace: namespace.to_owned(),
                uid: pod.uid.clone(),
                labels: instance
                    .filter(|_| pod.uid.is_empty())
                    .map(|(_, it)| instance_labels(it)),
            };
            residents.pods.insert(pod.number, identity);
            if !namespace.is_empty() {
                let endpoints = residents
                    .namespaces
                    .entry(namespace.to_owned())
                    .or_default();
                endpoints.push(pod.number);
            }
        }
        residents
    }

    /// The endpoints that `callers` names.
    fn named(&self, callers: &Callers) -> BTreeSet<u32> {
        let services = callers.services.iter();
        let services = services.filter_map(|service| self.services.get(service));
        let namespaces = callers.namespaces.iter();
        let namespaces = namespaces.filter_map(|namespace| self.namespaces.get(namespace));
        let pods = services.chain(namespaces).flatten().copied();
        pods.chain(callers.hosts.then_some(NODE_ENDPOINT)).collect()
    }

    /// The instances that call a service by a link of its own application. No ingress policy binds them.
    fn own_links(&self, service: &Service, linked: &Callers) -> BTreeSet<u32> {
        let application = service.name.trim_end_matches(|it| it != '/');
        let own = linked
            .services
            .iter()
            .filter(|it| it.starts_with(application));
        own.filter_map(|it| self.services.get(it))
            .flatten()
            .copied()
            .collect()
    }

    /// A service's values in `CALLERS`, by the keys' `endpoint`, and the views that they name.
    fn entries(&self, service: &Service, callers: &Callers) -> (BTreeMap<u32, u32>, Views) {
        let named = self.named(callers.linked()).into_iter();
        let (egress, isolation) = (self.egress.as_deref(), callers.isolation.as_deref());
        if egress.is_none() && isolation.is_none() {
            let open = named.map(|it| (it, CallerKey::ALL_PORTS));
            return (open.collect(), Views::default());
        }
        let (mut views, classes) = Views::of(service, egress);
        let own = self.own_links(service, callers.linked());
        let (mut entries, mut sets) = (BTreeMap::new(), PortSets::default());
        let host = PodIdentity::default();
        for endpoint in named {
            let pod = self.pods.get(&endpoint).unwrap_or(&host);
            let labels = isolation.and_then(|it| it.labels.get(&pod.uid));
            let each = Vec::from_iter(classes.iter().map(|class| {
                let policies = if own.contains(&endpoint) {
                    &[][..]
                } else {
                    &class.policies
                };
                let admitted =
                    ingress::admitted(policies, &pod.namespace, labels.or(pod.labels.as_ref()));
                let caller = (&*pod.namespace, &*pod.uid);
                let allowed = egress.map(|it| it.ports(caller, &service.name, class.member));
                ingress::intersection(allowed.into_iter().chain([&admitted]))
            }));
            let (view, ports) = match views.add(&classes, &each) {
                Some(view) => (view, ingress::union(&each)),
                // Without a view, a call must pass the policies of all backends.
                None => (0, ingress::intersection(&each)),
            };
            if ports.as_ref().is_none_or(|it| !it.is_empty())
                && let Some(ports) = sets.add(&ports, &mut entries)
            {
                entries.insert(endpoint, CallerKey::with_view(ports, view));
            }
        }
        (entries, views)
    }
}

impl Permits for Planner {
    fn may_call(&self, caller: CallerKey, backend: u32, proto: u8, port_be: u16) -> bool {
        let Some(planned) = self
            .services
            .get(&caller.service)
            .filter(|it| it.is_restricted)
        else {
            return true;
        };
        let port = match proto {
            PROTO_TCP => Some((Protocol::Tcp, u16::from_be(port_be))),
            PROTO_UDP => Some((Protocol::Udp, u16::from_be(port_be))),
            _ => None,
        };
        let view = caller.view(proto, port_be, |it| self.want.callers.get(it).copied());
        view.is_some_and(|view| {
            view == 0
                || self
                    .want
                    .backends
                    .get(&backend)
                    .is_none_or(|it| planned.views.admits(view, it.addr6.to_bits(), port))
        })
    }
}

impl Planner {
    /// Plans a service's entries in `CALLERS` and reports a shortage.
    pub(super) fn plan_callers(
        &mut self,
        service: &Service,
        planned: &mut ServiceAllocation,
    ) -> Option<Shortage> {
        let callers = service.callers.as_ref();
        let (wanted, views) = callers
            .map(|it| self.residents.entries(service, it))
            .unwrap_or_default();
        planned.views = views;
        self.drop_callers(
            service.number,
            planned.callers.iter().filter(|it| !wanted.contains_key(it)),
        );
        let mut shortage = None;
        planned.is_restricted = callers.is_some();
        planned.callers = BTreeSet::new();
        for (endpoint, value) in wanted {
            let key = CallerKey {
                endpoint,
                service: service.number,
            };
            let known = self.want.callers.get(&key);
            if known != Some(&value) {
                if known.is_none()
                    && self.want.callers.len() as u32 + self.unwritten.callers
                        >= self.capacity.callers
                {
                    shortage.get_or_insert_with(|| Shortage::Callers {
                        service: service.name.clone(),
                        capacity: self.capacity.callers,
                    });
                    continue;
                }
                self.want.callers.insert(key, value);
                self.touch(|touched| touched.callers.insert(key));
            }
            planned.callers.insert(endpoint);
        }
        shortage
    }

    pub(super) fn drop_callers<'a>(
        &mut self,
        service: u32,
        endpoints: impl Iterator<Item = &'a u32>,
    ) {
        for &endpoint in endpoints {
            let key = CallerKey { endpoint, service };
            self.unwritten.callers += u32::from(self.want.callers.remove(&key).is_some());
            self.touch(|touched| touched.callers.insert(key));
        }
    }
}
