//! Draining and removing nodes.
//!
//! ```text
//!  in use --DrainNode--> drained --RemoveNode--> Stopping --(empty, or fenced)--> Revoked --(left the report)--> forgotten
//!     '------------UndrainNode-------'--------------'
//! ```
//!
//! The agent forgets a removed node's instances and calls them stopped. It is therefore told of the removal only once
//! no single writer can still run there.

use control_model::{
    feature::Feature,
    goal::Writers,
    host::NodePath,
    name::{Name, Slot},
    report::Phase,
    table::BindingState,
    text::listed,
};

use super::{
    jobs, joins, slots,
    volumes::{self, deletion},
};
use crate::{
    access::Access,
    base::KnowledgeBase,
    bindings::Binding,
    clusters::{ClusterTag, Clusters, NodeDrain, Removal},
    command::NodeData,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    query::{fencing, nodes},
    volumes::VolumeState,
};

pub(super) fn drain_node(kb: &mut KnowledgeBase, path: &NodePath, data: NodeData) -> Outcome {
    let node = nodes::reported_node(kb, path)?;
    if let Some(problem) = node.and_then(|it| path.drain_objection(it.report.host.managed_by)) {
        return Err(in_use(path, problem));
    }
    kb.settle();
    let mut is_changed = kb.clusters.node_drain(&path.cluster, &path.node).is_none();
    if is_changed {
        for (slot, epoch) in keys_on(kb, path, |_, _| true) {
            volumes::locate_volumes(kb, &slot, epoch);
        }
        let drain = NodeDrain {
            since_ms: kb.meta.log_time_ms(),
            removal: None,
        };
        kb.clusters.set_node_drain(path, Some(drain));
        kb.settle();
        for (slot, epoch) in keys_on(kb, path, |_, it| {
            it.phase == Phase::Starting && kb.meta.supports(Feature::Generations)
        }) {
            volumes::locate_volumes(kb, &slot, epoch);
        }
    }
    if data == NodeData::Abandon {
        is_changed |= volumes::change_volumes_on(kb, path, VolumeState::abandoned);
        volumes::stop_awaiting_volumes(kb, path);
    }
    clear_node(kb, path);
    Ok(match is_changed {
        true => Applied::Changed,
        false => Applied::Unchanged,
    })
}

pub(super) fn undrain_node(kb: &mut KnowledgeBase, path: &NodePath) -> Outcome {
    nodes::reported_node(kb, path)?;
    match kb.clusters.node_drain(&path.cluster, &path.node) {
        None => return Ok(Applied::Unchanged),
        Some(drain) if drain.is_revoked() => {
            let cluster = &path.cluster;
            let problem = format!(
                "it is removed, and its certificates are revoked: weft node join-string {cluster} lets it join anew"
            );
            return Err(in_use(path, problem));
        }
        Some(_) => {}
    }
    kb.clusters.set_node_drain(path, None);
    volumes::change_volumes_on(kb, path, VolumeState::kept);
    Ok(Applied::Changed)
}

pub(super) fn remove_node(kb: &mut KnowledgeBase, path: &NodePath, data: NodeData) -> Outcome {
    let node = nodes::reported_node(kb, path)?;
    if let Some(problem) = node.and_then(|it| path.removal_objection(it.report.host.managed_by)) {
        return Err(in_use(path, problem));
    }
    let successor = kb
        .clusters
        .get(&path.cluster)
        .and_then(|it| it.successor.as_ref());
    if successor.is_some_and(|it| it.node == path.node) && !kb.clusters.is_lost(&path.cluster) {
        return Err(in_use(
            path,
            "it is its cluster's agent: drain it and stop Weft there, and another host takes over",
        ));
    }
    let drain = kb.clusters.node_drain(&path.cluster, &path.node).copied();
    if drain.is_some_and(|it| it.removal.is_some()) {
        return Ok(Applied::Unchanged);
    }
    kb.settle();
    if data == NodeData::Keep {
        check_empty(kb, path)?;
    }
    kb.access.security().check_room()?;
    drain_node(kb, path, NodeData::Abandon)?;
    let drain = NodeDrain {
        since_ms: drain.map_or(kb.meta.log_time_ms(), |it| it.since_ms),
        removal: Some(Removal::Stopping),
    };
    kb.clusters.set_node_drain(path, Some(drain));
    clear_node(kb, path);
    Ok(Applied::Changed)
}

/// Refuses a node that has data, or instances that may serve. Those of a dead host do not.
fn check_empty(kb: &KnowledgeBase, path: &NodePath) -> Result<(), Refusal> {
    let volumes = kb
        .volumes
        .volumes_on(path)
        .filter(|(_, it)| it.is_kept_data());
    let volumes: Vec<_> = volumes
        .map(|(slot, it)| format!("{} of {slot}", it.name))
        .collect();
    if !volumes.is_empty() {
        let volumes = listed(volumes.iter().map(String::as_str));
        let problem = format!(
            "it has volumes ({volumes}): weft volume delete removes unused ones, and --abandon-data gives all of them up"
        );
        return Err(in_use(path, problem));
    }
    if let Some(doubt) = deletion::last_copy_among(kb, kb.volumes.volumes_on(path)) {
        return Err(in_use(path, format!("{doubt}; --abandon-data gives it up")));
    }
    let runs = keys_on(kb, path, |_, it| {
        it.state != BindingState::Stopping
            && !it.has_ended()
            && (kb.clusters.is_in_touch(it) || kb.clusters.is_ready(it))
    });
    let slots: Vec<_> = runs.iter().map(|(slot, _)| slot.to_string()).collect();
    if !slots.is_empty() {
        let slots = listed(slots.iter().map(String::as_str));
        let problem = format!(
            "it runs {slots}: weft node drain {path} --wait replaces them or says why not, and --abandon-data stops them"
        );
        return Err(in_use(path, problem));
    }
    Ok(())
}

fn keys_on(
    kb: &KnowledgeBase,
    path: &NodePath,
    pick: impl Fn(&Slot, &Binding) -> bool,
) -> Vec<(Slot, u64)> {
    let bindings = kb.bindings_on(path).into_iter();
    let picked = bindings.filter(|(slot, _, it)| pick(slot, it));
    picked
        .map(|(slot, epoch, _)| (slot.clone(), epoch))
        .collect()
}

fn drained_nodes(clusters: &Clusters, cluster: &Name) -> Vec<NodePath> {
    let nodes = clusters.get(cluster).into_iter();
    let nodes = nodes.flat_map(|it| it.drained_nodes.keys());
    let path = |node| NodePath {
        cluster: cluster.clone(),
        node,
    };
    nodes.cloned().map(path).collect()
}

/// Advances the drains and removals of a cluster's nodes.
pub(super) fn clear_nodes(kb: &mut KnowledgeBase, cluster: &Name) {
    for path in drained_nodes(&kb.clusters, cluster) {
        clear_node(kb, &path);
    }
}

/// Stops a drained node's completed jobs. If it is being removed, stops the rest too, and then revokes it.
fn clear_node(kb: &mut KnowledgeBase, path: &NodePath) {
    let drain = kb.clusters.node_drain(&path.cluster, &path.node);
    let removal = drain.and_then(|it| it.removal);
    kb.settle();
    let is_over = |slot: &Slot, it: &Binding| {
        it.state == BindingState::Active
            && (removal.is_some() || it.phase == Phase::Completed)
            && kb.bindings.migrating(slot).is_none()
    };
    for (slot, epoch) in keys_on(kb, path, is_over) {
        let live = kb.bindings.live(&slot).map(|(_, it)| it.clone());
        if let Some(job) = live.filter(|it| it.runs_once() && !it.has_ended()) {
            jobs::complete(kb, &slot, &job, None);
        }
        slots::stop_binding(kb, &slot, epoch);
    }
    kb.settle();
    if removal == Some(Removal::Stopping) && is_quiet(kb, path) {
        revoke_node(&kb.meta, &mut kb.clusters, &mut kb.access, path);
    }
}

/// Ends the jobs that have begun on a node whose host is replaced, so that they do not run again.
pub(super) fn interrupt_jobs(kb: &mut KnowledgeBase, path: &NodePath) {
    kb.settle();
    for (slot, epoch) in keys_on(kb, path, |_, it| {
        it.state == BindingState::Active && it.runs_once() && !it.has_ended()
    }) {
        if let Some(job) = kb.bindings.live(&slot).map(|(_, it)| it.clone()) {
            jobs::complete(kb, &slot, &job, None);
        }
        slots::stop_binding(kb, &slot, epoch);
    }
}

/// True if nothing that a removal would cut short runs on the node, and no single writer may.
fn is_quiet(kb: &KnowledgeBase, path: &NodePath) -> bool {
    let Some(cluster) = kb.clusters.get(&path.cluster) else {
        return true;
    };
    // An owed stop names no node, so it may be for this one.
    if kb.bindings.owed_stops().contains_key(&path.cluster) {
        let end_ms = fencing::fence_end_ms(
            &kb.meta,
            cluster,
            None,
            fencing::longest_fence_ms(kb, &path.cluster),
        );
        if end_ms.is_none_or(|end_ms| end_ms > kb.meta.log_time_ms()) {
            return false;
        }
    }
    let node = cluster.nodes.get(&path.node);
    let mut bindings = kb.bindings_on(path).into_iter().map(|(_, _, it)| it);
    bindings.all(|it| {
        let grace_ms = it.template.runtime.fence_grace_ms();
        match fencing::fence_end_ms(&kb.meta, cluster, node, grace_ms) {
            _ if it.has_ended() || node.is_none() => true,
            Some(end_ms) => it.template.writers != Writers::One || end_ms <= kb.meta.log_time_ms(),
            None => false,
        }
    })
}

fn revoke_node(meta: &Meta, clusters: &mut Clusters, access: &mut Access, path: &NodePath) {
    let mesh = meta.mesh().map_or("", |mesh| &mesh.name);
    let holder = format!("weft://{mesh}/node/{path}");
    // The list may have filled up since the removal began; the next report tries again.
    if joins::revoke_certificate(meta, clusters, access, &holder, None).is_ok() {
        let drain = clusters.node_drain(&path.cluster, &path.node);
        let revoked = drain.map(|drain| NodeDrain {
            removal: Some(Removal::Revoked),
            ..*drain
        });
        clusters.set_node_drain(path, revoked);
    }
}

/// Ends the drains of the nodes that are forgotten. A removed one takes the records of its volumes along.
pub(super) fn end_node_drains(kb: &mut KnowledgeBase) {
    let clusters = kb.clusters.tagged(ClusterTag::DrainedNode);
    let gone = clusters.flat_map(|(name, cluster)| {
        let drains = cluster.drained_nodes.iter();
        let gone = drains.filter(|(node, _)| !cluster.nodes.contains_key(*node));
        gone.map(|(node, drain)| (name.clone(), node.clone(), *drain))
    });
    for (cluster, node, drain) in gone.collect::<Vec<_>>() {
        let path = NodePath { cluster, node };
        if drain.removal.is_some() {
            clear_node(kb, &path);
            volumes::change_volumes_on(kb, &path, |_| None);
        }
        kb.clusters.set_node_drain(&path, None);
    }
}

fn in_use(path: &NodePath, problem: impl Into<String>) -> Refusal {
    Refusal::NodeInUse {
        node: path.clone(),
        problem: problem.into(),
    }
}
