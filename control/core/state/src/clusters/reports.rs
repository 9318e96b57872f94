//! Takes the reports of nodes, and gives each node its number and IPv4 blocks.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    host::HostFacts,
    name::{Atom, Name},
    report::{NodeAddresses, NodeReport},
};

use super::{Clusters, cluster::Node, nodes::landmark};
use crate::{
    marks::{ObjectKey, Spreading},
    meta::{Meta, REST_MS},
    numbers::{Numbers, Quarantine},
};

/// The most blocks that one node keeps: 4,096 endpoints.
const MAX_BLOCKS: usize = 128;
/// The last one in so many blocks is kept from limited clusters ...
const RESERVED_SHARE: usize = 4;
/// ... that have this many, which serve eight nodes.
const RATION: usize = 16;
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

fn blocks_of(nodes: &BTreeMap<Atom, Node>) -> usize {
    nodes.values().map(|it| it.blocks4.len()).sum()
}

/// The changes in a cluster's nodes that concern other parts.
#[derive(Default)]
pub(crate) struct NodeNews {
    /// A node has come, gone, or changed its readiness.
    pub(crate) has_other_health: bool,
    /// A node is no longer short of disk or memory.
    pub(crate) has_recovered: bool,
}

impl Clusters {
    /// True if a node's own word on its addresses counts. One that was away during its cluster's first report has a new number.
    #[must_use]
    pub fn takes_addresses(
        &self,
        meta: &Meta,
        cluster: &Name,
        node: &str,
        own: &NodeAddresses,
    ) -> bool {
        let known = self.clusters.get(cluster).and_then(|it| it.nodes.get(node));
        self.is_unheard(meta, cluster)
            || meta.supports(Feature::Relearning)
                && meta.log_time_ms() < meta.adopt_until_ms()
                && known.is_none_or(|it| it.number != own.number)
    }

    /// True if the mesh's IPv4 blocks run short, and the cluster must leave them to others.
    pub(super) fn is_rationed(&self, meta: &Meta, numbers: &Numbers, cluster: &Name) -> bool {
        let size = meta.mesh().and_then(|it| it.space4()).map(|it| it.blocks());
        self.is_limited(meta, cluster)
            && size.is_some_and(|it| numbers.blocks4.free(it) <= it as usize / RESERVED_SHARE)
    }

    fn may_take_block(
        &self,
        meta: &Meta,
        numbers: &Numbers,
        (cluster, held): (&Name, usize),
    ) -> bool {
        held < RATION || !self.is_rationed(meta, numbers, cluster)
    }

    /// Gives the nodes of a report the addresses that they use, unless another node has those.
    fn keep_addresses(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        cluster: &Name,
        nodes: &mut BTreeMap<Atom, Node>,
        reports: &BTreeMap<String, NodeReport>,
    ) {
        let mut taken: Option<BTreeSet<u32>> = None;
        let mut held = blocks_of(nodes);
        for (name, report) in reports {
            let own = report.addresses.as_deref();
            let own = own.filter(|it| self.takes_addresses(meta, cluster, name, it));
            let (Some(own), Some(node)) = (own, nodes.get_mut(name.as_str())) else {
                continue;
            };
            if own.number != node.number {
                let all = self.clusters.values().flat_map(|it| it.nodes.values());
                let taken = taken.get_or_insert_with(|| all.map(|it| it.number).collect());
                // The numbers of this report's new nodes lie above.
                let last = numbers.last_node.saturating_sub(reports.len() as u32);
                if !(1..=last).contains(&own.number) || !taken.insert(own.number) {
                    continue;
                }
                node.number = own.number;
                self.marks.touch_everything();
            }
            let has_ipv4 = (self.clusters.get(cluster)).is_some_and(|it| it.without_ipv4.is_none());
            let mesh = meta.mesh().filter(|_| has_ipv4);
            let addresses = own.blocks4.iter().chain(&report.used4);
            let blocks = BTreeSet::from_iter(addresses.filter_map(|it| mesh?.block_of(*it)));
            for block in blocks.into_iter().take(MAX_BLOCKS) {
                if self.may_take_block(meta, numbers, (cluster, held))
                    && numbers.blocks4.claim(block)
                {
                    held += 1;
                    node.blocks4.insert(block, None);
                    self.marks.touch_tables();
                }
            }
        }
    }

    pub(crate) fn balance_all_blocks(&mut self, meta: &Meta, numbers: &mut Numbers) {
        let mut clusters = std::mem::take(&mut self.clusters);
        for (name, cluster) in clusters.iter_mut().filter(|it| it.1.without_ipv4.is_none()) {
            let mut held = blocks_of(&cluster.nodes);
            for node in cluster.nodes.values_mut() {
                self.balance_blocks(meta, numbers, node, (name, &mut held));
            }
        }
        self.clusters = clusters;
    }

    /// Takes the reports of a cluster's nodes. Only those that `gets_blocks` admits get or lose IPv4 blocks.
    pub(crate) fn put_reports(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        name: &Name,
        (reports, is_gone): (&BTreeMap<String, NodeReport>, impl Fn(&str) -> bool),
        gets_blocks: impl Fn(&Node) -> bool,
    ) -> NodeNews {
        let mut news = NodeNews::default();
        let Some(cluster) = self.clusters.get(name) else {
            return news;
        };
        let with4 = cluster.without_ipv4.is_none();
        let mut nodes = cluster.nodes.clone();
        for (node, facts) in reports {
            self.report_node(meta, numbers, &mut nodes, node, facts);
        }
        self.keep_addresses(meta, numbers, name, &mut nodes, reports);
        let mut held = blocks_of(&nodes);
        for (node_name, node) in &mut nodes {
            if is_gone(node_name) {
                node.absent_since_ms.get_or_insert(meta.log_time_ms());
                node.not_ready_since_ms.get_or_insert(meta.log_time_ms());
                node.report.lose();
            }
            if with4 && gets_blocks(node) {
                self.balance_blocks(meta, numbers, node, (name, &mut held));
            }
        }
        let has_deltas = meta.supports(Feature::Base);
        let kind = reports.values().find_map(|it| it.host.kind());
        let kind = kind.filter(|_| meta.supports(Feature::HostSettings));
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.kind = kind.or(cluster.kind);
            if has_deltas {
                let is_second = match cluster.reported_index {
                    0 => cluster.reported_ms == meta.log_time_ms(),
                    last => last == meta.index(),
                };
                // The index cannot tell two reports in one entry apart, so neither may be the base of a delta.
                cluster.reported_index = if is_second { 0 } else { meta.index() };
            }
            cluster.reported_ms = meta.log_time_ms();
            let before = std::mem::replace(&mut cluster.nodes, nodes.clone());
            news.has_other_health = self.touch_differing(meta, name, &before, &nodes);
            self.mark_paths(meta, name, &before);
            self.mark_changed_ports(name, &before);
            let has_recovered = |(node, was): (&Atom, &Node)| {
                was.report.host.pressure.is_some()
                    && nodes
                        .get(node)
                        .is_some_and(|it| it.report.host.pressure.is_none())
            };
            news.has_recovered = before.iter().any(has_recovered);
        }
        self.marks.mark(ObjectKey::Cluster(name.clone()));
        news
    }

    /// Forgets the tunnel keys of these nodes, until an agent reports them again.
    pub(crate) fn forget_keys(
        &mut self,
        meta: &Meta,
        name: &Name,
        is_meant: impl Fn(&str) -> bool,
    ) {
        let Some(cluster) = self.clusters.get_mut(name) else {
            return;
        };
        let before = cluster.nodes.clone();
        for (_, node) in cluster.nodes.iter_mut().filter(|it| is_meant(it.0)) {
            node.report.public_key.clear();
        }
        let after = cluster.nodes.clone();
        if after != before {
            self.touch_differing(meta, name, &before, &after);
            self.marks.touch_tables();
            self.marks.mark(ObjectKey::Cluster(name.clone()));
        }
    }

    fn report_node(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        nodes: &mut BTreeMap<Atom, Node>,
        name: &str,
        facts: &NodeReport,
    ) {
        let now = meta.log_time_ms();
        let mut facts = facts.clone();
        facts.addresses = None;
        if !meta.supports(Feature::Paths) {
            facts.clear_paths();
        }
        if !meta.supports(Feature::Hosts) {
            facts.host = HostFacts::default();
        }
        facts.host.spreads &= meta.supports(Feature::Respread);
        facts.host.is_detached &= meta.supports(Feature::DetachedNodes);
        facts.host.is_standby &= meta.supports(Feature::TakeOver);
        facts.host.pressure = facts
            .host
            .pressure
            .filter(|_| meta.supports(Feature::Pressure));
        facts
            .host
            .free_disk
            .take_if(|_| !meta.supports(Feature::Transfers));
        if !meta.supports(Feature::LostHistory) {
            facts.host.table_failure.clear();
        }
        if !meta.supports(Feature::HostSettings) {
            (facts.host.runtime_failure, facts.host.agent_settings) = Default::default();
        }
        if !meta.supports(Feature::EphemeralStorage) {
            facts.disk_bytes = 0;
        }
        facts.host.checks_callers &= meta.supports(Feature::Admission);
        facts.host.limits_egress &= meta.supports(Feature::ThinLines);
        facts.host.knows_options &= meta.supports(Feature::ContainerOptions);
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
                    self.marks.touch_tables();
                }
                node.absent_since_ms = None;
                node.not_ready_since_ms =
                    (!facts.ready).then(|| node.not_ready_since_ms.unwrap_or(now));
                node.report = facts;
            }
            None => {
                // A mesh that ever had 2^32 nodes gives no more numbers: the node stays without.
                let Some(number) = numbers.last_node.checked_add(1) else {
                    return;
                };
                numbers.last_node = number;
                self.marks.touch_tables();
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
        meta: &Meta,
        cluster: &Name,
        before: &BTreeMap<Atom, Node>,
        after: &BTreeMap<Atom, Node>,
    ) -> bool {
        let is_same = |name: &Atom, node: &Node| {
            let known = before.get(name);
            known.is_some_and(|known| known.looks_like(node))
        };
        for (name, _) in after.iter().filter(|(name, node)| !is_same(name, node)) {
            self.marks.touch_node(cluster, name);
        }
        if landmark(before) != landmark(after) {
            self.touch_landmark(meta, cluster);
        }
        let nodes = || before.values().zip(after.values());
        let is_other = !before.keys().eq(after.keys());
        let has_workers = before.values().chain(after.values()).any(Node::is_worker);
        if has_workers && (is_other || nodes().any(|(a, b)| a.is_worker() != b.is_worker())) {
            self.touch_siblings(cluster);
        }
        if is_other || nodes().any(|(a, b)| a.report.rtt_us != b.report.rtt_us) {
            self.marks.touch_measured(cluster);
        }
        let health = |node: &Node| {
            (
                node.not_ready_since_ms.is_none(),
                node.report.host.is_detached,
            )
        };
        let has_other_health = is_other || nodes().any(|(a, b)| health(a) != health(b));
        if has_other_health {
            self.marks.touch_standing(cluster);
            self.marks.spread(Spreading::Health(cluster.clone()));
        }
        has_other_health
    }

    /// Gives a node its blocks: those in use, and one spare. The first one is kept for the node endpoint. `held` counts
    /// those of its cluster.
    fn balance_blocks(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        node: &mut Node,
        (cluster, held): (&Name, &mut usize),
    ) {
        let Some(mesh) = meta.mesh() else {
            return;
        };
        let Some(space) = mesh.space4() else {
            return;
        };
        let now = meta.log_time_ms();
        let used4 = node.report.used4.iter();
        let used: BTreeSet<u32> = used4.filter_map(|addr4| mesh.block_of(*addr4)).collect();
        for block in &used {
            if !self.is_rationed(meta, numbers, cluster) {
                numbers.blocks4.disturb(*block, now + REST_MS);
            }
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
        while missing > 0 && self.may_take_block(meta, numbers, (cluster, *held)) {
            // Without IPv4 blocks a node is reached by IPv6: nothing to refuse.
            let Ok(block) = numbers.blocks4.take(space.blocks(), "IPv4 blocks") else {
                break;
            };
            let idle = (missing == 1).then_some(now);
            node.blocks4.insert(block, idle);
            self.marks.touch_tables();
            missing -= 1;
            *held += 1;
        }
        for (block, since) in spares.iter().skip(1) {
            if now.saturating_sub(*since) >= BLOCK_IDLE_MS {
                node.blocks4.remove(block);
                self.rest_block(meta, numbers, *block);
            }
        }
    }

    pub(super) fn release_blocks(&mut self, meta: &Meta, numbers: &mut Numbers, node: &mut Node) {
        for block in std::mem::take(&mut node.blocks4).into_keys() {
            self.rest_block(meta, numbers, block);
        }
    }

    fn rest_block(&mut self, meta: &Meta, numbers: &mut Numbers, block: u32) {
        let rest = Quarantine {
            until_ms: meta.log_time_ms() + REST_MS,
            after: None,
            slot: None,
        };
        numbers.blocks4.release(block, rest);
        self.marks.touch_tables();
    }

    /// Notes that the cluster has reported its instances.
    pub(crate) fn note_first_epoch(&mut self, meta: &Meta, cluster: &Name) {
        let next = meta.next_epoch();
        if meta.supports(Feature::Base)
            && let Some(cluster) = self.clusters.get_mut(cluster)
            && cluster.first_epoch == 0
        {
            cluster.first_epoch = next;
        }
    }

    /// Restarts epoch tracking: it is unknown who ended the bindings of all epochs so far.
    pub(crate) fn count_epochs(&mut self, meta: &Meta) {
        if !meta.supports(Feature::Base) {
            return;
        }
        for cluster in self.clusters.values_mut() {
            let has_reported = cluster.reported_ms > 0;
            cluster.first_epoch = if has_reported { meta.next_epoch() } else { 0 };
        }
        let clusters: Vec<Name> = self.clusters.keys().cloned().collect();
        for cluster in clusters {
            self.marks.mark(ObjectKey::Cluster(cluster));
        }
    }

    /// Tells watches about the services that publish in a cluster, if a report has changed the state of their ports.
    fn mark_changed_ports(&mut self, cluster: &Name, before: &BTreeMap<Atom, Node>) {
        fn shown(node: &Node) -> impl PartialEq {
            let (report, host) = (&node.report, &node.report.host);
            (report.ready, &report.underlay, &host.ports, &host.arch)
        }
        let now = self.clusters.get(cluster).into_iter();
        let now = now.flat_map(|it| it.nodes.values());
        if !now.map(shown).eq(before.values().map(shown)) {
            self.marks.spread(Spreading::Ports(cluster.clone()));
        }
    }
}
