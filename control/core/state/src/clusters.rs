//! The part that holds the clusters and their nodes. It reads the bindings and applications.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    facts::stated::StatedFacts,
    feature::Feature,
    host::{ClusterKind, HostFacts},
    name::{Atom, Name},
    paths::{ClusterPairs, ClusterPaths},
    report::{NodeReport, Phase},
};

pub use self::{
    anchors::{Anchors, MAX_ANCHORS},
    cluster::{Cluster, ClusterState, Node, ReplacedInstance},
    downtime::Downtime,
    nodes::{NodeDrain, Removal},
    pairs::{NodePair, NodeRef},
    paths::LASTING_MS,
    stated::{FactChange, Statement},
    tags::ClusterTag,
    takeover::Successor,
};
pub(crate) use self::{nodes::landmark, stated::check_stated, takeover::stale};
use crate::{
    bindings::Binding,
    log_time::{LogTimes, Rewind},
    meta::Meta,
    part::part,
    tagged::TaggedMap,
};

mod anchors;
mod cluster;
mod downtime;
mod membership;
mod nodes;
mod pairs;
mod paths;
mod reports;
mod restore;
mod stated;
mod tags;
mod takeover;

/// The most clusters that a mesh admits, counting those that are invited: the largest benchmark's sites, and their clouds.
pub const MAX_CLUSTERS: usize = 10_100;

/// The limit on clusters at the mesh's feature level.
pub(crate) fn max_clusters(meta: &Meta) -> usize {
    match meta.supports(Feature::LargeMeshes) {
        true => MAX_CLUSTERS,
        false => 2_000,
    }
}

/// The clusters that a copy of the state covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Extent {
    #[default]
    Mesh,
    Clusters(BTreeSet<Name>),
}

impl Extent {
    /// The entries of a map that are within it.
    pub(crate) fn of<'a, V>(&self, all: &'a BTreeMap<Name, V>) -> Vec<(&'a Name, &'a V)> {
        match self {
            Self::Mesh => all.iter().collect(),
            Self::Clusters(names) if names.len() > all.len() => {
                all.iter().filter(|it| names.contains(it.0)).collect()
            }
            Self::Clusters(names) => names
                .iter()
                .filter_map(|it| all.get_key_value(it))
                .collect(),
        }
    }
}

part! {
    /// The clusters, their nodes, and the paths between them.
    pub struct Clusters {
        clusters: TaggedMap<Name, Cluster>,
        /// The facts that an admin has stated, by cluster; without empty entries.
        stated: BTreeMap<Name, StatedFacts>,
        /// The pairs of clusters without a direct path.
        paths: Arc<ClusterPaths>,
        /// Those among them whose state is not [lasting](LASTING_MS) yet, with the log time of its start.
        recent_paths: ClusterPairs<u64>,
        /// `None` while every cluster measures to every other.
        anchors: Option<Arc<Anchors>>,
    }
    deref clusters: TaggedMap<Name, Cluster>;
}

impl LogTimes for Clusters {
    fn shift(&mut self, by: Rewind) {
        self.clusters.shift(by);
        if let Some(anchors) = &mut self.anchors {
            Arc::make_mut(anchors).shift(by);
        }
        for (a, b, since_ms) in self.recent_paths.clone().iter() {
            self.recent_paths.set(a, b, Some(by.apply(*since_ms)));
        }
    }
}

/// Edits for simulations, which stand in for the agents on a copy of the Knowledge Base. The index does not follow them.
impl Clusters {
    pub fn simulated_report(&mut self, cluster: &Name, node: &str) -> Option<&mut NodeReport> {
        Some(&mut self.clusters.get_mut(cluster)?.nodes.get_mut(node)?.report)
    }

    /// The last reports of a cluster's nodes.
    pub fn simulated_reports(
        &mut self,
        cluster: &Name,
    ) -> impl Iterator<Item = (&Atom, &mut NodeReport)> + use<'_> {
        let nodes = self.clusters.get_mut(cluster).into_iter();
        nodes
            .flat_map(|it| &mut it.nodes)
            .map(|(name, node)| (name, &mut node.report))
    }

    /// Lets each cluster that has reported since `since_ms` report again at `now_ms`.
    pub fn repeat_reports(&mut self, since_ms: u64, now_ms: u64) {
        for cluster in self.clusters.values_mut() {
            if cluster.reported_ms >= since_ms.max(1) {
                cluster.reported_ms = now_ms;
            }
        }
    }
}

impl Clusters {
    pub(crate) fn retag(&mut self) {
        self.clusters.retag();
    }

    /// The names of the clusters that may have a tag.
    fn names_tagged(&self, tag: ClusterTag) -> Vec<Name> {
        self.tagged(tag).map(|it| it.0.clone()).collect()
    }

    /// The clusters that are lost, each with the log time of its loss.
    pub fn lost(&self) -> impl Iterator<Item = (&Name, u64)> {
        (self.tagged(ClusterTag::Lost)).filter_map(|(name, it)| match it.state {
            ClusterState::Lost { since_ms } => Some((name, since_ms)),
            ClusterState::Ready => None,
        })
    }

    /// The clusters with a node that has no direct path to one of these nodes.
    pub(crate) fn missing(&self, numbers: impl Iterator<Item = u32>) -> BTreeSet<&Name> {
        let each = numbers.flat_map(|number| {
            let misses = move |it: &Node| it.report.paths.contains_key(&number);
            let all = self.tagged(ClusterTag::Misses(number));
            all.filter(move |(_, it)| it.nodes.values().any(misses))
        });
        each.map(|it| it.0).collect()
    }

    pub fn nodes_in(&self, cluster: &Name) -> impl Iterator<Item = &Node> + Clone + use<'_> {
        self.clusters
            .get(cluster)
            .into_iter()
            .flat_map(|it| it.nodes.values())
    }

    pub fn all_nodes(&self) -> impl Iterator<Item = &Node> {
        self.clusters.values().flat_map(|it| it.nodes.values())
    }

    /// Records that a cluster has a new landmark.
    fn touch_landmark(&mut self, meta: &Meta, cluster: &Name) {
        if meta.supports(Feature::Base) {
            self.marks.touch_tables();
        }
        self.marks.touch_landmark(cluster);
    }

    /// Whether the binding's agent and node are both connected, so that its phase is its own doing and a stop reaches it.
    #[must_use]
    pub fn is_in_touch(&self, binding: &Binding) -> bool {
        let cluster = self.clusters.get(&binding.cluster);
        let node = cluster.and_then(|cluster| cluster.nodes.get(&binding.node));
        let answers = node.is_some_and(|node| node.not_ready_since_ms.is_none());
        !self.is_lost(&binding.cluster) && (binding.node.is_empty() || answers)
    }

    /// Whether the binding is ready as far as anybody knows: the last report of a lost cluster does not count.
    #[must_use]
    pub fn is_ready(&self, binding: &Binding) -> bool {
        binding.phase == Phase::Ready && !self.is_lost(&binding.cluster)
    }

    /// The time that a binding has spent pulling. A pull on a node that is away has stood still since.
    #[must_use]
    pub fn pulled_ms(&self, binding: &Binding, now_ms: u64) -> u64 {
        binding.pull.as_ref().map_or(0, |pull| {
            let cluster = self.clusters.get(&binding.cluster);
            let node = cluster.and_then(|it| it.nodes.get(&binding.node));
            let away_ms = node.and_then(|it| it.not_ready_since_ms);
            pull.total_ms(away_ms.map_or(now_ms, |away_ms| away_ms.min(now_ms)))
        })
    }

    /// Log time from which the deadline of a binding's phase counts: the start of the phase, put off by pulls since.
    #[must_use]
    pub fn phase_clock_ms(&self, binding: &Binding, now_ms: u64) -> u64 {
        if binding.is_withheld {
            return now_ms;
        }
        let before_ms = binding.pull.as_ref().map_or(0, |it| it.before_phase_ms);
        let pulled_ms = self.pulled_ms(binding, now_ms).saturating_sub(before_ms);
        binding.phase_since_ms.saturating_add(pulled_ms)
    }

    /// True if the cluster has not reported since the leads have lost some of their history.
    #[must_use]
    pub fn is_unheard(&self, meta: &Meta, cluster: &Name) -> bool {
        meta.supports(Feature::Relearning)
            && meta.adopt_until_ms() > 0
            && (self.clusters.get(cluster)).is_none_or(|it| it.first_epoch == 0)
    }

    /// The cluster, if this state is of a level that records its hosts' settings.
    #[must_use]
    pub fn with_host_settings(&self, meta: &Meta, cluster: &Name) -> Option<&Cluster> {
        self.clusters
            .get(cluster)
            .filter(|_| meta.supports(Feature::HostSettings))
    }

    /// Whether a cluster is lost, or not known at all.
    #[must_use]
    pub fn is_lost(&self, cluster: &Name) -> bool {
        self.clusters
            .get(cluster)
            .is_none_or(|cluster| cluster.state != ClusterState::Ready)
    }

    #[must_use]
    pub fn is_kubernetes(&self, meta: &Meta, cluster: &Name) -> bool {
        let Some(cluster) = self.clusters.get(cluster) else {
            return false;
        };
        let mut hosts = cluster.nodes.values().map(|it| &it.report.host);
        match meta.supports(Feature::HostSettings) {
            true => {
                cluster.kind.or_else(|| hosts.find_map(HostFacts::kind))
                    == Some(ClusterKind::Kubernetes)
            }
            // That is also true of an agent before 0.2.0, and of a cluster without nodes.
            false => hosts.all(|it| it.managed_by.is_none()),
        }
    }

    /// The worker of that name, which has a data directory of its own.
    pub(crate) fn worker(&self, cluster: &Name, node: &str) -> Option<&Node> {
        let node = self.clusters.get(cluster)?.nodes.get(node);
        node.filter(|it| it.is_worker())
    }
}

/// Removes the facts that a lead of the present feature level refuses.
pub(crate) fn limit_facts(facts: &mut control_model::facts::ClusterFacts, meta: &Meta) {
    if !meta.supports(Feature::Sources) {
        facts.take_details();
    }
    facts
        .location
        .take_if(|_| !meta.supports(Feature::Locations));
    facts
        .namespaces
        .take_if(|_| !meta.supports(Feature::StatedFacts));
    facts
        .node_pools
        .retain(|_| meta.supports(Feature::PendingPods));
    if !meta.supports(Feature::Totals) {
        facts.total = control_model::placement::Total::default();
    }
    facts.is_mobile &= meta.supports(Feature::MobileClusters);
    facts.bound_namespaces();
}
