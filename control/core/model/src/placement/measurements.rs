//! Measured traffic, CPU use, uplinks and loss, as placement reads them. They are not in the log.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    goal::{Link, Loss, PolicyName},
    name::{AppName, Name, ServiceName},
    paths::ClusterPairs,
    usage::Rate,
};

/// The planner's input. It is quantised with hysteresis, so equality is its version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// Without empty entries. An application keeps its `Arc` while its figures stay the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub applications: BTreeMap<AppName, Arc<AppMeasurements>>,
    /// Only the pairs of clusters that lose packets.
    #[serde(default, skip_serializing_if = "ClusterPairs::is_empty")]
    pub loss: Arc<ClusterPairs<MeasuredLoss>>,
    /// By cluster and [direction](DIRECTIONS); only the uplinks that traffic has filled.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub uplinks: BTreeMap<Name, [MeasuredUplink; 2]>,
}

/// The directions of an uplink as its cluster sees them, in the order of every pair of its figures.
pub const DIRECTIONS: [&str; 2] = ["outbound", "inbound"];

/// One direction of an uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredUplink {
    /// The rate that it delivered when traffic last filled it, bits per second.
    pub capacity_bps: Option<u64>,
    /// True while its traffic needs more than it carries, or than its cluster states.
    pub is_full: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredLoss {
    /// False once no call has crossed the path for a while. The figure then has a price, but breaks no limit.
    pub is_recent: bool,
    pub loss: Loss,
}

impl MeasuredLoss {
    /// The length that the loss adds to a round trip, as nodes count it.
    #[must_use]
    pub fn penalty_us(self) -> u32 {
        u32::from(self.loss.as_permille()) * (netmanager_table::policy::LOSS_PENALTY_US / 10)
    }
}

impl Measurements {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.applications.is_empty() && self.loss.is_empty() && self.uplinks.is_empty()
    }
}

/// The figures of one application. The declared figure holds wherever one is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppMeasurements {
    /// By caller and callee, summed over all of the caller's instances.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<Name, BTreeMap<ServiceName, MeasuredLink>>,
    /// Calls from outside the links, by service and by the cluster in which they enter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub entering: BTreeMap<Name, BTreeMap<Name, Rate>>,
    /// The mean use of one instance by service, thousandths of a vCPU.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub cpu_milli: BTreeMap<Name, u64>,
    /// The use of one instance in the busy hours of the last day, where that was more than `cpu_milli`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peak_cpu_milli: BTreeMap<Name, u64>,
    /// The share of a service's bytes that flows towards it, for its own services and its callees; half if absent.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub request_percent: BTreeMap<ServiceName, u8>,
}

impl AppMeasurements {
    /// The mean use of one instance when its service is busy.
    #[must_use]
    pub fn busy_cpu_milli(&self, service: &Name) -> Option<u64> {
        let peak = self.peak_cpu_milli.get(service);
        peak.or_else(|| self.cpu_milli.get(service)).copied()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredLink {
    pub rate: Rate,
    /// The policy that carries most calls.
    pub policy: PolicyName,
}

pub fn measurement<'m>(
    link: &Link,
    measured: Option<&'m AppMeasurements>,
) -> Option<&'m MeasuredLink> {
    measured?.links.get(&link.from)?.get(&link.to)
}
