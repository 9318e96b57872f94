//! The state of published ports, from the nodes' reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use control_model::{
    goal::publish::{Locality, PublishedPort},
    name::{Atom, Name, ServiceName},
};

use super::holders;
use crate::{
    base::{Index, KnowledgeBase},
    clusters::Node,
};

/// One published port in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortState<'a> {
    pub port: &'a PublishedPort,
    pub cluster: Name,
    /// `HOST:PORT` wherever it is open.
    pub addresses: BTreeSet<String>,
    /// True if it is open on some node.
    pub is_open: bool,
    /// True while a ready node has not reported on it.
    pub is_pending: bool,
    /// The reasons why it is closed, in the cluster or on some of its nodes.
    pub errors: Vec<String>,
}

impl PortState<'_> {
    /// A sentence for each error.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let (port, cluster) = (self.port.label(), &self.cluster);
        let errors = self.errors.iter();
        errors.map(move |error| format!("port {port} is not open in {cluster}: {error}"))
    }

    fn add<'n>(&mut self, service: &str, nodes: impl Iterator<Item = (&'n Atom, &'n Node)>) {
        let reach = &self.port.reach;
        let mut errors: BTreeMap<&str, Vec<&Atom>> = BTreeMap::new();
        for (name, node) in nodes.filter(|(_, node)| node.report.ready) {
            let report = &node.report;
            let mut ports = report.host.ports.iter();
            let key = self.port.key();
            let error =
                match ports.find(|it| it.service == service && (it.protocol, it.port) == key) {
                    _ if reach.restriction().is_some() && !report.host.is_current_host() => {
                        "hostIP, sourceRanges and local need a plain host of 0.3.0, not Kubernetes"
                    }
                    Some(status) if status.error.is_empty() => {
                        self.is_open = true;
                        self.addresses.extend(status.addresses.iter().cloned());
                        let own = report
                            .underlay
                            .iter()
                            .filter(|_| status.addresses.is_empty());
                        let own = own.map(|it| SocketAddr::new(*it, status.port).to_string());
                        self.addresses.extend(own);
                        continue;
                    }
                    Some(status) => &status.error,
                    // Every agent that opens ports also reports architectures.
                    None if report.host.arch.is_empty() => {
                        "the cluster's agent is too old to publish ports: upgrade it"
                    }
                    None => {
                        self.is_pending = true;
                        continue;
                    }
                };
            errors.entry(error).or_default().push(name);
        }
        // One node has such an address.
        if self.is_open && reach.host_ip.is_some_and(|it| !it.is_loopback()) {
            errors.clear();
        }
        for (error, nodes) in errors {
            self.errors.push(match nodes.len() - 1 {
                0 => format!("node {}: {error}", nodes[0]),
                more => format!("node {} and {more} more: {error}", nodes[0]),
            });
        }
    }
}

/// Each published port of a service, in each cluster that it belongs in now.
#[must_use]
pub fn port_states<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> Vec<PortState<'a>> {
    let mut states = Vec::new();
    for port in kb
        .applications
        .goal(service)
        .into_iter()
        .flat_map(|it| &it.published)
    {
        let index = kb.index();
        for cluster in index.clusters_of_port(kb, service, port) {
            states.push(state(kb, &index, (service, port), cluster));
        }
    }
    states
}

pub(crate) fn state<'a>(
    kb: &KnowledgeBase,
    index: &Index,
    (service, port): (&ServiceName, &'a PublishedPort),
    cluster: &Name,
) -> PortState<'a> {
    let mut state = PortState {
        port,
        cluster: cluster.clone(),
        addresses: BTreeSet::new(),
        is_open: false,
        is_pending: false,
        errors: Vec::new(),
    };
    let namespace = &service.namespace;
    let holder = holders(kb, index, cluster).remove(&port.key());
    let error = match (kb.clusters.get(cluster), holder) {
        _ if !kb.access.may_publish(namespace) => format!(
            "namespace {namespace} may not publish ports: an admin allows it with weft publish allow {namespace}"
        ),
        (None, _) => "there is no such cluster: see weft get clusters".to_owned(),
        _ if kb.clusters.is_lost(cluster) => "the cluster is lost".to_owned(),
        // This text reaches MeshApplications, so it names nobody.
        (_, Some((holder, _))) if holder != service => "another service has it there".to_owned(),
        (Some(known), _) if known.nodes.values().any(|it| it.report.ready) => {
            let bindings = kb.bindings.of_service(service);
            let has_instance = |node: &Atom| {
                bindings
                    .clone()
                    .any(|it| it.cluster == *cluster && it.node == *node)
            };
            let nodes = known.nodes.iter();
            let nodes =
                nodes.filter(|(node, _)| port.reach.local != Locality::Only || has_instance(node));
            state.add(&service.to_string(), nodes);
            return state;
        }
        _ => "the cluster has no ready node: see weft get nodes".to_owned(),
    };
    state.errors.push(error);
    state
}

/// The reason why a move would close a port that follows the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The target's nodes have not all opened it yet.
    Pending(String),
    /// None of the target's nodes can open it.
    Refused(String),
}
