//! The cluster's short-lived figures: conditions from and for the leads, and usage.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use control_model::{assignment::Want, name::InstanceId, usage::Usage};
use netmanager_api::conditions::{BackendLoad, Conditions, NodeCandidates, NodeCoordinate, STALE};
use weft_agent_driver::Driver;

use super::{Cluster, load::CpuSample, usage::usage};
use crate::nodes::{Node, NodeAvailability, instance_id};

impl Cluster {
    /// Stores the mesh-wide conditions from a lead; returns `true` if they have other candidates than the last.
    pub fn heard(&mut self, mut conditions: Conditions, now: Instant) -> bool {
        self.relays.heard(conditions.relays.take());
        let before = self.fresh_conditions(now).map(|it| &it.candidates[..]);
        let is_new = before.unwrap_or_default() != conditions.candidates;
        self.heard = Some((conditions, now));
        is_new
    }

    fn fresh_conditions(&self, now: Instant) -> Option<&Conditions> {
        let (conditions, at) = self.heard.as_ref()?;
        (now.saturating_duration_since(*at) < STALE).then_some(conditions)
    }

    /// The candidates of the nodes that the leads have numbered.
    #[must_use]
    pub fn own_candidates(&self, now: Instant) -> Vec<NodeCandidates> {
        let of = |(name, node): (&String, &Node)| {
            let external = self.external_ips.get(name).map_or(&[][..], Vec::as_slice);
            let table = self.tables.get(name)?;
            Some(NodeCandidates {
                suspects: node.suspects(table, now),
                ..node.candidates(table.node.number, external)?
            })
        };
        self.nodes.iter().filter_map(of).collect()
    }

    /// The cluster's instances that one of its `own` nodes or another cluster's suspects, each with its node.
    #[must_use]
    pub fn suspects(&self, own: &[NodeCandidates], now: Instant) -> BTreeMap<InstanceId, String> {
        let others = self
            .fresh_conditions(now)
            .into_iter()
            .flat_map(|it| &it.candidates);
        let addresses: BTreeSet<_> = others.chain(own).flat_map(|it| &it.suspects).collect();
        let mut suspects = BTreeMap::new();
        for (name, node) in self.nodes.iter().filter(|_| !addresses.is_empty()) {
            let endpoints = node.known.endpoints.iter();
            let named = endpoints.filter(|it| addresses.contains(&it.addr6));
            let instances = named.filter_map(|it| it.instance.as_ref());
            suspects.extend(instances.map(|it| (instance_id(it), name.clone())));
        }
        suspects
    }

    /// Samples the instances' CPU time.
    pub fn measure(&mut self, driver: &dyn Driver, now: Instant) {
        let orders = self.orders.as_ref();
        let asked = |id: &InstanceId| match &orders?.get(id)?.want {
            Want::Run(run) => Some(run.requests.cpu.as_milli()),
            Want::Stop => None,
        };
        let mut times = driver.used();
        times.extend(self.workers.used(now));
        times.retain(|id, _| asked(id).is_some());
        self.cpu.record(&times, now);
        let used: BTreeMap<InstanceId, CpuSample> = times
            .into_iter()
            .filter_map(|(id, time)| {
                let cpu_milli = asked(&id)?;
                Some((id, CpuSample { time, cpu_milli }))
            })
            .collect();
        self.loads.measure(&used, now);
    }

    /// The traffic of the cluster's callers, and the resource use and restarts of its instances.
    #[must_use]
    pub fn usage(&self, driver: &dyn Driver, now: Instant) -> Usage {
        let nodes = self.nodes.iter();
        let nodes = nodes.map(|(name, node)| (node, self.tables.get(name).map(|it| &**it)));
        let mut stats = driver.stats();
        stats.0.extend(self.workers.stats().cloned());
        Usage {
            stats: stats.bounded(),
            ..usage(nodes, &self.cpu, now)
        }
    }

    /// The coordinates and candidates of this cluster's nodes, and the load of its instances.
    #[must_use]
    pub fn own_conditions(&self, now: Instant) -> Conditions {
        let ready = self
            .nodes
            .iter()
            .filter(|(_, node)| node.standing(now) == NodeAvailability::Ready);
        let nodes = ready
            .filter_map(|(name, node)| {
                Some(NodeCoordinate {
                    node: self.tables.get(name)?.node.number,
                    coordinate: node.measured.coordinate?,
                })
            })
            .collect();
        let loads = self
            .loads
            .reported()
            .filter_map(|(id, percent)| {
                let endpoint = self.nodes.values().find_map(|node| node.endpoint(id))?;
                let addr6 = endpoint.addr6;
                Some(BackendLoad { addr6, percent })
            })
            .collect();
        Conditions {
            lead_connections: 0,
            nodes,
            loads,
            candidates: self.own_candidates(now),
            relays: None,
        }
    }

    /// The conditions to send to `node`: `own` for this cluster, a lead's for other clusters unless they are stale,
    /// and the relays.
    #[must_use]
    pub fn conditions(&self, node: &str, own: &Conditions, now: Instant) -> Conditions {
        let concerning = self.tables.filter(node).map(|concern| {
            let others = self.fresh_conditions(now).map(|it| it.clone().of(concern));
            others.unwrap_or_default().joined(own.clone().of(concern))
        });
        Conditions {
            relays: self.relays.list(),
            lead_connections: self.lead_connections,
            ..concerning.unwrap_or_default()
        }
    }
}
