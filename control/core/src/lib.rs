//! The pure part of the control plane: no I/O, no clock, no randomness.
//!
//! ```text
//!  goal file --goal--> Application --Command--> log --base--> KnowledgeBase --table----> Table (per node)
//!                                     ^                           |        `--assignment-> Assignment (per cluster)
//!                                     `---------- plan <----------'  (placement, migration)
//! ```
//!
//! The invariants kept here: a replica's Knowledge Base is a function of its log, a VIP names one service until it is
//! released and drained, and an instance has one live binding outside its migration.
#![forbid(unsafe_code)]

pub mod assignment;
pub mod autoscale;
pub mod backup;
pub mod base;
pub mod command;
pub mod declared;
pub mod feature;
pub mod goal;
pub mod host;
pub mod image;
pub mod index;
pub mod invitation;
pub mod ledger;
pub mod line;
pub mod measured;
pub mod migration;
#[cfg(any(test, feature = "model"))]
pub mod model;
pub mod name;
pub mod once;
pub mod partition;
pub mod paths;
mod peers;
pub mod placement;
pub mod plan;
pub mod publish;
pub mod quota;
pub mod report;
pub mod secret;
pub mod security;
pub mod source;
pub mod table;
pub mod text;
pub mod update;
pub mod usage;
pub mod volume;
pub mod whatif;
#[cfg(test)]
mod world;
