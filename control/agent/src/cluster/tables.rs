//! The nodes' tables: those of the leads, and their amendment with the cluster's own state ([`amend`]).
//!
//! Only the leads' tables are stored. The amendment is recomputed when one of its inputs changes.

use std::{collections::BTreeMap, sync::Arc};

use control_api::{
    declared::Exports,
    stream::{Assignments, TablePatch},
};
use control_model::{
    declared::ExportedPod,
    report::{EndpointFact, InstanceReport, Report},
    table::amend::{LocalPods, LocalState, PodLabels, amend, amend_recovered},
};
use netmanager_api::{conditions::ConditionsFilter, table::Table};
use weft_agent_driver::Statuses;

use crate::nodes::{Node, Nodes};

#[derive(Debug, Default)]
pub struct NodeTables {
    from_leads: BTreeMap<String, Arc<Table>>,
    /// The nodes' own last tables, until a lead sends any.
    recovered: BTreeMap<String, Arc<Table>>,
    pub(super) pods: LocalPods,
    /// False after a change that may admit a pod.
    pub(super) are_pods_checked: bool,
    /// The state that `amended` shows; `None` after another input has changed.
    state: Option<LocalState>,
    /// Each node's table, with the part of the mesh that it refers to.
    amended: BTreeMap<String, (Arc<Table>, ConditionsFilter)>,
}

impl NodeTables {
    /// Accepts the leads' tables; returns those that advanced.
    pub fn accept(&mut self, tables: BTreeMap<String, Table>) -> Vec<(String, Arc<Table>)> {
        let mut changed = Vec::new();
        for (node, table) in tables {
            let have = self.from_leads.get(&node);
            if have.is_none_or(|have| have.revision <= table.revision && **have != table) {
                let table = Arc::new(table);
                self.from_leads.insert(node.clone(), table.clone());
                changed.push((node, table));
                self.forget_recovered();
                self.invalidate();
            }
        }
        changed
    }

    /// Like [`Self::accept`].
    pub fn patch(&mut self, patch: &TablePatch) -> Vec<(String, Arc<Table>)> {
        let patched = patch.apply(|node| self.from_leads.get(node).map(Arc::as_ref));
        self.accept(patched)
    }

    /// Keeps only the pods that drain by the recovered tables. No lead knows one that started and left its Service during a cut.
    fn forget_recovered(&mut self) {
        let recovered = std::mem::take(&mut self.recovered);
        if recovered.is_empty() {
            return;
        }
        let nodes: BTreeMap<_, _> = recovered
            .iter()
            .map(|(name, table)| (table.node.number, name.as_str()))
            .collect();
        let mut known: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for service in recovered.values().flat_map(|it| &it.services) {
            let own = service.backends.iter().filter_map(|backend| {
                let pod = ExportedPod {
                    node: (*nodes.get(&backend.node)?).into(),
                    endpoint: EndpointFact {
                        addr6: backend.addr6,
                        addr4: backend.addr4,
                    },
                    is_ready: false,
                    is_last_resort: false,
                    ports: None,
                    hostname: None,
                };
                Some((backend.addr6, pod))
            });
            known.entry(&service.name).or_default().extend(own);
        }
        for (name, export) in &mut self.pods.exports {
            let before = known.get(&name.to_string()).into_iter();
            export.drain_former_pods(before.flat_map(BTreeMap::values), &self.pods.running);
        }
    }

    /// True if a node's own last table is the only one to be had.
    pub(super) fn lacks(&self, node: &str) -> bool {
        self.from_leads.is_empty() && !self.recovered.contains_key(node)
    }

    /// Accepts a node's last table. On Kubernetes a new agent has no files.
    pub(crate) fn recover(&mut self, node: String, table: Table) {
        if self.lacks(&node) {
            tracing::info!(node, revision = ?table.revision, "no lead answers: resuming with a node's last table");
            self.recovered.insert(node, Arc::new(table));
            self.invalidate();
        }
    }

    pub(crate) fn recheck_pods(&mut self) {
        self.are_pods_checked = false;
    }

    /// Accepts the attached pods of a Kubernetes cluster.
    pub fn set_pods(&mut self, mut exports: Exports) {
        // The leads do the same, but may never have heard of the pod.
        for (name, export) in &mut exports.services {
            let before = self
                .pods
                .exports
                .get(name)
                .into_iter()
                .flat_map(|it| &it.pods);
            export.drain_former_pods(before, &exports.running);
        }
        self.pods = LocalPods {
            exports: exports.services,
            ingress: Some(
                exports
                    .ingress
                    .into_iter()
                    .map(|(name, it)| (name.to_string(), it))
                    .collect(),
            ),
            clients: exports.clients,
            unlisted: exports.unlisted,
            running: exports.running,
            labels: std::mem::take(&mut self.pods.labels),
            egress: exports.egress,
        };
        self.invalidate();
    }

    /// Lets the nodes keep their egress verdicts until [`Self::set_pods`].
    pub(crate) fn await_policies(&mut self) {
        Arc::make_mut(&mut self.pods.egress).is_unknown = true;
    }

    pub(crate) fn set_labels(&mut self, labels: PodLabels) {
        self.pods.labels = labels;
        self.recheck_pods();
        let services = self.amended.values().flat_map(|(table, _)| &table.services);
        if services
            .flat_map(|it| &it.callers)
            .any(|it| it.isolation.is_some())
            || !self.pods.egress.policies.is_empty()
        {
            self.invalidate();
        }
    }

    pub(crate) fn invalidate(&mut self) {
        self.state = None;
    }

    pub(crate) fn unamended(&self) -> &BTreeMap<String, Arc<Table>> {
        &self.from_leads
    }

    /// The table to send to a node. It is the same allocation for as long as it is equal.
    #[must_use]
    pub fn get(&self, node: &str) -> Option<&Arc<Table>> {
        self.amended.get(node).map(|(table, _)| table)
    }

    pub(crate) fn filter(&self, node: &str) -> Option<&ConditionsFilter> {
        self.amended.get(node).map(|(_, filter)| filter)
    }

    /// Brings the nodes' tables up to date.
    pub(crate) fn update(&mut self, orders: Option<&Assignments>, state: LocalState) {
        if self.state.as_ref() == Some(&state) {
            return;
        }
        let assignments = orders.map_or(&[][..], |orders| &orders.list);
        let mut before = std::mem::take(&mut self.amended);
        // A new pod must not become a backend before its NetworkPolicies are known.
        let amended = match self.from_leads.is_empty() && self.pods.ingress.is_some() {
            true => amend_recovered(&self.recovered, &state, &self.pods),
            false => amend(&self.from_leads, assignments, &state, &self.pods),
        };
        self.recheck_pods();
        for (node, table) in amended {
            let same = before.remove(&node).filter(|(known, _)| *known == table);
            let entry = same.unwrap_or_else(|| (table.clone(), ConditionsFilter::of(&table)));
            self.amended.insert(node, entry);
        }
        self.state = Some(state);
    }
}

/// The report without the instances that may serve unknown to an agent that has just started: their node has not listed
/// its endpoints, or lists one that the driver has not found yet.
pub(crate) fn known_state(report: &Report, statuses: &Statuses, nodes: &Nodes) -> LocalState {
    let is_known = |it: &InstanceReport| {
        let lacks_it = |node: &Node| node.has_listed && node.endpoint(&it.id).is_none();
        match statuses.get(&it.id).and_then(|it| nodes.get(&it.node)) {
            Some(node) => node.has_listed,
            None => !it.terminating.is_empty() || nodes.values().all(lacks_it),
        }
    };
    let mut state = LocalState::of(report);
    state.instances.retain(is_known);
    for (name, local) in &mut state.nodes {
        local.unreachable.extend(
            nodes
                .get(name)
                .into_iter()
                .flat_map(|it| &it.measured.unreachable),
        );
    }
    state
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use control_model::{assignment::Want, declared::Export};
    use netmanager_api::{stream::FromNode, table::BackendState};
    use serde_json::json;
    use weft_agent_driver::State;

    use super::*;
    use crate::{
        reconcile::tests::{Scene, id},
        report::report,
    };

    #[test]
    fn a_new_agent_withdraws_no_backend_before_its_nodes_have_listed_their_endpoints() {
        let mut scene = Scene::new();
        scene.has(&id("found", 1), "n1", State::Serving);
        scene.order(&id("missed", 2), Want::Stop);
        let known = |scene: &Scene| {
            let state = known_state(&report(&scene.view()), &scene.statuses, &scene.nodes);
            state.instances.len()
        };
        assert_eq!(known(&scene), 0);
        for (node, count) in [("n1", 1), ("n2", 2)] {
            let none = FromNode::Endpoints {
                endpoints: Vec::new(),
            };
            scene
                .nodes
                .get_mut(node)
                .unwrap()
                .handle_message(1, none, scene.now);
            assert_eq!(known(&scene), count);
        }
    }

    #[test]
    fn a_pod_that_leaves_its_service_drains_while_it_runs_even_if_no_lead_knew_it() {
        let addr6 = Ipv6Addr::from_bits(7);
        let pod = ExportedPod {
            node: "n1".into(),
            endpoint: EndpointFact { addr6, addr4: None },
            is_ready: true,
            is_last_resort: false,
            ports: None,
            hostname: None,
        };
        let mut tables = NodeTables::default();
        let mut readiness = |pods, running: &[Ipv6Addr]| {
            let export = Export {
                pods,
                ..Export::default()
            };
            tables.set_pods(Exports {
                services: [("shop/kubernetes/web".parse().unwrap(), export)].into(),
                running: running.iter().copied().collect(),
                ..Exports::default()
            });
            let pods = tables.pods.exports.values().flat_map(|it| &it.pods);
            pods.map(|it| it.is_ready).collect::<Vec<_>>()
        };
        assert_eq!(readiness(vec![pod], &[addr6]), [true]);
        assert_eq!(readiness(vec![], &[addr6]), [false]);
        assert_eq!(readiness(vec![], &[addr6]), [false]);
        assert!(readiness(vec![], &[]).is_empty());
    }

    #[test]
    fn a_pod_that_drains_by_a_recovered_table_goes_on_when_the_leads_return() {
        const SERVICE: &str = "shop/kubernetes/web";
        let addr6 = Ipv6Addr::from_bits(7);
        let table = |backends| {
            let table = json!({
                "revision": { "incarnation": 0, "index": 1 },
                "mesh": { "prefix6": "fd00:1:2::/48", "seed": 1 },
                "node": { "number": 1, "blocks4": [] },
                "peers": [],
                "services": [{ "name": SERVICE, "number": 1, "ports": [], "backends": backends, "vips": [] }],
            });
            let mut table: Table = serde_json::from_str(&table.to_string()).unwrap();
            table.services[0].is_exported_here = true;
            table
        };
        let pods = |running: &[Ipv6Addr]| Exports {
            services: [(SERVICE.parse().unwrap(), Export::default())].into(),
            running: running.iter().copied().collect(),
            ..Exports::default()
        };
        let report = Report {
            nodes: [("n1".to_owned(), Default::default())].into(),
            ..Report::default()
        };
        let backends = |tables: &mut NodeTables| {
            tables.update(None, LocalState::of(&report));
            let backends = &tables.get("n1").unwrap().services[0].backends;
            Vec::from_iter(backends.iter().map(|it| (it.addr6, it.state)))
        };
        let draining = [(addr6, BackendState::Draining)];
        let backend = json!({ "instance": 7, "epoch": 1, "node": 1, "addr6": addr6, "addr4": null, "state": "draining" });
        let mut tables = NodeTables::default();
        tables.recover("n1".to_owned(), table(json!([backend])));
        tables.set_pods(pods(&[addr6]));
        assert_eq!(backends(&mut tables), draining);
        tables.accept([("n1".to_owned(), table(json!([])))].into());
        assert_eq!(backends(&mut tables), draining);
        tables.set_pods(pods(&[addr6]));
        assert_eq!(backends(&mut tables), draining);
        tables.set_pods(pods(&[]));
        assert_eq!(backends(&mut tables), []);
    }
}
