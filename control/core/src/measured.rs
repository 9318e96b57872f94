//! Measured traffic and CPU use, as input for placement.
//!
//! ```text
//!  Usage of each cluster --validate--> Readings --+-- Smoother --> Measurements    for the planner; rarely change
//!                            ^                    '-- Demands ---> Loads           for the autoscaler, and for users
//!  KnowledgeBase --> Inventory
//! ```
//!
//! None of this is in the log, and applying a command never reads it. The leader takes one step per
//! [`usage::INTERVAL`](crate::usage::INTERVAL).

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

pub(crate) use self::{
    demand::Demand,
    inventory::{Health, Instance, Prices},
};
pub use self::{
    demand::Demands,
    inventory::Inventory,
    load::{CallHistory, LinkLoad, Loads, Saturation, ServiceLoad},
    network::NetworkLoad,
    readings::Readings,
    smoother::Smoother,
};
use crate::{
    goal::PolicyName,
    name::{AppName, Name, ServiceName},
    usage::Rate,
};

mod demand;
#[cfg(test)]
pub(crate) mod fixture;
mod gauge;
mod inventory;
mod load;
mod network;
mod readings;
mod smoother;
#[cfg(test)]
mod tests;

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
