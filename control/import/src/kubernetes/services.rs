//! Services. One that selects a single workload gives it a name and ports; any other becomes a service with `backends`.

use std::collections::BTreeSet;

use control_model::{
    goal::{PolicyName, Protocol},
    name::Name,
};
use ebpf_common::addr::Policy;

use super::{Manifests, Object, Objects, Workload, container::port_number};
use crate::{
    codeco,
    field::Field,
    names::label,
    service::{DEFAULT_POLICIES, ServiceDraft, protocol},
};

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
                    _ => selector
                        .iter()
                        .all(|(key, value)| it.labels.get(key) == Some(value)),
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
        field.dropped("no selected container has a port with the name in targetPort");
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
            object.root.at("metadata.name").info("the name is in the instances' /etc/hosts and not in DNS: nginx's resolver, SRV lookups and names with a final dot do not find it");
            expose(service, spec, &ports);
            self.hosts.insert(object.name, name);
        }
    }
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
        ("publishNotReadyAddresses", "false"),
    ]);
    let goal = &mut service.goal;
    if is_headless(spec) {
        goal.any_port = true;
        if goal.most_replicas() > 1 || !goal.backends.is_empty() {
            spec.get("clusterIP").changed("the name resolves to one address that leads to all instances, not to a list of them");
        }
    }
    if spec.get("sessionAffinity").peek() == Some("ClientIP") {
        goal.policies.retain(|it| !DEFAULT_POLICIES.contains(it));
        goal.policies.insert(PolicyName(Policy::Sticky));
    }
    let ranges = spec.get("loadBalancerSourceRanges");
    for &ServicePort {
        field,
        protocol,
        port,
        target,
    } in ports
    {
        service.declare(field.get("name").word(), protocol, port, target);
        match spec.get("type").peek() {
            Some("NodePort") => service.publish(field, protocol, port, field.get("nodePort").port()),
            Some("LoadBalancer") if !ranges.is_empty() => ranges.dropped("Weft does not filter by source address, so the ports are not published: use a firewall, and leave this out"),
            Some("LoadBalancer") => {
                for node_port in [port].into_iter().chain(field.get("nodePort").port()) {
                    service.publish(field, protocol, port, Some(node_port));
                }
            }
            _ => {}
        }
    }
}
