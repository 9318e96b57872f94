//! The Services that a Kubernetes cluster exports, and the imports that it gets back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use ebpf_common::addr::Policy;
use netmanager_table::{
    Backend, BackendState,
    ingress::{self, IngressPolicy, Labels, Selection},
};
use serde::{Deserialize, Serialize};

use crate::{
    goal::{InvalidField, PolicyName, Port},
    name::{AppName, Atom, Name, ServiceName},
    report::EndpointFact,
};

/// A semantic service IP of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Vip {
    pub policy: PolicyName,
    /// The slot's number, for policy `instance`.
    pub instance: Option<u32>,
    pub addr6: Ipv6Addr,
    /// Its IPv4 address, where the mesh has IPv4.
    pub addr4: Option<Ipv4Addr>,
}

/// The most ports of one export.
pub const MAX_PORTS: usize = 256;

/// The name of the generated application in each namespace.
const APPLICATION: &str = "kubernetes";

/// One cluster's part of an exported Service. Ports, policies and callers of all parts add up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The ports of its VIPs.
    pub ports: Vec<Port>,
    /// The policies for which it has VIPs; never `instance`.
    pub policies: BTreeSet<PolicyName>,
    /// Namespaces that may call it beside its own.
    pub namespaces: BTreeSet<Name>,
    /// The hosts of this cluster may call it.
    pub hosts: bool,
    /// Its attached pods.
    pub pods: Vec<ExportedPod>,
    /// Its ServiceExport, which gives it an import in every cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicluster: Option<Box<ServiceExport>>,
    /// The distinct policies of its isolated pods, where the cluster enforces them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ingress: BTreeSet<IngressPolicy>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selection: Selection,
    /// Its pods' undeclared ports may be called too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    /// The labels that all its pods have. Needs [`Feature::Admission`](crate::feature::Feature).
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// The labels that are in every set, up to 4 KiB: each caller's table repeats them.
pub fn shared_labels<'a>(mut sets: impl Iterator<Item = &'a Labels>) -> Labels {
    let mut shared = sets.next().cloned().unwrap_or_default();
    for other in sets {
        shared.retain(|key, value| other.get(key) == Some(value));
    }
    let mut bytes = 0;
    shared.retain(|key, value| {
        bytes += key.len() + value.len();
        bytes <= 4 << 10
    });
    shared
}

/// A finding about a Kubernetes cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    pub severity: Severity,
    pub message: String,
    /// Empty if there is nothing to do.
    pub remedy: String,
}

/// From worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Fault,
    Warning,
    Ok,
}

/// A pod behind an exported Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedPod {
    pub node: Atom,
    /// Its addresses in the mesh.
    pub endpoint: EndpointFact,
    /// A pod that is not ready keeps its flows and gets no new ones.
    pub is_ready: bool,
    /// It gets new flows while no pod is ready: an unready forwarder, or as with kube-proxy, a pod that is being deleted
    /// and still passes its probe.
    #[serde(rename = "is_terminating")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last_resort: bool,
    /// Its ports, where a named `targetPort` makes them differ from the export's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
    /// Its label in DNS, if the Service has a ServiceExport.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<Name>,
}

impl ExportedPod {
    /// The pod as a backend on the node with this number, without ports of its own.
    pub fn backend(&self, node: u32) -> Backend {
        Backend {
            // The numbers of endpoint and node name a pod for good.
            instance: self.endpoint.addr6.to_bits() as u32,
            epoch: u64::from(node),
            node,
            addr6: self.endpoint.addr6,
            addr4: self.endpoint.addr4,
            state: match self.is_ready {
                true => BackendState::Ready,
                false => BackendState::Draining,
            },
            unready: false,
            ports: None,
        }
    }
}

/// Makes the backends of terminating pods that are still `serving` ready if no other is, on a node that the caller's reaches.
pub fn last_resort(
    backends: &mut [Backend],
    serving: impl Iterator<Item = Ipv6Addr>,
    unreachable: &[u32],
) {
    if backends
        .iter()
        .all(|it| it.state != BackendState::Ready || unreachable.contains(&it.node))
    {
        let serving = BTreeSet::from_iter(serving);
        for backend in backends.iter_mut().filter(|it| serving.contains(&it.addr6)) {
            backend.state = BackendState::Ready;
        }
    }
}

/// The application that holds a namespace's exports.
#[must_use]
pub fn exports_of(namespace: &Name) -> AppName {
    AppName {
        namespace: namespace.clone(),
        name: APPLICATION.parse().expect("the constant is a label"),
    }
}

/// The name under which the index places a namespace's clients. No goal can have it.
pub fn clients_of(namespace: &Name) -> ServiceName {
    exports_of(namespace).service(&Name::reserved())
}

impl Export {
    /// The NetworkPolicies that bind one of its pods.
    #[must_use]
    pub fn policies_of(&self, pod: Ipv6Addr) -> Vec<&IngressPolicy> {
        ingress::selected(&self.ingress, &self.selection, pod)
    }

    /// True if its pods' own names lead to them.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.multicluster.as_ref().is_some_and(|it| it.is_headless)
    }

    /// True if a pod that leaves the Service drains. UDP flows must leave it, and a headless Service's VIP goes with its pod.
    #[must_use]
    pub fn drains_former_pods(&self) -> bool {
        !self.is_headless()
            && self
                .ports
                .iter()
                .all(|it| it.protocol == crate::goal::Protocol::Tcp || it.follow)
    }

    /// Adds those pods of `before` that have left the Service but still run, so that they keep their connections.
    pub fn drain_former_pods<'a>(
        &mut self,
        before: impl Iterator<Item = &'a ExportedPod>,
        running: &BTreeSet<Ipv6Addr>,
    ) {
        if !self.drains_former_pods() {
            return;
        }
        let present: BTreeSet<_> = self.pods.iter().map(|it| it.endpoint.addr6).collect();
        let former = before.filter(|it| {
            running.contains(&it.endpoint.addr6) && !present.contains(&it.endpoint.addr6)
        });
        self.pods.extend(former.map(|it| ExportedPod {
            is_ready: false,
            is_last_resort: false,
            hostname: None,
            ..it.clone()
        }));
    }

    /// True where both differ in their pods at most.
    #[must_use]
    pub fn has_spec_of(&self, other: &Self) -> bool {
        (&self.ports, &self.policies, &self.namespaces, self.hosts)
            == (
                &other.ports,
                &other.policies,
                &other.namespaces,
                other.hosts,
            )
            && self.multicluster == other.multicluster
    }
}

/// The most pods with a name in one cluster's export: an EndpointSlice holds no more.
pub const MAX_NAMED_PODS: usize = 1_000;

/// The most bytes of text in one ServiceExport.
const MAX_TEXT_BYTES: usize = 32 << 10;

/// A ServiceExport, with the fields of its Service that an import repeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceExport {
    /// Seconds since the epoch, by its cluster's clock.
    pub created_s: i64,
    pub is_headless: bool,
    pub has_ipv6: bool,
    /// All ports, also those that VIPs do not carry.
    pub ports: Vec<ServicePort>,
    /// `sessionAffinity` is `ClientIP`.
    pub has_affinity: bool,
    pub affinity_timeout_s: Option<i32>,
    pub internal_traffic_policy: Option<String>,
    pub traffic_distribution: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

/// A port, in the form of a ServiceImport and an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServicePort {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub protocol: String,
    pub port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
}

impl ServicePort {
    pub fn has_number_of(&self, other: &Self) -> bool {
        (&self.protocol, self.port) == (&other.protocol, other.port)
    }
}

/// A service as one cluster imports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The oldest export, with the ports of all; it has IPv6 only if all have.
    pub spec: ServiceExport,
    /// The cluster of the oldest export.
    pub oldest: Name,
    /// The reasons of the `Conflict` condition, in the API's words.
    pub conflicts: Vec<String>,
    /// Its address; without IPv4 where the importing cluster or all pods lack it.
    pub vip: Vip,
    /// The exporting clusters.
    pub sources: BTreeMap<Name, ImportSource>,
}

/// One cluster's part of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSource {
    /// The import's ports that this cluster serves.
    pub ports: Vec<ServicePort>,
    /// The pods of a headless service; otherwise the import's VIP, which is ready if a pod is.
    pub endpoints: Vec<ImportEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportEndpoint {
    pub hostname: Option<Name>,
    pub vip: Vip,
    pub is_ready: bool,
}

impl ServiceExport {
    /// The policy of the import's address. Affinity is a promise and distribution a hint, so affinity comes first.
    #[must_use]
    pub fn policy(&self) -> PolicyName {
        PolicyName(match self.traffic_distribution.as_deref() {
            _ if self.has_affinity => Policy::Sticky,
            Some("PreferClose" | "PreferSameZone" | "PreferSameNode") => Policy::Closest,
            _ => Policy::Balanced,
        })
    }

    pub fn check(&self) -> Result<(), InvalidField> {
        let pairs = self.labels.iter().chain(&self.annotations);
        let ports = self.ports.iter();
        let texts = (pairs.flat_map(|(key, value)| [key, value]))
            .chain(
                ports.flat_map(|it| [&it.name, &it.protocol].into_iter().chain(&it.app_protocol)),
            )
            .chain(&self.internal_traffic_policy)
            .chain(&self.traffic_distribution);
        let bytes: usize = texts.map(String::len).sum();
        if bytes <= MAX_TEXT_BYTES && self.ports.len() <= MAX_PORTS {
            return Ok(());
        }
        Err(InvalidField {
            path: "spec".to_owned(),
            problem: format!(
                "has {} ports and {bytes} bytes of labels, annotations and port names: export at most {MAX_PORTS} and {MAX_TEXT_BYTES}",
                self.ports.len()
            ),
        })
    }
}

impl Export {
    /// Leaves only the fields from before ServiceExports, for the replay of an old log.
    pub fn clear_multicluster(&mut self) {
        self.multicluster = None;
        for pod in &mut self.pods {
            pod.hostname = None;
        }
    }
}
