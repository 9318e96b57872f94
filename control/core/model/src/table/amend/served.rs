//! Lets a backend admit its callers on whichever node the cluster has put it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    sync::Arc,
};

use netmanager_table::{Admitted, Served};

use super::{LocalCluster, Tables, unnamed_ports};

impl LocalCluster<'_> {
    /// Gives each node the rules of its instances and exported pods.
    pub(super) fn serve(&self, tables: &mut Tables) {
        let known = self.sources.iter().flat_map(|(_, it)| &it.served).flatten();
        let known: BTreeMap<&str, &Served> = known.map(|it| (&*it.name, it)).collect();
        for ((node, service), pods) in self.hosted() {
            let Some(table) = tables.get_mut(node) else {
                continue;
            };
            let Some(served) = &table.served else {
                continue;
            };
            let at = served.iter().position(|it| it.name == service);
            let mut rule = match at.map(|at| &served[at]).or(known.get(service).copied()) {
                Some(rule) => rule.clone(),
                None => match self.for_own_callers(service) {
                    Some(rule) => rule,
                    None => continue,
                },
            };
            if at.is_none() {
                rule.pods.clear();
            }
            rule.pods.extend(pods);
            self.add_pod_ports(&mut rule);
            if at.is_none_or(|at| served[at] != rule) {
                let served = Arc::make_mut(table).served.get_or_insert_default();
                match at {
                    Some(at) => served[at] = rule,
                    None => served.push(rule),
                }
            }
        }
    }

    /// The services by node, each with the addresses of its exported pods there.
    fn hosted(&self) -> BTreeMap<(&str, &str), BTreeSet<Ipv6Addr>> {
        let mut hosted: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let instances = self.state.instances.iter();
        for instance in instances.filter(|it| self.is_assigned(it)) {
            let earlier = instance.terminating.iter().map(|pod| &*pod.node);
            for node in earlier.chain([&*instance.node]) {
                hosted.entry((node, &*instance.id.service)).or_default();
            }
        }
        for (service, export) in &self.exports {
            for pod in &export.pods {
                let pods = hosted.entry((&*pod.node, &**service)).or_default();
                pods.insert(pod.endpoint.addr6);
            }
        }
        hosted
    }

    /// Adds the ports that an export has now, which the leads may not know yet.
    fn add_pod_ports(&self, rule: &mut Served) {
        let Some(export) = self.exports.get(&rule.name) else {
            return;
        };
        let own = export.pods.iter().flat_map(|it| &it.ports);
        let ports = own.chain([&export.ports]).flat_map(|it| unnamed_ports(it));
        let ports = BTreeSet::from_iter(ports.map(|it| (it.protocol, it.target_port)));
        for admitted in rule.admits.iter_mut().flat_map(|it| &mut it.ports) {
            admitted.extend(&ports);
        }
    }

    /// The rule of a service of which the leads know no backend here. Only this cluster's callers can have heard of one.
    fn for_own_callers(&self, name: &str) -> Option<Served> {
        let mut called = self.services().filter(|service| {
            let mut members = service.members.iter();
            service.name == name || members.any(|it| it == name)
        });
        let first = called.next()?;
        let mut peers = self.sources.iter().flat_map(|(_, it)| &it.peers);
        let sibling = peers.find(|peer| self.numbers.values().any(|it| *it == peer.number))?;
        let ports = called.chain([first]).flat_map(|it| &it.ports);
        let ports = ports.map(|it| (it.protocol, it.target_port));
        Some(Served {
            name: name.to_owned(),
            pods: BTreeSet::new(),
            admits: vec![Admitted {
                clusters: [sibling.cluster().to_owned()].into(),
                ports: (!first.any_port).then(|| ports.collect()),
            }],
        })
    }
}
