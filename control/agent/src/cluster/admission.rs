//! A new instance is reported ready only once its node lets it call the services that it links to, and admits its callers.
//!
//! The leads learn an instance's node from a report, and only then add the instance's callees to that node's table.
//! Callers on other nodes may learn of the instance sooner, and its first outbound requests would be refused.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use control_model::{assignment::HostLine, name::InstanceId};
use netmanager_api::table::{Revision, Service, Table};

/// The longest wait: a callee that never shows in the table must not keep its caller out of the traffic.
const PATIENCE: Duration = Duration::from_secs(5);

/// Instances that this agent started and has not reported ready yet. An instance is held back at most once.
#[derive(Debug, Default)]
pub(crate) struct Admissions(BTreeMap<InstanceId, Wait>);

#[derive(Debug, Default)]
struct Wait {
    ready_since: Option<Instant>,
    /// The first table revision that contained its callees.
    revision: Option<Revision>,
}

/// The entries that an instance needs in its node's table.
#[derive(Clone, Copy)]
pub(crate) struct Needs<'a> {
    pub(crate) callees: &'a [HostLine],
    pub(crate) has_ports: bool,
}

impl Admissions {
    pub(crate) fn started(&mut self, id: &InstanceId) {
        self.0.insert(id.clone(), Wait::default());
    }

    pub(crate) fn retain(&mut self, is_there: impl Fn(&InstanceId) -> bool) {
        self.0.retain(|id, _| is_there(id));
    }

    /// Whether an instance that is ready must wait, by its node's newest table and the revision that the node has applied.
    pub(crate) fn holds(
        &mut self,
        id: &InstanceId,
        needs: Needs<'_>,
        (table, applied): (&Table, Option<Revision>),
        now: Instant,
    ) -> bool {
        let Some(wait) = self.0.get_mut(id) else {
            return false;
        };
        let served = table.served.as_ref().filter(|_| needs.has_ports);
        if wait.revision.is_none()
            && (needs.callees.iter()).all(|line| admits(table, id, line.address))
            && served.is_none_or(|all| all.iter().any(|it| *it.name == *id.service))
        {
            wait.revision = Some(table.revision);
        }
        let holds = (!needs.callees.is_empty() || served.is_some())
            && (wait.revision.is_none() || applied < wait.revision)
            && now < *wait.ready_since.get_or_insert(now) + PATIENCE;
        if !holds {
            self.0.remove(id);
        }
        holds
    }
}

pub(super) fn admits(table: &Table, caller: &InstanceId, address: IpAddr) -> bool {
    let has_address = |service: &&Service| {
        let mut vips = service.vips.iter();
        vips.any(|vip| vip.addr6 == address || vip.addr4.is_some_and(|it| it == address))
    };
    table
        .services
        .iter()
        .find(has_address)
        .is_some_and(|service| {
            let callers = service.callers.as_ref();
            callers.is_none_or(|it| {
                it.linked()
                    .services
                    .iter()
                    .any(|name| **name == *caller.service)
            })
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reconcile::tests::id;

    fn table(index: u64, caller: &InstanceId) -> Table {
        let table = json!({
            "revision": { "incarnation": 0, "index": index },
            "mesh": { "prefix6": "fd00:1:2::/48", "seed": 1 },
            "node": { "number": 1, "blocks4": [] },
            "peers": [],
            "services": [{
                "name": "shop/books/ratings", "number": 1, "ports": [], "backends": [],
                "vips": [{ "policy": "balanced", "addr6": "fd00:1:2:1000:0:1::" }],
                "callers": { "services": [caller.service] },
            }],
        });
        serde_json::from_str(&table.to_string()).unwrap()
    }

    #[test]
    fn a_new_instance_waits_until_its_node_has_applied_its_links_and_not_for_ever() {
        let (new, start) = (id("reviews", 1), Instant::now());
        let callees = [HostLine {
            address: "fd00:1:2:1000:0:1::".parse().unwrap(),
            names: Vec::new(),
        }];
        let tables = [table(0, &id("other", 1)), table(1, &new), table(2, &new)];
        // The newest table, the applied one, seconds, and whether it waits.
        for steps in [
            &[
                (0, 0, 0, true),
                (1, 0, 0, true),
                (2, 1, 0, false),
                (0, 0, 0, false),
            ][..],
            &[(0, 0, 60, true), (0, 0, 64, true), (0, 0, 65, false)],
        ] {
            let mut admissions = Admissions::default();
            admissions.started(&new);
            for &(newest, applied, seconds, want) in steps {
                let node = (&tables[newest], Some(tables[applied].revision));
                let now = start + Duration::from_secs(seconds);
                let needs = Needs {
                    callees: &callees,
                    has_ports: true,
                };
                assert_eq!(admissions.holds(&new, needs, node, now), want);
            }
        }
    }

    #[test]
    fn a_new_server_waits_until_its_node_admits_its_callers() {
        let (new, now) = (id("reviews", 1), Instant::now());
        let mut admissions = Admissions::default();
        admissions.started(&new);
        let needs = Needs {
            callees: &[],
            has_ports: true,
        };
        for (served, want) in [(json!([]), true), (json!([{ "name": new.service }]), false)] {
            let mut table = table(1, &new);
            table.served = serde_json::from_value(served).unwrap();
            let node = (&table, Some(table.revision));
            assert_eq!(admissions.holds(&new, needs, node, now), want);
        }
    }
}
