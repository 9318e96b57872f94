//! Observability of the data path: flow events, traces and probes.
//!
//! ```text
//!  weft flows, trace --JSON line--> [server] ---------> [follow]: the ring's reader --> events with names
//!                                       |                  |
//!                                       +---DaemonQuery----+--> daemon: names, traces     [probe]: a marked packet
//! ```
//!
//! The kernel reports numeric ids, which [`Names`] resolves. Only the daemon has the state for that, so it answers each
//! [`DaemonQuery`] on demand. [`mod@trace`] walks the maps as the programs do, with the same selection code.

use std::sync::Arc;

use netmanager_api::observe::TraceRequest;
use tokio::sync::oneshot;

mod event;
mod follow;
mod names;
mod probe;
mod server;
pub mod trace;

pub use event::flow_event;
pub(crate) use names::pod_name;
pub use names::{BackendName, NODE, Names, VipName};
pub use probe::{Plan, TraceWithProbe};
pub use server::serve;

/// A query to the daemon's event loop.
#[derive(Debug)]
pub enum DaemonQuery {
    /// Names for the kernel's numeric ids, from the latest table.
    Names(oneshot::Sender<Arc<Names>>),
    /// Predicts how a packet would be handled.
    Trace(
        TraceRequest,
        oneshot::Sender<Result<TraceWithProbe, String>>,
    ),
}
