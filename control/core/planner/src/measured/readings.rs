//! The clusters' latest reports, validated and added up.
//!
//! A cluster speaks only of its own instances, and of calls that a link, a grant or a published port allows there.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::{Loss, PolicyName},
    name::{Name, ServiceName},
    paths::ClusterPairs,
    usage::{InstanceStats, Rate, TunnelUsage, Usage},
};
use serde::{Deserialize, Serialize};

use super::{calls::Calls, inventory::Inventory, network::callable_from};

#[derive(Debug, Default)]
pub struct Readings {
    /// Every declared link that may carry calls, by caller and callee.
    pub(super) links: BTreeMap<ServiceName, BTreeMap<ServiceName, LinkReading>>,
    /// By service and cluster; an entrance without traffic has a rate of zero.
    pub(super) entering: BTreeMap<ServiceName, BTreeMap<Name, Rate>>,
    /// The use of instances by epoch, which is unique in the mesh.
    pub(super) cpu_milli: BTreeMap<u64, u64>,
    /// The clusters whose report holds all of their traffic.
    counting: BTreeSet<Name>,
    /// By reporter and peer.
    pub(super) tunnels: BTreeMap<Name, BTreeMap<Name, TunnelUsage>>,
    /// The pairs of clusters that calls cross, each with the higher loss that its ends report.
    pub(super) loss: ClusterPairs<Loss>,
    /// Bytes per second to each service and back.
    pub(super) directions: BTreeMap<ServiceName, [u64; 2]>,
    pub calls: Calls,
    pub instances: InstanceReadings,
}

pub type InstanceReadings = BTreeMap<ServiceName, Vec<InstanceReading>>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceReading {
    pub number: u32,
    pub cpu_milli: Option<u64>,
    pub stats: Option<InstanceStats>,
    pub epoch: u64,
}

#[derive(Debug, Default)]
pub(super) struct LinkReading {
    pub(super) by_policy: BTreeMap<PolicyName, Rate>,
    /// The clusters with an instance of the caller.
    pub(super) clusters: BTreeSet<Name>,
    /// True if any of the traffic went to the callee's own VIPs, and not to those of a group.
    pub(super) is_called: bool,
}

impl LinkReading {
    pub(super) fn total(&self) -> Rate {
        let mut total = Rate::default();
        for rate in self.by_policy.values() {
            total += *rate;
        }
        total
    }
}

impl Readings {
    /// Adds up the current report of each cluster that has one. The reports must be [bounded](Usage::bounded).
    #[must_use]
    pub fn of<'a>(
        inventory: &Inventory,
        reports: impl IntoIterator<Item = (&'a Name, &'a Usage)>,
    ) -> Self {
        let mut readings = Self::default();
        for (from, link) in inventory.links() {
            let (to, namespace) = (&link.to, &from.namespace);
            if to.namespace == *namespace || inventory.is_granted(to, namespace) {
                let reading = LinkReading {
                    by_policy: BTreeMap::new(),
                    is_called: false,
                    clusters: inventory.clusters_of(&from).cloned().collect(),
                };
                let links = readings.links.entry(from).or_default();
                links.insert(to.clone(), reading);
            }
        }
        let mut places = BTreeMap::new();
        for (service, _) in inventory.services() {
            let instances = inventory.instances(&service).iter();
            places.extend(instances.map(|it| (it.epoch, &it.cluster)));
            let entrances = inventory.entrances(&service);
            if !entrances.is_empty() {
                for reached in inventory.members(&service).chain([service.clone()]) {
                    let idle = entrances.iter().map(|it| (it.clone(), Rate::default()));
                    readings.entering.entry(reached).or_default().extend(idle);
                }
            }
        }
        let reports = reports.into_iter();
        let reports = Vec::from_iter(reports.filter(|it| inventory.reachable.contains(it.0)));
        let counted = super::caps::capped(inventory, &reports);
        let reports = Vec::from_iter(
            reports
                .iter()
                .zip(&counted)
                .map(|(it, usage)| (it.0, &**usage)),
        );
        let mut stats = BTreeMap::new();
        for &(cluster, usage) in &reports {
            let own = usage
                .stats
                .0
                .iter()
                .filter(|it| places.get(&it.epoch) == Some(&cluster));
            stats.extend(own.map(|it| (it.epoch, it)));
            readings.add_traffic(inventory, cluster, usage);
            let instances = usage.instances.iter();
            let own = instances.filter(|it| places.get(&it.id.epoch) == Some(&cluster));
            let own = own.map(|it| (it.id.epoch, it.cpu_milli));
            readings.cpu_milli.extend(own);
        }
        for (service, _) in inventory.services() {
            for instance in inventory.instances(&service) {
                let reading = InstanceReading {
                    number: instance.number,
                    epoch: instance.epoch,
                    cpu_milli: readings.cpu_milli.get(&instance.epoch).copied(),
                    stats: stats.remove(&instance.epoch).cloned(),
                };
                if reading.cpu_milli.is_some() || reading.stats.is_some() {
                    readings
                        .instances
                        .entry(service.clone())
                        .or_default()
                        .push(reading);
                }
            }
        }
        readings.calls = Calls::of(inventory, &readings, &reports);
        if !inventory.uplinks.is_empty() {
            readings.directions = readings.directions_of(inventory, &reports);
            for (cluster, usage) in reports {
                readings.add_paths(inventory, cluster, usage);
            }
        }
        readings
    }

    fn directions_of(
        &self,
        inventory: &Inventory,
        reports: &[(&Name, &Usage)],
    ) -> BTreeMap<ServiceName, [u64; 2]> {
        let (callable, mut sums) = (callable_from(self), BTreeMap::<_, [u64; 2]>::new());
        for &(cluster, usage) in reports {
            for row in usage
                .directions
                .iter()
                .filter(|it| callable.contains(&(&it.service, cluster)))
            {
                for service in inventory.members(&row.service).chain([row.service.clone()]) {
                    let sum = sums.entry(service).or_default();
                    *sum = [0, 1].map(|it| sum[it].saturating_add(row.bytes_s[it]));
                }
            }
        }
        sums
    }

    fn add_paths(&mut self, inventory: &Inventory, cluster: &Name, usage: &Usage) {
        let is_peer = |it: &Name| it != cluster && inventory.uplinks.contains_key(it);
        for row in usage.tunnels.iter().filter(|it| is_peer(&it.cluster)) {
            let rows = self.tunnels.entry(cluster.clone()).or_default();
            rows.insert(row.cluster.clone(), row.clone());
        }
        for row in usage.peers.iter().filter(|it| is_peer(&it.cluster)) {
            let other = self.loss.get(cluster, &row.cluster).copied();
            self.loss.set(cluster, &row.cluster, row.loss.max(other));
        }
    }

    fn add_traffic(&mut self, inventory: &Inventory, cluster: &Name, usage: &Usage) {
        if usage.counts_traffic {
            self.counting.insert(cluster.clone());
        }
        for row in &usage.links {
            let links = self.links.get_mut(&row.from);
            match links.and_then(|links| links.get_mut(&row.to)) {
                Some(link) if link.clusters.contains(cluster) => {
                    *link.by_policy.entry(row.policy).or_default() += row.rate;
                    link.is_called = true;
                    for (member, rate) in inventory.shares(&row.to, row.rate) {
                        let links = self.links.get_mut(&row.from);
                        if let Some(link) = links.and_then(|it| it.get_mut(&member)) {
                            *link.by_policy.entry(row.policy).or_default() += rate;
                        }
                    }
                }
                // An instance of a granted namespace needs no link.
                None if inventory.is_granted(&row.to, &row.from.namespace) => {
                    self.enter(inventory, &row.to, cluster, row.rate);
                }
                _ => {}
            }
        }
        for row in &usage.entering {
            self.enter(inventory, &row.service, cluster, row.rate);
        }
    }

    fn enter(&mut self, inventory: &Inventory, service: &ServiceName, cluster: &Name, rate: Rate) {
        let entrances = self.entering.get_mut(service);
        if let Some(total) = entrances.and_then(|it| it.get_mut(cluster)) {
            *total += rate;
            for (member, rate) in inventory.shares(service, rate) {
                let entrances = self.entering.entry(member).or_default();
                *entrances.entry(cluster.clone()).or_default() += rate;
            }
        }
    }

    pub(super) fn counts(&self, cluster: &Name) -> bool {
        self.counting.contains(cluster)
    }

    /// A link's reading, if its caller has instances and all of their clusters count.
    pub(super) fn complete_link(
        &self,
        from: &ServiceName,
        to: &ServiceName,
    ) -> Option<&LinkReading> {
        let link = self.links.get(from)?.get(to)?;
        let is_counted = link.clusters.iter().all(|cluster| self.counts(cluster));
        (is_counted && !link.clusters.is_empty()).then_some(link)
    }
}
