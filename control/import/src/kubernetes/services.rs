//! Services. One that selects a single workload gives it a name and ports; any other becomes a service with `backends`.

use std::collections::BTreeSet;

use control_model::{
    goal::{
        PolicyName, Protocol,
        publish::{Locality, Reach},
    },
    name::Name,
};
use ebpf_common::addr::Policy;

use super::{Manifests, Object, Objects, Workload, codeco, container::port_number};
use crate::{
    field::Field,
    names::label,
    service::{DEFAULT_POLICIES, ServiceDraft, protocol},
    tree::Node,
};

/// The annotation that `publishNotReadyAddresses` has replaced.
const TOLERATES_UNREADY: &str = "service.alpha.kubernetes.io/tolerate-unready-endpoints";

/// The Services that select something, each with its workloads.
pub(super) struct Selections<'w, 'a> {
    services: Vec<(&'a Object<'a>, Vec<&'w Workload<'a>>)>,
    /// Names of Services that do not lead to exactly the workload of that name.
    reserved: BTreeSet<&'a str>,
}

pub(super) fn select<'w, 'a>(
    objects: &'a Objects<'a>,
    workloads: &'w [Workload<'a>],
) -> Selections<'w, 'a> {
    let (mut services, mut reserved) = (Vec::new(), BTreeSet::new());
    for service in objects.of_kind("Service") {
        let selector = service.root.at("spec.selector").pairs();
        if selector.is_empty()
            || !service
                .root
                .spend(workloads.len() * selector.len() * size_of::<usize>())
        {
            continue;
        }
        let is_selected = |it: &&Workload<'a>| {
            it.object.shares_namespace(service)
                && match it.object.kind {
                    // The file does not show the labels that CODECO gives its pods.
                    codeco::KIND => {
                        it.name == service.name || selector.values().any(|value| *value == it.name)
                    }
                    _ => selector.iter().all(|(key, value)| it.has_label(key, value)),
                }
        };
        let mut selected: Vec<_> = workloads.iter().filter(is_selected).collect();
        // Charts give a job the labels of the server, although it serves nothing.
        if selected.iter().any(|it| it.object.kind != "Job") {
            selected.retain(|it| it.object.kind != "Job");
        }
        if selected.iter().any(|it| it.name != service.name) {
            reserved.insert(service.name);
        }
        if !selected.is_empty() {
            services.push((service, selected));
        }
    }
    // A workload's namesake goes first, so its ports never have to yield.
    services.sort_by_key(|(service, _)| reserved.contains(service.name));
    Selections { services, reserved }
}

impl Selections<'_, '_> {
    pub(super) fn name_of(&self, workload: &Workload<'_>) -> Name {
        match self.reserved.contains(workload.name) {
            true => label(&format!("{}-{}", workload.name, workload.object.kind)),
            false => label(workload.name),
        }
    }
}

struct ServicePort<'a> {
    field: Field<'a>,
    protocol: Protocol,
    port: u16,
    target: u16,
}

fn is_headless(spec: Field<'_>) -> bool {
    spec.get("clusterIP").peek() == Some("None")
}

fn port<'a>(
    spec: Field<'a>,
    field: Field<'a>,
    workloads: &[&Workload<'a>],
) -> Option<ServicePort<'a>> {
    let (port, protocol) = (
        field.require("port").port()?,
        protocol(field, field.get("protocol").word())?,
    );
    // To Kubernetes, 0 is the same as none.
    field.accept_defaults(&[("targetPort", "0")]);
    let written = match field.get("targetPort") {
        target if target.peek() == Some("0") => field.get("port"),
        target => target.or(field.get("port")),
    };
    let containers = workloads
        .iter()
        .flat_map(|it| it.pod.get("containers").items());
    let targets: BTreeSet<_> = containers
        .filter_map(|it| port_number(written, it))
        .collect();
    let Some(&target) = targets.first() else {
        field.dropped("no selected container has a port with the name in targetPort: declare that port, or write its number");
        return None;
    };
    if targets.len() > 1 {
        written.refuse(
            "the selected workloads have different numbers for this port: give them the same",
        );
    }
    // Callers of a headless Service reach the pods themselves.
    Some(ServicePort {
        field,
        protocol,
        port: if is_headless(spec) { target } else { port },
        target,
    })
}

impl<'a> Manifests<'a> {
    pub(super) fn services(&mut self, selections: &Selections<'_, 'a>) {
        for (object, workloads) in &selections.services {
            let spec = object.take().get("spec");
            let ports = spec.get("ports").items().into_iter();
            let ports: Vec<_> = ports.filter_map(|it| port(spec, it, workloads)).collect();
            let names: Vec<_> = workloads.iter().map(|it| selections.name_of(it)).collect();
            for port in &ports {
                let keys = ["port", "name"]
                    .into_iter()
                    .filter_map(|it| port.field.get(it).peek());
                let keys = keys.filter(|_| port.protocol == Protocol::Tcp);
                self.service_ports
                    .extend(keys.map(|it| ((object.name, it), port.port)));
            }
            let lists_unready = spec.get("publishNotReadyAddresses").is_true()
                || object.annotation(TOLERATES_UNREADY) == Some("true");
            if is_headless(spec) {
                self.headless.extend(
                    names
                        .iter()
                        .map(|it| ((object.name, it.clone()), lists_unready)),
                );
            }
            // The names of single replicas lead to them before they are ready anyway.
            let is_for_members = is_headless(spec)
                && workloads.iter().all(|it| it.object.kind == "StatefulSet")
                && names.len() == 1;
            let takes_unready =
                lists_unready && (!is_for_members || self.is_called(object.name, &names[0]));
            let only = self
                .draft
                .services
                .get(&names[0])
                .filter(|_| names.len() == 1);
            let has_room = |service: &ServiceDraft<'_>| {
                ports.iter().all(|it| {
                    service
                        .target_of(it.protocol, it.port)
                        .is_none_or(|target| target == it.target)
                })
            };
            let name = if only.is_some_and(has_room) {
                names[0].clone()
            } else {
                let mut front = ServiceDraft::new(label(object.name), object.root);
                front.goal.backends.extend(names);
                self.draft.add(front);
                label(object.name)
            };
            let Some(service) = self.draft.services.get_mut(&name) else {
                continue;
            };
            service.aliases.push((object.root, object.name.to_owned()));
            if let Some(namespace) = object.namespace.filter(|it| *it != self.namespace) {
                let forms = ["", ".svc", ".svc.cluster.local"];
                service.aliases.extend(
                    forms.map(|form| (object.root, format!("{}.{namespace}{form}", object.name))),
                );
            }
            if takes_unready && service.goal.backends.is_empty() {
                service.goal.publishes_unready = true;
            } else if takes_unready {
                spec.get("publishNotReadyAddresses")
                    .dropped("a name over several workloads leads only to ready instances");
            }
            expose(service, spec, &ports);
            self.hosts.insert(object.name, name);
        }
    }

    /// True if a setting of another service than `own` names this Service.
    fn is_called(&self, name: &str, own: &Name) -> bool {
        let mut foreign = self.settings.iter().filter(|it| it.service != *own);
        foreign.any(|setting| {
            let mut qualified = setting.hosts().filter(|it| it.contains(".svc"));
            setting.calls(name) || qualified.any(|it| it.split('.').next() == Some(name))
        })
    }

    /// The value of `NAME_SERVICE_HOST`, `NAME_SERVICE_PORT` or `NAME_SERVICE_PORT_PORTNAME`. The host is a name, not an address.
    pub(super) fn service_link(&self, variable: &str) -> Option<String> {
        let (name, wanted) = variable.rsplit_once("_SERVICE_")?;
        let is_called = |own: &str, name: &str| own.to_ascii_uppercase().replace('-', "_") == name;
        let service = self
            .objects
            .of_kind("Service")
            .find(|it| is_called(it.name, name))?;
        let mut ports = service.items(&["spec", "ports"]).iter();
        let port = match wanted {
            "HOST" => return Some(service.name.to_owned()),
            "PORT" => ports.next(),
            _ => {
                let name = wanted.strip_prefix("PORT_")?;
                ports.find(|it| {
                    it.get("name")
                        .and_then(Node::text)
                        .is_some_and(|own| is_called(own, name))
                })
            }
        };
        port?.get("port")?.text().map(str::to_owned)
    }
}

/// `Only` is the exact counterpart of `Local`, but would keep the service off Kubernetes.
fn locality(service: &ServiceDraft<'_>, policy: Field<'_>) -> Locality {
    if policy.peek() != Some("Local") {
        return Locality::Any;
    }
    if !service.goal.backends.is_empty() {
        policy.dropped(
            "behind a name over several workloads, an instance sees the node as its client",
        );
        return Locality::Any;
    }
    policy.accept();
    policy.changed("an instance sees the addresses of the visitors that arrive at its own host, if it is the only replica there");
    Locality::Preferred
}

fn expose<'a>(service: &mut ServiceDraft<'a>, spec: Field<'a>, ports: &[ServicePort<'a>]) {
    spec.accept_defaults(&[
        ("type", "ClusterIP"),
        ("type", "NodePort"),
        ("type", "LoadBalancer"),
        ("clusterIP", "None"),
        ("sessionAffinity", "None"),
        ("sessionAffinity", "ClientIP"),
        ("internalTrafficPolicy", "Cluster"),
        ("externalTrafficPolicy", "Cluster"),
    ]);
    let goal = &mut service.goal;
    if is_headless(spec) {
        goal.any_port = true;
        if goal.most_replicas() > 1 || !goal.backends.is_empty() {
            spec.get("clusterIP").changed("the name resolves to one address that leads to all instances, not to a list of them: call a StatefulSet's members as NAME-0.SERVICE");
        }
    }
    if spec.get("sessionAffinity").peek() == Some("ClientIP") {
        goal.policies.retain(|it| !DEFAULT_POLICIES.contains(it));
        goal.policies.insert(PolicyName(Policy::Sticky));
    }
    let ranges = spec.get("loadBalancerSourceRanges").items().into_iter();
    let direct = Reach {
        local: locality(service, spec.get("externalTrafficPolicy")),
        ..Reach::default()
    };
    let reach = Reach {
        source_ranges: ranges.filter_map(Field::parse).collect(),
        ..direct.clone()
    };
    let addresses = spec.get("externalIPs").items();
    for &ServicePort {
        field,
        protocol,
        port,
        target,
    } in ports
    {
        service.declare(field.get("name").word(), protocol, port, target);
        match spec.get("type").peek() {
            Some("NodePort") => {
                service.publish_to(
                    direct.clone(),
                    field,
                    protocol,
                    (port, field.get("nodePort").port()),
                );
            }
            Some("LoadBalancer") => {
                let mut numbers = vec![Some(port)];
                numbers.extend(field.get("nodePort").port().map(Some));
                if (protocol, port) == (Protocol::Tcp, 22) {
                    field.changed(
                        "nodes keep TCP port 22 for themselves, so it has another number there: change the settings that tell it to clients",
                    );
                    numbers = vec![field.get("nodePort").port()];
                }
                for number in numbers {
                    service.publish_to(reach.clone(), field, protocol, (port, number));
                }
            }
            _ => {
                if let Some(address) = addresses.first() {
                    let reach = Reach {
                        host_ip: address.parse(),
                        ..direct.clone()
                    };
                    service.publish_to(reach, field, protocol, (port, Some(port)));
                }
            }
        }
    }
}
