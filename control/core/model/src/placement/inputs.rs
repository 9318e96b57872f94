//! The grounds of a decision: all placement inputs other than goals and bindings.
//!
//! ```text
//!  clusters, reports ----capture----> Grounds --View--> place() --> Decision, which names them by their hash
//!                                        '-- kept beside the log: View::by, and the same decision again
//! ```
//!
//! Placement sees clusters only through the grounds, so they hold exactly its quantised inputs. They contain no
//! timestamps, and equal clusters give equal grounds on any lead.
//!
//! The round trips of a large mesh are too many to keep, so its grounds hold only the [`Scope`]s that were searched.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{hosts::HostGroup, total::Total};
use crate::{
    goal::{Requests, Tier, is_zero, location::Location},
    name::{AppName, Name, Slot},
    paths::{ClusterPairs, ClusterPaths},
    placement::measurements::{AppMeasurements, MeasuredLoss},
};

/// Up to this many clusters are searched as a whole, and all measure their round trips to each other.
pub const SMALL_MESH: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grounds {
    pub clusters: BTreeMap<Name, Site>,
    /// The pairs whose round trip is an estimate, each with the least that it can be, microseconds.
    #[serde(default, skip_serializing_if = "ClusterPairs::is_empty")]
    pub estimated: ClusterPairs<u32>,
    #[serde(default, skip_serializing_if = "ClusterPairs::is_empty")]
    pub loss: Arc<ClusterPairs<MeasuredLoss>>,
    /// The figures of the applications that were placed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub measured: BTreeMap<AppName, Arc<AppMeasurements>>,
    /// The applications that were placed among only some of the clusters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partitions: BTreeMap<AppName, Scope>,
    #[serde(default, skip_serializing_if = "ClusterPaths::is_empty")]
    pub paths: Arc<ClusterPaths>,
    /// The smallest measured round-trip time between the nodes of two clusters, or its estimate, microseconds; under the smaller name.
    pub rtt_us: BTreeMap<Name, BTreeMap<Name, u32>>,
}

/// The clusters that one search knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub clusters: BTreeSet<Name>,
    /// Those among them that a named partition excludes. They count for distances, and slots leave them if they can.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outside: BTreeSet<Name>,
}

/// A cluster as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// Reserved capacity, except on drained nodes.
    pub booked: Load,
    /// The declared bandwidth of the links that cross its uplink, bits per second; 0 without an uplink.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub booked_bps: u64,
    /// Reserved capacity on drained nodes, which still counts against `total`; 0 without one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub booked_drained: Load,
    /// The total of its ready nodes that are not drained, of those that its pools may get, and of the unschedulable pods beyond those.
    pub capacity: Load,
    /// Carbon intensity of its power, grams of CO2 equivalent per kWh.
    pub carbon_g_kwh: u64,
    /// Marginal power of one busy vCPU, milliwatt.
    pub cpu_power_mw: u64,
    /// Price of one vCPU for an hour, micro-EUR.
    pub cpu_price_ueur_h: u64,
    /// The share of the recent past for which it was lost, millionths.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub downtime_ppm: u32,
    /// Price of one GiB that leaves it, micro-EUR.
    pub egress_price_ueur_gib: u64,
    /// The most that one node has free, in each dimension.
    pub freest: Load,
    /// True if Kubernetes' scheduler has the last word on room, so that an instance can wait there as a pending pod.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub has_scheduler: bool,
    /// Those nodes by their kinds; empty if nothing is known of any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostGroup>,
    pub is_drained: bool,
    pub is_lost: bool,
    pub labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// Price of one GiB of memory for an hour, micro-EUR.
    pub memory_price_ueur_h: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<NodeCount>,
    /// The jobs with `restart: never` whose pods are unschedulable, with their requests. No recorded decision depends on them.
    #[serde(skip)]
    pub pending_jobs: Vec<(Slot, Load)>,
    pub region: String,
    pub report: ReportAge,
    /// True in a search for the instances that fit nowhere: see [`Site::take_pending_pods`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub takes_pending_pods: bool,
    pub tier: Tier,
    /// The part that its operator lends.
    #[serde(default, skip_serializing_if = "Total::is_unlimited")]
    pub total: Total,
    /// The bandwidth to and from other clusters, bits per second; `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bps: Option<u64>,
    /// By [direction](super::DIRECTIONS); `None` where no capacity is stated or learnt.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub uplink_load: [Option<UplinkLoad>; 2],
}

/// The measured traffic in one direction of an uplink, bits per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkLoad {
    /// The stated or the learnt one, whichever is less.
    pub capacity_bps: u64,
    /// The calls of all applications that cross it.
    pub carried_bps: u64,
    /// True if it is full, and no recent move may have relieved it.
    pub is_full: bool,
}

impl Site {
    /// The most that `booked` may reach: its capacity, within the part that is lent.
    #[must_use]
    pub fn bookable(&self) -> Load {
        self.capacity.or_less(self.total.free(self.booked_drained))
    }
}

/// The size of a cluster in nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCount {
    pub all: usize,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub drained: usize,
    /// Without the drained ones.
    pub ready: usize,
}

/// The age of a cluster's last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportAge {
    /// Fresh; the exact age is irrelevant.
    Lately,
    /// There is none in this session.
    Never,
    /// Older than [`STALE_MS`]: so many seconds.
    Before(u64),
}

/// An amount of resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Thousandths of a vCPU.
    pub cpu_milli: u64,
    /// Ephemeral storage, bytes.
    #[serde(rename = "disk_bytes", default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    pub gpus: u64,
    /// Memory, bytes.
    #[serde(rename = "memory_bytes")]
    pub memory: u64,
}

impl Load {
    pub fn of(requests: &Requests) -> Self {
        Self {
            cpu_milli: requests.cpu.as_milli(),
            memory: requests.memory.get(),
            gpus: u64::from(requests.gpus),
            disk: requests.disk.get(),
        }
    }

    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory: self.memory.saturating_add(other.memory),
            gpus: self.gpus.saturating_add(other.gpus),
            disk: self.disk.saturating_add(other.disk),
        }
    }

    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory: self.memory.saturating_sub(other.memory),
            gpus: self.gpus.saturating_sub(other.gpus),
            disk: self.disk.saturating_sub(other.disk),
        }
    }

    #[must_use]
    pub fn times(self, count: u64) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_mul(count),
            memory: self.memory.saturating_mul(count),
            gpus: self.gpus.saturating_mul(count),
            disk: self.disk.saturating_mul(count),
        }
    }

    pub fn covers(self, needs: Self) -> bool {
        needs.cpu_milli <= self.cpu_milli
            && needs.memory <= self.memory
            && needs.gpus <= self.gpus
            && needs.disk <= self.disk
    }

    /// The smaller of both in each dimension.
    #[must_use]
    pub fn or_less(self, other: Self) -> Self {
        self.minus(self.minus(other))
    }

    /// The larger of both in each dimension.
    pub fn or_more(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.max(other.cpu_milli),
            memory: self.memory.max(other.memory),
            gpus: self.gpus.max(other.gpus),
            disk: self.disk.max(other.disk),
        }
    }
}

impl Grounds {
    /// The smallest measured round-trip time between two clusters, microseconds; within one cluster 0 where it was not
    /// measured.
    #[must_use]
    pub fn rtt_us(&self, a: &Name, b: &Name) -> Option<u32> {
        let row = self.rtt_us.get(a.min(b));
        let measured = row.and_then(|row| row.get(a.max(b))).copied();
        measured.or((a == b).then_some(0))
    }
}

/// A cluster whose last report is older gets nothing new; agents report every 10 s at least, milliseconds.
pub const STALE_MS: u64 = 30_000;
