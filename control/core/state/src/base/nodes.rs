//! Draining and removing nodes.
//!
//! ```text
//!  in use --DrainNode--> drained --RemoveNode--> Stopping --(empty, or fenced)--> Revoked --(left the report)--> forgotten
//!     '------------UndrainNode-------'--------------'
//! ```
//!
//! The agent forgets a removed node's instances and calls them stopped. It is therefore told of the removal only once
//! no single writer can still run there.

use std::collections::BTreeMap;

use control_model::{
    feature::Feature,
    goal::Writers,
    host::{ManagedBy, NodeOrder, NodePath},
    name::{Name, Slot},
    report::Phase,
    table::BindingState,
    text::listed,
};
use serde::{Deserialize, Serialize};

use super::{Binding, KnowledgeBase, Node};
use crate::{
    command::{Applied, NodeData, Outcome, Refusal},
    index::ObjectKey,
    volume::VolumeState,
};

/// The longest time for which a drain waits for the first report of an instance.
const REPORT_WAIT_MS: u64 = 10_000;

/// The state of a node that gets no new instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    /// Log time at which draining began.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
}

/// The progress of a node's removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Removal {
    /// Its last instances are being stopped.
    Stopping,
    /// Its certificates are revoked, and its agent is to forget it.
    Revoked,
}

impl NodeDrain {
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.removal == Some(Removal::Revoked)
    }
}

impl Node {
    pub(crate) fn is_worker(&self) -> bool {
        self.report.host.managed_by == Some(ManagedBy::Worker)
    }
}

fn in_use(path: &NodePath, problem: impl Into<String>) -> Refusal {
    Refusal::NodeInUse {
        node: path.clone(),
        problem: problem.into(),
    }
}

impl KnowledgeBase {
    /// `None` for a node that is in use.
    #[must_use]
    pub fn node_drain(&self, cluster: &Name, node: &str) -> Option<&NodeDrain> {
        self.clusters.get(cluster)?.drained_nodes.get(node)
    }

    #[must_use]
    pub fn is_on_drained_node(&self, binding: &Binding) -> bool {
        self.node_drain(&binding.cluster, &binding.node).is_some()
    }

    /// True if a drain replaces the binding. A job runs to its end, and a slot stays with its data.
    #[must_use]
    pub fn must_leave_node(&self, slot: &Slot, binding: &Binding) -> bool {
        self.is_on_drained_node(binding)
            && !binding.is_job()
            && !self.is_tied_to_drained_node(slot, &binding.cluster)
    }

    /// The orders for a cluster's agent, by node.
    #[must_use]
    pub fn node_orders(&self, cluster: &Name) -> BTreeMap<String, NodeOrder> {
        let drains = self.clusters.get(cluster).into_iter();
        let drains = drains.flat_map(|it| &it.drained_nodes);
        let order = |drain: &NodeDrain| match drain.is_revoked() {
            true => NodeOrder::Remove,
            false => NodeOrder::Drain,
        };
        let orders = drains.map(|(node, drain)| (node.to_string(), order(drain)));
        orders.collect()
    }

    /// The bindings on a node, each with its slot and epoch.
    #[must_use]
    pub fn bindings_on(&self, path: &NodePath) -> Vec<(&Slot, u64, &Binding)> {
        let index = self.index();
        let services = index.on(&path.cluster, &path.node);
        let slots = services.flat_map(|service| self.slots.range(service.slots()));
        slots
            .flat_map(|(slot, all)| all.iter().map(move |(epoch, it)| (slot, *epoch, &**it)))
            .filter(|(_, _, it)| it.cluster == path.cluster && it.node == path.node)
            .collect()
    }

    /// The slots that the agent may have put on a node just before its drain, and has yet to report.
    #[must_use]
    pub fn unreported_at_drain(&self, path: &NodePath, now_ms: u64) -> Vec<Slot> {
        let drain = self.node_drain(&path.cluster, &path.node);
        let Some(drain) = drain.filter(|it| now_ms < it.since_ms + REPORT_WAIT_MS) else {
            return Vec::new();
        };
        let unreported = self.bindings_in(&path.cluster, |_, _, it| {
            it.phase == Phase::Starting
                && it.since_ms <= drain.since_ms
                && it.node.is_empty()
                && it.reason.is_empty()
        });
        unreported.into_iter().map(|(slot, _)| slot).collect()
    }

    /// The node while its agent reports it; `None` if only its record or its volumes are left.
    ///
    /// # Errors
    /// If nothing is known of it.
    pub fn reported_node(&self, path: &NodePath) -> Result<Option<&Node>, Refusal> {
        let cluster = self.clusters.get(&path.cluster);
        let cluster = cluster.ok_or_else(|| Refusal::UnknownCluster(path.cluster.clone()))?;
        match cluster.nodes.get(&path.node) {
            Some(node) => Ok(Some(node).filter(|it| it.absent_since_ms.is_none())),
            None if self.volumes_on(path).next().is_some() => Ok(None),
            None => Err(Refusal::UnknownNode(path.clone())),
        }
    }

    pub(super) fn drain_node(&mut self, path: &NodePath, data: NodeData) -> Outcome {
        let node = self.reported_node(path)?;
        if let Some(problem) = node.and_then(|it| path.drain_objection(it.report.host.managed_by)) {
            return Err(in_use(path, problem));
        }
        self.settle();
        let mut is_changed = self.node_drain(&path.cluster, &path.node).is_none();
        if is_changed {
            for (slot, epoch) in self.keys_on(path, |_, _| true) {
                self.locate_volumes(&slot, epoch);
            }
            let drain = NodeDrain {
                since_ms: self.log_time_ms,
                removal: None,
            };
            self.set_node_drain(path, Some(drain));
            for (slot, epoch) in self.keys_on(path, |_, it| {
                it.phase == Phase::Starting && self.supports(Feature::Generations)
            }) {
                self.locate_volumes(&slot, epoch);
            }
        }
        if data == NodeData::Abandon {
            is_changed |= self.change_volumes_on(path, VolumeState::abandoned);
            self.stop_awaiting_volumes(path);
        }
        self.clear_node(path);
        Ok(match is_changed {
            true => Applied::Changed,
            false => Applied::Unchanged,
        })
    }

    pub(super) fn undrain_node(&mut self, path: &NodePath) -> Outcome {
        self.reported_node(path)?;
        match self.node_drain(&path.cluster, &path.node) {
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
        self.set_node_drain(path, None);
        self.change_volumes_on(path, VolumeState::kept);
        Ok(Applied::Changed)
    }

    pub(crate) fn remove_node(&mut self, path: &NodePath, data: NodeData) -> Outcome {
        let node = self.reported_node(path)?;
        if let Some(problem) = node.and_then(|it| path.removal_objection(it.report.host.managed_by))
        {
            return Err(in_use(path, problem));
        }
        let successor = self
            .clusters
            .get(&path.cluster)
            .and_then(|it| it.successor.as_ref());
        if successor.is_some_and(|it| it.node == path.node) && !self.is_lost(&path.cluster) {
            return Err(in_use(
                path,
                "it is its cluster's agent: drain it and stop Weft there, and another host takes over",
            ));
        }
        let drain = self.node_drain(&path.cluster, &path.node).copied();
        if drain.is_some_and(|it| it.removal.is_some()) {
            return Ok(Applied::Unchanged);
        }
        self.settle();
        if data == NodeData::Keep {
            self.check_empty(path)?;
        }
        self.security.check_room()?;
        self.drain_node(path, NodeData::Abandon)?;
        let drain = NodeDrain {
            since_ms: drain.map_or(self.log_time_ms, |it| it.since_ms),
            removal: Some(Removal::Stopping),
        };
        self.set_node_drain(path, Some(drain));
        self.clear_node(path);
        Ok(Applied::Changed)
    }

    /// Refuses a node that has data, or instances that may serve. Those of a dead host do not.
    fn check_empty(&self, path: &NodePath) -> Result<(), Refusal> {
        let volumes = self.volumes_on(path).filter(|(_, it)| it.is_kept_data());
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
        if let Some(doubt) = self.last_copy_among(self.volumes_on(path)) {
            return Err(in_use(path, format!("{doubt}; --abandon-data gives it up")));
        }
        let runs = self.keys_on(path, |_, it| {
            it.state != BindingState::Stopping
                && !it.has_ended()
                && (self.is_in_touch(it) || self.is_ready(it))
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

    fn keys_on(&self, path: &NodePath, pick: impl Fn(&Slot, &Binding) -> bool) -> Vec<(Slot, u64)> {
        let bindings = self.bindings_on(path).into_iter();
        let picked = bindings.filter(|(slot, _, it)| pick(slot, it));
        picked
            .map(|(slot, epoch, _)| (slot.clone(), epoch))
            .collect()
    }

    fn set_node_drain(&mut self, path: &NodePath, drain: Option<NodeDrain>) {
        let Some(cluster) = self.clusters.get_mut(&path.cluster) else {
            return;
        };
        match drain {
            Some(drain) => cluster.drained_nodes.insert(path.node.clone(), drain),
            None => cluster.drained_nodes.remove(&path.node),
        };
        self.lookup.touch_cluster(&path.cluster);
        self.lookup.touch_standing(self.index);
        self.lookup.touch_facts(self.index);
        self.mark(ObjectKey::Cluster(path.cluster.clone()));
        self.mark_instances_in(&path.cluster);
    }

    /// Marks the tables of a cluster's nodes dirty after its workers, or their number of siblings, changed.
    pub(super) fn touch_siblings(&mut self, cluster: &Name) {
        for node in self
            .clusters
            .get(cluster)
            .into_iter()
            .flat_map(|it| it.nodes.keys())
        {
            self.lookup.touch_node(cluster, node);
        }
        self.touch_tables();
    }

    fn drained_nodes(&self, cluster: &Name) -> Vec<NodePath> {
        let nodes = self.clusters.get(cluster).into_iter();
        let nodes = nodes.flat_map(|it| it.drained_nodes.keys());
        let path = |node| NodePath {
            cluster: cluster.clone(),
            node,
        };
        nodes.cloned().map(path).collect()
    }

    /// Advances the drains and removals of a cluster's nodes.
    pub(super) fn clear_nodes(&mut self, cluster: &Name) {
        for path in self.drained_nodes(cluster) {
            self.clear_node(&path);
        }
    }

    /// Stops a drained node's completed jobs. If it is being removed, stops the rest too, and then revokes it.
    fn clear_node(&mut self, path: &NodePath) {
        let drain = self.node_drain(&path.cluster, &path.node);
        let removal = drain.and_then(|it| it.removal);
        self.settle();
        let is_over = |slot: &Slot, it: &Binding| {
            it.state == BindingState::Active
                && (removal.is_some() || it.phase == Phase::Completed)
                && self.migrating(slot).is_none()
        };
        for (slot, epoch) in self.keys_on(path, is_over) {
            let live = self.live(&slot).map(|(_, it)| it.clone());
            if let Some(job) = live.filter(|it| it.runs_once() && !it.has_ended()) {
                self.complete(&slot, &job, None);
            }
            self.stop_binding(&slot, epoch);
        }
        self.settle();
        if removal == Some(Removal::Stopping) && self.is_quiet(path) {
            self.revoke_node(path);
        }
    }

    /// Ends the jobs that have begun on a node whose host is replaced, so that they do not run again.
    pub(crate) fn interrupt_jobs(&mut self, path: &NodePath) {
        self.settle();
        for (slot, epoch) in self.keys_on(path, |_, it| {
            it.state == BindingState::Active && it.runs_once() && !it.has_ended()
        }) {
            if let Some(job) = self.live(&slot).map(|(_, it)| it.clone()) {
                self.complete(&slot, &job, None);
            }
            self.stop_binding(&slot, epoch);
        }
    }

    /// True if nothing that a removal would cut short runs on the node, and no single writer may.
    fn is_quiet(&self, path: &NodePath) -> bool {
        let Some(cluster) = self.clusters.get(&path.cluster) else {
            return true;
        };
        // An owed stop names no node, so it may be for this one.
        if self.owed_stops.contains_key(&path.cluster) {
            let end_ms = self.fence_end_ms(cluster, None, self.longest_fence_ms(&path.cluster));
            if end_ms.is_none_or(|end_ms| end_ms > self.log_time_ms) {
                return false;
            }
        }
        let node = cluster.nodes.get(&path.node);
        let mut bindings = self.bindings_on(path).into_iter().map(|(_, _, it)| it);
        bindings.all(|it| {
            let grace_ms = it.template.runtime.fence_grace_ms();
            match self.fence_end_ms(cluster, node, grace_ms) {
                _ if it.has_ended() || node.is_none() => true,
                Some(end_ms) => it.template.writers != Writers::One || end_ms <= self.log_time_ms,
                None => false,
            }
        })
    }

    fn revoke_node(&mut self, path: &NodePath) {
        let mesh = self.mesh.as_ref().map_or("", |mesh| &mesh.name);
        let holder = format!("weft://{mesh}/node/{path}");
        // The list may have filled up since the removal began; the next report tries again.
        if self.revoke_certificate(&holder, None).is_ok() {
            let drain = self.node_drain(&path.cluster, &path.node);
            let revoked = drain.map(|drain| NodeDrain {
                removal: Some(Removal::Revoked),
                ..*drain
            });
            self.set_node_drain(path, revoked);
        }
    }

    /// Ends the drains of the nodes that are forgotten. A removed one takes the records of its volumes along.
    pub(super) fn end_node_drains(&mut self) {
        let clusters = self.clusters.iter();
        let gone = clusters.flat_map(|(name, cluster)| {
            let drains = cluster.drained_nodes.iter();
            let gone = drains.filter(|(node, _)| !cluster.nodes.contains_key(*node));
            gone.map(|(node, drain)| (name.clone(), node.clone(), *drain))
        });
        for (cluster, node, drain) in gone.collect::<Vec<_>>() {
            let path = NodePath { cluster, node };
            if drain.removal.is_some() {
                self.clear_node(&path);
                self.change_volumes_on(&path, |_| None);
            }
            self.set_node_drain(&path, None);
        }
    }
}
