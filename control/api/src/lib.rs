//! Wire types of the leads' services, and helpers that the servers of leads and agents share.
//!
//! - [`http`]: the control API for users and tools;
//! - [`watch`]: its change streams;
//! - [`rollout`]: rollout progress;
//! - [`stream`]: the stream between an agent and the leads;
//! - [`worker`]: the stream between a worker and its agent;
//! - [`announce`]: the stream between a relay and the leads;
//! - [`call`]: logs, exec and port forwarding for one instance;
//! - [`publish`]: published ports;
//! - [`join`]: joining a cluster and renewing its certificate;
//! - [`permits`], [`rates`]: concurrency and rate limits per caller;
//! - [`preface`]: a timeout for a connection's first bytes.
//!
//! A change here changes what N and N-1 must both read: the golden files under `tests/snapshots` show it.
#![forbid(unsafe_code)]

pub mod announce;
pub mod call;
pub mod declared;
pub mod fleet;
pub mod http;
pub mod https;
pub mod join;
pub mod line;
pub mod permits;
pub mod preface;
pub mod protocol;
pub mod publish;
pub mod rates;
mod revision;
pub mod rollout;
pub mod stream;
pub mod volume;
pub mod watch;
pub mod worker;
