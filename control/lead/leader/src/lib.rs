//! A lead as a member of its group: requests to the leader, the control loop, membership and leases.
#![forbid(unsafe_code)]

pub mod addresses;
pub mod ask;
pub mod backups;
mod clocks;
mod conditions;
mod consistency;
pub mod contact;
mod control;
mod counters;
pub mod decision_inputs;
mod disk;
mod drain;
#[cfg(test)]
mod fixture;
pub mod founders;
pub mod health;
mod input_sync;
pub mod join;
mod lead;
mod leader_client;
pub mod leases;
pub mod lifecycle;
pub mod members;
pub mod metrics;
pub mod peers;
mod probe;
mod reachability;
mod records;
mod rendezvous;
mod rendezvous_sync;
mod request;
mod timekeeper;
mod usage;
mod usage_state;
mod wakeups;

pub use crate::{lead::Lead, rendezvous::Rendezvous, usage::Observations, usage_state::Live};
