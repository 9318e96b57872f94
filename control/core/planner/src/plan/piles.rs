//! Replicas that share a node while another node of their cluster has room, as after hosts have died and returned.
//!
//! The leads choose no nodes. They replace one replica within its cluster, and the agent starts it on the emptiest node.

use std::{cmp::Reverse, collections::BTreeMap};

use control_model::{
    host::NodeNeeds,
    name::{Name, ServiceName, Slot},
    placement::Load,
};
use control_state::{
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{Reason, State},
    },
};

use super::Inputs;
use crate::placement::Task;

/// Back-off after a replacement that failed or is in a pile again. Only the agent knows all that bars a node.
const RETRY_MS: u64 = 3_600_000;

/// A service's live instances by cluster and node.
type Counts<'a> = BTreeMap<(&'a Name, &'a str), usize>;

/// A slot on the service's fullest node that another node would relieve, among those that `task` lets move for a gain.
pub(super) fn piled(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    service: &ServiceName,
    task: &Task,
) -> Option<Slot> {
    kb.applications()
        .goal(service)
        .filter(|it| it.replicas > 1)?;
    // A sibling would fail on the same node.
    let has_failed = kb
        .bindings()
        .migrations()
        .range(service.slots())
        .any(|(_, it)| {
            (it.reason, &it.state) == (Reason::Spread, &State::RolledBack)
                && now_ms.saturating_sub(it.state_since_ms) < RETRY_MS
        });
    if has_failed {
        return None;
    }
    let slots = kb.bindings().range(service.slots());
    let live = slots.filter_map(|(slot, _)| Some((slot, kb.bindings().live(slot)?)));
    let mut counts = Counts::new();
    for (_, (_, it)) in live.clone() {
        *counts.entry((&it.cluster, &it.node)).or_default() += 1;
    }
    let count = |it: &Binding| counts[&(&it.cluster, &*it.node)];
    let may_move = |&(slot, (epoch, binding)): &(&Slot, (u64, &Binding))| {
        // An instance that its agent has restarted since, as on another node, is a new case.
        let was_tried = kb.bindings().migration(slot).is_some_and(|it| {
            (it.reason, it.target) == (Reason::Spread, epoch)
                && binding.phase_since_ms <= it.state_since_ms
                && now_ms.saturating_sub(it.state_since_ms) < RETRY_MS
        });
        count(binding) > 1
            && (task.movable.contains(slot) || task.resting.contains(slot))
            && binding.phase_age_ms(now_ms) >= inputs.rest_ms
            && !was_tried
    };
    let mut candidates: Vec<_> = live
        .filter(may_move)
        .map(|(slot, (_, it))| (slot, it))
        .collect();
    candidates.sort_by_key(|&(_, it)| (&it.cluster, Reverse(count(it))));
    candidates.dedup_by_key(|it| it.1.cluster.clone());
    let mut candidates = candidates.into_iter();
    let (slot, _) = candidates.find(|(_, it)| has_emptier_node(kb, (service, it), &counts))?;
    Some(slot.clone())
}

/// True if a node of the binding's cluster could take it, and has at least two replicas fewer than its own.
fn has_emptier_node(
    kb: &KnowledgeBase,
    (service, binding): (&ServiceName, &Binding),
    counts: &Counts<'_>,
) -> bool {
    let (name, template) = (&binding.cluster, &binding.template);
    let count = |node: &str| counts.get(&(name, node)).copied().unwrap_or(0);
    let (image, pinned) = (
        template.image.as_deref(),
        kb.applications().pinned_image(service, binding),
    );
    let needs = NodeNeeds::of(image, &template.command, &template.runtime, pinned);
    let index = kb.index();
    let booked: BTreeMap<&str, Load> = index.promised(name).collect();
    let mut nodes = kb.clusters().get(name).into_iter().flat_map(|it| &it.nodes);
    nodes.any(|(node, known)| {
        let report = &known.report;
        let booked = booked.get(node.as_str()).copied().unwrap_or_default();
        report.ready
            && report.host.spreads
            && count(node) + 1 < count(&binding.node)
            && kb.clusters().node_drain(name, node).is_none()
            && needs.admits(&report.host)
            && report
                .capacity()
                .minus(booked)
                .covers(Load::of(&template.requests))
    })
}
