//! Annotated Services as exports, and their VIPs as annotations and DNS names: pure functions.
//!
//! Kubernetes' own EndpointSlices say which pods serve a Service, on which ports, and whether they are ready.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    declared::shared_labels,
    declared::{Export, ExportedPod, ServiceExport, Vip, exports_of},
    goal::{Port, Protocol},
    name::{Name, ServiceName},
};
use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort},
        discovery::v1::{Endpoint, EndpointSlice},
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};
use serde_json::{Map, json};
use weft_agent_driver::AttachedPods;

pub(crate) use self::{endpoints::NameEndpoints, names::OtherNames, policies::Policies};
use self::{name_port::NamePort, policies::ServingPod, spec::Backends};
use super::admission::Admission;
use crate::{
    api::{
        ownership::is_ours,
        writes::{Kind, Object, Op, Write},
    },
    cluster::{
        annotations::{self, VIP},
        attach::{PodFacts, PodInventory, SETTLE},
        observed::Mirror,
    },
};

mod endpoints;
pub(super) mod forwarders;
mod listeners;
mod name_port;
mod names;
mod policies;
mod spec;
#[cfg(test)]
mod tests;

/// The label of the objects behind a DNS name; its value is the exported Service, `import.NAME` or `goal.NAME`.
pub(super) const NAME_OF: &str = "weft.dev/name-of";
/// Their label with the namespace of that Service, import or goal. Release 0.5.0 did not write it.
const NAME_FROM: &str = "weft.dev/name-from";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Any Service of the cluster.
#[derive(Debug)]
pub(crate) struct CachedService {
    object: Object,
    created_s: i64,
    annotated_export: Option<Export>,
    mistake: Option<String>,
    /// The callers that it allows if only a ServiceExport asks for it, and the mistake in those annotations.
    callers: (Export, Option<String>),
    /// `None` if no ServiceExport can export it.
    pub(crate) importable: Option<ServiceExport>,
    backends: Backends,
    /// Its TCP and UDP ports by their names, of which one may be empty.
    ports: Vec<(String, Port)>,
    /// Its ports in the form that the objects behind a DNS name need.
    name_ports: Vec<NamePort>,
    has_ipv6: bool,
    /// The annotations with its VIPs.
    vips: BTreeMap<String, String>,
    name_of: Option<String>,
    name_from: Option<String>,
    /// The Service whose forwarders it selects, if Weft has made it.
    forwarder_of: Option<String>,
    spec_hash: String,
}

/// Any EndpointSlice of the cluster.
#[derive(Debug)]
pub(crate) struct CachedSlice {
    object: Object,
    service: String,
    targets: BTreeMap<String, u16>,
    /// The UID of each pod, and its readiness.
    pods: Vec<(String, bool)>,
    /// Those that are being deleted and still serve.
    terminating: BTreeSet<String>,
    /// The possible DNS labels of each pod, by UID.
    hostnames: BTreeMap<String, Vec<Name>>,
    /// Some endpoint names no pod.
    has_other_targets: bool,
    /// The addresses of those that are ready.
    bare_addresses: Vec<std::net::IpAddr>,
    /// Kept only for the slices behind DNS names.
    addresses: Vec<String>,
    name_ports: Vec<NamePort>,
    name_of: Option<String>,
    name_from: Option<String>,
}

fn label(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.labels.as_ref()?.get(key).cloned()
}

/// A Service by `NAMESPACE/NAME`.
pub(crate) fn service(service: &Service) -> (String, CachedService) {
    let (metadata, spec) = (&service.metadata, service.spec.clone().unwrap_or_default());
    let mut vips = metadata.annotations.clone().unwrap_or_default();
    vips.retain(|key, _| key.starts_with(VIP));
    let (annotated_export, mistake) =
        annotations::export(metadata, spec::policies(&spec).collect());
    let seen = CachedService {
        object: Object::of(Kind::Service, metadata),
        created_s: metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |it| it.0.as_second()),
        annotated_export,
        // Weft's own Services have annotations that users may not write.
        mistake: mistake.filter(|_| !is_ours(metadata)),
        callers: annotations::callers(metadata),
        importable: spec::importable(&spec),
        backends: Backends::of(&spec),
        ports: spec.ports.iter().flatten().filter_map(port).collect(),
        name_ports: NamePort::of_service(&spec),
        has_ipv6: spec.ip_families.iter().flatten().any(|it| it == "IPv6"),
        vips,
        name_of: label(metadata, NAME_OF),
        name_from: label(metadata, NAME_FROM),
        forwarder_of: label(metadata, forwarders::FORWARDER_OF)
            .filter(|it| metadata.name == Some(forwarders::name(it)))
            .filter(|_| {
                label(metadata, crate::manifest::MANAGED_BY).as_deref()
                    == Some(crate::manifest::MANAGER)
            }),
        spec_hash: crate::metadata::annotation(metadata, forwarders::SPEC_HASH)
            .unwrap_or_default()
            .to_owned(),
    };
    (seen.object.key(), seen)
}

fn port(service_port: &ServicePort) -> Option<(String, Port)> {
    let name = service_port.name.clone().unwrap_or_default();
    let port = Port {
        name: name
            .parse()
            .or_else(|_| service_port.port.to_string().parse())
            .ok()?,
        protocol: match service_port.protocol.as_deref() {
            None | Some("TCP") => Protocol::Tcp,
            Some("UDP") => Protocol::Udp,
            Some(_) => return None,
        },
        port: service_port.port.try_into().ok()?,
        target_port: match service_port.target_port {
            Some(IntOrString::Int(number)) => number.try_into().ok()?,
            _ => service_port.port.try_into().ok()?,
        },
        // kube-proxy, too, moves the UDP flows of a pod that is no longer ready.
        follow: service_port.protocol.as_deref() == Some("UDP"),
    };
    Some((name, port))
}

/// An EndpointSlice by `NAMESPACE/NAME`.
pub(crate) fn slice(slice: &EndpointSlice) -> (String, CachedSlice) {
    let name_of = label(&slice.metadata, NAME_OF);
    let ports = slice.ports.iter().flatten();
    let pod = |it: &Endpoint| {
        let is_ready = it.conditions.as_ref().and_then(|it| it.ready) != Some(false);
        Some((it.target_ref.as_ref()?.uid.clone()?, is_ready))
    };
    let own = slice.endpoints.iter().filter(|_| name_of.is_some());
    let seen = CachedSlice {
        object: Object::of(Kind::EndpointSlice, &slice.metadata),
        service: label(&slice.metadata, SERVICE_NAME).unwrap_or_default(),
        targets: ports
            .filter_map(|it| {
                Some((
                    it.name.clone().unwrap_or_default(),
                    it.port?.try_into().ok()?,
                ))
            })
            .collect(),
        pods: slice.endpoints.iter().filter_map(pod).collect(),
        terminating: (slice.endpoints.iter())
            .filter(|it| {
                it.conditions
                    .as_ref()
                    .is_some_and(|it| (it.serving, it.terminating) == (Some(true), Some(true)))
            })
            .filter_map(|it| Some(pod(it)?.0))
            .collect(),
        hostnames: (slice.endpoints.iter())
            .filter_map(|it| Some((pod(it)?.0, spec::hostnames(it))))
            .collect(),
        has_other_targets: slice.endpoints.iter().any(|it| pod(it).is_none()),
        bare_addresses: (slice.endpoints.iter())
            .filter(|it| {
                pod(it).is_none() && it.conditions.as_ref().and_then(|it| it.ready) != Some(false)
            })
            .filter_map(|it| it.addresses.first()?.parse().ok())
            .collect(),
        addresses: own.flat_map(|it| it.addresses.clone()).collect(),
        name_ports: NamePort::of_slice(slice.ports.iter().flatten().filter(|_| name_of.is_some())),
        name_of,
        name_from: label(&slice.metadata, NAME_FROM),
    };
    (seen.object.key(), seen)
}

/// The cluster's Services with their slices.
#[derive(Debug, Default)]
pub(crate) struct Services {
    pub(crate) services: Mirror<CachedService>,
    pub(crate) slices: Mirror<CachedSlice>,
    pub(crate) endpoints: NameEndpoints,
    pub(crate) policies: Policies,
    pub(crate) other_names: OtherNames,
    pub(crate) forwarders: forwarders::Forwarders,
    /// The ServiceExports that count, by `NAMESPACE/NAME`.
    pub(crate) requests: BTreeMap<String, ServiceExport>,
}

impl Services {
    pub(crate) fn is_complete(&self) -> bool {
        self.services.is_complete && self.slices.is_complete && self.policies.is_complete()
    }

    /// The Services that ask for an export by their annotation.
    pub(crate) fn annotated(&self) -> impl Iterator<Item = &Object> {
        let all = self.services.known.values();
        all.filter(|it| it.annotated_export.is_some())
            .map(|it| &it.object)
    }

    /// The namespaces whose pods may call a VIP that this cluster exports or names.
    pub(crate) fn calling_namespaces(
        &self,
        exports: &BTreeMap<ServiceName, Export>,
    ) -> BTreeSet<Name> {
        let names = self
            .services
            .known
            .values()
            .filter(|it| it.name_of.is_some());
        let allowed = exports
            .iter()
            .flat_map(|(name, it)| it.namespaces.iter().chain([&name.namespace]));
        names
            .filter_map(|it| it.object.namespace.parse().ok())
            .chain(allowed.cloned())
            .collect()
    }

    /// The Service behind an export.
    pub(crate) fn object(&self, name: &ServiceName) -> Option<&Object> {
        Some(
            &self
                .services
                .known
                .get(&format!("{}/{}", name.namespace, name.service))?
                .object,
        )
    }

    /// Returns the exports, and warns about annotated Services that cannot be exported.
    pub(crate) fn declare(
        &self,
        residents: &PodInventory,
        attached: &AttachedPods,
        mut admission: Admission<'_>,
        writes: &mut Vec<Write>,
    ) -> BTreeMap<ServiceName, Export> {
        let mut slices: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for slice in self.slices.known.values() {
            slices
                .entry((slice.object.namespace.as_str(), slice.service.clone()))
                .or_default()
                .push(slice);
        }
        let mut asking: Vec<_> = self
            .services
            .known
            .iter()
            .map(|(key, it)| (it, self.requests.get(key)))
            .filter(|(it, request)| {
                it.annotated_export.is_some() || it.mistake.is_some() || request.is_some()
            })
            .collect();
        asking.sort_by_key(|(it, request)| {
            let since = request.map_or(it.created_s, |it| it.created_s);
            (it.vips.is_empty(), since)
        });
        let mut exports = BTreeMap::new();
        for (service, request) in asking {
            let object = &service.object;
            let warn = |reason, note| object.write(Op::Warn(reason, note));
            let mistake = request.and(service.callers.1.as_ref());
            let mistake = service.mistake.as_ref().or(mistake);
            writes.extend(mistake.map(|it| warn("InvalidAnnotation", it.clone())));
            let mut slices_of = |name: &str| {
                slices
                    .remove(&(object.namespace.as_str(), name.to_owned()))
                    .unwrap_or_default()
            };
            let mut slices = slices_of(&object.name);
            let target = self.target(service, &slices);
            if target.is_some() {
                slices = slices_of(&forwarders::name(&object.name));
            }
            let Some(mut export) = service.wanted(request) else {
                continue;
            };
            export.ports = service.ports.iter().map(|(_, it)| it.clone()).collect();
            let mut pods = service.pods(&slices, residents, attached);
            // Only a call finds a target at the moment of its return.
            pods.values_mut()
                .for_each(|it| it.is_last_resort |= target.is_some() && !it.is_ready);
            // The leads keep the backends of a node that has not listed its endpoints.
            let is_backend = |pod: &PodFacts| {
                pod.endpoint(attached).is_some() || !attached.contains_key(&pod.node)
            };
            let serving = slices.iter().flat_map(|slice| {
                let own = slice
                    .pods
                    .iter()
                    .filter_map(|(uid, _)| residents.pods.get(uid));
                let own =
                    own.filter(|it| it.object.namespace == object.namespace && is_backend(it));
                own.map(|pod| ServingPod::of(pod, service.ports_of(slice), attached))
            });
            let serving: Vec<_> = serving.collect();
            export.any_port = export.is_headless();
            export.labels = shared_labels(serving.iter().map(|it| &*it.facts.labels));
            let events = self
                .policies
                .apply(object, &mut export, &serving, residents);
            writes.extend(events.into_iter().map(|it| object.write(it)));
            if export.is_headless() {
                pods.values_mut().for_each(|it| it.is_last_resort = false);
                let note = "its pods' names in clusterset.local give VIPs, which a pod cannot bind: listen on 0.0.0.0 or ::, and only advertise the name";
                writes.push(object.write(Op::Inform("NamesAreVIPs", note.to_owned())));
            }
            export.pods = match request {
                Some(_) => named(pods, &slices),
                None => pods.into_values().collect(),
            };
            writes.extend(
                service
                    .backends
                    .warning(object, &slices)
                    .filter(|_| target.is_none()),
            );
            writes.extend(listeners::warnings(object, &export, attached));
            let selected = || {
                let uids = slices.iter().flat_map(|it| &it.pods);
                uids.filter_map(|(uid, _)| residents.pods.get(uid).map(|it| &**it))
            };
            if selected().any(|it| it.has_host_network) {
                let note = "pods with hostNetwork get no interface in the mesh, so its VIPs never lead to them: remove hostNetwork, or call the ClusterIP";
                writes.push(warn("HostNetwork", note.to_owned()));
            } else if export.ports.is_empty() && !export.is_headless() {
                writes.push(warn(
                    "NoPorts",
                    "the Service's VIPs accept no traffic: give it a TCP or UDP port".to_owned(),
                ));
            } else if export.pods.is_empty() && slices.iter().any(|it| !it.pods.is_empty()) {
                let warn = |advice: &str| {
                    warn(
                        "NotAttached",
                        format!("none of its pods has an interface in the mesh: {advice}"),
                    )
                };
                match residents.advice(selected()) {
                    Some(advice) => writes.push(warn(&advice)),
                    // A new agent has not heard from every node yet, so this is no finding of `weft diagnose`.
                    None if selected().any(is_backend) => {
                        let note =
                            "the NetManager of its pods' node has not reported: see weft get nodes";
                        let event = Op::Warn("NoNetManager", note.to_owned());
                        writes.push(object.write(event).after(SETTLE));
                    }
                    // Pods that ask may not be listed by their node yet.
                    None => writes.push(
                        warn("a pod gets one only at its start, so restart them").after(SETTLE),
                    ),
                }
            }
            match admission.admit(&object.namespace, &export) {
                Ok(()) => {
                    writes.extend(
                        target
                            .into_iter()
                            .flat_map(|it| self.forward(service, it, &slices, residents))
                            .map(|it| it.on_behalf_of(object)),
                    );
                    exports.extend(service.name().map(|name| (name, export)));
                }
                Err(why) => writes.push(warn("NotExported", why)),
            }
        }
        exports
    }
}

/// Gives each pod a DNS label of its own. A ready pod keeps a hostname that its predecessor has too.
fn named(mut pods: BTreeMap<&String, ExportedPod>, slices: &[&CachedSlice]) -> Vec<ExportedPod> {
    let mut by_readiness: Vec<_> = pods.iter_mut().collect();
    by_readiness.sort_by_key(|(_, pod)| !pod.is_ready);
    let mut taken = BTreeSet::new();
    for (uid, pod) in by_readiness {
        let names = slices.iter().filter_map(|it| it.hostnames.get(*uid));
        pod.hostname = names.flatten().find(|it| taken.insert(*it)).cloned();
    }
    pods.into_values().collect()
}

impl CachedService {
    fn name(&self) -> Option<ServiceName> {
        Some(
            exports_of(&self.object.namespace.parse().ok()?)
                .service(&self.object.name.parse().ok()?),
        )
    }

    /// The export that its annotations and its ServiceExport ask for, without ports and pods.
    fn wanted(&self, request: Option<&ServiceExport>) -> Option<Export> {
        let Some(request) = request else {
            return self.annotated_export.clone();
        };
        let mut export = self
            .annotated_export
            .as_ref()
            .unwrap_or(&self.callers.0)
            .clone();
        // A misspelt annotation must stay without policies, to keep its VIPs; the lead adds this one.
        if self.annotated_export.is_none() || !export.policies.is_empty() {
            export.policies.insert(request.policy());
        }
        export.multicluster = Some(Box::new(request.clone()));
        Some(export)
    }

    /// Its ports as a slice's pods serve them.
    fn ports_of(&self, slice: &CachedSlice) -> Vec<Port> {
        // Kubernetes renames a slice's ports a moment after the Service's.
        let is_stale = |name: &String| {
            matches!(self.backends, Backends::Selector)
                && self.ports.iter().all(|(own, _)| own != name)
        };
        let stale: Vec<_> = slice
            .targets
            .iter()
            .filter(|(name, _)| is_stale(name))
            .map(|(_, it)| it)
            .collect();
        let is_one_rename = stale.len() == 1 && slice.targets.len() == self.ports.len();
        let target = |(name, port): &(String, Port)| {
            let renamed = || {
                stale
                    .iter()
                    .copied()
                    .find(|it| is_one_rename || **it == port.target_port)
            };
            Some(Port {
                target_port: *slice.targets.get(name).or_else(renamed)?,
                ..port.clone()
            })
        };
        self.ports.iter().filter_map(target).collect()
    }

    /// Its attached pods by UID: a dual-stack Service has them in two slices.
    fn pods<'a>(
        &self,
        slices: &[&'a CachedSlice],
        residents: &PodInventory,
        attached: &AttachedPods,
    ) -> BTreeMap<&'a String, ExportedPod> {
        let mut pods = BTreeMap::new();
        for &slice in slices {
            let ports = Some(self.ports_of(slice))
                .filter(|it| !it.iter().eq(self.ports.iter().map(|(_, it)| it)));
            for (uid, is_ready) in &slice.pods {
                // A slice that was written by hand may name any pod.
                let pod = residents
                    .pods
                    .get(uid)
                    .filter(|it| it.object.namespace == self.object.namespace);
                if let Some(pod) = pod
                    && let Some(endpoint) = pod.endpoint(attached)
                {
                    let node = pod.node.as_str().into();
                    pods.insert(
                        uid,
                        ExportedPod {
                            node,
                            endpoint: endpoint.clone(),
                            is_ready: *is_ready,
                            is_last_resort: slice.terminating.contains(uid),
                            ports: ports.clone(),
                            hostname: None,
                        },
                    );
                }
            }
        }
        pods
    }

    fn annotate(&self, vips: &[Vip]) -> Option<Write> {
        let text = |vip: &Vip| match vip.addr4 {
            Some(addr4) => format!("{addr4},{}", vip.addr6),
            None => vip.addr6.to_string(),
        };
        let wanted: BTreeMap<_, _> = vips
            .iter()
            .map(|it| (format!("{VIP}{}", it.policy), text(it)))
            .collect();
        let keys = self.vips.keys().chain(wanted.keys());
        let patch: Map<_, _> = keys
            .map(|key| (key.clone(), json!(wanted.get(key))))
            .collect();
        (wanted != self.vips).then(|| {
            self.object
                .write(Op::Metadata(json!({ "annotations": patch })))
        })
    }
}
