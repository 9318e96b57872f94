//! The endpoints of this node that may call a service: its entries in `CALLERS`.
//!
//! An endpoint's number is never given again, so that an entry which outlives its endpoint lets nobody in.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_common::{addr::NODE_ENDPOINT, layout::CallerKey};
use netmanager_api::table::{Callers, Service};

use super::{Planner, ServiceAllocation};
use crate::{
    janitor::Permits,
    plan::{PodEndpoint, Shortage},
};

/// The value of every entry.
const MAY_CALL: u32 = 1;

/// This node's endpoints, indexed by the names that links and grants use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CallerIndex {
    services: BTreeMap<String, Vec<u32>>,
    namespaces: BTreeMap<String, Vec<u32>>,
}

impl CallerIndex {
    pub(super) fn of(pods: &[PodEndpoint]) -> Self {
        let mut residents = Self::default();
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
}

impl Permits for Planner {
    fn may_call(&self, endpoint: u32, service: u32) -> bool {
        let planned = self.services.get(&service);
        planned.is_none_or(|it| !it.is_restricted || it.callers.contains(&endpoint))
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
        let wanted = callers.map_or_else(BTreeSet::new, |callers| self.residents.named(callers));
        self.drop_callers(service.number, planned.callers.difference(&wanted));
        let mut shortage = None;
        planned.is_restricted = callers.is_some();
        planned.callers = BTreeSet::new();
        for endpoint in wanted {
            let key = CallerKey {
                endpoint,
                service: service.number,
            };
            if !self.want.callers.contains_key(&key) {
                if self.want.callers.len() as u32 + self.unwritten.callers >= self.capacity.callers
                {
                    shortage.get_or_insert_with(|| Shortage::Callers {
                        service: service.name.clone(),
                        capacity: self.capacity.callers,
                    });
                    continue;
                }
                self.want.callers.insert(key, MAY_CALL);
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
