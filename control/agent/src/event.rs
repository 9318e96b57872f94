//! Events that the streams of leads, nodes and workers send to the engine.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::{
    stream::{Assignments, Call, SealedRecord, Welcome},
    worker::{self, FromWorker, Grant, Refusal, WorkerOrders},
};
use control_model::name::AppName;
use netmanager_api::{
    conditions::Conditions,
    stream::{FromNode, Hello},
    table::Table,
};
use tokio::sync::{mpsc, watch};
use weft_identity::RevocationKey;

/// Feeds tables to a node's stream.
pub type TableSender = watch::Sender<Option<Arc<Table>>>;

/// The engine's latest word to one worker.
#[derive(Clone, Debug, Default)]
pub struct Downlink {
    pub orders: Option<Arc<WorkerOrders>>,
    pub grant: Option<Grant>,
    pub refusal: Option<Refusal>,
}

/// Feeds a worker's stream, which ends when this is dropped.
#[derive(Debug)]
pub struct WorkerSenders {
    pub downlink: watch::Sender<Downlink>,
    pub calls: mpsc::Sender<Call>,
}

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "most events are nodes' measurements, the large one"
)]
pub enum Event {
    /// A lead accepted the hello sent at `sent`.
    Welcomed {
        welcome: Welcome,
        sent: Instant,
    },
    /// The leader acknowledged the renewal sent at `sent`.
    Renewed {
        lease: Duration,
        sent: Instant,
    },
    Ordered(Assignments),
    Tabled(BTreeMap<String, Table>),
    Patched(control_api::stream::TablePatch),
    /// A record to keep, or `None` to drop one.
    Record(AppName, Option<SealedRecord>),
    Conditions(Conditions),
    /// The leads' addresses as nodes can dial them, `HOST:PORT`.
    LeadAddresses(Vec<String>),
    /// The lead stream ended.
    Parted,
    /// A lead has refused the stream, because the cluster has a later session.
    Outdated,
    /// A node's stream is up.
    Connected {
        node: String,
        /// The stream's ID, greater than all earlier ones.
        stream: u64,
        hello: Hello,
        /// The identifiers under which the node's certificate can be revoked.
        marks: Vec<RevocationKey>,
        tables: TableSender,
        conditions: watch::Sender<Conditions>,
    },
    NodeMessage {
        node: String,
        stream: u64,
        message: FromNode,
    },
    /// A NetManager's or worker's stream is open, but a ping has had no answer.
    Silent {
        node: String,
        stream: u64,
    },
    WorkerConnected {
        node: String,
        /// The stream's ID, greater than all earlier ones.
        stream: u64,
        hello: Box<worker::Hello>,
        senders: WorkerSenders,
    },
    WorkerMessage {
        node: String,
        stream: u64,
        message: FromWorker,
    },
    WorkerBroke {
        node: String,
        stream: u64,
    },
    /// A node's stream ended.
    Broke {
        node: String,
        stream: u64,
    },
}
