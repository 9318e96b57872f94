//! The NetManager: the daemon on every node that makes the kernel match the node's table.
//!
//! ```text
//!  agent --table--> [daemon] --plan--> [datapath] --> eBPF maps and programs
//!  weft-cni --JSON line--> [socket] --> [attachments] --^      [links]: node endpoint, routes, guards
//!  peers <--> [wireguard], [probe] --round-trip times--^       [janitor]: flows, [metrics], [observe]: counters
//! ```
//!
//! The decision logic ([`policy`], [`feedback`], [`plan`], [`attachments`], [`routes`]) is pure and separate from the I/O. The daemon
//! may die at any time: all forwarding state lives in the kernel, and the next daemon takes it over.

pub mod admission;
pub mod attachments;
mod check;
pub mod cli;
mod clock;
pub mod daemon;
pub mod datapath;
pub mod enrol;
pub mod feedback;
pub mod follow;
pub mod guard;
mod image_volumes;
pub mod install;
pub mod janitor;
pub mod key;
pub mod links;
mod listeners;
pub mod metrics;
pub mod observe;
pub mod paths;
pub mod plan;
pub mod policy;
pub mod probe;
pub mod quota;
mod ready;
mod reaper;
pub mod routes;
pub mod socket;
pub mod store;
mod sysctl;
pub mod table_file;
pub mod tickle;
mod traffic;
pub mod tunnel;
pub mod wireguard;
