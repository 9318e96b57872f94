//! Captures the inputs of placement from the Knowledge Base.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    name::{Name, Slot},
    placement::{Grounds, GroupRoom, Load, NodeCount, ReportAge, STALE_MS, Site},
};

use super::uplinks;
use crate::{
    base::KnowledgeBase,
    bindings::migration::{Reason, State},
    clusters::{Cluster, ClusterState},
};

/// A cluster at `now_ms`, including reservations on its nodes and for planned moves.
fn site<'a>(
    kb: &KnowledgeBase,
    cluster: &Cluster,
    (promised, planned): (impl Iterator<Item = (&'a str, Load)>, Load),
    selected: &BTreeSet<&str>,
    now_ms: u64,
) -> Site {
    let is_drained = |node: &str| cluster.drained_nodes.contains_key(node);
    let promised: BTreeMap<&str, Load> = promised.filter(|(node, _)| !is_drained(node)).collect();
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
        uplink_bps: None,
        downtime_ppm: match kb.meta.supports(Feature::Availability) {
            true => cluster.downtime_ppm(now_ms),
            false => 0,
        },
        freest,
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

/// The slots that have stopped first to leave a drained node, each with its target. They hold no capacity there yet.
fn evicted(kb: &KnowledgeBase) -> impl Iterator<Item = (&Slot, &Name)> {
    let has_drains = kb.clusters.values().any(|it| !it.drained_nodes.is_empty());
    let migrations = kb
        .bindings
        .migrations()
        .iter()
        .take_while(move |_| has_drains);
    let stopping = migrations.filter(|(slot, it)| {
        let is_beside_drain = || {
            kb.clusters
                .get(&it.from)
                .is_some_and(|it| !it.drained_nodes.is_empty())
        };
        it.state == State::Stopping
            && it.reason == Reason::Constraint
            && is_beside_drain()
            && kb.bindings.live(slot).is_none()
    });
    stopping.map(|(slot, it)| (slot, &it.to))
}

/// Captures all clusters at `now_ms`.
#[must_use]
pub fn capture(kb: &KnowledgeBase, now_ms: u64) -> Grounds {
    Grounds {
        rtt_us: kb.index().round_trips().all(),
        ..capture_sites(kb, now_ms)
    }
}

/// The same in time linear in the nodes.
pub(super) fn capture_sites(kb: &KnowledgeBase, now_ms: u64) -> Grounds {
    let index = kb.index();
    let mut planned: BTreeMap<&Name, Load> = BTreeMap::new();
    let moves = kb.bindings.moves().iter().map(|(slot, it)| (slot, &it.to));
    for (slot, to) in moves.chain(evicted(kb)) {
        let booked = planned.entry(to).or_default();
        *booked = booked.plus(needs(kb, slot));
    }
    let selected = index.selected_labels();
    let booked_bps = uplinks::booked_bps(kb);
    let site = |(name, cluster): (&Name, &Cluster)| {
        let planned = planned.get(name).copied().unwrap_or_default();
        let mut site = site(
            kb,
            cluster,
            (index.promised(name), planned),
            &selected,
            now_ms,
        );
        if cluster.facts.uplink_bps.is_some() && kb.meta.supports(Feature::Uplinks) {
            site.uplink_bps = cluster.facts.uplink_bps;
            site.booked_bps = booked_bps.get(name).copied().unwrap_or(0);
        }
        (name.clone(), site)
    };
    Grounds {
        clusters: kb.clusters.iter().map(site).collect(),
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
