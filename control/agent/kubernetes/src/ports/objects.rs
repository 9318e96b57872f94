//! The Services and EndpointSlices of published ports, and the ports' statuses: pure functions.
//!
//! A service's ports share a Service of each type, so that they share the load balancer's address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

use control_model::{
    goal::Protocol,
    name::ServiceName,
    publish::{PortStatus, Publication},
};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use serde_json::{Value, json};
use weft_agent_driver::Hosts;
use weft_identity::fingerprint;

use super::{
    super::manifest::{labels, object_name},
    probe::Probe,
    relay_pods::RelayPods,
};
use crate::{
    api::{
        request::{is_rbac_denial, rbac_remedy},
        writes::{Kind, Object, Op, Outcome, Write},
    },
    cluster::{
        hosts::{Machine, Machines},
        namespaces::OpenNamespaces,
        observed::Mirror,
    },
};

/// The label of these objects.
pub(super) const PUBLISHED: &str = "weft.dev/published";
/// The API server's default `--service-node-port-range`, which no API reveals.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;
/// A closed port's Service stays this long without endpoints. An instance that stops before its replacement starts
/// would otherwise cost the load balancer its address.
pub(super) const LINGER: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct CachedService {
    object: Object,
    kind: String,
    /// The node port of each port, by name; 0 if it has none.
    ports: BTreeMap<String, i32>,
    /// It masquerades: its external traffic policy is `Cluster`.
    is_masqueraded: bool,
    families: Vec<String>,
    /// The load balancer's addresses and host names.
    ingress: Vec<String>,
}

#[derive(Debug)]
pub(super) struct CachedSlice {
    object: Object,
    /// The endpoints' port by name.
    ports: BTreeMap<String, i32>,
    addresses: Vec<String>,
}

/// A Service by `NAMESPACE/NAME`.
pub(super) fn service(service: &Service) -> (String, CachedService) {
    let spec = service.spec.clone().unwrap_or_default();
    let status = service.status.clone().and_then(|it| it.load_balancer);
    let ingress = status.and_then(|it| it.ingress).into_iter().flatten();
    let ports = spec.ports.into_iter().flatten();
    let cached = CachedService {
        object: Object::of(Kind::Service, &service.metadata),
        kind: spec.type_.unwrap_or_default(),
        ports: ports
            .map(|it| (it.name.unwrap_or_default(), it.node_port.unwrap_or(0)))
            .collect(),
        is_masqueraded: spec.external_traffic_policy.as_deref() == Some("Cluster"),
        families: spec.ip_families.unwrap_or_default(),
        ingress: ingress.filter_map(|it| it.ip.or(it.hostname)).collect(),
    };
    (cached.object.key(), cached)
}

/// An EndpointSlice by `NAMESPACE/NAME`.
pub(super) fn slice(slice: &EndpointSlice) -> (String, CachedSlice) {
    let ports = slice.ports.iter().flatten();
    let addresses = slice.endpoints.iter().flat_map(|it| &it.addresses);
    let cached = CachedSlice {
        object: Object::of(Kind::EndpointSlice, &slice.metadata),
        ports: ports
            .filter_map(|it| it.name.clone().zip(it.port))
            .collect(),
        addresses: addresses.cloned().collect(),
    };
    (cached.object.key(), cached)
}

/// The ports of one Service.
struct PortGroup<'a> {
    service: ServiceName,
    /// The Service's type.
    kind: &'static str,
    object: Object,
    /// Never empty.
    ports: Vec<&'a Publication>,
}

fn groups(wanted: &[Publication]) -> Vec<PortGroup<'_>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for port in wanted {
        let kind = match NODE_PORTS.contains(&port.port) {
            true => ("NodePort", "np"),
            false => ("LoadBalancer", "lb"),
        };
        if let Ok(service) = port.service.parse::<ServiceName>() {
            groups.entry((service, kind)).or_default().push(port);
        }
    }
    let groups = groups.into_iter();
    let groups = groups.map(|((service, (kind, short)), ports)| {
        // The hash tells service b-c of application a from service c of a-b, and both from a user's Service.
        let hash = fingerprint(service.to_string().as_bytes());
        let object = Object {
            kind: Kind::Service,
            namespace: service.namespace.to_string(),
            name: format!("weft-{}-{short}-{}", object_name(&service), &hash[..6]),
            uid: String::new(),
        };
        PortGroup {
            service,
            kind,
            object,
            ports,
        }
    });
    groups.collect()
}

fn port_name(port: &Publication) -> String {
    match port.protocol {
        Protocol::Tcp => format!("tcp-{}", port.port),
        Protocol::Udp => format!("udp-{}", port.port),
    }
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

impl PortGroup<'_> {
    fn manifest(&self, object: &Object) -> Value {
        let (resource, mut labels) = (object.kind.resource(), labels(&self.service));
        labels.insert(PUBLISHED.to_owned(), json!("true"));
        json!({ "apiVersion": resource.api_version, "kind": resource.kind,
            "metadata": { "name": object.name, "labels": labels } })
    }

    fn service(&self) -> Value {
        let ports = self.ports.iter().map(|it| {
            let mut port =
                json!({ "name": port_name(it), "protocol": it.protocol, "port": it.port });
            if NODE_PORTS.contains(&it.port) {
                port["nodePort"] = json!(it.port);
            }
            port
        });
        let mut manifest = self.manifest(&self.object);
        manifest["spec"] = json!({
            "type": self.kind, "externalTrafficPolicy": "Cluster", "ipFamilyPolicy": "PreferDualStack",
            "ports": ports.collect::<Value>(),
        });
        manifest
    }

    /// True if the Service has the port as it should.
    fn is_served(&self, port: &Publication, known: &CachedService) -> bool {
        let is_right = |it: &i32| !NODE_PORTS.contains(&port.port) || *it == i32::from(port.port);
        known.kind == self.kind
            && known.is_masqueraded
            && known.ports.get(&port_name(port)).is_some_and(is_right)
    }

    /// One slice for each family that both the Service and the endpoints have.
    fn slices(&self, known: &CachedService, relay_pods: &RelayPods) -> Vec<(CachedSlice, Value)> {
        let all = relay_pods.endpoints(self.ports[0]);
        let slice = |name: &String| {
            let own = all.iter().filter(|(ip, _)| family(*ip) == name);
            let ports = self
                .ports
                .iter()
                .filter_map(|it| Some((port_name(it), relay_pods.target(it)?)));
            let wanted = CachedSlice {
                object: Object {
                    kind: Kind::EndpointSlice,
                    name: format!("{}-{}", self.object.name, name.to_lowercase()),
                    ..self.object.clone()
                },
                ports: ports.collect(),
                addresses: own.clone().map(|(ip, _)| ip.to_string()).collect(),
            };
            let mut manifest = self.slice(&wanted, &known.object);
            manifest["addressType"] = json!(name);
            manifest["endpoints"] = own.map(|(_, it)| it.clone()).collect();
            (!wanted.addresses.is_empty()).then_some((wanted, manifest))
        };
        known.families.iter().filter_map(slice).collect()
    }

    fn slice(&self, wanted: &CachedSlice, owner: &Object) -> Value {
        let ports = self.ports.iter().filter_map(|it| {
            let name = port_name(it);
            Some(json!({ "name": name, "protocol": it.protocol, "port": wanted.ports.get(&name)? }))
        });
        let mut manifest = self.manifest(&wanted.object);
        let metadata = &mut manifest["metadata"];
        metadata["labels"]["kubernetes.io/service-name"] = json!(owner.name);
        metadata["labels"]["endpointslice.kubernetes.io/managed-by"] = json!("weft.dev");
        metadata["ownerReferences"] = json!([{ "apiVersion": "v1", "kind": "Service", "name": owner.name, "uid": owner.uid }]);
        manifest["ports"] = ports.collect();
        manifest
    }
}

/// The objects that the API server has, and its last refusals.
#[derive(Debug, Default)]
pub(super) struct PortObjects {
    pub(super) services: Mirror<CachedService>,
    pub(super) slices: Mirror<CachedSlice>,
    pub(super) relay_pods: RelayPods,
    pub(super) probes: BTreeMap<Probe, Result<(), String>>,
    /// By `NAMESPACE/NAME`.
    errors: BTreeMap<String, String>,
}

impl PortObjects {
    pub(super) fn is_complete(&self) -> bool {
        self.services.is_complete && self.slices.is_complete && self.relay_pods.pods.is_complete
    }

    /// `None` for UDP, and without a node port.
    fn probe(&self, known: &CachedService, port: &Publication) -> Option<Probe> {
        let node_port = u16::try_from(*known.ports.get(&port_name(port))?).ok()?;
        (port.protocol == Protocol::Tcp && node_port != 0).then(|| Probe {
            node_port,
            is_forwarded: self.relay_pods.is_active(),
        })
    }

    /// The probes that have not succeeded yet, each with the nodes' addresses. It forgets those of closed ports.
    pub(super) fn due_probes(
        &mut self,
        wanted: &[Publication],
        open: &OpenNamespaces,
        machines: &Machines,
    ) -> BTreeMap<Probe, Vec<IpAddr>> {
        let (mut due, mut kept) = (BTreeMap::new(), BTreeSet::new());
        for group in groups(wanted) {
            for port in &group.ports {
                if let Some(Ok(known)) = self.outcome(&group, port, open)
                    && let Some(probe) = self.probe(known, port)
                    && kept.insert(probe)
                    && self.probes.get(&probe) != Some(&Ok(()))
                {
                    // The internal addresses are the last.
                    let nodes = machines.values().filter_map(|it| {
                        it.addresses
                            .iter()
                            .rfind(|ip| known.families.first().is_some_and(|it| it == family(**ip)))
                    });
                    due.insert(probe, nodes.copied().collect());
                }
            }
        }
        self.probes.retain(|it, _| kept.contains(it));
        due
    }

    pub(super) fn note(&mut self, outcomes: Vec<Outcome>) {
        for (object, outcome) in outcomes {
            match outcome {
                Ok(()) => self.errors.remove(&object.key()),
                Err(error) => self.errors.insert(object.key(), error.to_string()),
            };
        }
    }

    /// The writes that are still needed. It forgets the errors of all others.
    pub(super) fn writes(&mut self, wanted: &[Publication], open: &OpenNamespaces) -> Vec<Write> {
        let (mut writes, mut kept) = (Vec::new(), BTreeSet::new());
        let groups = groups(wanted).into_iter();
        for group in groups.filter(|it| open.contains(&it.object.namespace)) {
            kept.insert(group.object.key());
            let known = self.services.known.get(&group.object.key());
            let is_current = known.is_some_and(|known| {
                known.ports.len() == group.ports.len()
                    && group.ports.iter().all(|it| group.is_served(it, known))
            });
            if !is_current {
                writes.push(group.object.write(Op::Apply(group.service())));
            }
            let Some(known) = known else { continue };
            for (slice, manifest) in group.slices(known, &self.relay_pods) {
                kept.insert(slice.object.key());
                let have = self.slices.known.get(&slice.object.key());
                if have
                    .is_none_or(|it| (&it.ports, &it.addresses) != (&slice.ports, &slice.addresses))
                {
                    writes.push(slice.object.write(Op::Apply(manifest)));
                }
            }
        }
        let may_delete = |it: &Object| open.is_cluster_wide() || open.contains(&it.namespace);
        let is_surplus = |it: &Object| may_delete(it) && !kept.contains(&it.key());
        let slices = self.slices.known.values().map(|it| &it.object);
        writes.extend(
            slices
                .filter(|it| is_surplus(it))
                .map(|it| it.write(Op::Delete)),
        );
        for known in self.services.known.values() {
            let is_in_the_way = wanted.iter().any(|it| {
                let mut node_ports = known.ports.values();
                known.ports.contains_key(&port_name(it))
                    || node_ports.any(|own| *own == i32::from(it.port))
            });
            if is_surplus(&known.object) {
                let delay = if is_in_the_way {
                    Duration::ZERO
                } else {
                    LINGER
                };
                writes.push(known.object.write(Op::Delete).after(delay));
            }
        }
        let written: BTreeSet<_> = writes.iter().map(|it| it.object.key()).collect();
        self.errors.retain(|key, _| written.contains(key));
        writes
    }

    /// The machines with the statuses of the ports. A port that is still being opened has none.
    pub(super) fn hosts(
        &self,
        wanted: &[Publication],
        open: &OpenNamespaces,
        machines: Machines,
    ) -> Hosts {
        let groups = groups(wanted);
        let ports = groups.iter().flat_map(|group| {
            let ports = group.ports.iter();
            ports.filter_map(move |port| {
                let outcome = self.outcome(group, port, open)?;
                Some(
                    match outcome.as_ref().ok().and_then(|it| self.probe(it, port)) {
                        Some(probe) => (*port, self.probes.get(&probe)?.clone().and(outcome)),
                        None => (*port, outcome),
                    },
                )
            })
        });
        let ports: Vec<_> = ports.collect();
        let host = |(name, mut machine): (String, Machine)| {
            for (port, outcome) in &ports {
                let (addresses, error) = match outcome {
                    Ok(known) => (addresses(known, port, &machine), String::new()),
                    Err(error) => (Vec::new(), error.clone()),
                };
                machine.facts.ports.push(PortStatus {
                    service: port.service.clone(),
                    protocol: port.protocol,
                    port: port.port,
                    addresses,
                    error,
                });
            }
            (name, machine.facts)
        };
        machines.into_iter().map(host).collect()
    }

    /// The Service of a port whose objects are in place, or the reason why it stays closed.
    fn outcome(
        &self,
        group: &PortGroup<'_>,
        port: &Publication,
        open: &OpenNamespaces,
    ) -> Option<Result<&CachedService, String>> {
        let namespace = &group.object.namespace;
        if let Err(why) = open.check(namespace) {
            return Some(Err(why));
        }
        let refusal = |object: &Object| {
            let error = self.errors.get(&object.key())?;
            Some(Err(match is_rbac_denial(error) {
                true => format!("Weft may not write its Service: {}", rbac_remedy(namespace)),
                false => error.clone(),
            }))
        };
        let known = self.services.known.get(&group.object.key());
        let Some(known) = known.filter(|it| group.is_served(port, it)) else {
            return refusal(&group.object);
        };
        let slices = group.slices(known, &self.relay_pods);
        if slices.is_empty() {
            let error = "the cluster's Services have only IPv4, and the service is reached there by IPv6 alone: see weft get clusters and weft get bindings";
            return Some(Err(error.to_owned()));
        }
        let name = port_name(port);
        let is_missing = |slice: &&CachedSlice| {
            let have = self.slices.known.get(&slice.object.key());
            have.is_none_or(|it| {
                it.addresses != slice.addresses || it.ports.get(&name) != slice.ports.get(&name)
            })
        };
        match slices.iter().map(|(it, _)| it).find(is_missing) {
            Some(slice) => refusal(&slice.object),
            None => Some(Ok(known)),
        }
    }
}

/// The load balancer's addresses, or the node port while it has none.
fn addresses(known: &CachedService, port: &Publication, machine: &Machine) -> Vec<String> {
    if !known.ingress.is_empty() {
        let address = |host: &String| match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port.port).to_string(),
            Err(_) => format!("{host}:{}", port.port),
        };
        return known.ingress.iter().map(address).collect();
    }
    let node_port = known.ports.get(&port_name(port));
    let node_port = node_port
        .and_then(|it| u16::try_from(*it).ok())
        .unwrap_or(0);
    let own = machine.addresses.iter().copied();
    let own = own.filter(|ip| known.families.iter().any(|it| it == family(*ip)));
    own.map(|ip| SocketAddr::new(ip, node_port).to_string())
        .collect()
}
