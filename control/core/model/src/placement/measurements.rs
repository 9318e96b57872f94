//! Measured traffic and CPU use, as placement reads them. They are not in the log.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    goal::{Link, PolicyName},
    name::{AppName, Name, ServiceName},
    usage::Rate,
};

/// The planner's input. It is quantised with hysteresis, so equality is its version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// Without empty entries. An application keeps its `Arc` while its figures stay the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub applications: BTreeMap<AppName, Arc<AppMeasurements>>,
}

impl Measurements {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.applications.is_empty()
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
    /// The same in the busy hours of the last day, where that was more.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peak_cpu_milli: BTreeMap<Name, u64>,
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
