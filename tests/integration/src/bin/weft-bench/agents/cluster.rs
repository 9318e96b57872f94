//! The model cluster behind a simulated agent. Instances go to its nodes in turn.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use anyhow::{Context, Result};
use control_api::stream::Assignments;
use control_model::{
    facts::ClusterFacts,
    fake_cluster::{self, Node, Schedule},
    goal::Tier,
    name::InstanceId,
    report::Report,
    usage::{InstanceUsage, Usage},
};
use netmanager_api::{
    conditions::{Conditions, Coordinate, NodeCandidates, NodeCoordinate},
    table::Table,
};

use super::shape::cluster_name;

/// Each node reports round-trip times to this many nodes of its cluster.
const MEASURED: usize = 8;
/// As many as a mesh has anchors.
pub(super) const CLOUDS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Profile {
    /// Equal edge clusters, with round trips only inside each.
    Uniform,
    /// Three tiers with different figures, and a round trip to every peer.
    Varied,
    /// [`CLOUDS`] clouds, then shops. Each has a round trip to every peer, a coordinate, candidates and CPU use.
    Sites,
}

#[derive(Debug)]
pub(super) struct Cluster {
    profile: Profile,
    /// The round trips of a varied cluster, by peer number.
    peer_rtt_us: BTreeMap<u32, u32>,
    model: fake_cluster::Cluster,
    /// Instances started so far.
    pub(super) started: usize,
    pub(super) tables: BTreeMap<String, Table>,
    /// The revision of the newest assignments.
    pub(super) revision: Option<(u64, u64)>,
}

impl Cluster {
    pub(super) fn new(number: usize, nodes: usize, profile: Profile) -> Self {
        let mut node = Node::default();
        node.report.underlay = vec![Ipv4Addr::LOCALHOST.into()];
        if profile != Profile::Uniform {
            env!("CARGO_PKG_VERSION").clone_into(&mut node.report.version);
            node.report.tunnel_mtu = 1_420;
        }
        let names = (0..nodes).map(|node| format!("n{node:03}"));
        Self {
            model: fake_cluster::Cluster::new(&cluster_name(number), names, &node),
            started: 0,
            tables: BTreeMap::new(),
            profile,
            peer_rtt_us: BTreeMap::new(),
            revision: None,
        }
    }

    pub(super) fn facts(number: usize, profile: Profile) -> ClusterFacts {
        let mut facts = ClusterFacts {
            labels: BTreeMap::from([("cluster".to_owned(), cluster_name(number))]),
            cpu_price_ueur_h: 20_000,
            memory_price_ueur_h: 2_000,
            egress_price_ueur_gib: 10_000,
            cpu_power_mw: 5_000,
            carbon_g_kwh: 300,
            ..ClusterFacts::new(Tier::Edge, "de")
        };
        if profile == Profile::Varied {
            facts.tier = [Tier::Cloud, Tier::Fog, Tier::Edge, Tier::Edge, Tier::Edge][number % 5];
            ["de", "fr", "pl", "se"][number % 4].clone_into(&mut facts.region);
            facts.cpu_price_ueur_h += number as u64 * 7_300 % 60_000;
            facts.carbon_g_kwh = 30 + number as u64 * 137 % 700;
        }
        if profile == Profile::Sites {
            match number < CLOUDS {
                true => facts.tier = Tier::Cloud,
                false => _ = facts.labels.insert("kind".to_owned(), "shop".to_owned()),
            }
        }
        facts
    }

    pub(super) fn order(&mut self, orders: &Assignments) {
        if self.revision > Some(orders.revision) {
            return;
        }
        self.revision = Some(orders.revision);
        self.model.follow(&orders.list, |cluster, _, _| {
            let node = cluster.nodes.keys().nth(self.started % cluster.nodes.len());
            self.started += 1;
            node.cloned().map_or(Schedule::Later, Schedule::On)
        });
    }

    pub(super) fn tabled(&mut self, tables: BTreeMap<String, Table>) {
        for (name, table) in tables {
            if let Some(node) = self.model.nodes.get_mut(&name)
                && node.report.applied <= (table.revision.incarnation, table.revision.index)
            {
                node.apply(&table);
                if self.profile != Profile::Uniform {
                    let peers = table.peers.iter().map(|it| it.number);
                    self.peer_rtt_us = peers
                        .map(|it| (it, 2_000 + it.abs_diff(table.node.number) * 300))
                        .collect();
                }
                self.tables.insert(name, table);
            }
        }
    }

    /// Gives an instance another endpoint on its node.
    pub(super) fn attach_anew(&mut self, service: &str, number: u32) -> Result<Ipv6Addr> {
        let mut running = self.model.running.iter();
        let found = running.find(|(id, _)| id.service == service && id.instance == number);
        let (id, (node, _)) = found.with_context(|| format!("{service}#{number} does not run"))?;
        let node = self.model.nodes.get_mut(node).context("its node is gone")?;
        node.attach(id);
        node.address(id).context("the node has no number")
    }

    /// Counts the instances that have an address.
    pub(super) fn attached(&self) -> usize {
        let numbered = self.model.nodes.values().filter(|it| it.number().is_some());
        numbered.map(|node| node.endpoints.len()).sum()
    }

    /// The nodes on which a service has instances.
    pub(super) fn nodes_of(&self, service: &str) -> BTreeSet<String> {
        let running = self.model.running.iter();
        let instances = running.filter(|(id, _)| id.service == service);
        instances.map(|(_, (node, _))| node.clone()).collect()
    }

    /// Empty unless it is a site.
    pub(super) fn conditions(&self) -> Conditions {
        let table = self
            .tables
            .values()
            .find(|_| self.profile == Profile::Sites);
        let Some(node) = table.map(|it| it.node.number) else {
            return Conditions::default();
        };
        let coordinate = Coordinate {
            at_us: [node.cast_signed() * 300, 0, 0],
            height_us: 1_000,
            error_permille: 100,
        };
        Conditions {
            nodes: vec![NodeCoordinate { node, coordinate }],
            candidates: vec![NodeCandidates {
                node,
                public_key: format!("{node:043}="),
                addresses: vec![(Ipv4Addr::LOCALHOST, 27_460).into(); 2],
                silent_peers: Vec::new(),
                suspects: Vec::new(),
            }],
            ..Conditions::default()
        }
    }

    pub(super) fn usage(&self) -> Option<Usage> {
        let idle = |id: &InstanceId| InstanceUsage {
            id: id.clone(),
            cpu_milli: 1,
        };
        (self.profile == Profile::Sites).then(|| Usage {
            instances: self.model.running.keys().map(idle).collect(),
            counts_traffic: true,
            ..Usage::default()
        })
    }

    pub(super) fn report(&self) -> Report {
        let numbers = self.model.nodes.values().filter_map(Node::number);
        let mut report = self.model.report();
        for node in report.nodes.values_mut() {
            node.rtt_us = numbers.clone().take(MEASURED).map(|it| (it, 300)).collect();
            node.rtt_us.extend(&self.peer_rtt_us);
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use control_model::{
        assignment::{Assignment, Want},
        report::Phase,
    };

    use super::*;

    fn id(instance: u32) -> InstanceId {
        InstanceId {
            service: "bench/c000-a0/s1".to_owned(),
            instance,
            epoch: 1,
        }
    }

    #[test]
    fn an_instance_without_an_order_is_gone_and_one_ordered_to_stop_reports_that_it_did() {
        let mut cluster = Cluster::new(0, 2, Profile::Uniform);
        let orders = |index, list: &[u32]| Assignments {
            revision: (0, index),
            list: list
                .iter()
                .map(|instance| Assignment {
                    id: id(*instance),
                    want: Want::Stop,
                    grace_ms: 1,
                    is_live: false,
                    template_hash: None,
                })
                .collect(),
            ..Assignments::default()
        };
        cluster.order(&orders(7, &[0, 1]));
        let phases: Vec<_> = cluster
            .report()
            .instances
            .iter()
            .map(|it| it.phase)
            .collect();
        assert_eq!(phases, [Phase::Stopped; 2]);
        cluster.order(&orders(6, &[]));
        assert_eq!(cluster.report().instances.len(), 2, "older orders");
        cluster.order(&orders(8, &[1]));
        assert_eq!(cluster.report().instances.len(), 1);
        assert_eq!(cluster.attached(), 0);
    }
}
