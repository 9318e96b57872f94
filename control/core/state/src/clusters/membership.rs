//! Clusters register, are lost, drain and leave.

use std::sync::Arc;

use control_model::{
    facts::ClusterFacts,
    feature::Feature,
    goal::runtime::STOP_GRACE_MS,
    name::{Atom, Name, ServiceName, Slot},
    table::BindingState,
};

use super::{
    ClusterTag, Clusters,
    cluster::{Cluster, ClusterState, Node, ReplacedInstance},
    nodes::NodeDrain,
    stated::FactChange,
};
use crate::{
    applications::Applications,
    bindings::Binding,
    marks::{ObjectKey, Spreading},
    meta::{Meta, REST_MS},
    numbers::Numbers,
    outcome::{Applied, Refusal},
};

impl Clusters {
    /// Begins or continues a session with new facts. Returns the instances that were replaced while the cluster was lost.
    pub(crate) fn put_cluster(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        (name, session): (&Name, u64),
        (facts, fact_change): (ClusterFacts, Option<Box<FactChange>>),
        without_ipv4: Option<String>,
    ) -> Vec<ReplacedInstance> {
        let known = self.clusters.get(name);
        let drained_since_ms = known.and_then(|known| known.drained_since_ms);
        let leaving_since_ms = known.and_then(|known| known.leaving_since_ms);
        let certificate_ends_ms = known.and_then(|known| known.certificate_ends_ms);
        let first_epoch = known.map_or(0, |known| known.first_epoch);
        let owed_grace_ms = known.map_or(0, |known| known.owed_grace_ms);
        let drained_nodes = known.map(|it| it.drained_nodes.clone()).unwrap_or_default();
        // Its instances and capacity are unchanged.
        let goes_on = |known: &&Cluster| {
            meta.supports(Feature::LiveFacts)
                && known.session == session
                && known.state == ClusterState::Ready
        };
        let reported = known.filter(goes_on);
        let reported = reported.map_or((0, 0), |it| (it.reported_ms, it.reported_index));
        let published_facts = |it: &Cluster| (it.facts.carbon_g_kwh, it.without_ipv4.is_some());
        let is_other =
            known.map(published_facts) != Some((facts.carbon_g_kwh, without_ipv4.is_some()));
        let ruled_out = known.map(|it| it.ruled_out.clone()).unwrap_or_default();
        let accepts_other = known.is_some_and(|it| it.facts.namespaces != facts.namespaces);
        let mut nodes = known.map(|known| known.nodes.clone()).unwrap_or_default();
        let recorded = known.map(|it| it.recorded(meta)).unwrap_or_default();
        // Released blocks rest, so a cluster that turned IPv4 off and on could use up the last ones.
        if without_ipv4.is_some() && !self.is_rationed(meta, numbers, name) {
            for node in nodes.values_mut() {
                self.release_blocks(meta, numbers, node);
            }
        }
        for node in nodes.keys().filter(|_| is_other) {
            self.marks.touch_node(name, node);
        }
        let mut cluster = Cluster {
            facts,
            overridden: None,
            fact_change,
            ruled_out,
            session,
            state: ClusterState::Ready,
            without_ipv4,
            reported_ms: reported.0,
            reported_index: reported.1,
            drained_since_ms,
            leaving_since_ms,
            certificate_ends_ms,
            first_epoch,
            owed_grace_ms,
            drained_nodes,
            downtime: self.downtime_on_return(meta, name),
            replaced: Vec::new(),
            successor: self.clusters.get(name).and_then(|it| it.successor.clone()),
            nodes,
            kind: None,
        };
        cluster.follow(&recorded, self.stated.get(name));
        let before = self.clusters.insert(name.clone(), cluster);
        if before
            .as_ref()
            .is_none_or(|it| it.state != ClusterState::Ready)
        {
            self.marks.spread(Spreading::State(name.clone()));
        }
        self.marks.spread(Spreading::Exports(name.clone()));
        self.marks.spread(Spreading::Ports(name.clone()));
        if is_other || accepts_other {
            // Its instances may get different addresses, or secrets.
            self.marks.touch_cluster(name);
        }
        self.marks.mark(ObjectKey::Cluster(name.clone()));
        self.marks.touch_tables();
        self.marks.touch_standing(name);
        before.map(|it| it.replaced).unwrap_or_default()
    }

    /// Takes a registration that changes no decision; `None` for any other.
    pub(crate) fn refresh_cluster(
        &mut self,
        name: &Name,
        session: u64,
        facts: &ClusterFacts,
    ) -> Option<Applied> {
        if let Some(known) = self.clusters.get_mut(name)
            && known.session == session
            && known.state == ClusterState::Ready
            && known.reports_like(facts)
        {
            if known.facts.sources == facts.sources {
                return Some(Applied::Unchanged);
            }
            known.facts.sources.clone_from(&facts.sources);
            self.marks.mark(ObjectKey::Cluster(name.clone()));
            return Some(Applied::Changed);
        }
        None
    }

    /// The cluster, if `session` is its current one and it is not lost.
    pub(crate) fn session(&self, name: &Name, session: u64) -> Result<&Cluster, Refusal> {
        let cluster = self
            .clusters
            .get(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.session != session {
            return Err(Refusal::StaleSession {
                cluster: name.clone(),
                current: cluster.session,
                named: session,
            });
        }
        match cluster.state {
            ClusterState::Ready => Ok(cluster),
            ClusterState::Lost { .. } => Err(Refusal::ClusterLost(name.clone())),
        }
    }

    /// Notes that the cluster's lease has expired, and that none of its nodes is ready.
    pub(crate) fn lose(&mut self, meta: &Meta, name: &Name) {
        let now = meta.log_time_ms();
        if let Some(cluster) = self.clusters.get_mut(name) {
            let before = cluster.nodes.clone();
            cluster.state = ClusterState::Lost { since_ms: now };
            for node in cluster.nodes.values_mut() {
                node.not_ready_since_ms.get_or_insert(now);
                node.report.lose();
            }
            self.mark_paths(meta, name, &before);
        }
        self.excuse_mass_outage(meta);
        self.touch_landmark(meta, name);
        self.marks.spread(Spreading::Exports(name.clone()));
        self.marks.spread(Spreading::Ports(name.clone()));
        self.marks.spread(Spreading::Health(name.clone()));
        self.marks.spread(Spreading::State(name.clone()));
        self.marks.touch_standing(name);
        self.marks.mark(ObjectKey::Cluster(name.clone()));
    }

    pub(crate) fn remove_cluster(&mut self, meta: &Meta, numbers: &mut Numbers, name: &Name) {
        if let Some(cluster) = self.clusters.remove(name) {
            for (node, mut gone) in cluster.nodes {
                self.release_blocks(meta, numbers, &mut gone);
                self.marks.mark(ObjectKey::Node(name.clone(), node));
            }
            self.marks.mark(ObjectKey::Cluster(name.clone()));
        }
        self.marks.spread(Spreading::State(name.clone()));
        self.marks.spread(Spreading::Ports(name.clone()));
        self.marks.spread(Spreading::Peers);
        self.marks.touch_everything();
    }

    /// Removes the nodes that have been absent for [`REST_MS`], or are absent and revoked.
    pub(crate) fn drop_absent_nodes(&mut self, meta: &Meta, numbers: &mut Numbers) {
        let now = meta.log_time_ms();
        let mut gone = Vec::new();
        for name in self.names_tagged(ClusterTag::AbsentNode) {
            let Some(cluster) = self.clusters.get_mut(&name) else {
                continue;
            };
            let over = |name: &Atom, node: &mut Node| {
                node.absent_since_ms.is_some_and(|since| {
                    let drain = cluster.drained_nodes.get(name);
                    now.saturating_sub(since) >= REST_MS || drain.is_some_and(NodeDrain::is_revoked)
                })
            };
            let ended = cluster.nodes.extract_if(.., over);
            gone.extend(ended.map(|(node, ended)| (name.clone(), node, ended)));
        }
        if !gone.is_empty() {
            self.marks.spread(Spreading::Peers);
        }
        for (cluster, name, mut node) in gone {
            self.release_blocks(meta, numbers, &mut node);
            self.marks.touch_node(&cluster, &name);
            if node.is_worker() || self.nodes_in(&cluster).any(Node::is_worker) {
                self.touch_siblings(&cluster);
            }
            self.marks.mark(ObjectKey::Cluster(cluster.clone()));
            self.marks.mark(ObjectKey::Node(cluster, name));
            self.marks.touch_tables();
        }
    }

    /// Remembers a binding that ends in a lost cluster, unless it was on its way out already.
    pub(crate) fn note_replaced(
        &mut self,
        meta: &Meta,
        applications: &Applications,
        slot: &Slot,
        epoch: u64,
        binding: Arc<Binding>,
    ) {
        let may_return = meta.supports(Feature::FailBack)
            && matches!(binding.state, BindingState::Active | BindingState::Probing)
            && !binding.has_ended()
            && !binding.is_withheld
            && binding.checks.is_none()
            && applications.services().contains_key(&slot.service);
        let name = binding.cluster.clone();
        if let Some(cluster) = self.clusters.get_mut(&name).filter(|_| may_return) {
            let slot = slot.clone();
            cluster.replaced.push(ReplacedInstance {
                slot,
                epoch,
                binding,
            });
            self.marks.mark(ObjectKey::Cluster(name));
        }
    }

    /// Forgets the replaced instances of a deleted service, which a new one of its name must not inherit.
    pub(crate) fn forget_replaced(&mut self, service: &ServiceName) {
        for name in self.names_tagged(ClusterTag::ReplacedInstance) {
            let is_gone = |it: &mut ReplacedInstance| it.slot.service == *service;
            let cluster = self.clusters.get_mut(&name);
            if cluster.is_some_and(|it| it.replaced.extract_if(.., is_gone).count() > 0) {
                self.marks.mark(ObjectKey::Cluster(name));
            }
        }
    }

    /// Begins or ends a drain; an end also ends the leaving. Returns whether that is a change.
    pub(crate) fn set_drained(
        &mut self,
        meta: &Meta,
        name: &Name,
        drain: bool,
    ) -> Result<bool, Refusal> {
        let cluster = self
            .clusters
            .get_mut(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.drained_since_ms.is_some() == drain {
            return Ok(self.confirm_loss(meta, name));
        }
        cluster.drained_since_ms = drain.then_some(meta.log_time_ms());
        cluster.leaving_since_ms = None;
        self.touch_drained(name);
        Ok(true)
    }

    /// Drains the cluster for good. Returns whether that is a change.
    pub(crate) fn begin_leaving(&mut self, meta: &Meta, name: &Name) -> Result<bool, Refusal> {
        let cluster = self
            .clusters
            .get_mut(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.leaving_since_ms.is_some() {
            return Ok(self.confirm_loss(meta, name));
        }
        cluster.leaving_since_ms = Some(meta.log_time_ms());
        cluster.drained_since_ms.get_or_insert(meta.log_time_ms());
        self.confirm_loss(meta, name);
        self.touch_drained(name);
        Ok(true)
    }

    /// Dates the drain of a cluster that was lost since then anew: only a drain after the loss says that it is gone.
    fn confirm_loss(&mut self, meta: &Meta, name: &Name) -> bool {
        let is_stale = |it: &&mut Cluster| match (it.state, it.drained_since_ms) {
            (ClusterState::Lost { since_ms }, Some(drained_ms)) => drained_ms <= since_ms,
            _ => false,
        };
        let cluster = self.clusters.get_mut(name).filter(is_stale);
        let Some(cluster) = cluster.filter(|_| meta.supports(Feature::RepeatedDrains)) else {
            return false;
        };
        cluster.drained_since_ms = Some(meta.log_time_ms());
        self.touch_drained(name);
        true
    }

    fn touch_drained(&mut self, name: &Name) {
        self.marks.spread(Spreading::State(name.clone()));
        self.marks.mark(ObjectKey::Cluster(name.clone()));
        self.marks.touch_standing(name);
    }

    pub(crate) fn raise_owed_grace(&mut self, name: &Name, grace_ms: u64) {
        if let Some(cluster) = self
            .clusters
            .get_mut(name)
            .filter(|_| grace_ms > STOP_GRACE_MS)
        {
            cluster.owed_grace_ms = cluster.owed_grace_ms.max(grace_ms);
        }
    }

    pub(crate) fn clear_owed_grace(&mut self, name: &Name) {
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.owed_grace_ms = 0;
        }
    }
}
