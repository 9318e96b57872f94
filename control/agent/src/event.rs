//! Events that the lead stream and the node streams send to the engine.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::stream::{Assignments, Welcome};
use netmanager_api::{
    conditions::Conditions,
    identity::RevocationKey,
    stream::{FromNode, Hello},
    table::Table,
};
use tokio::sync::watch;

/// Feeds tables to a node's stream.
pub type TableSender = watch::Sender<Option<Arc<Table>>>;

#[derive(Debug)]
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
    Conditions(Conditions),
    /// The leads' addresses as nodes can dial them, `HOST:PORT`.
    LeadAddresses(Vec<String>),
    /// The lead stream ended.
    Parted,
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
    Said {
        node: String,
        stream: u64,
        message: FromNode,
    },
    /// A node's stream ended.
    Broke {
        node: String,
        stream: u64,
    },
}
