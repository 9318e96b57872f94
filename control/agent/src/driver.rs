//! What the agent needs of whatever runs instances: one trait, told by orders, seen by statuses.
//!
//! Orders return at once and may come again; what became of them shows in [`Driver::statuses`]. The driver
//! restarts a process that ends, on the node it was given; choosing nodes, and when an instance is given up, is
//! the agent's. What a driver runs outlives the agent: a new driver over the same run directory adopts it.
//!
//! ```text
//!  run --> Starting --> Serving <--> Silent
//!             |  ^         |           |
//!             |  '----- Restarting <---'       stop --> Stopping --> Gone --> (forget)
//!             '--> Refused
//! ```

pub mod health;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
pub mod life;
pub mod local;

use std::{collections::BTreeMap, fmt, ops::BitOr, sync::Arc, time::Duration};

use control_api::call::{ExecQuery, Frame, LogsQuery};
use control_core::{
    assignment::Run,
    goal::Requests,
    report::{EndpointFact, InstanceId},
};
use futures::future::BoxFuture;
use netmanager_api::stream::Pods;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use crate::declared::Declarations;

/// Every instance that the driver knows, until it is told to forget it.
pub type Statuses = BTreeMap<InstanceId, Status>;

/// What each node has for instances.
pub type Capacity = BTreeMap<String, Requests>;

/// The attached pods of each node that has listed them.
pub type Attached = BTreeMap<String, NodePods>;

/// The attached pods of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodePods {
    /// False while its NetManager is away: the list may be old.
    pub is_current: bool,
    /// The endpoints by their pods' UIDs.
    pub endpoints: BTreeMap<String, EndpointFact>,
}

/// Puts a value into a channel, and wakes its readers only where it is new.
pub(crate) fn update<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|have| {
        let is_new = *have != value;
        *have = value;
        is_new
    });
}

/// A scheduler that chooses the nodes in the agent's place.
#[derive(Clone, Debug)]
pub struct Scheduler {
    /// The nodes that there are now.
    pub nodes: watch::Receiver<Capacity>,
    /// Which instance each pod is, by node.
    pub pods: watch::Receiver<BTreeMap<String, Pods>>,
    /// Takes the attached pods; `None` until the nodes had time to list them.
    pub attached: watch::Sender<Option<Attached>>,
    /// The cluster's own objects.
    pub declared: Declarations,
}

/// Runs instances on the nodes of one cluster.
pub trait Driver: Send + Sync + 'static {
    /// The instance runs on `node` from now on; one that is [`State::Gone`] or `Refused` starts afresh, on any node.
    /// One that runs already goes on: it finds the addresses of `run` in its hosts file, and its next process has the
    /// environment of `run`.
    fn run(&self, id: &InstanceId, node: &str, run: &Run);

    /// The instance stops: the polite signal, after `grace` the last one, then it is detached. Ends in
    /// [`State::Gone`], also when the driver never knew it; a shorter grace replaces a longer one.
    fn stop(&self, id: &InstanceId, grace: Duration);

    /// Drops what is remembered of an instance that is `Gone` or `Refused`.
    fn forget(&self, id: &InstanceId);

    /// Processor time that each serving instance has used so far; none where the host does not count it.
    fn used(&self) -> BTreeMap<InstanceId, Duration>;

    /// The statuses, now and whenever one changes.
    fn statuses(&self) -> watch::Receiver<Statuses>;

    /// The way to what instances write, and into them; `None` where the driver has none.
    fn inside(&self) -> Option<Arc<dyn Inside>> {
        None
    }

    /// Who chooses the nodes; `None`: the agent does, among those of its configuration.
    fn scheduler(&self) -> Option<Scheduler> {
        None
    }
}

/// Both directions of a call to an instance.
#[derive(Debug)]
pub struct Ends {
    /// Frames from the caller; closed when they have gone.
    pub from: mpsc::Receiver<Frame>,
    /// Frames to the caller: first [`Frame::Taken`].
    pub to: mpsc::Sender<Frame>,
}

/// Outcome of a call: the exit code, or why there was none, for people.
pub type Called = BoxFuture<'static, Result<i32, String>>;

/// The way to what instances write, and into them. A call ends when its future is dropped.
pub trait Inside: fmt::Debug + Send + Sync {
    /// Tells what an instance has written.
    fn logs(&self, id: &InstanceId, query: LogsQuery, ends: Ends) -> Called;

    /// Runs a command inside an instance.
    fn exec(&self, id: &InstanceId, query: ExecQuery, ends: Ends) -> Called;
}

/// How it stands with an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The node it was given; empty for one that was stopped before it ran.
    pub node: String,
    /// How far it is.
    pub state: State,
    /// Counts up with every start of its process: an instance that answers again is another life.
    pub life: u64,
    /// Why it does not serve, for people; empty when it does.
    pub reason: String,
    /// By which families it takes connections.
    pub families: Families,
}

/// The address families by which an instance takes connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Families {
    /// IPv4.
    pub v4: bool,
    /// IPv6.
    pub v6: bool,
}

impl Families {
    /// By no family.
    pub const NONE: Self = Self {
        v4: false,
        v6: false,
    };
    /// By either family, as far as anybody knows.
    pub const BOTH: Self = Self { v4: true, v6: true };
}

impl Default for Families {
    fn default() -> Self {
        Self::BOTH
    }
}

impl BitOr for Families {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            v4: self.v4 || other.v4,
            v6: self.v6 || other.v6,
        }
    }
}

/// How far an instance is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// It is being attached or started, and has not answered yet.
    Starting,
    /// Its process runs and is ready.
    Serving,
    /// Its process runs, but is not ready any more.
    Silent,
    /// Its process has ended; another one starts after a back-off.
    Restarting,
    /// It cannot be run here (no such command, no such node), and nothing of it runs.
    Refused,
    /// It is being stopped.
    Stopping,
    /// No process of it is left, no attachment, and none will come back by itself.
    Gone,
}
