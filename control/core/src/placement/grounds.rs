//! The grounds of a decision: all placement inputs other than goals and bindings.
//!
//! ```text
//!  clusters, reports --Grounds::of--> Grounds --View--> place() --> Decision, which names them by their hash
//!                                        '-- kept beside the log: View::by, and the same decision again
//! ```
//!
//! Placement sees clusters only through the grounds, so they hold exactly its quantised inputs. They contain no
//! timestamps, and equal clusters give equal grounds on any lead.
//!
//! The round trips of a large mesh are too many to keep, so its grounds hold only the [`Scope`]s that were searched.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    STALE_MS,
    hosts::{self, GroupRoom, HostGroup},
    uplinks,
};
use crate::{
    base::{Cluster, ClusterState, KnowledgeBase},
    command::Reason,
    feature::Feature,
    goal::Requests,
    measured::AppMeasurements,
    migration::State,
    name::{AppName, Name, Slot},
    paths::ClusterPaths,
    report::Tier,
};

/// Up to this many clusters are searched as a whole.
pub const SMALL_MESH: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grounds {
    pub clusters: BTreeMap<Name, Site>,
    /// The figures of the applications that were placed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub measured: BTreeMap<AppName, Arc<AppMeasurements>>,
    /// The applications that were placed among only some of the clusters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partitions: BTreeMap<AppName, Scope>,
    #[serde(default, skip_serializing_if = "ClusterPaths::is_empty")]
    pub paths: Arc<ClusterPaths>,
    /// The smallest measured round-trip time between the nodes of two clusters, microseconds; under the smaller name.
    pub rtt_us: BTreeMap<Name, BTreeMap<Name, u32>>,
}

/// The clusters that one search knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub clusters: BTreeSet<Name>,
    /// Those among them that a named partition excludes. They count for distances, and slots leave them if they can.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outside: BTreeSet<Name>,
}

/// A cluster as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// Reserved capacity, except on drained nodes.
    pub booked: Load,
    /// The declared bandwidth of the links that cross its uplink, bits per second; 0 without an uplink.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub booked_bps: u64,
    /// The total of its ready nodes that are not drained.
    pub capacity: Load,
    /// Carbon intensity of its power, grams of CO2 equivalent per kWh.
    pub carbon_g_kwh: u64,
    /// Marginal power of one busy vCPU, milliwatt.
    pub cpu_power_mw: u64,
    /// Price of one vCPU for an hour, micro-EUR.
    pub cpu_price_ueur_h: u64,
    /// The share of the recent past for which it was lost, millionths.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub downtime_ppm: u32,
    /// Price of one GiB that leaves it, micro-EUR.
    pub egress_price_ueur_gib: u64,
    /// The most that one node has free, in each dimension.
    pub freest: Load,
    /// Those nodes by their kinds; empty if nothing is known of any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostGroup>,
    pub is_drained: bool,
    pub is_lost: bool,
    pub labels: BTreeMap<String, String>,
    /// Price of one GiB of memory for an hour, micro-EUR.
    pub memory_price_ueur_h: u64,
    /// Absent before [`Feature::Spread`], because older leads would hash the grounds without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<NodeCount>,
    pub region: String,
    pub report: ReportAge,
    pub tier: Tier,
    /// The bandwidth to and from other clusters, bits per second; `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bps: Option<u64>,
}

/// The size of a cluster in nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCount {
    pub all: usize,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub drained: usize,
    /// Without the drained ones.
    pub ready: usize,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// The age of a cluster's last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportAge {
    /// Fresh; the exact age is irrelevant.
    Lately,
    /// There is none in this session.
    Never,
    /// Older than [`STALE_MS`]: so many seconds.
    Before(u64),
}

/// An amount of resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Thousandths of a vCPU.
    pub cpu_milli: u64,
    pub gpus: u64,
    /// Memory, bytes.
    #[serde(rename = "memory_bytes")]
    pub memory: u64,
}

impl Load {
    pub(crate) fn of(requests: &Requests) -> Self {
        Self {
            cpu_milli: requests.cpu.as_milli(),
            memory: requests.memory.get(),
            gpus: u64::from(requests.gpus),
        }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory: self.memory.saturating_add(other.memory),
            gpus: self.gpus.saturating_add(other.gpus),
        }
    }

    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory: self.memory.saturating_sub(other.memory),
            gpus: self.gpus.saturating_sub(other.gpus),
        }
    }

    pub(crate) fn covers(self, needs: Self) -> bool {
        needs.cpu_milli <= self.cpu_milli && needs.memory <= self.memory && needs.gpus <= self.gpus
    }

    /// The larger of both in each dimension.
    pub(super) fn or_more(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.max(other.cpu_milli),
            memory: self.memory.max(other.memory),
            gpus: self.gpus.max(other.gpus),
        }
    }
}

impl Site {
    /// A cluster at `now_ms`, including reservations on its nodes and for planned moves.
    fn of<'a>(
        kb: &KnowledgeBase,
        cluster: &Cluster,
        (promised, planned): (impl Iterator<Item = (&'a str, Load)>, Load),
        selected: &BTreeSet<&str>,
        now_ms: u64,
    ) -> Self {
        let is_drained = |node: &str| cluster.drained_nodes.contains_key(node);
        let promised: BTreeMap<&str, Load> =
            promised.filter(|(node, _)| !is_drained(node)).collect();
        let booked = promised.values().copied().fold(planned, Load::plus);
        let facts = &cluster.facts;
        let usable = cluster
            .nodes
            .iter()
            .filter(|(name, node)| node.report.ready && !is_drained(name));
        let usable = usable.map(|(name, node)| {
            let has = Load {
                cpu_milli: node.report.cpu_milli,
                memory: node.report.memory_bytes,
                gpus: u64::from(node.report.gpus),
            };
            // The empty name holds bindings that have no node yet.
            let taken = promised.get(name.as_str()).filter(|_| !name.is_empty());
            (
                &node.report.host,
                GroupRoom::of_node(has, taken.copied().unwrap_or_default()),
            )
        });
        let usable: Vec<_> = usable.collect();
        let rooms = usable.iter().map(|(_, room)| *room);
        let GroupRoom {
            capacity, freest, ..
        } = rooms.fold(GroupRoom::default(), GroupRoom::plus);
        let nodes = NodeCount {
            all: cluster.nodes.len(),
            drained: cluster.drained_nodes.len(),
            ready: usable.len(),
        };
        let age_ms = now_ms.saturating_sub(cluster.reported_ms);
        Self {
            is_lost: cluster.state != ClusterState::Ready,
            is_drained: cluster.drained_since_ms.is_some(),
            report: match cluster.reported_ms {
                0 => ReportAge::Never,
                _ if age_ms > STALE_MS => ReportAge::Before(age_ms / 1_000),
                _ => ReportAge::Lately,
            },
            tier: facts.tier,
            region: facts.region.clone(),
            labels: facts.labels.clone(),
            cpu_price_ueur_h: facts.cpu_price_ueur_h,
            memory_price_ueur_h: facts.memory_price_ueur_h,
            egress_price_ueur_gib: facts.egress_price_ueur_gib,
            cpu_power_mw: facts.cpu_power_mw,
            carbon_g_kwh: facts.carbon_g_kwh,
            capacity,
            booked,
            booked_bps: 0,
            uplink_bps: None,
            downtime_ppm: match kb.supports(Feature::Availability) {
                true => cluster.downtime_ppm(now_ms),
                false => 0,
            },
            freest,
            hosts: hosts::groups(usable.into_iter(), selected),
            nodes: kb.supports(Feature::Spread).then_some(nodes),
        }
    }
}

/// The resources that a slot's next instance requests.
fn needs(kb: &KnowledgeBase, slot: &Slot) -> Load {
    let goal = kb.goal(&slot.service);
    goal.map(|goal| Load::of(&goal.requests))
        .unwrap_or_default()
}

/// The slots that have stopped first to leave a drained node, each with its target. They hold no capacity there yet.
fn evicted(kb: &KnowledgeBase) -> impl Iterator<Item = (&Slot, &Name)> {
    let has_drains = kb.clusters.values().any(|it| !it.drained_nodes.is_empty());
    let migrations = kb.migrations.iter().take_while(move |_| has_drains);
    let stopping = migrations.filter(|(slot, it)| {
        let is_beside_drain = || {
            kb.clusters
                .get(&it.from)
                .is_some_and(|it| !it.drained_nodes.is_empty())
        };
        it.state == State::Stopping
            && it.reason == Reason::Constraint
            && is_beside_drain()
            && kb.live(slot).is_none()
    });
    stopping.map(|(slot, it)| (slot, &it.to))
}

impl Grounds {
    /// Captures all clusters at `now_ms`.
    #[must_use]
    pub fn of(kb: &KnowledgeBase, now_ms: u64) -> Self {
        Self {
            rtt_us: kb.index().round_trips().all(),
            ..Self::without_round_trips(kb, now_ms)
        }
    }

    /// The same in time linear in the nodes.
    pub(super) fn without_round_trips(kb: &KnowledgeBase, now_ms: u64) -> Self {
        let index = kb.index();
        let mut planned: BTreeMap<&Name, Load> = BTreeMap::new();
        let moves = kb.moves.iter().map(|(slot, it)| (slot, &it.to));
        for (slot, to) in moves.chain(evicted(kb)) {
            let booked = planned.entry(to).or_default();
            *booked = booked.plus(needs(kb, slot));
        }
        let selected = index.selected_labels();
        let booked_bps = uplinks::booked_bps(kb);
        let site = |(name, cluster): (&Name, &Cluster)| {
            let planned = planned.get(name).copied().unwrap_or_default();
            let mut site = Site::of(
                kb,
                cluster,
                (index.promised(name), planned),
                &selected,
                now_ms,
            );
            if cluster.facts.uplink_bps.is_some() && kb.supports(Feature::Uplinks) {
                site.uplink_bps = cluster.facts.uplink_bps;
                site.booked_bps = booked_bps.get(name).copied().unwrap_or(0);
            }
            (name.clone(), site)
        };
        Self {
            clusters: kb.clusters.iter().map(site).collect(),
            paths: kb.paths.clone(),
            ..Self::default()
        }
    }

    /// Captures one cluster for `slot`, and only the round-trip times between `near`. Its uplink is left out.
    pub(super) fn around(
        kb: &KnowledgeBase,
        now_ms: u64,
        slot: &Slot,
        (cluster, near): (&Name, &BTreeSet<Name>),
    ) -> Self {
        let index = kb.index();
        let mut grounds = Self {
            paths: kb.paths.clone(),
            ..Self::default()
        };
        if let Some(known) = kb.clusters.get(cluster) {
            let moves = kb.moves.iter().map(|(slot, it)| (slot, &it.to));
            let others = evicted(kb).filter(|(other, _)| *other != slot);
            let planned = moves.chain(others).filter(|(_, to)| *to == cluster);
            let planned = planned.map(|(slot, _)| needs(kb, slot));
            let planned = planned.fold(Load::default(), Load::plus);
            let site = Site::of(
                kb,
                known,
                (index.promised(cluster), planned),
                &index.selected_labels(),
                now_ms,
            );
            grounds.clusters.insert(cluster.clone(), site);
        }
        for a in near {
            let others = near.range(a..);
            let row = others.filter_map(|b| Some((b.clone(), index.rtt_us(a, b)?)));
            grounds.rtt_us.insert(a.clone(), row.collect());
        }
        grounds
    }

    /// The smallest measured round-trip time between two clusters, microseconds; within one cluster 0 where it was not
    /// measured.
    #[must_use]
    pub fn rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        let row = self.rtt_us.get(a.min(b));
        let measured = row.and_then(|row| row.get(a.max(b))).copied();
        measured.or((a == b).then_some(0))
    }
}
