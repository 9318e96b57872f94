//! The time until single writers are known to have stopped.

use control_model::{
    goal::{Writers, runtime::STOP_GRACE_MS},
    name::{Name, Slot},
};

use super::relearning;
use crate::{
    base::KnowledgeBase,
    clusters::{Cluster, ClusterState, Node},
    meta::{LAST, Meta},
    template::Template,
};

/// Whether an agent that presents `session` may serve the cluster. Only the last session proves that it is the same
/// agent. A different one would duplicate the running instances, so the previous agent must be lost and its
/// one-writer services fenced.
#[must_use]
pub fn admits(kb: &KnowledgeBase, name: &Name, session: Option<u64>, now_ms: u64) -> bool {
    let Some(known) = kb.clusters.get(name) else {
        return true;
    };
    let fenced_ms = match known.state {
        _ if session == Some(known.session) => return true,
        _ if session.is_some() && relearning::trusts_session(kb, name) => return true,
        ClusterState::Ready => return false,
        ClusterState::Lost { since_ms } => {
            since_ms + kb.meta.fence_margin_ms(longest_fence_ms(kb, name))
        }
    };
    fenced_ms <= now_ms.max(kb.meta.log_time_ms())
}

/// The longest fencing grace of the one-writer instances in a cluster.
pub(crate) fn longest_fence_ms(kb: &KnowledgeBase, name: &Name) -> u64 {
    let owed = kb.clusters.get(name).map_or(0, |it| it.owed_grace_ms);
    let index = kb.index();
    let services = index.within(name).into_iter();
    let slots = services.flat_map(|service| kb.bindings.range(service.slots()));
    let bindings = slots.flat_map(|(_, bindings)| bindings.values());
    let here = bindings.filter(|it| it.cluster == *name && it.template.writers == Writers::One);
    let longest = here.map(|it| it.template.runtime.fence_grace_ms()).max();
    longest.unwrap_or(0).max(owed).max(STOP_GRACE_MS)
}

/// Log time by which `node` has fenced an instance with this grace; `None` while the agent can report on it.
pub(crate) fn fence_end_ms(
    meta: &Meta,
    cluster: &Cluster,
    node: Option<&Node>,
    grace_ms: u64,
) -> Option<u64> {
    let margin = meta.fence_margin_ms(grace_ms);
    match cluster.state {
        ClusterState::Lost { since_ms } => Some(since_ms + margin),
        // It is cut off from its agent and fences by itself.
        ClusterState::Ready => {
            let lease_ms = meta.lease_ms();
            let since_ms = node?.not_ready_since_ms?;
            Some(since_ms + lease_ms + margin)
        }
    }
}

/// Log time by which all cut-off or lost nodes have fenced; 0 if there are none.
#[must_use]
pub fn fenced_ms(kb: &KnowledgeBase) -> u64 {
    let ends = kb.clusters.iter().filter_map(|(name, cluster)| {
        let ends = |grace_ms| {
            let nodes = cluster.nodes.values().map(Some).chain([None]);
            nodes.filter_map(move |node| fence_end_ms(&kb.meta, cluster, node, grace_ms))
        };
        ends(0).next()?;
        ends(longest_fence_ms(kb, name)).max()
    });
    ends.max().unwrap_or(0)
}

/// Milliseconds for which a copy of a one-writer slot may still run unseen; 0 for other services. The lease of a
/// cluster lost at `t` has expired by `t`, and its node fences within a tenth of the lease plus the stop grace.
/// Copies still stopping in a reachable cluster are waited for.
#[must_use]
pub fn fence_wait(kb: &KnowledgeBase, slot: &Slot, now_ms: u64) -> u64 {
    let now_ms = now_ms.min(LAST);
    let one = |template: &Template| template.writers == Writers::One;
    let until = |cluster: &Name, node: &str, grace_ms: Option<u64>| {
        let Some(cluster) = kb.clusters.get(cluster) else {
            return 0;
        };
        let grace_ms = grace_ms.unwrap_or_else(|| cluster.owed_grace_ms.max(STOP_GRACE_MS));
        let end_ms = fence_end_ms(&kb.meta, cluster, cluster.nodes.get(node), grace_ms);
        end_ms.unwrap_or_else(|| now_ms + kb.meta.fence_margin_ms(grace_ms))
    };
    let wanted = kb
        .applications
        .service(&slot.service)
        .is_some_and(|service| one(&service.template));
    let bindings = kb.bindings.get(slot).into_iter().flatten().map(|(_, b)| b);
    let bound = bindings
        .filter(|b| wanted || one(&b.template))
        .filter(|b| !b.has_ended())
        .map(|binding| {
            let grace_ms = binding.template.runtime.fence_grace_ms();
            until(&binding.cluster, &binding.node, Some(grace_ms))
        });
    let service = if wanted {
        slot.service.to_string()
    } else {
        String::new()
    };
    let owed = kb
        .bindings
        .owed_stops()
        .iter()
        .filter(|(_, ids)| {
            wanted
                && ids
                    .iter()
                    .any(|id| id.service == service && id.instance == slot.instance)
        })
        // Their nodes are no longer known.
        .map(|(cluster, _)| until(cluster, "", None));
    let forgotten = (kb.applications.service(&slot.service))
        .filter(|_| wanted && kb.recovery.leased_until_ms() > 0)
        .map(|it| {
            kb.meta
                .fence_margin_ms(it.template.runtime.fence_grace_ms())
        })
        .map(|margin_ms| kb.recovery.leased_until_ms() + margin_ms);
    bound
        .chain(owed)
        .chain(forgotten)
        .max()
        .map_or(0, |until| until.saturating_sub(now_ms))
}
