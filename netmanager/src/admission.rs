//! The calls that this node admits from its peers: the contents of `SITES` and `ADMITS`.
//!
//! Sites and classes are numbered by their least member, so the contents are a function of the table and the endpoints, and a
//! restarted daemon finds nothing to change.

use std::collections::BTreeMap;

use ebpf_common::{
    addr::{Mesh6, Name6},
    layout::{Addr, Arrival, CallerKey, PROTO_TCP, PROTO_UDP},
};
use netmanager_api::table::{
    Served, Table,
    ingress::{self, Ports},
};

use crate::plan::{PodEndpoint, PortSets};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub sites: BTreeMap<Addr, u32>,
    pub admits: BTreeMap<CallerKey, u32>,
}

fn serves(served: &Served, pod: &PodEndpoint) -> bool {
    pod.service.as_ref() == Some(&served.name) || served.pods.contains(&pod.addr6)
}

impl Rules {
    /// `None` if the table admits every peer.
    #[must_use]
    pub fn of(table: &Table, pods: &[PodEndpoint]) -> Option<Self> {
        let served = table.served.as_ref()?;
        let mesh = Mesh6::new(table.mesh.prefix6.network().to_bits())?;
        let (mut rules, mut sites) = (Self::default(), BTreeMap::new());
        for peer in &table.peers {
            let site = sites.entry(peer.cluster()).or_insert(peer.number);
            *site = peer.number.min(*site);
        }
        for peer in &table.peers {
            let (node, endpoint) = (peer.number, 0);
            let prefix6 = Addr::from_v6(mesh.encode(Name6::Endpoint { node, endpoint }));
            let blocks = peer.blocks4.iter();
            let prefixes = blocks.map(|it| Addr::from_v4(it.network().to_bits()));
            let site = sites[peer.cluster()];
            (rules.sites).extend(prefixes.chain([prefix6]).map(|it| (it, site)));
        }
        let mut classes: BTreeMap<Vec<usize>, Vec<u32>> = BTreeMap::new();
        for pod in pods {
            let services = (0..served.len()).filter(|it| serves(&served[*it], pod));
            classes
                .entry(services.collect())
                .or_default()
                .push(pod.number);
        }
        for (services, endpoints) in classes {
            let mut admitted: BTreeMap<u32, Vec<&Ports>> = BTreeMap::new();
            for rule in services.iter().flat_map(|it| &served[*it].admits) {
                for site in rule.clusters.iter().filter_map(|it| sites.get(&**it)) {
                    admitted.entry(*site).or_default().push(&rule.ports);
                }
            }
            if !admitted.is_empty() {
                rules.add_class(&endpoints, admitted);
            }
        }
        Some(rules)
    }

    fn add_class(&mut self, endpoints: &[u32], admitted: BTreeMap<u32, Vec<&Ports>>) {
        let class = *endpoints.iter().min().expect("a class has a member");
        let (mut entries, mut sets) = (BTreeMap::new(), PortSets::default());
        for (site, ports) in admitted {
            if let Some(ports) = sets.add(&ingress::union(ports), &mut entries) {
                entries.insert(site, ports);
            }
        }
        let service = class;
        let entries = entries.into_iter();
        (self.admits).extend(entries.map(|(endpoint, it)| (CallerKey { endpoint, service }, it)));
        (self.admits).extend(endpoints.iter().map(|it| (Arrival::class_key(*it), class)));
    }

    /// The site of a remote endpoint.
    #[must_use]
    pub fn site(&self, address: &Addr) -> Option<u32> {
        self.sites.get(&address.of_peer()).copied()
    }

    #[must_use]
    pub fn admits(&self, arrival: &Arrival) -> bool {
        arrival.is_admitted(|key| self.admits.get(key).copied())
    }
}

/// Names the link that a refused call lacks.
#[must_use]
pub fn missing_link(table: &Table, pods: &[PodEndpoint], arrival: &Arrival) -> String {
    let peer = table.peers.iter().find(|it| it.number == arrival.site);
    let cluster = peer.map_or("unknown", |it| it.cluster());
    let pod = pods.iter().find(|it| it.number == arrival.endpoint);
    let mut served = table.served.iter().flatten();
    let served = served.find(|it| pod.is_some_and(|pod| serves(it, pod)));
    let name = served
        .map(|it| &it.name)
        .or(pod.and_then(|it| it.service.as_ref()));
    let callee = name.map_or("a pod that is no backend", |it| it);
    let port = u16::from_be(arrival.port_be);
    let port = match arrival.proto {
        PROTO_TCP => format!("TCP port {port} of "),
        PROTO_UDP => format!("UDP port {port} of "),
        _ => String::new(),
    };
    format!("cluster {cluster} has no caller with a link or grant to {port}{callee}")
}

#[cfg(test)]
mod tests;
