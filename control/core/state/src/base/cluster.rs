//! Commands about the mesh, its clusters and their nodes.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr},
};

use control_model::{
    facts::ClusterFacts,
    feature::Feature,
    name::{Atom, Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};
use ebpf_common::addr::{BLOCK4_LEN, BLOCK4_SIZE, Mesh4, Mesh6, Name4, Name6};
use ipnet::{IpNet, Ipv4Net};

use super::{Binding, Cluster, ClusterState, KnowledgeBase, Mesh, Node, NodeDrain, REST_MS};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::ObjectKey,
};

/// Valid leases: long enough for a busy network, short enough for a user to wait out.
const LEASE_MS: std::ops::RangeInclusive<u64> = 500..=3_600_000;

impl Mesh {
    /// The IPv6 space; `None` for prefixes that [`KnowledgeBase::apply`] does not accept.
    #[must_use]
    pub fn space6(&self) -> Option<Mesh6> {
        (self.prefix6.prefix_len() == Mesh6::LEN)
            .then(|| Mesh6::new(self.prefix6.addr().to_bits()))
            .flatten()
    }

    /// The IPv4 space, where the mesh has one.
    #[must_use]
    pub fn space4(&self) -> Option<Mesh4> {
        let prefix = self.prefix4?;
        Mesh4::new(prefix.addr().to_bits(), prefix.prefix_len())
    }

    /// The number of the node that an endpoint's IPv6 address is on; `None` for any other address.
    #[must_use]
    pub fn node_of(&self, addr6: Ipv6Addr) -> Option<u32> {
        match self.space6()?.decode(addr6.to_bits()) {
            Some(Name6::Endpoint { node, .. }) => Some(node),
            _ => None,
        }
    }

    /// The number of the /27 block that an endpoint's IPv4 address is in; `None` for any other address.
    #[must_use]
    pub fn block_of(&self, addr4: Ipv4Addr) -> Option<u32> {
        match self.space4()?.decode(addr4.to_bits()) {
            Some(Name4::Endpoint { offset }) => Some(offset / BLOCK4_SIZE),
            _ => None,
        }
    }

    /// A /27 block by its number.
    #[must_use]
    pub fn block4(&self, block: u32) -> Option<Ipv4Net> {
        Ipv4Net::new(self.space4()?.block_base(block)?.into(), BLOCK4_LEN).ok()
    }
}

impl KnowledgeBase {
    pub(super) fn init_mesh(&mut self, mesh: &Mesh) -> Outcome {
        if let Some(current) = &self.mesh {
            return if current == mesh {
                Ok(Applied::Unchanged)
            } else {
                Err(Refusal::OtherMesh(current.name.clone()))
            };
        }
        let bad = |field: &str, problem: String| {
            Err(Refusal::BadMesh {
                field: field.to_owned(),
                problem,
            })
        };
        if mesh.name.is_empty() {
            return bad("name", "is empty: give the mesh a name".to_owned());
        }
        if mesh.space6().is_none() {
            return bad(
                "prefix6",
                format!(
                    "{} is not a /48 of fd00::/8 without host bits",
                    mesh.prefix6
                ),
            );
        }
        if let Some(prefix) = mesh.prefix4
            && mesh.space4().is_none()
        {
            return bad(
                "prefix4",
                format!("{prefix} is not a /12 to /16 without host bits"),
            );
        }
        if !LEASE_MS.contains(&mesh.lease_ms) {
            let (least, most) = (LEASE_MS.start(), LEASE_MS.end());
            let problem = format!("{} is out of range: use {least} to {most}", mesh.lease_ms);
            return bad("lease_ms", problem);
        }
        self.mesh = Some(mesh.clone());
        self.next_epoch = self.next_epoch.max(1);
        self.touch_everything();
        Ok(Applied::Changed)
    }

    pub(crate) fn register_cluster(
        &mut self,
        name: &Name,
        session: u64,
        facts: &ClusterFacts,
    ) -> Outcome {
        let facts = self.accepted_facts(name, facts)?;
        let without_ipv4 = self.collision(name, &facts)?;
        if let Some(known) = self.clusters.get_mut(name)
            && known.session == session
            && known.state == ClusterState::Ready
            && known.reports_like(&facts)
        {
            if known.facts.sources == facts.sources {
                return Ok(Applied::Unchanged);
            }
            known.facts.sources = facts.sources;
            self.mark(ObjectKey::Cluster(name.clone()));
            return Ok(Applied::Changed);
        }
        let fact_change = self.audit_facts(name, &facts);
        let known = self.clusters.get(name);
        let drained_since_ms = known.and_then(|known| known.drained_since_ms);
        let leaving_since_ms = known.and_then(|known| known.leaving_since_ms);
        let certificate_ends_ms = known.and_then(|known| known.certificate_ends_ms);
        let first_epoch = known.map_or(0, |known| known.first_epoch);
        let owed_grace_ms = known.map_or(0, |known| known.owed_grace_ms);
        let drained_nodes = known.map(|it| it.drained_nodes.clone()).unwrap_or_default();
        // Its instances and capacity are unchanged.
        let goes_on = |known: &&Cluster| {
            self.supports(Feature::LiveFacts)
                && known.session == session
                && known.state == ClusterState::Ready
        };
        let reported = known.filter(goes_on);
        let reported = reported.map_or((0, 0), |it| (it.reported_ms, it.reported_index));
        let told = |it: &Cluster| (it.facts.carbon_g_kwh, it.without_ipv4.is_some());
        let is_other = known.map(told) != Some((facts.carbon_g_kwh, without_ipv4.is_some()));
        let ruled_out = known.map(|it| it.ruled_out.clone()).unwrap_or_default();
        let accepts_other = known.is_some_and(|it| it.facts.namespaces != facts.namespaces);
        let mut nodes = known.map(|known| known.nodes.clone()).unwrap_or_default();
        if without_ipv4.is_some() {
            for node in nodes.values_mut() {
                self.release_blocks(node);
            }
        }
        for node in nodes.keys().filter(|_| is_other) {
            self.lookup.touch_node(name, node);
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
            downtime: self.downtime_on_return(name),
            replaced: Vec::new(),
            successor: self.clusters.get(name).and_then(|it| it.successor.clone()),
            nodes,
            kind: None,
        };
        cluster.follow(self.stated.get(name));
        let before = self.clusters.insert(name.clone(), cluster);
        if before
            .as_ref()
            .is_none_or(|it| it.state != ClusterState::Ready)
        {
            self.mark_instances_in(name);
        }
        self.touch_exports(name);
        self.mark_published(name);
        if is_other || accepts_other {
            // Its instances may get different addresses, or secrets.
            self.lookup.touch_cluster(name);
        }
        self.mark(ObjectKey::Cluster(name.clone()));
        self.touch_tables();
        self.lookup.touch_standing(self.index);
        self.fail_back(name, before.map(|it| it.replaced).unwrap_or_default());
        Ok(Applied::Changed)
    }

    /// The facts to store for a cluster. After an agent's restart, the last readings hold until it has new ones.
    fn accepted_facts(&self, name: &Name, facts: &ClusterFacts) -> Result<ClusterFacts, Refusal> {
        let mut facts = facts.clone();
        facts.limit_to(self.level);
        if let Some(problem) = facts.details_problem() {
            let path = format!("cluster {name}");
            return Err(Refusal::Invalid { path, problem });
        } else if let Some(known) = self.clusters.get(name) {
            facts.inherit_readings(&known.facts);
        }
        Ok(facts)
    }

    /// Checks the cluster's prefixes against the mesh's. An IPv4 overlap returns the reason to turn IPv4 off; an IPv6
    /// overlap is an error.
    fn collision(&self, name: &Name, facts: &ClusterFacts) -> Result<Option<String>, Refusal> {
        let Some(mesh) = &self.mesh else {
            return Err(Refusal::NoMesh);
        };
        let mut without_ipv4 = None;
        for prefix in &facts.prefixes {
            match (prefix, mesh.prefix4) {
                (IpNet::V6(own), _) if overlap(IpNet::V6(*own), IpNet::V6(mesh.prefix6)) => {
                    return Err(Refusal::PrefixCollision {
                        cluster: name.clone(),
                        prefix: own.to_string(),
                        mesh: mesh.prefix6.to_string(),
                    });
                }
                (IpNet::V4(own), Some(ours)) if overlap(IpNet::V4(*own), IpNet::V4(ours)) => {
                    without_ipv4 = Some(format!(
                        "its prefix {own} overlaps the mesh's {ours}: it is reached by IPv6 only"
                    ));
                }
                _ => {}
            }
        }
        Ok(without_ipv4)
    }

    /// The cluster, if `session` is its current one and it is not lost.
    pub(super) fn session(&self, name: &Name, session: u64) -> Result<&Cluster, Refusal> {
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

    /// Whether an agent that presents `session` may serve the cluster. Only the last session proves that it is the same
    /// agent. A different one would duplicate the running instances, so the previous agent must be lost and its
    /// one-writer services fenced.
    #[must_use]
    pub fn admits(&self, name: &Name, session: Option<u64>, now_ms: u64) -> bool {
        let Some(known) = self.clusters.get(name) else {
            return true;
        };
        let fenced_ms = match known.state {
            _ if session == Some(known.session) => return true,
            _ if session.is_some() && self.trusts_session(name) => return true,
            ClusterState::Ready => return false,
            ClusterState::Lost { since_ms } => {
                since_ms + self.fence_margin_ms(self.longest_fence_ms(name))
            }
        };
        fenced_ms <= now_ms.max(self.log_time_ms)
    }

    pub(super) fn lost(&mut self, name: &Name, session: u64) -> Outcome {
        if let Err(refusal) = self.session(name, session) {
            return match refusal {
                Refusal::UnknownCluster(_) => Err(refusal),
                _ => Ok(Applied::Unchanged),
            };
        }
        let now = self.log_time_ms;
        if let Some(cluster) = self.clusters.get_mut(name) {
            let before = cluster.nodes.clone();
            cluster.state = ClusterState::Lost { since_ms: now };
            for node in cluster.nodes.values_mut() {
                node.not_ready_since_ms.get_or_insert(now);
                node.report.lose();
            }
            self.mark_paths(name, &before);
        }
        self.excuse_mass_outage();
        self.update_paths(name);
        self.touch_landmark(name);
        self.touch_exports(name);
        self.mark_published(name);
        self.touch_unready(name);
        self.mark_instances_in(name);
        self.lookup.touch_standing(self.index);
        self.mark(ObjectKey::Cluster(name.clone()));
        self.settle();
        let on_their_way_out = |slot: &Slot, _, binding: &Binding| match binding.state {
            BindingState::Stopping => true,
            BindingState::Draining { .. } => self.migrating(slot).is_none(),
            BindingState::Active | BindingState::Probing => false,
        };
        for (slot, epoch) in self.bindings_in(name, on_their_way_out) {
            self.stop_binding(&slot, epoch);
        }
        Ok(Applied::Changed)
    }

    pub(super) fn drain_cluster(&mut self, name: &Name, drain: bool) -> Outcome {
        let now = self.log_time_ms;
        let cluster = self
            .clusters
            .get_mut(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.drained_since_ms.is_some() == drain {
            return Ok(match drain && self.end_jobs_in(name) {
                true => Applied::Changed,
                false => Applied::Unchanged,
            });
        }
        cluster.drained_since_ms = drain.then_some(now);
        // Undraining cancels a pending leave.
        cluster.leaving_since_ms = None;
        self.mark_instances_in(name);
        match drain {
            true => _ = self.end_jobs_in(name),
            false => self.keep_volumes(name),
        }
        self.mark(ObjectKey::Cluster(name.clone()));
        self.lookup.touch_standing(self.index);
        Ok(Applied::Changed)
    }

    /// A cluster is to leave the mesh: it is drained, if it is not already.
    pub(super) fn leave_cluster(&mut self, name: &Name) -> Outcome {
        // A slot whose data is there holds the cluster up by itself.
        let copies = (self.volumes_in(name)).filter(|(slot, _)| !self.is_tied(slot, name));
        if let Some(problem) = self.last_copy_among(copies) {
            let cluster = name.clone();
            return Err(Refusal::ClusterInUse { cluster, problem });
        }
        let now = self.log_time_ms;
        let cluster = self
            .clusters
            .get_mut(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.leaving_since_ms.is_some() {
            return Ok(Applied::Unchanged);
        }
        cluster.leaving_since_ms = Some(now);
        cluster.drained_since_ms.get_or_insert(now);
        self.end_jobs_in(name);
        self.mark_instances_in(name);
        self.mark(ObjectKey::Cluster(name.clone()));
        self.lookup.touch_standing(self.index);
        Ok(Applied::Changed)
    }

    /// Removes a lost cluster. Unconfirmed stops block this unless `abandon` is set. If an abandoned cluster returns,
    /// its instances that were placed elsewhere are stopped, and those of deleted applications keep running.
    pub(super) fn forget_cluster(&mut self, name: &Name, abandon: bool) -> Outcome {
        self.settle();
        let cluster = self
            .clusters
            .get(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        let in_use = |problem: String| {
            Err(Refusal::ClusterInUse {
                cluster: name.clone(),
                problem,
            })
        };
        let ClusterState::Lost { since_ms } = cluster.state else {
            return in_use("its agent is connected: stop the agent first".to_owned());
        };
        let is_due = |_: &Slot, _, it: &Binding| it.phase != Phase::Completed;
        if let Some((slot, _)) = self.bindings_in(name, is_due).first() {
            return in_use(if self.is_tied(slot, name) {
                format!(
                    "{slot} waits for its data there: if that is gone for good, run weft cluster drain {name} --abandon-data"
                )
            } else if self.live(slot).is_some_and(|(_, it)| it.runs_once()) {
                format!("job {slot} may still run there: weft cluster drain {name} gives it up")
            } else {
                format!(
                    "{slot} is bound there: wait until it is placed elsewhere; weft explain {} says what keeps it",
                    slot.service
                )
            });
        }
        if let Some(owed) = self.owed_stops.get(name).filter(|_| !abandon) {
            let first = owed.first();
            let first = first.map(|id| format!("{}/{}", id.service, id.instance));
            return in_use(format!(
                "it has not said that {} of its instances have stopped ({}): if its machines are gone for good, add \
                 --abandon",
                owed.len(),
                first.unwrap_or_default()
            ));
        }
        if let Some(doubt) = self.last_copy_among(self.volumes_in(name).filter(|_| !abandon)) {
            return in_use(format!("{doubt}; --abandon gives it up"));
        }
        // The cluster's record is the only source for how long its instances may still write.
        let fenced_ms = since_ms + self.fence_margin_ms(self.longest_fence_ms(name));
        if self.owed_stops.contains_key(name) && fenced_ms > self.log_time_ms {
            return in_use(format!(
                "what ran there may write for another {} s: wait so long",
                (fenced_ms - self.log_time_ms).div_ceil(1_000)
            ));
        }
        if cluster.leaving_since_ms.is_some() && self.supports(Feature::RevokeOnLeave) {
            self.revoke_hosts_of(name);
        }
        for (slot, epoch) in self.bindings_in(name, |_, _, _| true) {
            self.remove_binding(&slot, epoch);
        }
        self.mark_instances_in(name);
        self.forget_volumes(name);
        if let Some(cluster) = self.clusters.remove(name) {
            for (node, mut gone) in cluster.nodes {
                self.release_blocks(&mut gone);
                self.mark(ObjectKey::Node(name.clone(), node));
            }
            self.mark(ObjectKey::Cluster(name.clone()));
        }
        self.update_paths(name);
        self.mark_all_paths();
        self.owed_stops.remove(name);
        self.take_orphans(|_, it| it.cluster == *name);
        self.prune_declared();
        self.mark_published(name);
        self.touch_everything();
        Ok(Applied::Changed)
    }

    /// Tells watches about the bindings and volumes in a cluster, whose state is part of what users see of them.
    pub(super) fn mark_instances_in(&mut self, name: &Name) {
        self.settle();
        for (slot, epoch) in self.bindings_in(name, |_, _, _| true) {
            self.mark(ObjectKey::Binding(slot, epoch));
        }
        let applications = self.volumes_in(name).map(|(slot, _)| slot.service.app());
        for application in applications.collect::<BTreeSet<_>>() {
            self.mark(ObjectKey::Application(application));
        }
    }

    /// Frees numbers whose quarantine is over, and forgets nodes that are removed or long absent.
    pub(super) fn rest(&mut self) {
        let now = self.log_time_ms;
        self.drop_expired_seals();
        let mut gone = Vec::new();
        for (name, cluster) in &mut self.clusters {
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
            self.mark_all_paths();
        }
        for (cluster, name, mut node) in gone {
            self.release_blocks(&mut node);
            self.lookup.touch_node(&cluster, &name);
            let mut others = self
                .clusters
                .get(&cluster)
                .into_iter()
                .flat_map(|it| it.nodes.values());
            if node.is_worker() || others.any(Node::is_worker) {
                self.touch_siblings(&cluster);
            }
            self.mark(ObjectKey::Cluster(cluster.clone()));
            self.mark(ObjectKey::Node(cluster, name));
            self.touch_tables();
        }
        self.end_node_drains();
        let drained = |(service, before): &(ServiceName, u64)| {
            let bound = self.slots.iter().any(|(slot, bindings)| {
                slot.service == *service && bindings.keys().any(|epoch| epoch < before)
            });
            let owed = self
                .owed_stops
                .values()
                .flatten()
                .any(|id| id.epoch < *before && id.service == service.to_string());
            !bound && !owed
        };
        let mut numbers = std::mem::take(&mut self.numbers);
        for pool in [
            &mut numbers.services6,
            &mut numbers.services4,
            &mut numbers.instances4,
            &mut numbers.blocks4,
        ] {
            pool.wake(now, drained);
        }
        self.numbers = numbers;
    }
}

fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

impl KnowledgeBase {
    /// The time up to which the cluster's last report is known to hold. Its lease vouches for one that is not repeated.
    #[must_use]
    pub fn heard_ms(&self, cluster: &Cluster, now_ms: u64) -> u64 {
        let holds = self.supports(Feature::QuietLog)
            && cluster.state == ClusterState::Ready
            && cluster.reported_ms > 0;
        if holds {
            now_ms.max(cluster.reported_ms)
        } else {
            cluster.reported_ms
        }
    }
}
