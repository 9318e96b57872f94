//! Wire types of the leads' services, and helpers that the servers of leads and agents share.
//!
//! - [`http`]: the control API for users and tools;
//! - [`watch`]: its change streams;
//! - [`rollout`]: rollout progress;
//! - [`stream`]: the stream between an agent and the leads;
//! - [`announce`]: the stream between a relay and the leads;
//! - [`call`]: logs and exec for one instance;
//! - [`join`]: joining a cluster and renewing its certificate;
//! - [`permits`], [`rates`]: concurrency and rate limits per caller;
//! - [`preface`]: a timeout for a connection's first bytes.
//!
//! A change here changes what N and N-1 must both read: the golden files under `tests/snapshots` show it.
#![forbid(unsafe_code)]

pub mod announce;
pub mod call;
pub mod declared;
pub mod http;
pub mod join;
pub mod line;
pub mod permits;
pub mod preface;
pub mod rates;
pub mod rollout;
pub mod stream;
pub mod volume;
pub mod watch;
