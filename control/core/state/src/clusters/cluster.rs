//! The records of a cluster and of its nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    facts::{ClusterFacts, stated::StatedFacts},
    feature::Feature,
    host::{ClusterKind, ManagedBy},
    name::{Atom, ServiceName, Slot},
    report::NodeReport,
};
use serde::{Deserialize, Serialize};

use super::{downtime::Downtime, nodes::NodeDrain, stated::FactChange, takeover::Successor};
use crate::{
    bindings::Binding,
    log_time::{LogTimes, Rewind, log_times},
    meta::{Meta, is_zero},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The facts in force: its agent's, except those that an admin has stated.
    pub facts: ClusterFacts,
    /// Its agent's own values, while they differ from those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden: Option<Box<StatedFacts>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fact_change: Option<Box<FactChange>>,
    /// The services that had instances here against the last statement of its facts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ruled_out: BTreeSet<ServiceName>,
    /// The session of its agent.
    pub session: u64,
    /// Whether its agent renews its lease.
    pub state: ClusterState,
    /// The reason why mesh IPv4 is off in this cluster, if it is.
    pub without_ipv4: Option<String>,
    /// Log time of the last report in this session; 0 before the first.
    pub reported_ms: u64,
    /// The entry of that report; 0 before [`Feature::Base`].
    #[serde(default)]
    pub reported_index: u64,
    /// Log time at which draining began. The cluster gets no new instances, and its own move away.
    #[serde(default)]
    pub drained_since_ms: Option<u64>,
    /// Log time at which the operator asked it to leave the mesh.
    #[serde(default)]
    pub leaving_since_ms: Option<u64>,
    /// Expiry of the agent's last seen certificate, Unix time.
    #[serde(default)]
    pub certificate_ends_ms: Option<u64>,
    /// Epochs from this one on were all issued by this state, after the cluster had reported its instances. 0 while
    /// that is unknown, and before [`Feature::Base`].
    #[serde(default)]
    pub first_epoch: u64,
    /// The longest fencing grace among the stops that the cluster owes; 0 if `STOP_GRACE_MS` is enough.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub owed_grace_ms: u64,
    /// The nodes that get no new instances.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drained_nodes: BTreeMap<Atom, NodeDrain>,
    #[serde(default, skip_serializing_if = "Downtime::is_default")]
    pub downtime: Downtime,
    /// The instances that it may keep when it returns; empty unless it is lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedInstance>,
    /// `None` while the agent that has joined serves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<Successor>,
    /// The kind that its nodes last showed, which holds while it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<ClusterKind>,
    pub nodes: BTreeMap<Atom, Node>,
}

/// Whether a cluster's agent renews its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterState {
    Ready,
    Lost {
        /// Log time at which the loss was detected.
        since_ms: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its number in endpoint addresses; never used again.
    pub number: u32,
    /// Its /27 blocks by number, each with the log time since which no address of it is in use.
    pub blocks4: BTreeMap<u32, Option<u64>>,
    /// Log time since which its agent no longer reports it.
    pub absent_since_ms: Option<u64>,
    /// Log time since which its NetManager is not ready; `None` while it is.
    pub not_ready_since_ms: Option<u64>,
    /// The last report.
    pub report: NodeReport,
}

/// An instance in a lost cluster whose stop is owed, and which may still be serving there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedInstance {
    pub slot: Slot,
    pub epoch: u64,
    pub binding: Arc<Binding>,
}

impl Node {
    pub(crate) fn is_worker(&self) -> bool {
        self.report.host.managed_by == Some(ManagedBy::Worker)
    }
}

impl LogTimes for ClusterState {
    fn shift(&mut self, by: Rewind) {
        if let Self::Lost { since_ms } = self {
            since_ms.shift(by);
        }
    }
}

impl Cluster {
    /// The time up to which its last report is known to hold. Its lease vouches for one that is not repeated.
    #[must_use]
    pub fn heard_ms(&self, meta: &Meta, now_ms: u64) -> u64 {
        let holds = meta.supports(Feature::QuietLog)
            && self.state == ClusterState::Ready
            && self.reported_ms > 0;
        if holds {
            now_ms.max(self.reported_ms)
        } else {
            self.reported_ms
        }
    }
}

log_times! {
    Cluster: state, reported_ms, drained_since_ms, leaving_since_ms, drained_nodes, downtime, replaced, nodes,
        fact_change;
    FactChange: at_ms;
    Node: absent_since_ms, not_ready_since_ms, blocks4;
    NodeDrain: since_ms;
    ReplacedInstance: binding;
}
