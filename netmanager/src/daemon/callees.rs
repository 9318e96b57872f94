//! Delays a table's acknowledgement until its new callees admit this cluster.
//!
//! Their nodes learn of a cluster's first caller from the leads, perhaps later than this node. The agent reports that caller
//! ready, or starts its pod, only after the acknowledgement. An echo proves admission.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    time::Duration,
};

use netmanager_api::{
    stream::InstanceRef,
    table::{BackendState, Table},
};

use super::report::instance_of;

/// Below the 5 s for which an agent waits for the acknowledgement.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// Limits the echoes of a node that calls into many clusters.
const MAX_TARGETS: usize = 32;

#[derive(Debug, Default)]
pub(super) struct NewCallees {
    /// One backend for each service and cluster.
    pub(super) targets: BTreeMap<InstanceRef, Ipv6Addr>,
    deadline: Duration,
}

impl NewCallees {
    /// Adds the services that only `table` has.
    pub(super) fn add(
        &mut self,
        before: &Table,
        table: &Table,
        unreachable: &BTreeSet<u32>,
        now: Duration,
    ) {
        if table.served.is_none() {
            return;
        }
        if self.targets.is_empty() {
            self.deadline = now + MAX_WAIT;
        }
        let known: BTreeSet<u32> = before.services.iter().map(|it| it.number).collect();
        for service in table
            .services
            .iter()
            .filter(|it| !known.contains(&it.number))
        {
            let mut clusters = BTreeSet::new();
            let usable = (service.backends.iter())
                .filter(|it| it.state == BackendState::Ready && !unreachable.contains(&it.node));
            for backend in usable {
                if self.targets.len() < MAX_TARGETS
                    && let Some(peer) = table.peers.iter().find(|it| it.number == backend.node)
                    && clusters.insert(peer.cluster())
                {
                    self.targets
                        .insert(instance_of(service, backend), backend.addr6);
                }
            }
        }
    }

    /// Takes its own targets out of the backends that have answered.
    pub(super) fn take_answers(&mut self, reached: &mut BTreeSet<InstanceRef>) {
        self.targets.retain(|it, _| !reached.remove(it));
    }

    pub(super) fn expire(&mut self, now: Duration) {
        if now >= self.deadline {
            self.targets.clear();
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.targets.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn table(services: &[u32]) -> Table {
        let peer = |number: u32, name: &str| json!({ "number": number, "name": name, "public_key": "", "blocks4": [] });
        let backend = |node: u32| json!({ "instance": node, "epoch": 1, "node": node, "addr6": format!("fd00::{node}"), "state": "ready" });
        let service = |number: &u32| json!({ "name": format!("a/b/s{number}"), "number": number, "ports": [], "vips": [], "backends": ([1, 2, 3, 4, 5].map(backend)) });
        serde_json::from_value(json!({
            "revision": { "incarnation": 0, "index": 1 }, "mesh": { "prefix6": "fd00::/48", "seed": 1 }, "node": { "number": 1, "blocks4": [] },
            "peers": [peer(2, "cloud/a"), peer(3, "cloud/b"), peer(4, "fog/a"), peer(5, "dead/a")],
            "services": Vec::from_iter(services.iter().map(service)), "served": [],
        }))
        .unwrap()
    }

    #[test]
    fn a_new_service_is_awaited_once_in_each_cluster_and_not_for_ever() {
        let mut callees = NewCallees::default();
        callees.add(&table(&[1]), &table(&[1, 2]), &[5].into(), Duration::ZERO);
        let targets = Vec::from_iter(callees.targets.keys().cloned());
        let names = Vec::from_iter(targets.iter().map(|it| (&*it.service, it.instance)));
        assert_eq!(names, [("a/b/s2", 2), ("a/b/s2", 4)]);
        let mut reached = BTreeSet::from([targets[0].clone()]);
        callees.take_answers(&mut reached);
        callees.expire(MAX_WAIT / 2);
        assert!(reached.is_empty() && callees.is_waiting());
        callees.add(
            &table(&[1, 2]),
            &table(&[1, 2, 3]),
            &[].into(),
            MAX_WAIT / 2,
        );
        callees.expire(MAX_WAIT);
        assert!(!callees.is_waiting());
    }
}
