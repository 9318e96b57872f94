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
pub mod decision_inputs;
mod disk;
mod drain;
#[cfg(test)]
mod fixture;
mod forwarder;
pub mod founders;
pub mod join;
mod lead;
pub mod leases;
pub mod lifecycle;
pub mod members;
pub mod metrics;
pub mod peers;
mod probe;
mod reachability;
mod rendezvous;
mod timekeeper;
mod usage;

pub use crate::{
    lead::Lead,
    rendezvous::Rendezvous,
    usage::{Live, Observations},
};
