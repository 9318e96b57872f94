//! Captures the inputs of placement from the Knowledge Base.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    feature::Feature,
    host::ClusterKind,
    name::{Name, Slot},
    placement::{Grounds, GroupRoom, Load, NodeCount, ReportAge, STALE_MS, Site},
};

use super::uplinks;
use crate::{
    base::{KnowledgeBase, NO_NODE},
    bindings::migration::{MigrationTag, Reason, State},
    clusters::{Cluster, ClusterState, ClusterTag, Extent},
    query::slots,
};

/// The nodes that count as room beside a cluster's present ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Growth {
    None,
    /// Those that its declared pools may get.
    #[default]
    Pools,
    /// Any, in a cluster with a scheduler.
    Any,
}

impl Growth {
    /// No pod may come to wait in a cluster while an instance is replaced in place there.
    fn at(self, kb: &KnowledgeBase, (name, cluster): (&Name, &Cluster)) -> Self {
        let adds_room = self == Self::Any || !cluster.facts.node_pools.is_empty();
        match adds_room && slots::in_place(kb).any(|it| it.to == *name) {
            true => Self::None,
            false => self,
        }
    }
}

/// A cluster at `now_ms`, including reservations on its nodes and for planned moves.
fn site<'a>(
    kb: &KnowledgeBase,
    (name, cluster): (&Name, &Cluster),
    (promised, planned): (impl Iterator<Item = (&'a str, Load)>, Load),
    (selected, growth): (&BTreeSet<&str>, Growth),
    now_ms: u64,
) -> Site {
    let is_drained = |node: &str| cluster.drained_nodes.contains_key(node);
    let (drained, promised): (BTreeMap<&str, Load>, BTreeMap<&str, Load>) =
        promised.partition(|(node, _)| is_drained(node));
    let booked = promised.values().copied().fold(planned, Load::plus);
    let facts = &cluster.facts;
    let usable = cluster
        .nodes
        .iter()
        .filter(|(name, node)| node.report.ready && !is_drained(name));
    let usable = usable.map(|(name, node)| {
        // The empty name holds bindings that have no node yet.
        let taken = promised.get(name.as_str()).filter(|_| !name.is_empty());
        (
            &node.report.host,
            GroupRoom::of_node(node.report.capacity(), taken.copied().unwrap_or_default()),
        )
    });
    let has_scheduler =
        kb.meta.supports(Feature::PendingPods) && kb.clusters.is_kubernetes(&kb.meta, name);
    let pools = facts
        .node_pools
        .iter()
        .filter(|_| has_scheduler && growth != Growth::None);
    let future = pools.filter_map(|it| it.future(cluster.nodes.values().map(|it| &it.report.host)));
    let mut future: Vec<_> = future.collect();
    for (host, _) in &mut future {
        host.limits_egress = cluster
            .nodes
            .values()
            .any(|it| it.report.host.limits_egress);
    }
    let usable: Vec<_> = usable
        .chain(future.iter().map(|(host, room)| (host, *room)))
        .collect();
    let rooms = usable.iter().map(|(_, room)| *room);
    let all = rooms.fold(GroupRoom::default(), GroupRoom::plus);
    // Unschedulable pods take the pools' room, and leave the present room to others.
    let unschedulable = promised.get(NO_NODE).copied().unwrap_or_default();
    let beyond_pools = future
        .iter()
        .fold(unschedulable, |rest, (_, it)| rest.minus(it.capacity));
    let capacity = all.capacity.plus(beyond_pools);
    let nodes = NodeCount {
        all: cluster.nodes.len() + future.iter().map(|(_, it)| it.nodes).sum::<usize>(),
        drained: cluster.drained_nodes.len(),
        ready: all.nodes,
    };
    let age_ms = now_ms.saturating_sub(cluster.heard_ms(&kb.meta, now_ms));
    Site {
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
        location: facts.location,
        cpu_price_ueur_h: facts.cpu_price_ueur_h,
        memory_price_ueur_h: facts.memory_price_ueur_h,
        egress_price_ueur_gib: facts.egress_price_ueur_gib,
        cpu_power_mw: facts.cpu_power_mw,
        carbon_g_kwh: facts.carbon_g_kwh,
        capacity,
        booked,
        booked_bps: 0,
        booked_drained: match facts.total.is_unlimited() {
            true => Load::default(),
            false => drained.into_values().fold(Load::default(), Load::plus),
        },
        total: facts.total,
        uplink_bps: None,
        uplink_load: [None; 2],
        downtime_ppm: match kb.meta.supports(Feature::Availability) {
            true => cluster.downtime_ppm(now_ms),
            false => 0,
        },
        freest: all.freest,
        has_scheduler,
        takes_pending_pods: false,
        pending_jobs: Vec::new(),
        hosts: control_model::placement::groups(usable.into_iter(), selected),
        nodes: kb.meta.supports(Feature::Spread).then_some(nodes),
    }
}

/// The resources that a slot's next instance requests.
fn needs(kb: &KnowledgeBase, slot: &Slot) -> Load {
    let goal = kb.applications.goal(&slot.service);
    goal.map(|goal| Load::of(&goal.requests))
        .unwrap_or_default()
}

/// The slots that have stopped first and hold no capacity in their target, each with that: those that leave a drained node, and
/// those whose room a scheduler could give to another pod.
fn evicted(kb: &KnowledgeBase) -> impl Iterator<Item = (&Slot, &Name)> {
    let has_pending_pods = kb.meta.supports(Feature::PendingPods);
    let has_scheduler =
        move |it: &Cluster| has_pending_pods && it.kind == Some(ClusterKind::Kubernetes);
    let tags = [ClusterTag::DrainedNode, ClusterTag::Kubernetes];
    let is_needed = tags.iter().any(|it| kb.clusters.most_tagged(*it) > 0);
    let migrations = kb.bindings.migrations().tagged(MigrationTag::Stopping);
    let migrations = migrations.take_while(move |_| is_needed);
    let stopping = migrations.filter(move |(slot, it)| {
        let is_unbooked = |from: &Cluster| {
            let source = kb.bindings.binding(slot, it.source);
            it.reason == Reason::Constraint && !from.drained_nodes.is_empty()
                || has_scheduler(from)
                    && it.from == it.to
                    && source.is_none_or(|it| !it.takes_room(&kb.meta))
        };
        it.state == State::Stopping
            && kb.bindings.live(slot).is_none()
            && kb.clusters.get(&it.from).is_some_and(is_unbooked)
    });
    stopping.map(|(slot, it)| (slot, &it.to))
}

/// Captures all clusters at `now_ms`.
#[must_use]
pub fn capture(kb: &KnowledgeBase, now_ms: u64) -> Grounds {
    Grounds {
        rtt_us: kb.index().round_trips().all(),
        ..capture_sites(kb, now_ms, Growth::Pools, &Extent::Mesh)
    }
}

/// Captures clusters without their round trips, in time linear in their nodes.
pub(super) fn capture_sites(
    kb: &KnowledgeBase,
    now_ms: u64,
    growth: Growth,
    extent: &Extent,
) -> Grounds {
    let index = kb.index();
    let mut planned: BTreeMap<&Name, Load> = BTreeMap::new();
    let moves = kb.bindings.moves().iter().map(|(slot, it)| (slot, &it.to));
    for (slot, to) in moves.chain(evicted(kb)) {
        let booked = planned.entry(to).or_default();
        *booked = booked.plus(needs(kb, slot));
    }
    let selected = index.selected_labels();
    let booked_bps = LazyCell::new(|| uplinks::booked_bps(kb));
    let site = |(name, cluster): (&Name, &Cluster)| {
        let planned = planned.get(name).copied().unwrap_or_default();
        let growth = match growth {
            // A pending pod would take the room that is being cleared for a claim, or that a new pod has yet to take.
            Growth::Any if planned != Load::default() || slots::is_scheduling(kb, name, now_ms) => {
                Growth::Pools
            }
            other => other,
        };
        let growth = growth.at(kb, (name, cluster));
        let mut site = site(
            kb,
            (name, cluster),
            (index.promised(name), planned),
            (&selected, growth),
            now_ms,
        );
        if site.has_scheduler {
            let jobs = slots::unschedulable(kb, name)
                .into_iter()
                .filter(|(.., it)| it.runs_once());
            site.pending_jobs = jobs
                .map(|(slot, _, it)| (slot.clone(), Load::of(&it.template.requests)))
                .collect();
        }
        if growth == Growth::Any {
            site.take_pending_pods();
        }
        if cluster.facts.uplink_bps.is_some() && kb.meta.supports(Feature::Uplinks) {
            site.uplink_bps = cluster.facts.uplink_bps;
            site.booked_bps = booked_bps.get(name).copied().unwrap_or(0);
        }
        (name.clone(), site)
    };
    Grounds {
        clusters: extent.of(&kb.clusters).into_iter().map(site).collect(),
        paths: kb.clusters.paths().clone(),
        ..Grounds::default()
    }
}

/// Captures one cluster for `slot`, and only the round-trip times between `near`. Its uplink is left out.
pub(super) fn capture_around(
    kb: &KnowledgeBase,
    now_ms: u64,
    slot: &Slot,
    (cluster, near): (&Name, &BTreeSet<Name>),
) -> Grounds {
    let index = kb.index();
    let mut grounds = Grounds {
        paths: kb.clusters.paths().clone(),
        ..Grounds::default()
    };
    if let Some(known) = kb.clusters.get(cluster) {
        let moves = kb.bindings.moves().iter().map(|(slot, it)| (slot, &it.to));
        let others = evicted(kb).filter(|(other, _)| *other != slot);
        let planned = moves.chain(others).filter(|(_, to)| *to == cluster);
        let planned = planned.map(|(slot, _)| needs(kb, slot));
        let planned = planned.fold(Load::default(), Load::plus);
        let site = site(
            kb,
            (cluster, known),
            (index.promised(cluster), planned),
            (
                &index.selected_labels(),
                Growth::Pools.at(kb, (cluster, known)),
            ),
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
