//! One cluster's traffic and CPU use over the last few seconds, as its agent reports it.
//!
//! Usage is never logged. Each report is complete: a link or an instance that it does not name had no traffic or no
//! reading. Only the caller's node counts a call, so the reports of all clusters add up without counting one twice.

use std::{collections::BTreeMap, fmt, ops::AddAssign, time::Duration};

pub use ebpf_common::reason::Reason;
use netmanager_table::PolicyName;
pub use netmanager_table::{Ejection, ResponseSummary, Responses, Spill};
use serde::{Deserialize, Serialize};

pub use self::stats::{InstanceStats, LastExit, Stats};
use crate::{
    goal::Loss,
    name::{InstanceId, Name, ServiceName},
};

mod stats;

/// The interval between an agent's reports.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// The limit of [`Usage::links`]. With the limits below, a report stays within the stream's 16 MiB.
pub const MAX_LINKS: usize = 16_384;
/// The limit of [`Usage::entering`] and of [`Usage::directions`].
pub const MAX_ENTERING: usize = 4_096;
/// The limit of [`Usage::instances`].
pub const MAX_INSTANCES: usize = 16_384;
/// The limit of [`Usage::refused`] and of [`Usage::drops`].
pub const MAX_REFUSED: usize = 256;
/// The limit of [`Usage::peers`] and of [`Usage::tunnels`].
pub const MAX_PEERS: usize = 1_024;

/// The limit of [`Usage::loss`].
pub const MAX_LOSSES: usize = 256;
/// The limit of [`Usage::responses`] and of [`Usage::backends`], in buckets of response times. A row counts as
/// [`ROW_BUCKETS`] more.
const MAX_BUCKETS: usize = 75_000;
const ROW_BUCKETS: usize = 25;

/// The limit of [`Rate::milli_calls_s`]: 100 million calls a second.
pub const MAX_MILLI_CALLS_S: u64 = 100_000_000_000;
/// The limit of [`Rate::bytes_s`]: 8 Tbit/s.
pub const MAX_BYTES_S: u64 = 1_000_000_000_000;
/// The limit of [`InstanceUsage::cpu_milli`]: 10,000 vCPUs.
pub const MAX_CPU_MILLI: u64 = 10_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Rate {
    /// Thousandths of a call per second. A call is a caller's first data on a flow, or its first after a reply.
    pub milli_calls_s: u64,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
}

impl Rate {
    fn clamp_to_limits(&mut self) {
        self.milli_calls_s = self.milli_calls_s.min(MAX_MILLI_CALLS_S);
        self.bytes_s = self.bytes_s.min(MAX_BYTES_S);
    }
}

/// Saturates.
impl AddAssign for Rate {
    fn add_assign(&mut self, other: Self) {
        self.milli_calls_s = self.milli_calls_s.saturating_add(other.milli_calls_s);
        self.bytes_s = self.bytes_s.saturating_add(other.bytes_s);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub entering: Vec<EnteringUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceUsage>,
    #[serde(skip_serializing_if = "Stats::is_empty")]
    pub stats: Stats,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drops: Vec<NodeDrops>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub responses: Vec<LinkResponses>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<BackendUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loss: Vec<PathLoss>,
    /// Empty unless all nodes measure their tunnels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tunnels: Vec<TunnelUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directions: Vec<DirectionUsage>,
    /// False if traffic may be missing, for example because a node's NetManager has just started. The rates are
    /// then lower bounds, and an absent link is unknown rather than idle.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub counts_traffic: bool,
}

/// The calls of one service's instances in this cluster to one VIP policy of a service, wherever its backends run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkUsage {
    pub from: ServiceName,
    pub to: ServiceName,
    pub policy: PolicyName,
    pub rate: Rate,
}

/// The calls to a service from this cluster's published ports, granted hosts and pods that are no instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnteringUsage {
    pub service: ServiceName,
    pub policy: PolicyName,
    pub rate: Rate,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceUsage {
    pub id: InstanceId,
    /// The CPU that it uses, whatever it requests, in thousandths of a vCPU.
    pub cpu_milli: u64,
}

/// The outcomes of the calls of one service's instances in this cluster to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkResponses {
    pub from: ServiceName,
    pub to: ServiceName,
    pub responses: Responses,
}

/// The outcomes of all of this cluster's calls to one instance, wherever it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendUsage {
    pub service: ServiceName,
    pub instance: u32,
    pub epoch: u64,
    pub responses: Responses,
    /// New flows that got a response, thousandths per second.
    pub milli_flows_s: u64,
    /// The calls that wait for it now, including overdue ones.
    pub waiting: u32,
    /// The number of nodes that have ejected it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ejections: BTreeMap<Ejection, u32>,
    /// The number of nodes that give some of its calls to other instances.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub spills: BTreeMap<Spill, u32>,
}

/// Saturates.
impl AddAssign<&Self> for BackendUsage {
    fn add_assign(&mut self, other: &Self) {
        self.responses += &other.responses;
        self.milli_flows_s = self.milli_flows_s.saturating_add(other.milli_flows_s);
        self.waiting = self.waiting.saturating_add(other.waiting);
        add_nodes(&mut self.ejections, &other.ejections);
        add_nodes(&mut self.spills, &other.spills);
    }
}

fn add_nodes<R: Copy + Ord>(sums: &mut BTreeMap<R, u32>, more: &BTreeMap<R, u32>) {
    for (reason, nodes) in more {
        let sum = sums.entry(*reason).or_default();
        *sum = sum.saturating_add(*nodes);
    }
}

/// A path from one of this cluster's nodes that loses packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLoss {
    /// The nodes' numbers.
    pub from: u32,
    pub to: u32,
    /// The round trips that fail.
    pub percent: u8,
}

/// The packets to a service that this cluster's nodes refused. A node counts only those to the services of its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedUsage {
    pub service: ServiceName,
    pub cause: RefusalCause,
    /// Thousandths of a packet per second.
    pub milli_packets_s: u64,
}

/// Room for a cluster's name, a service's and a port.
const MAX_EXAMPLE_BYTES: usize = 400;

/// The packets that one node drops for one reason, whatever their destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrops {
    /// The node's number.
    pub node: u32,
    /// The name of a [`Reason`].
    pub reason: String,
    /// Thousandths of a packet per second.
    pub milli_packets_s: u64,
    /// One of the refused calls, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub example: String,
}

/// The traffic between this cluster's callers and the backends in one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerUsage {
    pub cluster: Name,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
    /// The loss on the paths that those bytes take; `None` if there are no bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<Loss>,
}

/// The tunnels between this cluster's nodes and those of another, while they are busy or serve for comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelUsage {
    pub cluster: Name,
    /// Bytes per second sent and received, with WireGuard's headers.
    pub bytes_s: [u64; 2],
    /// The time by which the busiest tunnel's round trip exceeds its least; `None` if no probe was answered.
    pub queue_us: Option<u32>,
    /// Its lost probes.
    pub loss_percent: u8,
}

/// The traffic between this cluster's callers and one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectionUsage {
    pub service: ServiceName,
    /// Bytes per second to the service and back.
    pub bytes_s: [u64; 2],
}

/// The drop reasons that fail a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalCause {
    NotLinked,
    UndeclaredPort,
    NoBackend,
    BackendGone,
    FlowLimit,
    /// A cause that a later version added.
    #[serde(other)]
    Other,
}

impl RefusalCause {
    /// The cause for a drop reason's name; `None` for drops such as those of path MTU discovery.
    #[must_use]
    pub fn of(reason: &str) -> Option<Self> {
        Some(match Reason::ALL.iter().find(|it| it.name() == reason)? {
            Reason::NotLinked => Self::NotLinked,
            Reason::UndeclaredPort => Self::UndeclaredPort,
            Reason::NoBackend => Self::NoBackend,
            Reason::BackendGone | Reason::NoEndpoint => Self::BackendGone,
            Reason::FlowTableFull | Reason::FlowQuota | Reason::NoSourcePort => Self::FlowLimit,
            _ => return None,
        })
    }
}

impl fmt::Display for RefusalCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotLinked => "the caller has no link or grant, or a NetworkPolicy denies it",
            Self::UndeclaredPort => "the service does not declare the port",
            Self::NoBackend => "no instance is ready and reachable",
            Self::BackendGone => "the connection's instance is gone",
            Self::FlowLimit => "the caller's node has too many connections",
            Self::Other => "see weft flows on the caller's node",
        })
    }
}

impl Usage {
    /// True if the two differ only by the noise in the CPU and memory use of idle instances.
    #[must_use]
    pub fn is_near(&self, other: &Self) -> bool {
        const NOISE_MILLI: u64 = 10;
        let traffic = |it: &Self| Self {
            instances: Vec::new(),
            stats: Stats::default(),
            ..it.clone()
        };
        let mut pairs = self.instances.iter().zip(&other.instances);
        self.instances.len() == other.instances.len()
            && pairs.all(|(a, b)| a.id == b.id && a.cpu_milli.abs_diff(b.cpu_milli) <= NOISE_MILLI)
            && self.stats.is_near(&other.stats)
            && traffic(self) == traffic(other)
    }

    /// The number of entries in all lists; a long histogram counts as several.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.links.len()
            + self.entering.len()
            + self.instances.len()
            + self.stats.0.len()
            + self.refused.len()
            + self.drops.len()
            + self.peers.len()
            + self.loss.len()
            + self.tunnels.len()
            + self.directions.len()
            + self
                .responses
                .iter()
                .map(|it| rows_of(&it.responses))
                .sum::<usize>()
            + self
                .backends
                .iter()
                .map(|it| rows_of(&it.responses))
                .sum::<usize>()
    }

    /// Applies this module's limits. A list that is too long keeps its busiest entries.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.counts_traffic &= self.links.len() <= MAX_LINKS && self.entering.len() <= MAX_ENTERING;
        keep_largest(&mut self.links, MAX_LINKS, |it| it.rate);
        keep_largest(&mut self.entering, MAX_ENTERING, |it| it.rate);
        keep_largest(&mut self.instances, MAX_INSTANCES, |it| it.cpu_milli);
        self.stats = self.stats.bounded();
        keep_largest(&mut self.refused, MAX_REFUSED, |it| it.milli_packets_s);
        self.drops.retain(|it| {
            it.example.len() <= MAX_EXAMPLE_BYTES
                && Reason::ALL.iter().any(|known| known.name() == it.reason)
        });
        keep_largest(&mut self.drops, MAX_REFUSED, |it| it.milli_packets_s);
        keep_largest(&mut self.peers, MAX_PEERS, |it| it.bytes_s);
        keep_largest(&mut self.loss, MAX_LOSSES, |it| it.percent);
        keep_largest(&mut self.tunnels, MAX_PEERS, |it| {
            it.bytes_s[0].max(it.bytes_s[1])
        });
        keep_largest(&mut self.directions, MAX_ENTERING, |it| {
            it.bytes_s[0].max(it.bytes_s[1])
        });
        let tunnels = self.tunnels.iter_mut().map(|it| &mut it.bytes_s);
        let directions = self.directions.iter_mut().map(|it| &mut it.bytes_s);
        for bytes_s in tunnels.chain(directions).flatten() {
            *bytes_s = MAX_BYTES_S.min(*bytes_s);
        }
        keep_busiest(&mut self.responses, |it| &mut it.responses);
        keep_busiest(&mut self.backends, |it| &mut it.responses);
        for refused in &mut self.refused {
            refused.milli_packets_s = refused.milli_packets_s.min(MAX_MILLI_CALLS_S);
        }
        for peer in &mut self.peers {
            peer.bytes_s = peer.bytes_s.min(MAX_BYTES_S);
        }
        for link in &mut self.links {
            link.rate.clamp_to_limits();
        }
        for entering in &mut self.entering {
            entering.rate.clamp_to_limits();
        }
        for instance in &mut self.instances {
            instance.cpu_milli = instance.cpu_milli.min(MAX_CPU_MILLI);
        }
        self
    }
}

fn rows_of(responses: &Responses) -> usize {
    1 + responses.times.len() / ROW_BUCKETS
}

/// Brings histograms into order, and keeps those with the most calls within [`MAX_BUCKETS`].
fn keep_busiest<T>(list: &mut Vec<T>, responses: impl Fn(&mut T) -> &mut Responses) {
    let rows = list.drain(..).map(|mut row| {
        let ordered = responses(&mut row);
        let sent = std::mem::take(ordered);
        *ordered += &sent;
        (ordered.milli_calls_s, ordered.times.len(), row)
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|it| std::cmp::Reverse(it.0));
    let mut size = 0;
    let kept = rows.into_iter().take_while(|(_, buckets, _)| {
        size += ROW_BUCKETS + buckets;
        size <= MAX_BUCKETS
    });
    list.extend(kept.map(|it| it.2));
}

fn keep_largest<T, K: Ord>(list: &mut Vec<T>, limit: usize, size: impl Fn(&T) -> K) {
    if list.len() > limit {
        list.sort_by_key(|it| std::cmp::Reverse(size(it)));
        list.truncate(limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entering(rates: impl IntoIterator<Item = u64>) -> Usage {
        let entering = rates.into_iter().map(|rate| EnteringUsage {
            service: "shop/bookinfo/details".parse().unwrap(),
            policy: "closest".to_owned().try_into().unwrap(),
            rate: Rate {
                milli_calls_s: rate,
                bytes_s: rate,
            },
        });
        Usage {
            entering: entering.collect(),
            counts_traffic: true,
            ..Usage::default()
        }
    }

    #[test]
    fn a_list_that_is_too_long_loses_its_quietest_entry_and_says_so() {
        let full = entering(1..=MAX_ENTERING as u64);
        assert_eq!(full.clone().bounded(), full);
        let cut = entering(0..=MAX_ENTERING as u64).bounded();
        assert_eq!(cut.entering.len(), MAX_ENTERING);
        assert!(cut.entering.iter().all(|it| it.rate.milli_calls_s > 0));
        assert!(!cut.counts_traffic);
    }

    #[test]
    fn refusals_and_peers_are_bounded_and_an_unknown_cause_is_accepted() {
        let refused =
            serde_json::json!({ "service": "a/b/c", "cause": "new", "milli_packets_s": u64::MAX });
        let peer = serde_json::json!({ "cluster": "fog", "bytes_s": u64::MAX });
        let usage =
            serde_json::json!({ "refused": vec![refused; 2_000], "peers": vec![peer; 2_000] });
        let usage = serde_json::from_value::<Usage>(usage).unwrap().bounded();
        assert_eq!(usage.rows(), MAX_REFUSED + MAX_PEERS);
        assert_eq!(usage.refused[0].cause, RefusalCause::Other);
        assert_eq!(usage.refused[0].milli_packets_s, MAX_MILLI_CALLS_S);
        assert_eq!(usage.peers[0].bytes_s, MAX_BYTES_S);
    }

    #[test]
    fn response_times_are_bounded_by_their_buckets_and_the_busiest_stay() {
        let row = |milli_calls_s| LinkResponses {
            from: "a/b/c".parse().unwrap(),
            to: "a/b/d".parse().unwrap(),
            responses: Responses {
                milli_calls_s,
                times: (0..=255).map(|bucket| (bucket, 1)).collect(),
                ..Responses::default()
            },
        };
        let usage = Usage {
            responses: (1..=1_000).map(row).collect(),
            ..Usage::default()
        };
        let kept = usage.bounded().responses;
        assert_eq!(kept.len(), MAX_BUCKETS / (ROW_BUCKETS + 88));
        assert_eq!(kept[0].responses.milli_calls_s, 1_000);
    }

    #[test]
    fn an_absurd_rate_is_cut_to_the_limit() {
        let rate = entering([u64::MAX]).bounded().entering[0].rate;
        assert_eq!(
            (rate.milli_calls_s, rate.bytes_s),
            (MAX_MILLI_CALLS_S, MAX_BYTES_S)
        );
    }
}
