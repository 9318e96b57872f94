//! The state that a lead's services for clusters share.

use std::sync::{Arc, OnceLock, atomic::AtomicBool};

use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_identity::Credentials;
use weft_lead_leader::Lead;

use crate::{
    calls::Calls,
    lost_history::{LeadStart, Streams},
    uploads::Uploads,
};

/// The state that all agents' streams and calls share.
#[derive(Clone, Debug)]
pub struct Clusters {
    pub(crate) lead: Arc<Lead>,
    pub(crate) start: LeadStart,
    pub(crate) streams: Arc<Streams>,
    pub(crate) calls: Arc<Calls>,
    /// Limits how many streams project large rounds of tables at once.
    pub(crate) turns: Arc<Semaphore>,
    /// For relaying calls to other leads; unset if the lead runs without TLS.
    pub(crate) credentials: Arc<OnceLock<Arc<Credentials>>>,
    /// True if this lead relays nodes' datagrams on its port.
    pub(crate) has_relay: Arc<AtomicBool>,
    /// Unset if the lead has no data directory.
    pub(crate) uploads: Arc<OnceLock<Arc<Uploads>>>,
    pub(crate) tasks: TaskTracker,
    pub(crate) shutdown: CancellationToken,
}
