//! Annotated Services as exports, and their VIPs as annotations and DNS names: pure functions.
//!
//! Kubernetes' own EndpointSlices say which pods serve a Service, on which ports, and whether they are ready. The name
//! `SERVICE-POLICY` is a headless Service whose EndpointSlice holds the VIP, so the cluster's DNS answers it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use control_api::declared::Addresses;
use control_model::{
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
use serde_json::{Map, Value, json};
use weft_agent_driver::AttachedPods;

pub(crate) use self::endpoints::NameEndpoints;
use self::spec::Backends;
use super::admission::Admission;
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::{
        annotations::{self, VIP},
        attach::{PodInventory, SETTLE},
        observed::Mirror,
    },
    manifest::{ATTACH, MANAGED_BY, MANAGER},
};

mod endpoints;
mod listeners;
mod spec;
#[cfg(test)]
mod tests;

/// The label of the objects behind a DNS name; its value is the exported Service.
const NAME_OF: &str = "weft.dev/name-of";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Any Service of the cluster.
#[derive(Debug)]
pub(crate) struct CachedService {
    object: Object,
    created_s: i64,
    wish: Option<Export>,
    mistake: Option<String>,
    /// The callers that it allows if only a ServiceExport asks for it, and the mistake in those annotations.
    callers: (Export, Option<String>),
    /// `None` if no ServiceExport can export it.
    pub(crate) importable: Option<ServiceExport>,
    backends: Backends,
    /// Its TCP and UDP ports by their names, of which one may be empty.
    ports: Vec<(String, Port)>,
    has_ipv6: bool,
    /// The annotations with its VIPs.
    vips: BTreeMap<String, String>,
    name_of: Option<String>,
}

/// Any EndpointSlice of the cluster.
#[derive(Debug)]
pub(crate) struct CachedSlice {
    object: Object,
    service: String,
    targets: BTreeMap<String, u16>,
    /// The UID of each pod, and its readiness.
    pods: Vec<(String, bool)>,
    /// The possible DNS labels of each pod, by UID.
    hostnames: BTreeMap<String, Vec<Name>>,
    /// Some endpoint names no pod.
    has_other_targets: bool,
    /// Kept only for the slices behind DNS names.
    addresses: Vec<String>,
    name_of: Option<String>,
}

fn label(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.labels.as_ref()?.get(key).cloned()
}

/// A Service by `NAMESPACE/NAME`.
pub(crate) fn service(service: &Service) -> (String, CachedService) {
    let (metadata, spec) = (&service.metadata, service.spec.clone().unwrap_or_default());
    let mut vips = metadata.annotations.clone().unwrap_or_default();
    vips.retain(|key, _| key.starts_with(VIP));
    let (wish, mistake) = annotations::export(metadata, spec::policies(&spec).collect());
    let seen = CachedService {
        object: Object::of(Kind::Service, metadata),
        created_s: metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |it| it.0.as_second()),
        wish,
        mistake,
        callers: annotations::callers(metadata),
        importable: spec::importable(&spec),
        backends: Backends::of(&spec),
        ports: spec.ports.iter().flatten().filter_map(port).collect(),
        has_ipv6: spec.ip_families.iter().flatten().any(|it| it == "IPv6"),
        vips,
        name_of: label(metadata, NAME_OF),
    };
    (seen.object.key(), seen)
}

fn port(said: &ServicePort) -> Option<(String, Port)> {
    let name = said.name.clone().unwrap_or_default();
    let port = Port {
        name: name
            .parse()
            .or_else(|_| said.port.to_string().parse())
            .ok()?,
        protocol: match said.protocol.as_deref() {
            None | Some("TCP") => Protocol::Tcp,
            Some("UDP") => Protocol::Udp,
            Some(_) => return None,
        },
        port: said.port.try_into().ok()?,
        target_port: match said.target_port {
            Some(IntOrString::Int(number)) => number.try_into().ok()?,
            _ => said.port.try_into().ok()?,
        },
        follow: false,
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
        hostnames: (slice.endpoints.iter())
            .filter_map(|it| Some((pod(it)?.0, spec::hostnames(it))))
            .collect(),
        has_other_targets: slice.endpoints.iter().any(|it| pod(it).is_none()),
        addresses: own.flat_map(|it| it.addresses.clone()).collect(),
        name_of,
    };
    (seen.object.key(), seen)
}

/// The cluster's Services with their slices.
#[derive(Debug, Default)]
pub(crate) struct Services {
    pub(crate) services: Mirror<CachedService>,
    pub(crate) slices: Mirror<CachedSlice>,
    pub(crate) endpoints: NameEndpoints,
    /// The ServiceExports that count, by `NAMESPACE/NAME`.
    pub(crate) requests: BTreeMap<String, ServiceExport>,
}

impl Services {
    pub(crate) fn is_complete(&self) -> bool {
        self.services.is_complete && self.slices.is_complete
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
                .entry((&slice.object.namespace, &slice.service))
                .or_default()
                .push(slice);
        }
        let mut asking: Vec<_> = self
            .services
            .known
            .iter()
            .map(|(key, it)| (it, self.requests.get(key)))
            .filter(|(it, request)| it.wish.is_some() || it.mistake.is_some() || request.is_some())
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
            let slices = slices
                .remove(&(&object.namespace, &object.name))
                .unwrap_or_default();
            let Some(mut export) = service.wanted(request) else {
                continue;
            };
            export.ports = service.ports.iter().map(|(_, it)| it.clone()).collect();
            let pods = service.pods(&slices, residents, attached);
            export.pods = match request {
                Some(_) => named(pods, &slices),
                None => pods.into_values().collect(),
            };
            writes.extend(service.backends.warning(object, &slices));
            writes.extend(listeners::warnings(object, &export, attached));
            if export.ports.is_empty() {
                writes.push(warn(
                    "NoPorts",
                    "the Service's VIPs accept no traffic: give it a TCP or UDP port".to_owned(),
                ));
            } else if export.pods.is_empty() && slices.iter().any(|it| !it.pods.is_empty()) {
                let note = format!(
                    "none of its pods has an interface in the mesh: annotate their template or namespace with {ATTACH}: \"true\""
                );
                writes.push(warn("NotAttached", note).after(SETTLE));
            }
            match admission.admit(&object.namespace, &export) {
                Ok(()) => exports.extend(service.name().map(|name| (name, export))),
                Err(why) => writes.push(warn("NotExported", why)),
            }
        }
        exports
    }

    /// Writes the VIPs back, and removes those of Services that are not among `exports`.
    pub(crate) fn publish(
        &self,
        exports: &BTreeMap<ServiceName, Export>,
        addresses: &Addresses,
        writes: &mut Vec<Write>,
    ) {
        // Services without an answer keep what they have.
        let (mut unanswered, mut wanted) = (BTreeSet::new(), BTreeSet::new());
        for service in self.services.known.values() {
            let object = &service.object;
            // A ServiceExport alone gives neither annotations nor names.
            let name = service.wish.as_ref().and_then(|_| service.name());
            let name = name.filter(|it| exports.contains_key(it));
            let vips = match name.map(|it| addresses.get(&it)) {
                None => &[][..],
                Some(Some(Ok(vips))) => vips,
                Some(answer) => {
                    let refusal = answer.and_then(|it| it.clone().err());
                    writes.extend(refusal.map(|why| object.write(Op::Warn("NotExported", why))));
                    unanswered.insert((&object.namespace, &object.name));
                    continue;
                }
            };
            writes.extend(service.annotate(vips));
            for vip in vips {
                wanted.extend(
                    self.name(service, vip, writes)
                        .iter()
                        .map(|it| (it.kind, it.key())),
                );
            }
        }
        let services = self
            .services
            .known
            .values()
            .map(|it| (&it.object, &it.name_of));
        for (object, of) in services.chain(
            self.slices
                .known
                .values()
                .map(|it| (&it.object, &it.name_of)),
        ) {
            if of
                .as_ref()
                .is_some_and(|of| !unanswered.contains(&(&object.namespace, of)))
                && !wanted.contains(&(object.kind, object.key()))
            {
                writes.push(object.write(Op::Delete));
            }
        }
    }

    /// Gives a VIP its DNS name; returns the objects behind it.
    fn name(&self, service: &CachedService, vip: &Vip, writes: &mut Vec<Write>) -> Vec<Object> {
        let owner = &service.object;
        let name = format!("{}-{}", owner.name, vip.policy).replace('_', "-");
        let object = |kind, name| Object {
            kind,
            name,
            namespace: owner.namespace.clone(),
            uid: String::new(),
        };
        let headless = object(Kind::Service, name.clone());
        let known = self.services.known.get(&headless.key());
        if name.parse::<Name>().is_err()
            || known.is_some_and(|it| it.name_of.as_ref() != Some(&owner.name))
        {
            let note = format!(
                "{name} is another Service's name or longer than 63 characters: rename one, or use the VIP in the annotations"
            );
            writes.push(owner.write(Op::Warn("NoName", note)));
            return Vec::new();
        }
        if known.is_none() {
            let mut manifest = manifest(&headless, owner);
            manifest["spec"] = json!({ "clusterIP": "None" });
            writes.push(headless.write(Op::Apply(manifest)));
        }
        // The pods of an IPv4 Service may listen on nothing else.
        let addr6 = (service.has_ipv6 || vip.addr4.is_none()).then_some(vip.addr6);
        if known.is_some() {
            let addresses = [vip.addr4.map(IpAddr::V4), addr6.map(IpAddr::V6)];
            let addresses: BTreeSet<_> = addresses.into_iter().flatten().collect();
            writes.extend(self.endpoints.write(&headless, owner, &addresses));
        }
        let mut objects = vec![headless];
        for (family, address) in [
            ("IPv4", vip.addr4.map(IpAddr::V4)),
            ("IPv6", addr6.map(IpAddr::V6)),
        ] {
            let Some(address) = address else { continue };
            let slice = object(
                Kind::EndpointSlice,
                format!("{name}-weft-{}", family.to_lowercase()),
            );
            let known = self.slices.known.get(&slice.key());
            if known.is_none_or(|it| it.addresses != [address.to_string()]) {
                let mut manifest = manifest(&slice, owner);
                manifest["metadata"]["labels"][SERVICE_NAME] = json!(name);
                manifest["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] =
                    json!("weft.dev");
                manifest["addressType"] = json!(family);
                manifest["endpoints"] =
                    json!([{ "addresses": [address], "conditions": { "ready": true } }]);
                writes.push(slice.write(Op::Apply(manifest)));
            }
            objects.push(slice);
        }
        objects
    }
}

/// The type and metadata of an object owned by the exported Service.
fn manifest(object: &Object, owner: &Object) -> Value {
    let resource = object.kind.resource();
    json!({ "apiVersion": resource.api_version, "kind": resource.kind, "metadata": {
        "name": object.name,
        "labels": { MANAGED_BY: MANAGER, NAME_OF: owner.name },
        "ownerReferences": [{ "apiVersion": "v1", "kind": "Service", "name": owner.name, "uid": owner.uid }],
    }})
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
            return self.wish.clone();
        };
        let mut export = self.wish.as_ref().unwrap_or(&self.callers.0).clone();
        // A misspelt annotation must stay without policies, to keep its VIPs; the lead adds this one.
        if self.wish.is_none() || !export.policies.is_empty() {
            export.policies.insert(request.policy());
        }
        export.multicluster = Some(Box::new(request.clone()));
        Some(export)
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
            let target = |(name, port): &(String, Port)| {
                Some(Port {
                    target_port: *slice.targets.get(name)?,
                    ..port.clone()
                })
            };
            let ports: Vec<_> = self.ports.iter().filter_map(target).collect();
            let ports = Some(ports).filter(|it| !it.iter().eq(self.ports.iter().map(|(_, it)| it)));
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
