//! Compares the interfaces that pods request with those that their nodes list: a pure function.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use control_core::{
    name::{Atom, Name},
    report::EndpointFact,
};
use k8s_openapi::api::core::v1::Pod;

use super::{
    annotations::{self, NamespaceFacts},
    metadata,
    writes::{Kind, Object, Op, Write},
};
use crate::driver::AttachedPods;

/// The time in which a node's list catches up with the API server, with a wide margin.
pub(super) const SETTLE: Duration = Duration::from_secs(15);

/// Any pod, as far as its interface is concerned.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PodFacts {
    pub(super) object: Object,
    pub(super) node: String,
    /// Weft made it.
    is_own: bool,
    /// It runs in a network namespace of its own, and is not being deleted.
    has_sandbox: bool,
    /// True if it requests an interface; `None` defers to its namespace.
    asks: Option<bool>,
    mistake: Option<String>,
}

impl PodFacts {
    pub(super) fn of(pod: &Pod) -> Self {
        let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
        let (asks, mistake) = annotations::attach(&pod.metadata);
        Self {
            object: Object::of(Kind::Pod, &pod.metadata),
            node: spec.and_then(|it| it.node_name.clone()).unwrap_or_default(),
            is_own: metadata::service(&pod.metadata).is_some(),
            has_sandbox: status.and_then(|it| it.phase.as_deref()) == Some("Running")
                && spec.and_then(|it| it.host_network) != Some(true)
                && pod.metadata.deletion_timestamp.is_none(),
            asks,
            mistake,
        }
    }

    /// The pod's endpoint, trusted only from the node that the API server assigns the pod to.
    pub(super) fn endpoint<'a>(&self, attached: &'a AttachedPods) -> Option<&'a EndpointFact> {
        attached.get(&self.node)?.endpoints.get(&self.object.uid)
    }
}

/// The cluster's pods by UID, and its namespaces by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PodInventory {
    pub(super) pods: BTreeMap<String, Arc<PodFacts>>,
    pub(super) namespaces: BTreeMap<String, NamespaceFacts>,
    /// The Nodes with a mistake in their annotations.
    pub(super) node_mistakes: Vec<(Object, String)>,
}

impl PodInventory {
    /// The nodes with attached pods that are no instances, by namespace.
    pub(super) fn clients(&self, attached: &AttachedPods) -> BTreeMap<Name, BTreeSet<Atom>> {
        let mut clients: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for pod in self
            .pods
            .values()
            .filter(|it| !it.is_own && !it.node.is_empty())
        {
            // Include pods that are not attached yet, so that their node has the table before their first call.
            if (self.asks(pod) || pod.endpoint(attached).is_some())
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
    pub(super) fn unlisted(&self, attached: &AttachedPods) -> BTreeSet<Atom> {
        let running = self
            .pods
            .values()
            .filter(|it| it.has_sandbox && !attached.contains_key(&it.node));
        running.map(|it| it.node.as_str().into()).collect()
    }

    fn asks(&self, pod: &PodFacts) -> bool {
        let inherited = || {
            self.namespaces
                .get(&pod.object.namespace)
                .is_some_and(|it| it.attaches)
        };
        pod.is_own || pod.asks.unwrap_or_else(inherited)
    }

    /// Warns of pods that lack what they ask for, and replaces Weft's own.
    pub(super) fn review(&self, attached: &AttachedPods, writes: &mut Vec<Write>) {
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
        for pod in self
            .pods
            .values()
            .filter(|it| it.has_sandbox && is_listed(it))
        {
            let op = match pod.endpoint(attached) {
                None if pod.is_own => Op::Delete,
                None if self.asks(pod) => Op::Warn(
                    "NotAttached",
                    "it has no interface in the mesh: a pod gets one only at its start, on a node that has Weft by then; replace it".to_owned(),
                ),
                Some(endpoint) if has_ipv4 && endpoint.addr4.is_none() => Op::Warn(
                    "NoMeshIPv4",
                    "its node had no IPv4 address of the mesh for it: it calls and is called by IPv6 alone".to_owned(),
                ),
                _ => continue,
            };
            writes.push(pod.object.write(op).after(SETTLE));
        }
    }
}
