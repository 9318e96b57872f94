//! The interface to the runtime that runs instances: orders go in, statuses come out.
//!
//! Orders return immediately and are idempotent; their outcome appears in [`Driver::statuses`]. The driver restarts an
//! exited process on the same node. The agent chooses nodes and decides when to give an instance up. Instances outlive
//! the agent: a new driver on the same run directory adopts them.
//!
//! ```text
//!  run --> Starting --> Serving <--> Silent
//!             |  ^         |           |
//!             |  '----- Restarting <---'       stop --> Stopping --> Gone --> (forget)
//!             '--> Refused       a job's last exit --> Completed
//! ```
#![forbid(unsafe_code)]

pub mod declared;
pub mod health;
pub mod kubernetes_config;
pub mod lease;
pub mod lifecycle;
pub mod port_forward;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

pub use control_api::worker::{Families, State, Status};
use control_api::{
    call::{ExecQuery, Frame, LogsQuery, PortForwardQuery, UploadOffer},
    declared::Exports,
};
use control_model::{
    assignment::{Assignment, Run},
    copy_order::Retirement,
    goal::Requests,
    host::HostFacts,
    name::InstanceId,
    publish::Publication,
    report::EndpointFact,
    table::amend::PodLabels,
    usage::Stats,
    volume::{VolumeId, VolumeReport},
};
use futures::future::{BoxFuture, OptionFuture};
use netmanager_api::stream::Pods;
use tokio::sync::{mpsc, watch};

use crate::declared::Declarations;

/// The reason of a pod that is unready although its probes pass, as when its kubelet is silent.
pub const POD_UNREADY: &str = "its containers are ready, but its pod is not";
/// Begins the reason of a pod whose node Kubernetes takes for dead.
pub const NODE_NOT_READY: &str = "its node is not ready";

/// Every instance that the driver knows, until it is told to forget it.
pub type Statuses = BTreeMap<InstanceId, Status>;

/// Every slot volume of the cluster; `None` while they cannot be listed.
pub type VolumeList = Option<Arc<[VolumeReport]>>;

/// Allocatable resources by node.
pub type Capacity = BTreeMap<String, Requests>;

/// Addresses that lead to a node from outside although no interface has them, by node name.
pub type ExternalIps = BTreeMap<String, Vec<IpAddr>>;

/// The machines behind the nodes, by node name.
pub type Hosts = BTreeMap<String, HostFacts>;

/// The attached pods of each node that has listed them.
pub type AttachedPods = BTreeMap<String, NodePods>;

/// The attached pods of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodePods {
    /// False while its NetManager is away: the list may be old.
    pub is_current: bool,
    /// The endpoints by their pods' UIDs.
    pub endpoints: BTreeMap<String, EndpointFact>,
    /// TCP ports on which a pod listens at its other addresses only, by its IPv6 address in the mesh.
    pub misbound_ports: BTreeMap<Ipv6Addr, BTreeSet<u16>>,
}

/// Sends a value, waking receivers only if it changed.
pub fn update<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|have| {
        let is_new = *have != value;
        *have = value;
        is_new
    });
}

/// Copies the current value, and marks it as seen.
pub fn latest<T: Clone>(receiver: &mut watch::Receiver<T>) -> T {
    receiver.borrow_and_update().clone()
}

/// A scheduler that chooses the nodes in the agent's place.
#[derive(Clone, Debug)]
pub struct Scheduler {
    /// The current nodes.
    pub nodes: watch::Receiver<Capacity>,
    /// The pod-to-instance mapping per node.
    pub pods: watch::Receiver<BTreeMap<String, Pods>>,
    /// Complete from the start: a table without them would end the connections that NetworkPolicies admit.
    pub labels: watch::Receiver<PodLabels>,
    /// Takes the attached pods; `None` until the nodes had time to list them.
    pub attached: watch::Sender<Option<AttachedPods>>,
    /// The cluster's own objects.
    pub declared: Declarations,
    /// The UIDs of the instances' pods that are being deleted, each as true if it is still ready; never older than [`Driver::statuses`].
    pub terminating_pods: watch::Receiver<BTreeMap<String, bool>>,
}

impl Scheduler {
    async fn recv(&mut self) -> Option<DriverEvent> {
        let exports = &mut self.declared.exports;
        Some(tokio::select! {
            Ok(()) = self.nodes.changed() => DriverEvent::Nodes(latest(&mut self.nodes)),
            Ok(()) = self.labels.changed() => DriverEvent::Labels(latest(&mut self.labels)),
            Ok(()) = self.pods.changed() => DriverEvent::Pods,
            Ok(()) = exports.changed() => DriverEvent::Exports(latest(exports).map(Box::new)),
            else => return None,
        })
    }
}

/// A change in a [`Subscription`]. Several changes of one value may arrive as one event.
#[derive(Debug)]
pub enum DriverEvent {
    /// The statuses, volumes or hosts have changed.
    Changed,
    ExternalIps(ExternalIps),
    Nodes(Capacity),
    Labels(PodLabels),
    /// [`Scheduler::pods`] has changed.
    Pods,
    Exports(Option<Box<Exports>>),
}

/// A driver's current observations, and the stream of their changes.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub statuses: watch::Receiver<Statuses>,
    pub volumes: watch::Receiver<VolumeList>,
    pub hosts: watch::Receiver<Hosts>,
    /// With the tunnel's port, these become a node's first candidates.
    pub external_ips: watch::Receiver<ExternalIps>,
    /// With `None`, the agent chooses among its configured nodes.
    pub scheduler: Option<Scheduler>,
}

impl Subscription {
    /// Observes only the statuses; the other values stay empty.
    #[must_use]
    pub fn new(statuses: watch::Receiver<Statuses>) -> Self {
        Self {
            statuses,
            volumes: watch::channel(None).1,
            hosts: watch::channel(Hosts::new()).1,
            external_ips: watch::channel(ExternalIps::new()).1,
            scheduler: None,
        }
    }

    /// Waits for the next change; `None` once the driver is gone. Cancel-safe.
    pub async fn recv(&mut self) -> Option<DriverEvent> {
        let scheduled = OptionFuture::from(self.scheduler.as_mut().map(Scheduler::recv));
        Some(tokio::select! {
            Ok(()) = self.statuses.changed() => DriverEvent::Changed,
            Ok(()) = self.volumes.changed() => DriverEvent::Changed,
            Ok(()) = self.hosts.changed() => DriverEvent::Changed,
            Ok(()) = self.external_ips.changed() => DriverEvent::ExternalIps(latest(&mut self.external_ips)),
            Some(Some(event)) = scheduled => event,
            else => return None,
        })
    }
}

/// Runs instances on the nodes of one cluster.
pub trait Driver: fmt::Debug + Send + Sync + 'static {
    /// Runs the instance on `node`. One that is [`State::Gone`] or `Refused` starts afresh, on any node. One that
    /// already runs continues: its hosts file gets the addresses of `run`, and its next process the environment of
    /// `run`. A job that has completed is not started again.
    fn run(&self, id: &InstanceId, node: &str, run: &Run);

    /// Sends the stop signal, then SIGKILL after `grace`, then detaches the instance. Ends in [`State::Gone`], even for
    /// an unknown instance. A shorter grace replaces a longer one.
    fn stop(&self, id: &InstanceId, grace: Duration);

    /// Drops what is remembered of an instance that is `Gone` or `Refused`.
    fn forget(&self, id: &InstanceId);

    /// The statuses, now and whenever one changes.
    fn statuses(&self) -> watch::Receiver<Statuses>;

    /// Follows the statuses and all else that the driver observes.
    fn subscribe(&self) -> Subscription;

    /// Runs the readiness probe of a suspected instance now, if the driver has the instance and runs its probes.
    fn probe_early(&self, _id: &InstanceId) {}

    /// The CPU time of each instance, also while it fails its probe, which overload may cause. Empty where it is not counted.
    fn used(&self) -> BTreeMap<InstanceId, Duration> {
        BTreeMap::new()
    }

    /// The memory use and restarts of each instance.
    fn stats(&self) -> Stats {
        Stats::default()
    }

    /// Log and exec access; `None` if the driver does not support it.
    fn inside(&self) -> Option<Arc<dyn InstanceAccess>> {
        None
    }

    /// Deletes these volumes, each once no instance has it mounted, and retires copies that are no slot's data. Replaces
    /// the previous order.
    fn delete_volumes(&self, _volumes: &[VolumeId], _copies: &[Retirement]) {}

    /// Opens these ports on every node and closes all others. The outcome appears in [`Subscription::hosts`].
    fn publish(&self, _ports: &[Publication]) {}
}

/// Both directions of a call to an instance.
#[derive(Debug)]
pub struct CallChannels {
    /// Frames from the caller; closed when they have gone.
    pub from: mpsc::Receiver<Frame>,
    /// Frames to the caller: first [`Frame::Taken`].
    pub to: mpsc::Sender<Frame>,
}

/// The outcome of a call: an exit code or an error message.
pub type CallFuture = BoxFuture<'static, Result<i32, String>>;

/// Log and exec access to instances. Dropping a call's future cancels it.
pub trait InstanceAccess: fmt::Debug + Send + Sync {
    /// Streams an instance's logs.
    fn logs(&self, id: &InstanceId, query: LogsQuery, ends: CallChannels) -> CallFuture;

    /// Runs a command inside an instance.
    fn exec(&self, id: &InstanceId, query: ExecQuery, ends: CallChannels) -> CallFuture;

    /// Takes an upload if an instance waits for it.
    fn receive(&self, _id: &InstanceId, _offer: UploadOffer, _ends: CallChannels) -> CallFuture {
        Box::pin(async { Err("only plain hosts take uploads".to_owned()) })
    }

    /// Carries one TCP connection to a port of an instance.
    fn port_forward(
        &self,
        id: &InstanceId,
        query: PortForwardQuery,
        ends: CallChannels,
    ) -> CallFuture;
}

/// The orders by instance.
pub type Orders = BTreeMap<InstanceId, Assignment>;
