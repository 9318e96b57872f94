//! Measured traffic, CPU use, uplinks and loss, as input for placement.
//!
//! ```text
//!  Usage of each cluster --validate--> Readings --+-- Smoother --> Measurements    for the planner; rarely change
//!                            ^                    '-- Demands ---> Loads           for the autoscaler, and for users
//!  KnowledgeBase --> Inventory
//! ```
//!
//! None of this is in the log, and applying a command never reads it. The leader takes one step per
//! [`usage::INTERVAL`](control_model::usage::INTERVAL).

pub(crate) use self::{
    calls::hides_requests,
    demand::Demand,
    inventory::{Health, Instance, Prices},
};
pub use self::{
    calls::{Calls, Degradation, InstanceCalls, ServiceCalls, failing_percent, is_slow},
    demand::Demands,
    history::{CallSeries, STEP_MS, Sampler, WINDOW_MS},
    inventory::Inventory,
    load::{CallHistory, LinkLoad, Loads, Saturation, ServiceLoad},
    network::NetworkLoad,
    readings::{InstanceReading, InstanceReadings, Readings},
    regressions::Regressions,
    smoother::Smoother,
};

mod calls;
mod caps;
mod demand;
#[cfg(test)]
pub(crate) mod fixture;
mod gauge;
mod history;
mod inventory;
mod load;
mod loss;
mod network;
mod readings;
mod regressions;
mod smoother;
#[cfg(test)]
mod tests;
mod uplinks;
