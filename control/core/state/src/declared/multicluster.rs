//! The Multi-Cluster Services API (KEP-1645): the ServiceExports of all clusters resolve to one import.
//!
//! ```text
//!  ServiceExport in berlin --.                ClusterSetIP: the VIP of one policy
//!                            +--> Import -->
//!  ServiceExport in paris  --'                Headless: an `instance` VIP for each pod
//! ```
//!
//! Ports are united; in all else the oldest export wins. Pods never call each other's own addresses, so a pod of a
//! headless service gets a VIP, which admits the same callers and ports as the service's others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    declared::{MAX_NAMED_PODS, ServiceExport, ServicePort},
    goal::PolicyName,
    name::{Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::{Declarations, Declared, release_instance4, take_instance4};
use crate::{meta::Meta, numbers::Numbers};

/// Marks the instance numbers of named pods. Other pods go by their endpoints' numbers, which count up from the bottom.
const NAMED: u32 = 0xe000_0000;

/// The numbers behind the VIP of one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNumbers {
    pub instance: u32,
    /// From the pool of IPv4 instance numbers; `None` if it had none.
    pub number4: Option<u32>,
}

/// Merges exports, which are sorted oldest first; returns the result and the reasons of its conflicts.
pub fn resolve(exports: &[&ServiceExport]) -> Option<(ServiceExport, Vec<String>)> {
    let (oldest, others) = exports.split_first()?;
    let mut merged = (*oldest).clone();
    for export in others {
        merged.has_ipv6 &= export.has_ipv6;
        for port in &export.ports {
            let clashes = |it: &ServicePort| it.name == port.name || it.has_number_of(port);
            if !merged.ports.iter().any(clashes) {
                merged.ports.push(port.clone());
            }
        }
    }
    let ports = |it: &ServiceExport| it.ports.iter().cloned().collect::<BTreeSet<_>>();
    let mut conflicts = BTreeSet::new();
    for it in others {
        let differences = [
            ("Port", ports(it) != ports(oldest)),
            ("Type", it.is_headless != oldest.is_headless),
            ("IPFamily", it.has_ipv6 != oldest.has_ipv6),
            ("SessionAffinity", it.has_affinity != oldest.has_affinity),
            (
                "SessionAffinityConfig",
                it.affinity_timeout_s != oldest.affinity_timeout_s,
            ),
            (
                "InternalTrafficPolicy",
                it.internal_traffic_policy != oldest.internal_traffic_policy,
            ),
            (
                "TrafficDistribution",
                it.traffic_distribution != oldest.traffic_distribution,
            ),
            ("Labels", it.labels != oldest.labels),
            ("Annotations", it.annotations != oldest.annotations),
        ];
        let found = differences.into_iter().filter(|(_, differs)| *differs);
        conflicts.extend(found.map(|(field, _)| format!("{field}Conflict")));
    }
    Some((merged, conflicts.into_iter().collect()))
}

impl Declared {
    /// The ServiceExports of a service with their clusters, oldest first; a tie goes to the smaller name.
    pub(crate) fn service_exports(&self, service: &ServiceName) -> Vec<(&Name, &ServiceExport)> {
        let parts = self.exports.get(service).into_iter().flatten();
        let parts = parts.filter_map(|(cluster, it)| Some((cluster, it.multicluster.as_deref()?)));
        let mut parts: Vec<_> = parts.collect();
        parts.sort_by_key(|(_, it)| it.created_s);
        parts
    }

    /// The policy of the address of a service's import, if it has one.
    pub(super) fn import_policy(&self, service: &ServiceName) -> Option<PolicyName> {
        Some(self.service_exports(service).first()?.1.policy())
    }

    /// Sets the policies that a service's import has had. They end with the import.
    pub(crate) fn keep_addresses(
        &mut self,
        service: &ServiceName,
        policies: impl Iterator<Item = PolicyName>,
    ) {
        let present = self.import_policy(service);
        let earlier: BTreeSet<_> = policies
            .filter(|it| present.is_some_and(|own| own != *it))
            .collect();
        match earlier.is_empty() {
            true => self.earlier_policies.remove(service),
            false => self.earlier_policies.insert(service.clone(), earlier),
        };
    }

    /// True if all of a service's exports ask for it. One cluster must not open the ports of another's pods.
    pub(crate) fn has_any_port(&self, service: &ServiceName) -> bool {
        let parts = self.exports.get(service);
        parts.is_some_and(|it| it.values().all(|it| it.any_port))
    }

    pub(crate) fn numbers_of(
        &self,
        service: &ServiceName,
        cluster: &Name,
        hostname: &Name,
    ) -> Option<PodNumbers> {
        let numbers = self.pod_numbers.get(service)?.get(cluster)?;
        numbers.get(hostname).copied()
    }

    pub(crate) fn clear_multicluster(&mut self) {
        self.pod_numbers.clear();
        self.named_pods = 0;
        for export in self.exports.values_mut().flat_map(BTreeMap::values_mut) {
            Arc::make_mut(export).clear_multicluster();
        }
    }
}

impl Declarations {
    /// Gives each named pod of a headless service its numbers, and releases those of all others.
    pub(crate) fn number_pods(
        &mut self,
        meta: &Meta,
        allocator: &mut Numbers,
        service: &ServiceName,
    ) {
        let mut before = self
            .declared
            .pod_numbers
            .remove(service)
            .unwrap_or_default();
        let exports = self.declared.service_exports(service);
        let is_headless = exports.first().is_some_and(|(_, it)| it.is_headless);
        let pods = self.declared.pods(service).filter(|_| is_headless);
        let named =
            pods.filter_map(|(cluster, pod)| Some((cluster.clone(), pod.hostname.clone()?)));
        let named: BTreeSet<(Name, Name)> = named.collect();
        let mut after: BTreeMap<Name, BTreeMap<Name, PodNumbers>> = BTreeMap::new();
        for (cluster, hostname) in named {
            let known = before.get_mut(&cluster).and_then(|it| it.remove(&hostname));
            let of_cluster = after.entry(cluster).or_default();
            if known.is_none() && of_cluster.len() >= MAX_NAMED_PODS {
                continue;
            }
            let mut numbers = known.unwrap_or_else(|| {
                self.declared.named_pods = self.declared.named_pods.wrapping_add(1);
                PodNumbers {
                    instance: NAMED | self.declared.named_pods,
                    number4: None,
                }
            });
            numbers.number4 = numbers.number4.or_else(|| take_instance4(meta, allocator));
            of_cluster.insert(hostname, numbers);
        }
        let gone = before.values().flat_map(BTreeMap::values);
        for number in gone.filter_map(|it| it.number4) {
            release_instance4(meta, allocator, service, number);
        }
        if !after.is_empty() {
            self.declared.pod_numbers.insert(service.clone(), after);
        }
        self.marks.touch_export(service);
    }
}
