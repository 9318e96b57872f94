//! The pods of the Deployment `weft-agent`, as one of them sees them.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

pub(super) const SELECTOR: &str = "app.kubernetes.io/name=weft-agent";
/// The EndpointSlice that holds the only endpoint of the Service.
pub(super) const SLICE: &str = "weft-agent-active";
const SERVICE: &str = "weft-agent";
/// The Service's ports, which have the same names in the pod.
const SERVICE_PORTS: [&str; 2] = ["nodes", "enrolment"];
/// The pod's port for `status.rs`.
const ELECTION_PORT: &str = "election";

pub(super) struct Peers<'a> {
    /// The name of this pod.
    pub(super) own: &'a str,
    pub(super) pods: Vec<Arc<Pod>>,
}

impl Peers<'_> {
    fn find(&self, name: &str) -> Option<&Pod> {
        let mut pods = self.pods.iter().map(Arc::as_ref);
        pods.find(|it| it.metadata.name.as_deref() == Some(name))
    }

    fn ready_others(&self) -> impl Iterator<Item = &Pod> {
        let pods = self.pods.iter().map(Arc::as_ref);
        pods.filter(|it| it.metadata.name.as_deref() != Some(self.own) && is_ready(it))
    }

    /// True while another agent's pod is being deleted and still runs.
    pub(super) fn has_terminating(&self) -> bool {
        let mut others = self.ready_others();
        others.any(|it| it.metadata.deletion_timestamp.is_some())
    }

    /// The status ports of the pods that may take over.
    pub(super) fn standbys(&self) -> Vec<SocketAddr> {
        let address = |pod: &Pod| Some(SocketAddr::new(ip(pod)?, port(pod, ELECTION_PORT)?));
        let others = self.ready_others();
        let staying = others.filter(|it| it.metadata.deletion_timestamp.is_none());
        staying.filter_map(address).collect()
    }

    /// The node of a silent holder, unless it is known to live: this pod runs there, or its kubelet has reported the
    /// holder as unready. Kubernetes itself does so for a dead node only long after a takeover.
    pub(super) fn silent_node_of(&self, name: &str) -> Option<String> {
        self.find(name).filter(|pod| is_ready(pod))?;
        let node_of = |name: &str| self.find(name)?.spec.as_ref()?.node_name.clone();
        node_of(name).filter(|node| Some(node) != node_of(self.own).as_ref())
    }

    /// The EndpointSlice that leads to this pod, and is deleted with it; `None` while the pod has no address or terminates.
    /// The chart gives `listen` the Service's family, which a dual-stack pod's first address need not have.
    pub(super) fn slice(&self, listen: IpAddr) -> Option<Value> {
        let pod = self.find(self.own);
        let pod = pod.filter(|it| it.metadata.deletion_timestamp.is_none())?;
        let pod_ips = pod.status.as_ref()?.pod_ips.iter().flatten();
        let mut addresses = pod_ips.filter_map(|it| it.ip.parse::<IpAddr>().ok());
        let address = addresses.find(|it| it.is_ipv4() == listen.is_ipv4());
        let (address, uid) = (address.or(ip(pod))?, pod.metadata.uid.as_ref()?);
        let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let ports = SERVICE_PORTS.iter().filter_map(|name| {
            Some(json!({ "name": name, "port": port(pod, name)?, "protocol": "TCP" }))
        });
        Some(json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": SLICE,
                "labels": { "kubernetes.io/service-name": SERVICE, "endpointslice.kubernetes.io/managed-by": "election.weft.dev" },
                "ownerReferences": [{ "apiVersion": "v1", "kind": "Pod", "name": self.own, "uid": uid }],
            },
            "addressType": family,
            "ports": ports.collect::<Vec<_>>(),
            "endpoints": [{
                "addresses": [address],
                "conditions": { "ready": true },
                "nodeName": pod.spec.as_ref()?.node_name,
            }],
        }))
    }
}

/// False on a dead node too, whose containers still count as running.
fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().filter_map(|it| it.conditions.as_ref());
    conditions
        .flatten()
        .any(|it| it.type_ == "Ready" && it.status == "True")
}

fn ip(pod: &Pod) -> Option<IpAddr> {
    pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()
}

fn port(pod: &Pod, name: &str) -> Option<u16> {
    let containers = pod.spec.as_ref()?.containers.iter();
    let mut ports = containers.filter_map(|it| it.ports.as_ref()).flatten();
    let port = ports.find(|it| it.name.as_deref() == Some(name))?;
    port.container_port.try_into().ok()
}
