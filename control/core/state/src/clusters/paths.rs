//! Keeps [`Clusters::paths`] up to date with the nodes' reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    name::{Atom, Name},
    paths::{Break, ClusterPairs},
    report::{PathCause, PathState},
};

use super::{
    Clusters,
    cluster::Node,
    pairs::{NodePair, NodeRef},
};
use crate::{
    marks::{ObjectKey, Spreading},
    meta::Meta,
};

/// The age from which a fault may move instances: well beyond a fallback to the relay, a restart and a lease.
pub const LASTING_MS: u64 = 30_000;

/// The path between two clusters, by the present reports of their ready nodes.
enum Verdict {
    Direct,
    Relayed(PathCause),
    Unreachable(Break),
    Unknown,
}

impl Clusters {
    pub(crate) fn update_pair(&mut self, meta: &Meta, a: &Name, b: &Name) {
        let was_relayed = self.paths.relayed.get(a, b).copied();
        let was_broken = self.paths.unreachable.get(a, b).cloned();
        let was_recent = self.recent_paths.get(a, b).copied();
        // Reports measure the age, not the clock: after an outage of the leads, the last ones prove nothing.
        let reported_ms = |name| self.clusters.get(name).map_or(0, |it| it.reported_ms);
        let heard_ms = reported_ms(a).min(reported_ms(b));
        let is_recent = |since_ms: &u64| heard_ms < since_ms.saturating_add(LASTING_MS);
        let now_ms = meta.log_time_ms();
        let (relayed, broken, recent) = match self.verdict(a, b) {
            Verdict::Direct => (None, None, None),
            Verdict::Relayed(cause) => {
                let since_ms = was_relayed.map_or(Some(now_ms), |_| was_recent);
                (Some(cause), None, since_ms.filter(is_recent))
            }
            Verdict::Unreachable(found) => {
                let since_ms = match &was_broken {
                    Some(known) if known.is_lasting => None,
                    Some(_) => was_recent.or(Some(now_ms)),
                    None => Some(now_ms),
                };
                let recent = since_ms.filter(is_recent);
                let is_lasting = recent.is_none();
                (
                    None,
                    Some(Break {
                        is_lasting,
                        ..found
                    }),
                    recent,
                )
            }
            Verdict::Unknown if self.is_down(a) || self.is_down(b) => (None, None, None),
            // Nothing may ever report on this pair again.
            Verdict::Unknown if self.anchors.as_ref().is_some_and(|it| !it.joins(a, b)) => {
                (None, None, None)
            }
            Verdict::Unknown if self.clusters.contains_key(a) => {
                let paused = |known| Break {
                    is_lasting: false,
                    ..known
                };
                (was_relayed, was_broken.clone().map(paused), None)
            }
            Verdict::Unknown => (None, None, None),
        };
        if broken.is_some() {
            // The break must stay known after its links have moved away.
            self.request_round_trip(meta, a, b);
        }
        if (relayed, &broken, recent) == (was_relayed, &was_broken, was_recent) {
            return;
        }
        let paths = Arc::make_mut(&mut self.paths);
        paths.relayed.set(a, b, relayed);
        paths.unreachable.set(a, b, broken);
        self.recent_paths.set(a, b, recent);
        self.marks.touch_facts();
        self.marks.touch_standing(a);
        self.marks.touch_standing(b);
    }

    /// True if the cluster has reported no ready node for [`LASTING_MS`], so that nothing can confirm or end its faults.
    /// A lost cluster keeps them: they block nothing, and tell its slots' replacements which partners were cut off.
    fn is_down(&self, name: &Name) -> bool {
        let cluster = self.clusters.get(name).filter(|_| !self.is_lost(name));
        cluster.is_some_and(|cluster| {
            let is_old = |since_ms: u64| since_ms.saturating_add(LASTING_MS) <= cluster.reported_ms;
            let mut nodes = cluster.nodes.values();
            nodes.all(|it| it.not_ready_since_ms.is_some_and(is_old))
        })
    }

    /// One node that reaches the other cluster is proof of a path. A break needs the word of both ends of a pair,
    /// unless the agent of one is too old to give it.
    fn verdict(&self, a: &Name, b: &Name) -> Verdict {
        let [here, there] = [a, b].map(|cluster| {
            let nodes = self.ready_nodes(cluster).map(|it| (it.node.number, it));
            nodes.collect::<BTreeMap<_, _>>()
        });
        let mut relayed: Option<NodePair<'_>> = None;
        let mut broken: Option<NodePair<'_>> = None;
        for (nodes, others) in [(&here, &there), (&there, &here)] {
            for (node, peer) in nodes.values().flat_map(|it| known_peers(*it, others)) {
                let Some(pair) = NodePair::reported(node, peer) else {
                    return Verdict::Direct;
                };
                let is_confirmed = peer.node.report.version.is_empty()
                    || peer.state_of(node) == Some(PathState::Unreachable);
                let worst = match pair.is_unreachable() {
                    false => &mut relayed,
                    true if is_confirmed => &mut broken,
                    true => continue,
                };
                *worst = Some(worst.map_or(pair, |it| it.worse(pair)));
            }
        }
        match (relayed, broken) {
            (Some(pair), _) => Verdict::Relayed(pair.cause),
            (None, Some(pair)) => Verdict::Unreachable(Break {
                cause: pair.cause,
                is_lasting: false,
                reporter: pair.reporter.to_string().into(),
            }),
            (None, None) => Verdict::Unknown,
        }
    }

    /// Removes all of [`Feature::Paths`] from a restored state: it is out of date, and an older lead reads none of it.
    pub(crate) fn clear_paths(&mut self) {
        self.paths = Arc::default();
        self.recent_paths = ClusterPairs::default();
        let clusters = self.clusters.values_mut();
        for node in clusters.flat_map(|it| it.nodes.values_mut()) {
            node.report.clear_paths();
        }
    }

    /// Tells watches about the objects that show the paths of a cluster's nodes, which were `before`: the applications
    /// that call from or to them, and the peers that miss them.
    pub(super) fn mark_paths(
        &mut self,
        meta: &Meta,
        cluster: &Name,
        before: &BTreeMap<Atom, Node>,
    ) {
        if !meta.supports(Feature::Paths) {
            return;
        }
        let nodes = self.clusters.get(cluster).into_iter();
        let mut changed = Vec::new();
        let mut came_or_went = BTreeSet::new();
        for (name, node) in nodes.flat_map(|it| &it.nodes) {
            let was = before.get(name).map(|it| &it.report);
            if was.is_none_or(|was| was.ready != node.report.ready) {
                came_or_went.insert(node.number);
                changed.push(name.clone());
            } else if was.is_some_and(|was| was.paths != node.report.paths) {
                changed.push(name.clone());
            }
        }
        if changed.is_empty() {
            return;
        }
        self.marks
            .spread(Spreading::Paths(cluster.clone(), changed));
        let missing = self.missing(came_or_went.into_iter()).into_iter();
        for name in Vec::from_iter(missing.cloned()) {
            self.marks.mark(ObjectKey::Cluster(name));
        }
    }
}

/// The nodes among `others` to which `node` knows its path, each after `node`. It walks the shorter list.
fn known_peers<'a>(
    node: NodeRef<'a>,
    others: &BTreeMap<u32, NodeRef<'a>>,
) -> Vec<(NodeRef<'a>, NodeRef<'a>)> {
    let report = &node.node.report;
    let pair = |peer: &NodeRef<'a>| (node, *peer);
    if others.len() < report.rtt_us.len() + report.paths.len() {
        let known = others.values().filter(|it| node.state_of(**it).is_some());
        known.map(pair).collect()
    } else {
        let known = report.peers().filter_map(|it| others.get(&it));
        known.map(pair).collect()
    }
}
