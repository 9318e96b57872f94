//! The faults of the network between the nodes of a test's mesh.

use std::collections::BTreeMap;

use control_model::{
    name::Slot,
    paths::ClusterPairs,
    report::{NodeReport, PathCause, PathState, PeerPath},
};
use control_state::{
    base::{KnowledgeBase, peers},
    fixture,
};

use super::{World, rtt_us};

#[derive(Default)]
pub(super) struct Faults {
    /// The cause that the first end gives for its path to the second. An end is `cluster` or `cluster/node`.
    causes: BTreeMap<(String, String), PathCause>,
    /// The round trips that differ from the usual, microseconds.
    rtt_us: ClusterPairs<u32>,
    /// The pairs whose nodes have not probed each other yet.
    unmeasured: ClusterPairs<bool>,
}

impl Faults {
    fn between(&self, from: (&str, &str), to: (&str, &str)) -> Option<PathCause> {
        let is = |end: &str, (cluster, node): (&str, &str)| {
            end == cluster || end.split_once('/') == Some((cluster, node))
        };
        let mut all = self.causes.iter();
        let found = all.find(|((a, b), _)| is(a, from) && is(b, to));
        found.map(|(_, cause)| *cause)
    }

    /// Fills in what node `from` measures. It reaches no backend on an unreachable peer.
    pub(super) fn measure(&self, kb: &KnowledgeBase, from: (&str, &str), report: &mut NodeReport) {
        report.rtt_us.clear();
        report.paths.clear();
        let own = (fixture::name(from.0), from.1.into());
        let peers = (kb.clusters().anchors().as_ref()).map(|_| peers::of(kb, &kb.index(), &own));
        for (name, cluster) in kb.clusters().iter() {
            for (node, peer) in &cluster.nodes {
                if peers
                    .as_ref()
                    .is_some_and(|it| !it.contains(&(name.clone(), node.clone())))
                {
                    continue;
                }
                let cause = self.between(from, (name.as_str(), node));
                if let Some(cause) = cause {
                    report.paths.insert(peer.number, PeerPath::broken(cause));
                }
                let is_measured = self.unmeasured.get(&fixture::name(from.0), name).is_none();
                if is_measured && cause.is_none_or(|it| it.state() == PathState::Relayed) {
                    let changed = self.rtt_us.get(&fixture::name(from.0), name).copied();
                    let rtt_us = changed.unwrap_or_else(|| rtt_us(from.0, name.as_str()));
                    report.rtt_us.insert(peer.number, rtt_us);
                }
            }
        }
        report.reached.retain(|id| {
            let lives = Slot::of(id).ok().and_then(|slot| kb.bindings().get(&slot));
            let target = lives.and_then(|it| it.get(&id.epoch));
            let cause = target.and_then(|it| self.between(from, (it.cluster.as_str(), &it.node)));
            cause.is_none_or(|it| it.state() == PathState::Relayed)
        });
    }
}

impl World {
    /// Both ends report `cause` from now on.
    pub fn impair(&mut self, a: &str, b: &str, cause: PathCause) {
        self.claim(a, b, cause);
        self.claim(b, a, cause);
    }

    /// Only `from` reports `cause`.
    pub fn claim(&mut self, from: &str, to: &str, cause: PathCause) {
        self.faults.causes.insert((from.into(), to.into()), cause);
    }

    pub fn set_rtt(&mut self, a: &str, b: &str, rtt_us: u32) {
        let [a, b] = [a, b].map(fixture::name);
        self.faults.rtt_us.set(&a, &b, Some(rtt_us));
    }

    pub fn forget_rtt(&mut self, a: &str, b: &str) {
        let [a, b] = [a, b].map(fixture::name);
        self.faults.unmeasured.set(&a, &b, Some(true));
    }

    pub fn heal(&mut self) {
        self.faults = Faults::default();
    }
}
