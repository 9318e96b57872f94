//! Compares the interfaces that pods request with those that their nodes list: a pure function.
//!
//! A pod gets its interface only at its start, so one that beat the plugin to its node must be replaced. Of other people's pods
//! only those are evicted that their node took on before it could attach them. A successor is younger than that, so evictions
//! cannot loop, even across restarts of the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    sync::Arc,
    time::Duration,
};

use control_model::{
    name::{Atom, Name, ServiceName},
    report::EndpointFact,
    table::amend::PodLabels,
};
use k8s_openapi::api::core::v1::Pod;
use netmanager_api::{
    cni::{EGRESS_BANDWIDTH, Resident, blocks_metadata},
    table::Protocol,
};
use weft_agent_driver::AttachedPods;

use self::{lifecycle::Lifecycle, request::Request};
pub(crate) use self::{nodes::NodeFacts, request::names_network};
use super::{
    annotations::{self, NamespaceFacts},
    namespaces::OpenNamespaces,
};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    manifest::{ATTACH, Additions, Attach, NAME, NETWORKS, forwarder},
    metadata,
};

mod lifecycle;
mod nodes;
mod request;
#[cfg(test)]
mod tests;

/// The time in which a node's list catches up with the API server, with a wide margin.
pub(crate) const SETTLE: Duration = Duration::from_secs(15);

/// The time in which a namespace's annotation reaches the nodes, with a wide margin; less than [`SETTLE`].
const PROPAGATION_S: i64 = 10;
/// The name label of the NetManagers' pods, which are ready while their node can attach pods.
const NETMANAGER: &str = "weft-netmanager";

/// Any pod, as far as its interface is concerned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PodFacts {
    pub(crate) object: Object,
    pub(crate) node: String,
    pub(crate) labels: Arc<BTreeMap<String, String>>,
    /// Its containers' ports by protocol and name.
    pub(crate) named_ports: BTreeMap<(Protocol, String), u16>,
    pub(crate) has_host_network: bool,
    /// Set if Weft made it.
    pub(crate) service: Option<ServiceName>,
    /// A forwarder's annotation with its targets.
    pub(crate) targets: Option<String>,
    /// It runs in a network namespace of its own, and is not being deleted.
    has_sandbox: bool,
    /// None of its containers has started, and it is not being deleted.
    is_pending: bool,
    /// Its affinity excludes labelled nodes, as that of goals and forwarders does.
    avoids_label: bool,
    /// True if it requests an interface; `None` defers to its namespace.
    asks: Option<bool>,
    /// Its annotation for Multus.
    networks: String,
    egress_bandwidth: Option<String>,
    blocks_metadata: bool,
    /// The time of its own annotation, in seconds since the epoch.
    annotated_at: Option<i64>,
    mistake: Option<String>,
    is_netmanager: bool,
    lifecycle: Lifecycle,
}

impl PodFacts {
    pub(crate) fn of(pod: &Pod) -> Self {
        let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
        let (asks, mistake) = annotations::attach(&pod.metadata);
        let name = pod.metadata.labels.as_ref().and_then(|it| it.get(NAME));
        let has_host_network = spec.and_then(|it| it.host_network) == Some(true);
        let phase = status.and_then(|it| it.phase.as_deref());
        let phase = phase.filter(|_| pod.metadata.deletion_timestamp.is_none());
        let containers = spec.iter().flat_map(|it| {
            it.containers
                .iter()
                .chain(it.init_containers.iter().flatten())
        });
        let named_ports = containers
            .flat_map(|it| it.ports.iter().flatten())
            .filter_map(|it| {
                let protocol = it.protocol.as_deref().unwrap_or("TCP");
                let protocol = serde_json::from_value(protocol.into()).ok()?;
                Some((
                    (protocol, it.name.clone()?),
                    it.container_port.try_into().ok()?,
                ))
            });
        Self {
            labels: Arc::new(pod.metadata.labels.clone().unwrap_or_default()),
            named_ports: named_ports.collect(),
            has_host_network,
            object: Object::of(Kind::Pod, &pod.metadata),
            node: spec.and_then(|it| it.node_name.clone()).unwrap_or_default(),
            service: metadata::service(&pod.metadata),
            targets: metadata::annotation(&pod.metadata, forwarder::TARGETS).map(str::to_owned),
            has_sandbox: phase == Some("Running") && !has_host_network,
            is_pending: phase == Some("Pending"),
            avoids_label: Additions::of(&pod.metadata).is_some(),
            asks,
            networks: metadata::annotation(&pod.metadata, NETWORKS)
                .unwrap_or_default()
                .to_owned(),
            egress_bandwidth: metadata::annotation(&pod.metadata, EGRESS_BANDWIDTH)
                .map(|it| it.chars().take(32).collect()),
            blocks_metadata: pod
                .metadata
                .annotations
                .as_ref()
                .is_some_and(blocks_metadata),
            annotated_at: annotations::attach_time(&pod.metadata),
            mistake,
            is_netmanager: name.is_some_and(|it| it == NETMANAGER),
            lifecycle: Lifecycle::of(pod),
        }
    }

    /// True for a goal's pod in its first run. Without `net1` it has never had a caller.
    fn is_unused(&self) -> bool {
        self.service.is_some() && !self.lifecycle.has_restarted
    }

    /// The pod's endpoint, trusted only from the node that the API server assigns the pod to.
    pub(crate) fn endpoint<'a>(&self, attached: &'a AttachedPods) -> Option<&'a EndpointFact> {
        attached.get(&self.node)?.endpoints.get(&self.object.uid)
    }
}

/// The cluster's pods by UID, and its namespaces by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PodInventory {
    pub(crate) pods: BTreeMap<String, Arc<PodFacts>>,
    pub(crate) namespaces: BTreeMap<String, NamespaceFacts>,
    pub(crate) open: OpenNamespaces,
    pub(crate) attach: Attach,
    pub(crate) nodes: Vec<NodeFacts>,
    /// The chart's `node.nodeSelector`.
    pub(crate) node_selector: Arc<BTreeMap<String, String>>,
    /// The Nodes with a mistake in their annotations.
    pub(crate) node_mistakes: Vec<(Object, String)>,
}

impl PodInventory {
    /// The nodes with attached pods that are no instances, by namespace.
    pub(crate) fn clients(&self, attached: &AttachedPods) -> BTreeMap<Name, BTreeSet<Atom>> {
        let mut clients: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for pod in self
            .pods
            .values()
            .filter(|it| it.service.is_none() && !it.node.is_empty())
        {
            // Include pods that are not attached yet, so that their node has the table before their first call.
            if (self.request(pod) == Request::Asks || pod.endpoint(attached).is_some())
                && let Ok(namespace) = pod.object.namespace.parse()
            {
                clients
                    .entry(namespace)
                    .or_default()
                    .insert(pod.node.as_str().into());
            }
        }
        clients
    }

    /// The nodes with pods whose endpoints are not known.
    pub(crate) fn unlisted(&self, attached: &AttachedPods) -> BTreeSet<Atom> {
        let running = self
            .pods
            .values()
            .filter(|it| it.has_sandbox && !attached.contains_key(&it.node));
        running.map(|it| it.node.as_str().into()).collect()
    }

    pub(crate) fn running(&self, attached: &AttachedPods) -> BTreeSet<Ipv6Addr> {
        let endpoints = self.pods.values().filter_map(|it| it.endpoint(attached));
        endpoints.map(|it| it.addr6).collect()
    }

    pub(crate) fn labels(&self) -> PodLabels {
        let mut all = PodLabels::new();
        for (uid, pod) in self
            .pods
            .iter()
            .filter(|(_, it)| !it.node.is_empty() && !it.lifecycle.is_finished)
        {
            let namespace = all
                .entry(pod.node.clone())
                .or_default()
                .entry(pod.object.namespace.clone());
            namespace
                .or_default()
                .insert(uid.clone(), pod.labels.clone());
        }
        all
    }

    /// The pods of each node by `NAMESPACE/NAME`, for runtimes that pass no annotations to the CNI plugin.
    pub(crate) fn residents(&self) -> BTreeMap<&str, BTreeMap<String, Resident>> {
        let mut nodes: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for pod in self
            .pods
            .values()
            .filter(|it| !it.has_host_network && !it.lifecycle.is_finished)
        {
            let names_weft = names_network(&pod.networks, "weft");
            let resident = Resident {
                uid: pod.object.uid.clone(),
                is_attached: self.request(pod) == Request::Asks,
                names_weft,
                has_networks: !names_weft && !pod.networks.trim().is_empty(),
                egress_bandwidth: pod.egress_bandwidth.clone(),
                blocks_metadata: pod.blocks_metadata,
            };
            nodes
                .entry(pod.node.as_str())
                .or_default()
                .insert(pod.object.key(), resident);
        }
        nodes
    }

    /// The time since which each node's NetManager is ready; `None` where it is not.
    fn netmanagers(&self, system_namespace: &str) -> BTreeMap<&str, Option<i64>> {
        let mut nodes: BTreeMap<&str, Option<i64>> = BTreeMap::new();
        for pod in self.pods.values() {
            if pod.is_netmanager && pod.object.namespace == system_namespace {
                let since = nodes.entry(pod.node.as_str()).or_default();
                *since = pod.lifecycle.ready_since.max(*since);
            }
        }
        nodes
    }

    /// True if a pod asked at its start, and its node could not attach it yet.
    fn was_too_early(&self, pod: &PodFacts, node_ready_since: i64) -> bool {
        let (asked_at, known_at) = match pod.asks {
            Some(_) => (pod.annotated_at, None),
            None => {
                let namespace = self.namespaces.get(&pod.object.namespace);
                let at = namespace.and_then(|it| it.annotated_at);
                (at, at.map(|at| at + PROPAGATION_S))
            }
        };
        let able_at = node_ready_since.max(known_at.unwrap_or(0));
        let Lifecycle {
            admitted_at,
            started_at,
            ..
        } = pod.lifecycle;
        // The default is for new pods only, and restarted containers do not make a pod new.
        let namespace = self.namespaces.get(&pod.object.namespace);
        let is_by_default = pod.asks.is_none() && namespace.is_some_and(|it| it.is_by_default);
        let began_at = if is_by_default {
            admitted_at
        } else {
            started_at
        };
        began_at.is_some_and(|at| at >= asked_at.unwrap_or(0))
            && admitted_at.is_some_and(|at| at <= able_at)
    }

    /// Picks at most one of `due`, which is by UID, for each controller. A ready pod waits until the controller's other pods
    /// are ready, the last successor among them.
    fn next_evictions<'a>(&self, due: &BTreeMap<&str, &'a PodFacts>) -> Vec<&'a PodFacts> {
        let is_ready = |pod: &PodFacts| pod.lifecycle.ready_since.is_some();
        let mut next: BTreeMap<Option<&str>, &PodFacts> = BTreeMap::new();
        for &pod in due.values() {
            let controller = pod.lifecycle.controller.as_deref();
            let first = next.entry(controller).or_insert(pod);
            if is_ready(first) && !is_ready(pod) {
                *first = pod;
            }
        }
        let unready = self.pods.values();
        let unready = unready.filter(|it| !is_ready(it) && !it.lifecycle.is_finished);
        let degraded: BTreeSet<_> = unready
            .map(|it| it.lifecycle.controller.as_deref())
            .collect();
        next.into_iter()
            .filter(|(controller, pod)| !is_ready(pod) || !degraded.contains(controller))
            .map(|(_, pod)| pod)
            .collect()
    }

    /// Warns of pods that lack what they ask for, and replaces them where that helps.
    pub(crate) fn review(
        &self,
        attached: &AttachedPods,
        system_namespace: &str,
        writes: &mut Vec<Write>,
    ) {
        let namespaces = self.namespaces.values().map(|it| (&it.object, &it.mistake));
        for (object, mistake) in
            namespaces.chain(self.pods.values().map(|it| (&it.object, &it.mistake)))
        {
            writes.extend(
                mistake
                    .clone()
                    .map(|it| object.write(Op::Warn("InvalidAnnotation", it))),
            );
        }
        for (node, mistake) in &self.node_mistakes {
            writes.push(node.write(Op::Warn("InvalidAnnotation", mistake.clone())));
        }
        let mut endpoints = attached.values().flat_map(|it| it.endpoints.values());
        let has_ipv4 = endpoints.any(|it| it.addr4.is_some());
        let is_listed = |pod: &PodFacts| attached.get(&pod.node).is_some_and(|it| it.is_current);
        let (netmanagers, mut due) = (self.netmanagers(system_namespace), BTreeMap::new());
        let not_attached = |way_out: &str| {
            let note = format!(
                "it has no interface in the mesh: a pod gets one only at its start, on a node that has Weft by then; {way_out}"
            );
            Op::Warn("NotAttached", note)
        };
        for pod in self
            .pods
            .values()
            .filter(|it| it.has_sandbox && is_listed(it))
        {
            match self.request(pod) {
                _ if pod.endpoint(attached).is_some() => {}
                Request::Asks => {}
                Request::None(_) => continue,
                Request::Ignored(advice) => {
                    let note = format!(
                        "it has no interface in the mesh, because Multus ignores {ATTACH}: {advice}"
                    );
                    writes.push(
                        pod.object
                            .write(Op::Warn("NotAttached", note))
                            .after(SETTLE),
                    );
                    continue;
                }
            }
            let netmanager = netmanagers.get(pod.node.as_str()).copied();
            let is_evictable = || {
                let ready_since = netmanager.flatten();
                pod.lifecycle.controller.is_some()
                    && self.attach == Attach::Chained
                    && self.open.contains(&pod.object.namespace)
                    && ready_since.is_some_and(|since| self.was_too_early(pod, since))
            };
            let op = match pod.endpoint(attached) {
                None if netmanager == Some(None) => not_attached(
                    "the weft-netmanager pod of its node is not ready, and that pod's events say why",
                ),
                None if pod.lifecycle.holds_data() && !pod.is_unused() => not_attached(
                    "Weft does not replace a ready pod that has an emptyDir on disk, so save that data and delete the pod",
                ),
                // A job that has not failed may not need the mesh, and would lose its work.
                None if pod.service.is_some()
                    && (pod.lifecycle.controller.is_some() || pod.lifecycle.has_restarted) => Op::Delete,
                None if is_evictable() => {
                    due.insert(pod.object.uid.as_str(), &**pod);
                    not_attached(
                        "Weft evicts it once its controller's other pods are ready and its disruption budget allows",
                    )
                }
                None => not_attached("replace it"),
                Some(endpoint) if has_ipv4 && endpoint.addr4.is_none() => Op::Warn(
                    "NoMeshIPv4",
                    "its node had no IPv4 address of the mesh for it: it calls and is called by IPv6 alone".to_owned(),
                ),
                _ => continue,
            };
            writes.push(pod.object.write(op).after(SETTLE));
        }
        for pod in self.next_evictions(&due) {
            writes.push(pod.object.write(Op::Evict).after(SETTLE));
        }
    }
}
