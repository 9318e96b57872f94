//! Observability of the data path: flow events, traces and probes.
//!
//! ```text
//!  weft flows, trace --unix socket--> [door] --Order--> [follow]: the ring's reader --> events with names
//!                                       |                  |
//!                                       +-------Ask--------+--> daemon: names, traces     [probe]: a marked packet
//! ```
//!
//! The kernel reports numeric ids, which [`Names`] resolves. Only the daemon has the state for that, so it answers each
//! [`Ask`] on demand. [`mod@trace`] walks the maps as the programs do, with the same selection code.

use std::sync::Arc;

use netmanager_api::observe::TraceRequest;
use tokio::sync::oneshot;

mod door;
mod follow;
mod names;
mod probe;
mod told;
pub mod trace;

pub use door::serve;
pub(crate) use names::pod_name;
pub use names::{BackendName, NODE, Names, VipName};
pub use probe::{Plan, Traced};
pub use told::told;

/// A query to the daemon's event loop.
#[derive(Debug)]
pub enum Ask {
    /// Names for the kernel's numeric ids, from the latest table.
    Names(oneshot::Sender<Arc<Names>>),
    /// Predicts how a packet would be handled.
    Trace(TraceRequest, oneshot::Sender<Result<Traced, String>>),
}
