//! Applies the clusters' reports of their nodes and instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    host::HostFacts,
    name::{Atom, InstanceId, Name, ServiceName, Slot},
    report::{Changes, InstanceReport, NodeReport, Phase, Report},
    table::BindingState,
};

use super::{
    Binding, DOUBLED, KnowledgeBase, LAST, Node, REFUSED_MS, REST_MS, RefusedBy,
    numbers::Quarantine,
};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::{ObjectKey, Touch},
    peers,
};

/// Idle time before a /27 block is released: longer than a pod takes to restart.
const BLOCK_IDLE_MS: u64 = 60_000;

impl Node {
    /// Whether both appear the same in node tables.
    fn looks_like(&self, other: &Self) -> bool {
        (self.number, &self.report.public_key, self.report.tunnel)
            == (other.number, &other.report.public_key, other.report.tunnel)
            && self.blocks4.keys().eq(other.blocks4.keys())
    }
}

impl KnowledgeBase {
    pub(super) fn report(&mut self, name: &Name, session: u64, report: &Report) -> Outcome {
        self.session(name, session)?;
        let is_gone = |node: &str| !report.nodes.contains_key(node);
        self.report_nodes(name, &report.nodes, is_gone);
        let listed = BTreeSet::from_iter(report.instances.iter().map(|it| &it.id));
        self.take_orphans(|_, it| it.cluster == *name && !listed.contains(&it.report.id));
        self.report_instances(name, &report.instances);
        for (slot, epoch) in self.unreported(name, &report.instances) {
            self.forget_instance(name, &slot, epoch);
        }
        self.clear_nodes(name);
        Ok(Applied::Changed)
    }

    /// Reconstructs the agent's last report in this session, with its log index; `None` before the first report and for
    /// a lost cluster. A lead that receives a full report logs only the difference from this.
    #[must_use]
    pub fn reported(&self, name: &Name, session: u64) -> Option<(u64, Report)> {
        let cluster = self.session(name, session).ok()?;
        let there = |node: &Node| node.absent_since_ms.is_none();
        let nodes = cluster.nodes.iter().filter(|(_, node)| there(node));
        // Other phases are logged again, because their effect also depends on the desired state.
        let runs = |_: &Slot, _, it: &Binding| {
            matches!(it.phase, Phase::Ready | Phase::NotReady) || it.is_pulling()
        };
        let instances = self.bindings_in(name, runs).into_iter();
        let instance = |(slot, epoch): (Slot, u64)| {
            let binding = self.slots.get(&slot)?.get(&epoch)?;
            Some(InstanceReport {
                id: slot.at(epoch),
                node: binding.node.to_string(),
                phase: binding.phase,
                endpoint: binding.endpoint.clone(),
                reason: binding.reason.to_string(),
                exit_code: None,
                image: self.reported_image(&slot, binding),
                terminating: binding.terminating.clone(),
                is_listening: false,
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
        let has_orphans = self.orphans().any(|(_, it)| it.cluster == *name);
        (cluster.reported_index > 0 && !has_orphans).then_some((cluster.reported_index, report))
    }

    /// The instances that must be logged again even if unchanged, because their effect also depends on the desired
    /// state.
    #[must_use]
    pub fn unsettled<'a>(
        &self,
        name: &Name,
        instances: impl IntoIterator<Item = &'a InstanceReport>,
    ) -> BTreeSet<InstanceId> {
        let is_settled = |it: &InstanceReport| {
            let is_heard_once = match it.phase {
                Phase::Starting | Phase::Ready | Phase::NotReady | Phase::Completed => true,
                Phase::Refused => self.supports(Feature::Base),
                Phase::Stopped => false,
            };
            let slot = Slot::of(&it.id).ok().filter(|_| is_heard_once);
            let lives = slot.and_then(|slot| self.slots.get(&slot));
            let binding = lives.and_then(|lives| lives.get(&it.id.epoch));
            binding.is_some_and(|binding| binding.cluster == *name)
        };
        let unsettled = instances.into_iter().filter(|it| !is_settled(it));
        unsettled.map(|it| it.id.clone()).collect()
    }

    /// True if a report that says nothing new still has an effect, because something waits for time to pass.
    #[must_use]
    pub fn awaits_report(&self, name: &Name) -> bool {
        let Some(cluster) = self
            .clusters
            .get(name)
            .filter(|_| self.supports(Feature::QuietLog))
        else {
            return true;
        };
        let mesh4 = self
            .mesh
            .as_ref()
            .filter(|it| it.space4().is_some() && cluster.without_ipv4.is_none());
        let awaits_blocks = |node: &Node| {
            mesh4.is_some_and(|mesh| {
                let mut used = node.report.used4.iter().filter_map(|it| mesh.block_of(*it));
                node.blocks4.values().flatten().count() != 1
                    || used.any(|it| !node.blocks4.contains_key(&it))
            })
        };
        let mut faults = self
            .paths
            .relayed
            .partners(name)
            .chain(self.paths.unreachable.partners(name));
        self.recent_paths
            .partners(name)
            .any(|other| !self.is_lost(other))
            || self.owed_stops.contains_key(name)
            || cluster
                .drained_nodes
                .values()
                .any(|it| it.removal.is_some())
            || cluster.nodes.values().any(awaits_blocks)
            || !cluster.nodes.values().any(|it| it.report.ready) && faults.next().is_some()
    }

    pub(super) fn report_changes(
        &mut self,
        name: &Name,
        (session, after): (u64, u64),
        changes: &Changes,
    ) -> Outcome {
        let last = self.session(name, session)?.reported_index;
        if last != after {
            return Err(Refusal::Invalid {
                path: "after".to_owned(),
                problem: format!(
                    "is entry {after}, and the last report is entry {last}: report all"
                ),
            });
        }
        let is_gone = |node: &str| changes.gone_nodes.iter().any(|gone| gone == node);
        self.report_nodes(name, &changes.nodes, is_gone);
        self.report_instances(name, &changes.instances);
        for id in &changes.gone {
            if let Ok(slot) = Slot::of(id) {
                self.take_orphan(name, &slot, id.epoch);
                self.forget_instance(name, &slot, id.epoch);
            }
        }
        self.clear_nodes(name);
        Ok(Applied::Changed)
    }

    /// Applies the node part of a report.
    fn report_nodes(
        &mut self,
        name: &Name,
        reports: &BTreeMap<String, NodeReport>,
        is_gone: impl Fn(&str) -> bool,
    ) {
        let Some(cluster) = self.clusters.get(name) else {
            return;
        };
        let with4 = cluster.without_ipv4.is_none();
        let mut nodes = cluster.nodes.clone();
        for (node, facts) in reports {
            self.report_node(&mut nodes, node, facts);
        }
        self.keep_addresses(name, &mut nodes, reports);
        for (name, node) in &mut nodes {
            if is_gone(name) {
                node.absent_since_ms.get_or_insert(self.log_time_ms);
                node.not_ready_since_ms.get_or_insert(self.log_time_ms);
                node.report.lose();
            }
            // A free block may be that of a node which has yet to report.
            if with4 && (!self.is_relearning() || self.awaits_restore() && node.report.is_blank()) {
                self.balance_blocks(node);
            }
        }
        let has_deltas = self.supports(Feature::Base);
        let kind = reports.values().find_map(|it| it.host.kind());
        let kind = kind.filter(|_| self.supports(Feature::HostSettings));
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.kind = kind.or(cluster.kind);
            if has_deltas {
                let is_second = match cluster.reported_index {
                    0 => cluster.reported_ms == self.log_time_ms,
                    last => last == self.index,
                };
                // The index cannot tell two reports in one entry apart, so neither may be the base of a delta.
                cluster.reported_index = if is_second { 0 } else { self.index };
            }
            cluster.reported_ms = self.log_time_ms;
            let before = std::mem::replace(&mut cluster.nodes, nodes.clone());
            self.touch_differing(name, &before, &nodes);
            self.mark_paths(name, &before);
            self.mark_changed_ports(name, &before);
            let has_recovered = |(node, was): (&Atom, &Node)| {
                was.report.host.pressure.is_some()
                    && nodes
                        .get(node)
                        .is_some_and(|it| it.report.host.pressure.is_none())
            };
            if before.iter().any(has_recovered) {
                self.retry_refused(name);
            }
        }
        self.update_paths(name);
        self.mark(ObjectKey::Cluster(name.clone()));
    }

    fn report_node(&mut self, nodes: &mut BTreeMap<Atom, Node>, name: &str, facts: &NodeReport) {
        let now = self.log_time_ms;
        let mut facts = facts.clone();
        facts.addresses = None;
        if !self.supports(Feature::Paths) {
            facts.clear_paths();
        }
        if !self.supports(Feature::Hosts) {
            facts.host = HostFacts::default();
        }
        facts.host.spreads &= self.supports(Feature::Respread);
        facts.host.is_detached &= self.supports(Feature::DetachedNodes);
        facts.host.is_standby &= self.supports(Feature::TakeOver);
        facts.host.pressure = facts
            .host
            .pressure
            .filter(|_| self.supports(Feature::Pressure));
        facts
            .host
            .free_disk
            .take_if(|_| !self.supports(Feature::Transfers));
        if !self.supports(Feature::LostHistory) {
            facts.host.table_failure.clear();
        }
        if !self.supports(Feature::HostSettings) {
            (facts.host.runtime_failure, facts.host.agent_settings) = Default::default();
        }
        facts.host.knows_options &= self.supports(Feature::ContainerOptions);
        match nodes.get_mut(name) {
            Some(node) => {
                // A restarted agent may know nothing of a dead host, which must stay removable.
                if !facts.ready && facts.host.managed_by.is_none() {
                    facts.host.managed_by = node.report.host.managed_by;
                }
                // Nor of one that has yet to find it, and may have to take over.
                if !facts.ready && facts.cpu_milli == 0 && node.report.host.is_standby {
                    facts.host.is_standby = true;
                    facts.underlay.clone_from(&node.report.underlay);
                }
                let shown = |it: &NodeReport| (it.public_key.clone(), it.tunnel);
                if shown(&node.report) != shown(&facts) {
                    self.touch_tables();
                }
                node.absent_since_ms = None;
                node.not_ready_since_ms =
                    (!facts.ready).then(|| node.not_ready_since_ms.unwrap_or(now));
                node.report = facts;
            }
            None => {
                // A mesh that ever had 2^32 nodes gives no more numbers: the node stays without.
                let Some(number) = self.numbers.last_node.checked_add(1) else {
                    return;
                };
                self.numbers.last_node = number;
                self.touch_tables();
                let node = Node {
                    number,
                    blocks4: BTreeMap::new(),
                    absent_since_ms: None,
                    not_ready_since_ms: (!facts.ready).then_some(now),
                    report: facts,
                };
                nodes.insert(name.into(), node);
            }
        }
    }

    /// Marks the tables dirty that are affected by the cluster's nodes becoming `after`.
    fn touch_differing(
        &mut self,
        cluster: &Name,
        before: &BTreeMap<Atom, Node>,
        after: &BTreeMap<Atom, Node>,
    ) {
        let is_same = |name: &Atom, node: &Node| {
            let known = before.get(name);
            known.is_some_and(|known| known.looks_like(node))
        };
        for (name, _) in after.iter().filter(|(name, node)| !is_same(name, node)) {
            self.lookup.touch_node(cluster, name);
        }
        if peers::landmark(before) != peers::landmark(after) {
            self.touch_landmark(cluster);
        }
        let nodes = || before.values().zip(after.values());
        let is_other = !before.keys().eq(after.keys());
        let has_workers = before.values().chain(after.values()).any(Node::is_worker);
        if has_workers && (is_other || nodes().any(|(a, b)| a.is_worker() != b.is_worker())) {
            self.touch_siblings(cluster);
        }
        if is_other || nodes().any(|(a, b)| a.report.rtt_us != b.report.rtt_us) {
            self.lookup.touch_measured(cluster);
        }
        let health = |node: &Node| {
            (
                node.not_ready_since_ms.is_none(),
                node.report.host.is_detached,
            )
        };
        if is_other || nodes().any(|(a, b)| health(a) != health(b)) {
            self.lookup.touch_standing(self.index);
            self.touch_unready(cluster);
        }
    }

    /// Marks the services of a cluster's unready and stopping instances dirty. Tables list those only while their node
    /// forwards.
    pub(super) fn touch_unready(&mut self, cluster: &Name) {
        if !self.supports(Feature::KeptConnections) {
            return;
        }
        self.settle();
        let lists_starting = self.supports(Feature::PeerAddresses);
        let is_unready = |_: &Slot, _, it: &Binding| {
            it.phase == Phase::NotReady
                || it.state == BindingState::Stopping
                || !it.terminating.is_empty()
                || (lists_starting && it.phase == Phase::Starting)
        };
        for (slot, _) in self.bindings_in(cluster, is_unready) {
            self.touch_service(&slot.service, Touch::Backends);
        }
    }

    /// Gives a node its blocks: those in use, and one spare. The first one is kept for the node endpoint.
    pub(super) fn balance_blocks(&mut self, node: &mut Node) {
        let Some(mesh) = self.mesh.as_ref() else {
            return;
        };
        let Some(space) = mesh.space4() else {
            return;
        };
        let now = self.log_time_ms;
        let used4 = node.report.used4.iter();
        let used: BTreeSet<u32> = used4.filter_map(|addr4| mesh.block_of(*addr4)).collect();
        for block in &used {
            self.numbers.blocks4.disturb(*block, now + REST_MS);
        }
        let first = node.blocks4.keys().next().copied();
        for (block, idle_since) in &mut node.blocks4 {
            if used.contains(block) || Some(*block) == first {
                *idle_since = None;
            } else {
                idle_since.get_or_insert(now);
            }
        }
        let spares: Vec<(u32, u64)> = node
            .blocks4
            .iter()
            .filter_map(|(block, idle)| idle.map(|since| (*block, since)))
            .collect();
        let mut missing = usize::from(spares.is_empty()) + usize::from(first.is_none());
        while missing > 0 {
            // Without IPv4 blocks a node is reached by IPv6: nothing to refuse.
            let Ok(block) = self.numbers.blocks4.take(space.blocks(), "IPv4 blocks") else {
                break;
            };
            let idle = (missing == 1).then_some(now);
            node.blocks4.insert(block, idle);
            self.touch_tables();
            missing -= 1;
        }
        for (block, since) in spares.iter().skip(1) {
            if now.saturating_sub(*since) >= BLOCK_IDLE_MS {
                node.blocks4.remove(block);
                self.rest_block(*block);
            }
        }
    }

    pub(super) fn release_blocks(&mut self, node: &mut Node) {
        for block in std::mem::take(&mut node.blocks4).into_keys() {
            self.rest_block(block);
        }
    }

    fn rest_block(&mut self, block: u32) {
        let rest = Quarantine {
            until_ms: self.log_time_ms + REST_MS,
            after: None,
            slot: None,
        };
        self.numbers.blocks4.release(block, rest);
        self.touch_tables();
    }

    fn report_instances(&mut self, cluster: &Name, instances: &[InstanceReport]) {
        let epochs = instances.iter().map(|it| it.id.epoch);
        let latest = epochs.filter(|epoch| *epoch < LAST).max().unwrap_or(0);
        if latest >= self.next_epoch {
            // Another mesh issued this epoch, and possibly earlier ones.
            self.next_epoch = latest + 1;
            self.count_epochs();
        }
        for instance in instances {
            self.report_instance(cluster, instance);
        }
        let next = self.next_epoch;
        if self.supports(Feature::Base)
            && let Some(cluster) = self.clusters.get_mut(cluster)
            && cluster.first_epoch == 0
        {
            cluster.first_epoch = next;
        }
    }

    /// Restarts epoch tracking: it is unknown who ended the bindings of all epochs so far.
    pub(super) fn count_epochs(&mut self) {
        if !self.supports(Feature::Base) {
            return;
        }
        for cluster in self.clusters.values_mut() {
            let has_said = cluster.reported_ms > 0;
            cluster.first_epoch = if has_said { self.next_epoch } else { 0 };
        }
        let clusters: Vec<Name> = self.clusters.keys().cloned().collect();
        for cluster in clusters {
            self.mark(ObjectKey::Cluster(cluster));
        }
    }

    fn report_instance(&mut self, cluster: &Name, report: &InstanceReport) {
        let id = &report.id;
        if report.phase == Phase::Stopped {
            self.forgive_stop(cluster, id);
        }
        let Ok(slot) = Slot::of(id) else {
            return;
        };
        if report.has_other_template {
            self.mark_outdated(cluster, &slot, id.epoch);
        }
        let now = self.log_time_ms;
        let migrating = self.migrating(&slot).is_some();
        let terminating = match self.supports(Feature::TerminatingPods) {
            true => &report.terminating[..],
            false => &[],
        };
        let keeps_jobs = self.supports(Feature::TakeOver);
        let closes = report.closes_connections && self.supports(Feature::ClosedConnections);
        let binding = self
            .slots
            .get_mut(&slot)
            .and_then(|bindings| bindings.get_mut(&id.epoch))
            .filter(|binding| binding.cluster == *cluster);
        let Some(binding) = binding else {
            self.report_unbound(cluster, &slot, report);
            return;
        };
        if report.phase == Phase::Stopped
            && (binding.state == BindingState::Stopping
                || (matches!(binding.state, BindingState::Draining { .. }) && !migrating))
        {
            self.remove_binding(&slot, id.epoch);
            return;
        }
        // A new agent does not know where a job has begun, and the removal of that node must end it.
        let is_begun = keeps_jobs && report.node.is_empty() && binding.runs_once();
        let node = if is_begun {
            binding.node.clone()
        } else {
            Atom::from(&*report.node)
        };
        let changed = (binding.phase, &binding.node, &binding.endpoint)
            != (report.phase, &node, &report.endpoint)
            || binding.terminating != terminating
            || binding.closes_connections != closes;
        let is_refused = report.phase == Phase::Refused;
        let is_news = binding.phase != report.phase;
        let is_shown = changed || *binding.reason != *report.reason;
        let before = is_news.then(|| binding.clone());
        let listens = report.is_listening
            && self
                .services
                .get(&slot.service)
                .is_some_and(|it| it.template == binding.template);
        if is_shown {
            let binding = Arc::make_mut(binding);
            if is_news {
                binding.enter(report.phase, now);
            }
            binding.node = node;
            binding.endpoint.clone_from(&report.endpoint);
            binding.terminating = terminating.to_vec();
            binding.closes_connections = closes;
            binding.reason = (&*report.reason).into();
        }
        self.report_image(&slot, report);
        self.check_digest(cluster, &slot, report);
        if listens {
            self.note_listening(&slot);
        }
        let is_obsolete = |it: &Arc<Binding>| !self.speaks_for_service(&slot.service, it);
        let is_obsolete = before.as_ref().is_some_and(is_obsolete);
        if is_refused && !is_obsolete && (is_news || !self.supports(Feature::Base)) {
            self.refused(cluster, &slot.service, &report.reason);
        }
        if changed {
            self.touch_instance(cluster, &slot.service);
            self.end_gap(&slot);
            self.locate_volumes(&slot, id.epoch);
        }
        if let Some(before) = before {
            self.note_failure(&slot, id.epoch, &before);
            self.note_volume_use(&slot, &before, report.phase);
            if is_refused && !is_obsolete {
                self.note_missing_folders(&slot);
            }
            self.note_job_end(&slot, &before, report);
            self.judge_version(&slot, &before, report);
        }
        if is_shown {
            self.mark(ObjectKey::Binding(slot, id.epoch));
        }
    }

    /// Records a refusal, so that other clusters are tried for a while.
    fn refused(&mut self, cluster: &Name, service: &ServiceName, reason: &str) {
        let (now, level) = (self.log_time_ms, self.level);
        let Some(service) = self.services.get_mut(service).map(Arc::make_mut) else {
            return;
        };
        let known = service.refused_by.get(cluster);
        let times = known.map_or(0, |known| known.times);
        let reason = reason.to_owned();
        let refused = match known {
            _ if level < Feature::Base.level() => RefusedBy {
                reason,
                until_ms: None,
                times,
            },
            // Several slots were sent there before the first answer.
            Some(known) if known.counts(now) => RefusedBy {
                reason,
                ..known.clone()
            },
            _ => RefusedBy {
                reason,
                until_ms: Some(now + (REFUSED_MS << times.min(DOUBLED))),
                times: times.saturating_add(1),
            },
        };
        service.refused_by.insert(cluster.clone(), refused);
    }

    /// Ends the back-off of every service that the cluster has refused.
    fn retry_refused(&mut self, cluster: &Name) {
        let now = self.log_time_ms;
        for service in self.services.values_mut().filter(|it| {
            it.refused_by
                .get(cluster)
                .is_some_and(|it| it.until_ms.is_some() && it.counts(now))
        }) {
            if let Some(refused) = Arc::make_mut(service).refused_by.get_mut(cluster) {
                refused.until_ms = Some(now);
            }
        }
        self.lookup.touch_everything();
    }

    /// Gives the permanent refusals of level `before` an expiry, if the new level retries clusters.
    pub(super) fn end_refusals(&mut self, before: u32) {
        if before >= Feature::Base.level() || !self.supports(Feature::Base) {
            return;
        }
        let end = self.log_time_ms + REFUSED_MS;
        let services = self.services.values_mut().map(Arc::make_mut);
        for refused in services.flat_map(|service| service.refused_by.values_mut()) {
            if refused.until_ms.is_none() {
                refused.until_ms = Some(end);
                refused.times = 1;
            }
        }
    }

    /// Handles a reported instance that is not bound there, as after a power failure that lost the agent's last
    /// assignments. It is stopped if this Knowledge Base ended its binding, and left alone if it is unknown (after a
    /// restore) and no other serves its slot.
    fn report_unbound(&mut self, cluster: &Name, slot: &Slot, report: &InstanceReport) {
        if self.supports(Feature::Relearning) {
            return self.report_orphan(cluster, slot, report);
        }
        let gone = matches!(report.phase, Phase::Stopped | Phase::Refused);
        let bound_later = self
            .slots
            .get(slot)
            .is_some_and(|bindings| bindings.keys().any(|epoch| *epoch > report.id.epoch));
        let known = self.clusters.get(cluster);
        let is_ended = known.is_some_and(|it| {
            it.first_epoch > 0 && (it.first_epoch..self.next_epoch).contains(&report.id.epoch)
        });
        let owed = self.owed_stops.get(cluster);
        let is_given_up = self.supports(Feature::Duplicates)
            && (is_ended || owed.is_some_and(|it| it.contains(&report.id)));
        if !gone && !is_given_up && self.adopt(cluster, slot, report) {
            return;
        }
        // No table lists it, and no command would ever stop it.
        let is_duplicate = self.supports(Feature::Duplicates)
            && self.live(slot).is_some_and(|(_, it)| {
                self.is_ready(it)
                    && self
                        .clusters
                        .get(&it.cluster)
                        .is_some_and(|it| it.first_epoch > 0)
            });
        if !gone && (bound_later || is_ended || is_duplicate) {
            let known = self.services.get(&slot.service);
            let grace_ms = known.map_or(0, |it| it.template.runtime.fence_grace_ms());
            self.owe_stop(cluster, report.id.clone(), grace_ms);
        }
    }

    /// The cluster's bindings that its report omits.
    fn unreported(&mut self, cluster: &Name, reported: &[InstanceReport]) -> Vec<(Slot, u64)> {
        let reported: BTreeSet<&InstanceId> = reported.iter().map(|report| &report.id).collect();
        self.settle();
        self.bindings_in(cluster, |slot, epoch, _| {
            !reported.contains(&slot.at(epoch))
        })
    }

    /// Handles an instance that the cluster's agent does not know.
    fn forget_instance(&mut self, cluster: &Name, slot: &Slot, epoch: u64) {
        let now = self.log_time_ms;
        let keeps_jobs = self.supports(Feature::TakeOver);
        let known = self.slots.get(slot).and_then(|it| it.get(&epoch));
        if known.is_some_and(|it| it.cluster == *cluster) {
            self.end_pull(slot, epoch);
        }
        let bindings = self.slots.get_mut(slot);
        let binding = bindings.and_then(|bindings| bindings.get_mut(&epoch));
        let Some(binding) = binding.filter(|it| {
            it.cluster == *cluster && matches!(it.phase, Phase::Ready | Phase::NotReady)
        }) else {
            return;
        };
        let binding = Arc::make_mut(binding);
        binding.enter(Phase::Starting, now);
        if !(keeps_jobs && binding.runs_once()) {
            binding.node = Atom::default();
        }
        (binding.endpoint, binding.failures) = (None, None);
        binding.terminating.clear();
        self.touch_instance(cluster, &slot.service);
        self.mark(ObjectKey::Binding(slot.clone(), epoch));
    }

    /// Marks a service dirty after a change of an instance's node, which [`KnowledgeBase::may_deliver`] may read.
    fn touch_instance(&mut self, cluster: &Name, service: &ServiceName) {
        // With `failOpen`, each instance's order depends on the readiness of all.
        let touch = match self.goal(service).is_some_and(|it| it.fails_open) {
            true => Touch::Bindings,
            false => Touch::Backends,
        };
        self.touch_service(service, touch);
        if self.agent_refuses(cluster, &service.namespace) {
            self.lookup.touch_cluster(cluster);
        }
    }
}
