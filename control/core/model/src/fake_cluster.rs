//! A model of a cluster, for tests and benchmarks only. It has no cargo feature, because benchmarks would then
//! compile the release again; the linker leaves it out of the product.
//!
//! ```text
//!  assignments --Cluster::follow--> instances --.
//!  tables ------Node::apply-------> endpoints --+--> Cluster::report
//! ```
//!
//! Everything happens at once and succeeds; callers add delays and faults. Tests of the real agent use only [`Node`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use ebpf_common::addr::{Mesh6, NODE_ENDPOINT, Name6};
use netmanager_table::{BackendState, Table};

use crate::{
    assignment::{Assignment, Want},
    host::NodeOrder,
    name::InstanceId,
    placement::Load,
    report::{EndpointFact, InstanceReport, NodeReport, Phase, Report},
};

/// A node with its NetManager.
#[derive(Clone, Debug)]
pub struct Node {
    pub report: NodeReport,
    /// False when the machine is down: its instances do not answer.
    pub alive: bool,
    /// False when its NetManager is down: its instances run on.
    pub managed: bool,
    /// False when the cluster no longer lists it.
    pub listed: bool,
    /// The endpoint number of each attached instance.
    pub endpoints: BTreeMap<InstanceId, u32>,
    last_endpoint: u32,
    /// The mesh's prefix and the node's number, from the last table.
    subnet: Option<(Mesh6, u32)>,
}

impl Default for Node {
    fn default() -> Self {
        Self {
            report: NodeReport {
                ready: true,
                cpu_milli: 4_000,
                memory_bytes: 8 << 30,
                ..NodeReport::default()
            },
            alive: true,
            managed: true,
            listed: true,
            endpoints: BTreeMap::new(),
            last_endpoint: NODE_ENDPOINT,
            subnet: None,
        }
    }
}

impl Node {
    /// Acknowledges a table. The node reaches every probing backend, and has no flows to draining ones.
    pub fn apply(&mut self, table: &Table) {
        let mesh = Mesh6::new(table.mesh.prefix6.network().to_bits());
        self.subnet = mesh.map(|mesh| (mesh, table.node.number));
        let backends = |state| {
            table.services.iter().flat_map(move |service| {
                let backends = service.backends.iter().filter(move |it| it.state == state);
                backends.map(|it| InstanceId {
                    service: service.name.clone(),
                    instance: it.instance,
                    epoch: it.epoch,
                })
            })
        };
        self.report.applied = (table.revision.incarnation, table.revision.index);
        self.report.reached = backends(BackendState::Probing).collect();
        self.report.draining_flows = backends(BackendState::Draining).map(|id| (id, 0)).collect();
    }

    /// `None` before the first table.
    pub fn number(&self) -> Option<u32> {
        self.subnet.map(|(_, number)| number)
    }

    /// Gives an instance a new endpoint.
    pub fn attach(&mut self, id: &InstanceId) {
        self.last_endpoint += 1;
        self.endpoints.insert(id.clone(), self.last_endpoint);
    }

    /// The address of an attached instance; `None` before the first table.
    pub fn address(&self, id: &InstanceId) -> Option<Ipv6Addr> {
        let ((mesh, node), endpoint) = (self.subnet?, *self.endpoints.get(id)?);
        Some(mesh.encode(Name6::Endpoint { node, endpoint }).into())
    }
}

/// A scheduler's answer for a new instance.
#[derive(Clone, Debug)]
pub enum Schedule {
    On(String),
    Later,
    Refuse,
}

/// A cluster with its agent.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub nodes: BTreeMap<String, Node>,
    /// The node and the requests of each running instance.
    pub running: BTreeMap<InstanceId, (String, Load)>,
    /// Stopped and refused instances that the assignments still name. They never run again.
    ended: BTreeMap<InstanceId, Phase>,
}

impl Cluster {
    /// A cluster whose nodes are copies of `template`, each with its own key.
    pub fn new(name: &str, nodes: impl Iterator<Item = String>, template: &Node) -> Self {
        let mut cluster = Self::default();
        for node in nodes {
            let mut copy = template.clone();
            copy.report.public_key = format!("{name}/{node}");
            cluster.nodes.insert(node, copy);
        }
        cluster
    }

    /// Carries out assignments. An instance that none of them names runs on.
    pub fn follow(
        &mut self,
        assignments: &[Assignment],
        mut schedule: impl FnMut(&Self, &InstanceId, Load) -> Schedule,
    ) {
        let named: BTreeSet<_> = assignments.iter().map(|it| &it.id).collect();
        self.ended.retain(|id, _| named.contains(id));
        for Assignment { id, want, .. } in assignments {
            match want {
                Want::Stop => {
                    self.kill(id);
                    self.ended.insert(id.clone(), Phase::Stopped);
                }
                Want::Run(_) if self.running.contains_key(id) || self.ended.contains_key(id) => {}
                Want::Run(run) => {
                    let needs = Load::of(&run.requests);
                    match schedule(self, id, needs) {
                        Schedule::On(node) => self.start(id, node, needs),
                        Schedule::Later => {}
                        Schedule::Refuse => _ = self.ended.insert(id.clone(), Phase::Refused),
                    }
                }
            }
        }
    }

    /// Forgets the nodes that are removed, with their instances.
    pub fn obey(&mut self, orders: &BTreeMap<String, NodeOrder>) {
        for (name, _) in orders.iter().filter(|(_, it)| **it == NodeOrder::Remove) {
            self.nodes.remove(name);
            self.running.retain(|_, (node, _)| node != name);
        }
    }

    pub fn start(&mut self, id: &InstanceId, node: String, needs: Load) {
        self.node(&node).attach(id);
        self.ended.remove(id);
        self.running.insert(id.clone(), (node, needs));
    }

    /// Removes an instance without reporting it as stopped.
    pub fn kill(&mut self, id: &InstanceId) {
        if let Some((node, _)) = self.running.remove(id) {
            self.node(&node).endpoints.remove(id);
        }
    }

    pub fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("a node of this cluster")
    }

    pub fn report(&self) -> Report {
        let instance = |id: &InstanceId, node: &str, phase, addr6: Option<_>| InstanceReport {
            endpoint: addr6.map(|addr6| EndpointFact { addr6, addr4: None }),
            ..InstanceReport::new(id.clone(), node, phase, "")
        };
        let running = self.running.iter().map(|(id, (name, _))| {
            let node = &self.nodes[name];
            let address = node.address(id);
            let phase = match address {
                _ if !node.alive => Phase::NotReady,
                Some(_) => Phase::Ready,
                None => Phase::Starting,
            };
            instance(id, name, phase, address)
        });
        let ended = self.ended.iter();
        let ended = ended.map(|(id, phase)| instance(id, "", *phase, None));
        let listed = self.nodes.iter().filter(|(_, node)| node.listed);
        let nodes = listed.map(|(name, node)| {
            let mut report = node.report.clone();
            report.ready = node.alive && node.managed;
            (name.clone(), report)
        });
        Report {
            nodes: nodes.collect(),
            instances: running.chain(ended).collect(),
        }
    }
}
