//! The loop that keeps published ports open as Services, and reports the nodes' machines with them.
//!
//! ```text
//!  client --> load balancer or node port --kube-proxy: DNAT to the VIP, masquerade--> weft0 --> the service
//! ```
//!
//! A Service has no selector; its EndpointSlices hold the VIP. `externalTrafficPolicy: Cluster` makes kube-proxy
//! masquerade, which gives the packet the node endpoint's address, the only source that the datapath accepts there.

use control_model::publish::Publication;
use futures::{StreamExt, stream};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::{Api, Client, api::ListParams, runtime::watcher::Event};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_agent_driver::{Hosts, update};

use self::objects::{PUBLISHED, PortObjects};
use crate::{
    api::writes::{Kind, Object, Op, Write, WriteQueue, Writer},
    cluster::{hosts::Machines, namespaces::OpenNamespaces, observed::follow},
};

mod objects;
#[cfg(test)]
mod tests;

enum Change {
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
        let mut changes = stream::select(
            follow(Api::all(client()), PUBLISHED, |it| {
                Change::Service(Box::new(it))
            }),
            follow(Api::all(client()), PUBLISHED, |it| {
                Change::Slice(Box::new(it))
            }),
        );
        let (writer, mut queue) = (Writer::new(client()), WriteQueue::default());
        let mut objects = PortObjects::default();
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let wanted = wanted.filter(|_| objects.is_complete());
            let open = self.open.borrow_and_update().clone();
            if let Some(wanted) = &wanted {
                queue.set(objects.writes(wanted, &open), Instant::now());
                objects.note(queue.flush(&writer).await);
            }
            let machines = self.machines.borrow_and_update().clone();
            let hosts = objects.hosts(&wanted.unwrap_or_default(), &open, machines);
            update(&self.hosts, hosts);
            let due = queue.next_due();
            tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(Change::Service(event)) => objects.services.take(*event, objects::service),
                    Ok(Change::Slice(event)) => objects.slices.take(*event, objects::slice),
                    Err(error) => tracing::warn!(%error, "failed to watch the Services and EndpointSlices of published ports"),
                },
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
