//! The replicated state, with all that replaying the log can run. No I/O, clock or randomness.
//!
//! ```text
//!  Command --log--> apply --> KnowledgeBase --table-------> Table (per node)
//!                    |                      '--assignment--> Assignment (per cluster)
//!                    '-- checks eligibility
//! ```
//!
//! The Knowledge Base ([`base`]) consists of parts, each of which owns its data and [marks] its changes for the index:
//! [`meta`], [`bindings`], [`applications`], [`clusters`], [`volumes`], [`access`], [`declared`] and [`recovery`].
//!
//! A replica's Knowledge Base is a function of its log, so a change in the result of a command needs a feature level. A VIP
//! names one service until it is released and drained, and a slot has one live binding outside its migration.
#![forbid(unsafe_code)]

pub mod access;
pub mod applications;
pub mod apply;
pub mod assignment;
pub mod backup;
pub mod base;
pub mod bindings;
pub mod clusters;
pub mod command;
pub mod declared;
pub mod eligibility;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
pub mod fleets;
pub mod idempotency;
mod log_time;
pub mod marks;
pub mod meta;
pub mod mode;
pub mod numbers;
pub mod observation;
pub mod outcome;
pub mod pace;
mod part;
pub mod paths;
pub mod publish;
pub mod query;
pub mod recovery;
mod shared_codec;
pub mod table;
pub mod tagged;
pub mod template;
#[cfg(any(test, feature = "testing"))]
pub mod visits;
pub mod volumes;
