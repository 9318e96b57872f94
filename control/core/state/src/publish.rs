//! Published ports: ports of a cluster's nodes that lead to a service's VIP.
//!
//! ```text
//!  PublishedPort (goal) --project--> Publication (agent) --> PortStatus (node) --port_states--> PortState (user)
//! ```
//!
//! A port without clusters of its own follows the service's bindings. It opens at a move's target when that is bound,
//! and closes at the source when the last binding there is gone. Publishing is no part of a template.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use control_model::{
    goal::{
        Protocol,
        publish::{PublishedPort, policy},
    },
    name::{Name, ServiceName},
    publish::Publication,
    report::Phase,
    table::BindingState,
};

pub(crate) use self::status::{Obstacle, state};
pub use self::status::{PortState, port_states};
use crate::base::{Index, KnowledgeBase};

mod status;

/// The ports to open on every node of a cluster, by protocol and port.
#[must_use]
pub fn project(kb: &KnowledgeBase, cluster: &Name) -> Vec<Publication> {
    let with4 = (kb.clusters.get(cluster)).is_some_and(|it| it.without_ipv4.is_none());
    let index = kb.index();
    let publication = |(service, published): (&ServiceName, &PublishedPort)| {
        let policy = policy(&kb.applications.goal(service)?.policies)?;
        let vip = kb
            .applications
            .vips(&kb.meta, service)
            .into_iter()
            .find(|it| it.policy == policy)?;
        let is_served4 = with4 && !index.is_reached_by_ipv6_alone(service);
        let addr4 = vip.addr4.filter(|_| is_served4).map(IpAddr::from);
        let served = served_ports(kb, service, published);
        let earlier = served
            .first()
            .filter(|_| !served.contains(&published.vip_port));
        let vips = [vip.addr6.into()].into_iter().chain(addr4).collect();
        let (vips, restricted_vips) = match published.reach.restriction() {
            Some(_) => (Vec::new(), vips),
            None => (vips, Vec::new()),
        };
        Some(Publication {
            reach: published.reach.clone(),
            restricted_vips,
            service: service.to_string(),
            protocol: published.protocol,
            port: published.port,
            vips,
            vip_port: earlier.copied().unwrap_or(published.vip_port),
        })
    };
    let holders = holders(kb, &index, cluster).into_values();
    // Earlier agents of Kubernetes would open it for all, with the VIP of the service's other ports.
    let mut nodes = kb.clusters.nodes_in(cluster);
    let can_restrict = nodes.any(|it| it.report.host.is_current_host());
    let open = holders.filter(|it| can_restrict || it.1.reach.restriction().is_none());
    open.filter_map(publication).collect()
}

/// The VIP ports of a service that a cluster's node endpoints may call.
pub(crate) fn host_ports(
    kb: &KnowledgeBase,
    index: &Index,
    (service, cluster): (&ServiceName, &Name),
) -> Vec<netmanager_table::HostPort> {
    let Some(policy) = kb
        .applications
        .goal(service)
        .and_then(|goal| policy(&goal.policies))
    else {
        return Vec::new();
    };
    let mut ports = BTreeSet::new();
    for published in ports_in(kb, index, (service, cluster)) {
        let served = served_ports(kb, service, published).into_iter();
        let served = served.chain([published.vip_port]);
        ports.extend(served.map(|port| (published.protocol, port)));
    }
    let host_port = |(protocol, port): (Protocol, u16)| netmanager_table::HostPort {
        policy,
        protocol: protocol.into(),
        port,
    };
    ports.into_iter().map(host_port).collect()
}

/// The numbers that the published port's name has in the ready instances. They lag while an update renumbers it.
fn served_ports(
    kb: &KnowledgeBase,
    service: &ServiceName,
    published: &PublishedPort,
) -> BTreeSet<u16> {
    let mut declared = kb
        .applications
        .goal(service)
        .into_iter()
        .flat_map(|goal| &goal.ports);
    let Some(declared) = declared.find(|it| published.leads_to(it)) else {
        return BTreeSet::new();
    };
    let bindings = kb.bindings.of_service(service);
    let ready = bindings.filter(|it| it.state == BindingState::Active && it.phase == Phase::Ready);
    let ports = ready.flat_map(|it| &it.template.ports);
    let same = ports.filter(|it| (&it.name, it.protocol) == (&declared.name, declared.protocol));
    same.map(|it| it.port).collect()
}

/// The ports that a service publishes in a cluster now.
pub(crate) fn ports_in<'a>(
    kb: &'a KnowledgeBase,
    index: &Index,
    (service, cluster): (&ServiceName, &Name),
) -> Vec<&'a PublishedPort> {
    let ports = kb
        .applications
        .goal(service)
        .into_iter()
        .flat_map(|it| &it.published);
    let is_here = |port: &&PublishedPort| match port.clusters.is_empty() {
        true => index.is_present_in(kb, service, cluster),
        false => port.clusters.contains(cluster),
    };
    ports.filter(is_here).collect()
}

/// The holder of each published port of a cluster.
///
/// Admission keeps goals apart, but a service may still run where its new constraints no longer allow it. It then
/// yields to the service that belongs there.
fn holders<'a>(
    kb: &'a KnowledgeBase,
    index: &'a Index,
    cluster: &Name,
) -> BTreeMap<(Protocol, u16), (&'a ServiceName, &'a PublishedPort)> {
    let mut holders = BTreeMap::new();
    for service in index.published_in(cluster) {
        for port in ports_in(kb, index, (service, cluster)) {
            let scope = kb.applications.goal(service).map(|goal| port.scope(goal));
            let belongs = scope.is_some_and(|it| it.is_empty() || it.contains(cluster));
            if belongs || !holders.contains_key(&port.key()) {
                holders.insert(port.key(), (service, port));
            }
        }
    }
    holders
}
