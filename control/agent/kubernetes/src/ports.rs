//! The loop that keeps published ports open as Services, and reports the nodes' machines with them.
//!
//! ```text
//!  client --> load balancer or node port --kube-proxy: DNAT to the VIP, masquerade--> weft0 --> the service
//! ```
//!
//! A Service has no selector; its EndpointSlices hold the VIP. `externalTrafficPolicy: Cluster` makes kube-proxy
//! masquerade, which gives the packet the node endpoint's address, the only source that the datapath accepts there.
//! Other implementations of Services need pods as endpoints: `relay_pods.rs`.

use std::{collections::BTreeSet, time::Duration};

use control_model::publish::Publication;
use futures::{StreamExt, stream};
use k8s_openapi::api::{
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::{Api, Client, api::ListParams, runtime::watcher::Event};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use weft_agent_driver::{Hosts, update};

use self::objects::{PUBLISHED, PortObjects};
pub use self::relay_pods::forwarded_ports;
use crate::{
    api::{
        request::ANSWER,
        writes::{Kind, Object, Op, Write, WriteQueue, Writer},
    },
    cluster::{hosts::Machines, namespaces::OpenNamespaces, observed::follow},
};

mod objects;
mod probe;
mod relay_pods;
#[cfg(test)]
mod tests;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Each holds a socket.
const MAX_PROBES: usize = 256;

enum Change {
    RelayPod(Box<Event<Pod>>),
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
}

pub(crate) struct PortPublisher {
    pub(crate) client: Client,
    pub(crate) open: watch::Receiver<OpenNamespaces>,
    /// `None` until the leads' first order, so that a restarted agent closes nothing.
    pub(crate) wanted: watch::Receiver<Option<Vec<Publication>>>,
    pub(crate) machines: watch::Receiver<Machines>,
    pub(crate) hosts: watch::Sender<Hosts>,
}

impl PortPublisher {
    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        let client = || self.client.clone();
        let mut changes = stream::select_all([
            follow(
                Api::default_namespaced(client()),
                relay_pods::SELECTOR,
                |it| Change::RelayPod(Box::new(it)),
            ),
            follow(Api::all(client()), PUBLISHED, |it| {
                Change::Service(Box::new(it))
            }),
            follow(Api::all(client()), PUBLISHED, |it| {
                Change::Slice(Box::new(it))
            }),
        ]);
        let (writer, mut queue) = (Writer::new(client()), WriteQueue::default());
        let mut objects = PortObjects::default();
        let (mut probes, mut probing) = (JoinSet::new(), BTreeSet::new());
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let wanted = wanted.filter(|_| objects.is_complete());
            let open = self.open.borrow_and_update().clone();
            let machines = self.machines.borrow_and_update().clone();
            let mut due = None;
            if let Some(wanted) = &wanted {
                match timeout(ANSWER, objects.relay_pods.assign(&self.client, wanted)).await {
                    Ok(Ok(())) => {
                        queue.set(objects.writes(wanted, &open), Instant::now());
                        objects.note(queue.flush(&writer).await);
                        due = queue.next_due();
                    }
                    error => {
                        tracing::warn!(
                            ?error,
                            help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                            "failed to write ConfigMap weft-ports"
                        );
                        due = Some(Instant::now() + RETRY_DELAY);
                    }
                }
                for (probe, nodes) in objects.due_probes(wanted, &open, &machines) {
                    if probing.len() < MAX_PROBES && probing.insert(probe) {
                        probes.spawn(probe.run(nodes));
                    }
                }
            }
            let hosts = objects.hosts(&wanted.unwrap_or_default(), &open, machines);
            update(&self.hosts, hosts);
            tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(Change::RelayPod(event)) => objects.relay_pods.pods.take(*event, relay_pods::pod),
                    Ok(Change::Service(event)) => objects.services.take(*event, objects::service),
                    Ok(Change::Slice(event)) => objects.slices.take(*event, objects::slice),
                    Err(error) => tracing::warn!(
                        %error,
                        help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                        "failed to watch the Services and EndpointSlices of published ports"
                    ),
                },
                Some(Ok((probe, result))) = probes.join_next() => {
                    probing.remove(&probe);
                    objects.probes.insert(probe, result);
                }
                Ok(()) = self.wanted.changed() => {}
                Ok(()) = self.machines.changed() => {}
                Ok(()) = self.open.changed() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }
}

/// The writes that close all published ports of a namespace. The slices go with their Services.
pub(crate) async fn removals(client: &Client, namespace: &str) -> Result<Vec<Write>, kube::Error> {
    let services = Api::<Service>::namespaced(client.clone(), namespace);
    let published = ListParams::default().labels(PUBLISHED);
    let delete = |it: &Service| Object::of(Kind::Service, &it.metadata).write(Op::Delete);
    Ok(services
        .list(&published)
        .await?
        .iter()
        .map(delete)
        .collect())
}
