//! Adds to a report the pods that Kubernetes deletes, so that they finish their requests.
//!
//! An instance moves on to its next pod at once, under the same epoch. Until its end, the earlier pod stays in the tables
//! as a draining backend or as the last resort, and its node keeps the service's links.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    time::Instant,
};

use control_model::{
    name::InstanceId,
    report::{EndpointFact, InstanceReport, Phase, Report, TerminatingPod},
};
use weft_agent_driver::{State, Statuses};

use crate::nodes::{NodeAvailability, Nodes, instance_id};

#[derive(Debug, Default)]
pub(crate) struct Terminations {
    /// The endpoints of the instances that were ready in the last report.
    ready: BTreeSet<Ipv6Addr>,
}

impl Terminations {
    /// `pods` holds the UIDs of the pods that are being deleted, each as true if it is still ready.
    pub(crate) fn add_to(
        &mut self,
        report: &mut Report,
        pods: &BTreeMap<String, bool>,
        (statuses, nodes): (&Statuses, &Nodes),
        now: Instant,
    ) {
        let mut by_instance = by_instance(pods, nodes, now);
        for instance in &mut report.instances {
            if let Some(pods) = by_instance.remove(&instance.id) {
                let state = statuses.get(&instance.id).map(|it| it.state);
                self.add(instance, pods, state);
            }
        }
        let instances = report.instances.iter();
        self.ready = instances
            .filter(|it| it.phase == Phase::Ready)
            .filter_map(|it| Some(it.endpoint.as_ref()?.addr6))
            .collect();
    }

    fn add(
        &self,
        instance: &mut InstanceReport,
        mut pods: Vec<TerminatingPod>,
        state: Option<State>,
    ) {
        if instance.phase == Phase::Starting {
            let last = |pod: &&TerminatingPod| self.ready.contains(&pod.endpoint.addr6);
            match pods.iter().find(last) {
                // The next pod serves, but its node has not heard yet whose it is. The last one is still in its
                // preStop sleep, and a rollout may have no other.
                Some(last) if state == Some(State::Serving) && instance.endpoint.is_none() => {
                    instance.phase = Phase::Ready;
                    instance.node.clone_from(&last.node);
                    instance.endpoint = Some(last.endpoint.clone());
                    instance.reason.clear();
                }
                // Until the next pod is attached, the node's newest endpoint of the instance is the last pod's.
                _ => {
                    let endpoint = &mut instance.endpoint;
                    endpoint.take_if(|own| pods.iter().any(|it| it.endpoint.addr6 == own.addr6));
                }
            }
        }
        let own = instance.endpoint.as_ref().map(|it| it.addr6);
        pods.retain(|pod| Some(pod.endpoint.addr6) != own);
        pods.truncate(TerminatingPod::MAX_PER_INSTANCE);
        instance.terminating = pods;
    }
}

/// The endpoints of `pods`, but for those on a lost node, which closes no connections.
fn by_instance(
    pods: &BTreeMap<String, bool>,
    nodes: &Nodes,
    now: Instant,
) -> BTreeMap<InstanceId, Vec<TerminatingPod>> {
    let mut found: BTreeMap<InstanceId, Vec<TerminatingPod>> = BTreeMap::new();
    for (name, node) in nodes {
        if node.standing(now) != NodeAvailability::Ready && !node.is_detached(now) {
            continue;
        }
        for endpoint in &node.known.endpoints {
            if let Some(instance) = &endpoint.instance
                && let Some(&is_serving) = pods.get(&endpoint.pod)
            {
                let pod = TerminatingPod {
                    node: name.clone(),
                    endpoint: EndpointFact {
                        addr6: endpoint.addr6,
                        addr4: endpoint.addr4,
                    },
                    is_serving,
                };
                found.entry(instance_id(instance)).or_default().push(pod);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use control_model::{assignment::Want, goal::Writers};
    use netmanager_api::stream::{Endpoint, FromNode, InstanceRef};

    use super::*;
    use crate::{
        cluster::tables::known_state,
        reconcile::tests::{Scene, id, run},
        report::report,
    };

    /// One instance. Pod 2 is its first, on n1, and pod 3 its next.
    struct Replacement {
        scene: Scene,
        terminations: Terminations,
        deleted: BTreeMap<String, bool>,
    }

    impl Replacement {
        /// Pod 2 was reported ready, and is being deleted now.
        fn begin() -> Self {
            let mut it = Self {
                scene: Scene::new(),
                terminations: Terminations::default(),
                deleted: BTreeMap::new(),
            };
            it.scene.order(&id("s", 1), run(100, Writers::Many));
            it.list("n1", &[2]);
            it.list("n2", &[]);
            assert_eq!(it.at("n1", State::Serving), (Phase::Ready, Some(2), vec![]));
            it.deleted.insert("2".to_owned(), true);
            it
        }

        fn list(&mut self, node: &str, pods: &[u32]) {
            let endpoint = |number: &u32| Endpoint {
                number: *number,
                addr6: Ipv6Addr::from_bits(u128::from(*number)),
                addr4: None,
                instance: Some(InstanceRef {
                    service: "s".to_owned(),
                    instance: 0,
                    epoch: 1,
                }),
                pod: number.to_string(),
            };
            let endpoints = pods.iter().map(endpoint).collect();
            let node = self.scene.nodes.get_mut(node).unwrap();
            node.handle_message(1, FromNode::Endpoints { endpoints }, self.scene.now);
        }

        /// The phase, the instance's pod and the terminating ones, as the nodes' tables get them.
        fn at(&mut self, node: &str, state: State) -> (Phase, Option<u128>, Vec<u128>) {
            self.scene.has(&id("s", 1), node, state);
            let scene = &self.scene;
            let mut report = report(&scene.view());
            let cluster = (&scene.statuses, &scene.nodes);
            self.terminations
                .add_to(&mut report, &self.deleted, cluster, scene.now);
            let mut known = known_state(&report, &scene.statuses, &scene.nodes);
            let instance = known.instances.remove(0);
            let terminating = instance.terminating.iter();
            assert!(terminating.clone().all(|it| it.is_serving));
            (
                instance.phase,
                instance.endpoint.as_ref().map(|it| it.addr6.to_bits()),
                terminating.map(|it| it.endpoint.addr6.to_bits()).collect(),
            )
        }
    }

    #[test]
    fn an_evicted_pod_keeps_its_flows_until_it_is_detached() {
        let mut it = Replacement::begin();
        let waiting = (Phase::Starting, None, vec![2]);
        assert_eq!(it.at("", State::Starting), waiting);
        assert_eq!(it.at("n1", State::Starting), waiting);
        // It has left the traffic, and may have closed its listener since.
        assert_eq!(it.at("n2", State::Serving), waiting);
        it.list("n1", &[2, 3]);
        let both = (Phase::Ready, Some(3), vec![2]);
        assert_eq!(it.at("n1", State::Serving), both);
        it.list("n1", &[3]);
        assert_eq!(it.at("n1", State::Serving), (Phase::Ready, Some(3), vec![]));
    }

    #[test]
    fn a_rollout_leaves_no_moment_without_a_ready_pod() {
        for (next, pods) in [("n1", &[2, 3][..]), ("n2", &[3])] {
            let mut it = Replacement::begin();
            for _ in 0..2 {
                assert_eq!(it.at(next, State::Serving), (Phase::Ready, Some(2), vec![]));
            }
            it.list(next, pods);
            let both = (Phase::Ready, Some(3), vec![2]);
            assert_eq!(it.at(next, State::Serving), both);
        }
    }

    #[test]
    fn a_stopping_instance_keeps_its_own_endpoint() {
        let mut it = Replacement::begin();
        it.scene.order(&id("s", 1), Want::Stop);
        let stopping = (Phase::NotReady, Some(2), vec![]);
        assert_eq!(it.at("n1", State::Stopping), stopping);
    }

    #[test]
    fn a_pod_keeps_its_flows_while_its_netmanager_restarts_but_not_on_a_lost_node() {
        let mut it = Replacement::begin();
        it.list("n2", &[3]);
        let now = it.scene.now;
        it.scene.nodes.get_mut("n1").unwrap().broke(1, now);
        assert_eq!(
            it.at("n2", State::Serving),
            (Phase::Ready, Some(3), vec![2])
        );
        it.scene.now += crate::nodes::DETACHED_GRACE;
        it.list("n2", &[3]);
        assert_eq!(it.at("n2", State::Serving), (Phase::Ready, Some(3), vec![]));
    }
}
