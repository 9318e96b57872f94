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
