//! The last report of a cluster, as far as the Knowledge Base holds it.

use control_model::{
    feature::Feature,
    name::{Name, Slot},
    report::{InstanceReport, Phase, Report},
};

use crate::{base::KnowledgeBase, bindings::Binding, clusters::Node};

/// Reconstructs the agent's last report in this session, with its log index; `None` before the first report and for
/// a lost cluster. A lead that receives a full report logs only the difference from this.
#[must_use]
pub fn reported(kb: &KnowledgeBase, name: &Name, session: u64) -> Option<(u64, Report)> {
    let cluster = kb.clusters.session(name, session).ok()?;
    let there = |node: &Node| node.absent_since_ms.is_none();
    let nodes = cluster.nodes.iter().filter(|(_, node)| there(node));
    // Other phases are logged again, because their effect also depends on the desired state.
    let runs = |_: &Slot, _, it: &Binding| {
        matches!(it.phase, Phase::Ready | Phase::NotReady) || it.is_pulling()
    };
    let instances = kb.bindings_in(name, runs).into_iter();
    let instance = |(slot, epoch): (Slot, u64)| {
        let binding = kb.bindings.get(&slot)?.get(&epoch)?;
        Some(InstanceReport {
            id: slot.at(epoch),
            node: binding.node.to_string(),
            phase: binding.phase,
            endpoint: binding.endpoint.clone(),
            reason: binding.reason.to_string(),
            exit_code: None,
            image: kb.applications.reported_image(&slot, binding),
            terminating: binding.terminating.clone(),
            is_listening: false,
            node_wait: binding.node_wait,
            has_other_template: false,
            closes_connections: binding.closes_connections,
        })
    };
    let report = Report {
        nodes: nodes
            .map(|(name, node)| (name.to_string(), node.report.clone()))
            .collect(),
        instances: instances.filter_map(instance).collect(),
    };
    // Orphans are not among these, so a difference would not tell which are gone.
    let has_orphans = kb.recovery.orphans().any(|(_, it)| it.cluster == *name);
    (cluster.reported_index > 0 && !has_orphans).then_some((cluster.reported_index, report))
}

/// True if a report that says nothing new still has an effect, because something waits for time to pass.
#[must_use]
pub fn awaits_report(kb: &KnowledgeBase, name: &Name) -> bool {
    let Some(cluster) = kb
        .clusters
        .get(name)
        .filter(|_| kb.meta.supports(Feature::QuietLog))
    else {
        return true;
    };
    let mesh4 = kb
        .meta
        .mesh()
        .filter(|it| it.space4().is_some() && cluster.without_ipv4.is_none());
    let awaits_blocks = |node: &Node| {
        mesh4.is_some_and(|mesh| {
            let mut used = node.report.used4.iter().filter_map(|it| mesh.block_of(*it));
            node.blocks4.values().flatten().count() != 1
                || used.any(|it| !node.blocks4.contains_key(&it))
        })
    };
    let mut faults = kb
        .clusters
        .paths()
        .relayed
        .partners(name)
        .chain(kb.clusters.paths().unreachable.partners(name));
    kb.clusters
        .recent_paths()
        .partners(name)
        .any(|other| !kb.clusters.is_lost(other))
        || kb.bindings.owed_stops().contains_key(name)
        || cluster
            .drained_nodes
            .values()
            .any(|it| it.removal.is_some())
        || cluster.nodes.values().any(awaits_blocks)
        || !cluster.nodes.values().any(|it| it.report.ready) && faults.next().is_some()
}
