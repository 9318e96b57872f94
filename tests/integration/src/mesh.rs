//! A mesh of real nodes on one machine.
//!
//! ```text
//!  pod ─ net1 (weft-cni) ─┐                                         one namespace per box
//!      ─ eth0 (primary) ──┤ node 1 ─ eth0 ── router ── eth0 ─ node 2 ├─ pods
//!  plain pod ─ eth0 ──────┘   │                │                │
//!                 weft-netmanager run     the watch       weft-netmanager run
//!                     + userspace tunnel                      + userspace tunnel
//! ```
//!
//! Every node runs the daemon as a node of a cluster does and follows a table in a file; pods are attached by
//! the CNI plugin and have a primary interface with a default route besides, as Kubernetes gives them one.
//! Between the nodes is a router, so that a default route leads somewhere and every link has an MTU.
//!
//! Throughout a mesh's life, [`watch`] inspects every underlay frame. A cleartext inner packet fails the test.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{net::Ipv4Addr, thread, time::Duration};

use netmanager_api::{
    stream::InstanceRef,
    table::{Service, Table},
};

use crate::{topology, wait_for};

mod node;
mod plugin;
mod pod;
pub mod service;
mod underlay;
pub mod watch;

pub use node::Node;
pub use plugin::{Attachment, cni_args};
pub use pod::{BarePod, PlainPod, Pod, Sandbox};
pub use underlay::Underlay;

/// A daemon that starts loads programs; a debug build on a busy machine takes a second.
pub const SOON: Duration = Duration::from_secs(20);
/// A refusal arrives within this time; a silent drop takes longer.
pub const AT_ONCE: Duration = Duration::from_millis(900);
/// The UDP port of every node's tunnel.
pub const TUNNEL_PORT: u16 = 27_460;

#[derive(Clone, Debug)]
pub struct Options {
    pub nodes: u32,
    /// MTU of every underlay link, bytes.
    pub mtu: u32,
    /// Further arguments of `weft-netmanager run`.
    pub args: Vec<String>,
    /// Whether every node is of a cluster of its own; their clusters then share one pod CIDR.
    pub clusters: Clusters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clusters {
    /// All of one cluster.
    One,
    /// Each of its own, with the same pod CIDR in each.
    OnePerNode,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 2,
            mtu: 1_500,
            args: Vec::new(),
            clusters: Clusters::One,
        }
    }
}

#[derive(Debug)]
pub struct Mesh {
    /// The nodes; number 1 is the first.
    pub nodes: Vec<Node>,
    pub underlay: Underlay,
    options: Options,
    index: u64,
}

impl Mesh {
    /// A mesh of `nodes` nodes whose daemons are ready and know each other.
    ///
    /// # Panics
    /// When a capability or a binary is missing, or a daemon does not become ready.
    #[must_use]
    pub fn start(label: &str, nodes: u32) -> Self {
        Self::with(
            label,
            Options {
                nodes,
                ..Options::default()
            },
        )
    }

    /// Like [`Mesh::start`], with options.
    #[must_use]
    pub fn with(label: &str, options: Options) -> Self {
        let mut mesh = Self::prepare(label, options);
        for node in &mut mesh.nodes {
            node.run();
        }
        for node in &mesh.nodes {
            node.wait_ready();
        }
        mesh
    }

    /// Builds the mesh without starting any daemon; every node has a first table.
    #[must_use]
    pub fn prepare(label: &str, options: Options) -> Self {
        let underlay = Underlay::new(label, options.mtu);
        let nodes = (1..=options.nodes)
            .map(|number| {
                let netns = topology::router(&format!("{label}{number}")).unwrap();
                underlay.connect(number, &netns);
                let address = underlay::address(number).to_string();
                let args = [&["--underlay".to_owned(), address], &options.args[..]].concat();
                let mut node = Node::prepare(netns, number, &args);
                if options.clusters == Clusters::OnePerNode {
                    node.pods = 1;
                }
                node
            })
            .collect();
        let mut mesh = Self {
            nodes,
            underlay,
            options,
            index: 0,
        };
        mesh.write(&[]);
        mesh
    }

    #[must_use]
    pub fn node(&self, number: u32) -> &Node {
        &self.nodes[number as usize - 1]
    }

    pub fn node_mut(&mut self, number: u32) -> &mut Node {
        &mut self.nodes[number as usize - 1]
    }

    /// A pod on node `node`, a mere client.
    #[must_use]
    pub fn pod(&self, node: u32, name: &str) -> Pod {
        self.node(node).pod(name, "")
    }

    /// A pod on node `node` that answers with its name.
    #[must_use]
    pub fn server(&self, node: u32, name: &str) -> Pod {
        let pod = self.pod(node, name);
        pod.serve(name);
        pod
    }

    /// A pod on node `node` that is an instance.
    #[must_use]
    pub fn instance(&self, node: u32, name: &str, instance: &InstanceRef) -> Pod {
        self.node(node).pod(name, &cni_args(instance))
    }

    /// A pod on node `node` that has a primary interface only.
    #[must_use]
    pub fn plain(&self, node: u32, name: &str) -> PlainPod {
        PlainPod::new(self.node(node), name)
    }

    /// The next table of a node: these services, every other node as a peer. It is not handed out.
    #[must_use]
    pub fn table(&self, node: u32, services: &[Service]) -> Table {
        let others = self.nodes.iter().filter(|other| other.number != node);
        let peers = others.map(|other| {
            let cluster = match self.options.clusters {
                Clusters::One => 1,
                Clusters::OnePerNode => other.number,
            };
            other.peer(&format!("c{cluster}"), underlay::address(other.number))
        });
        service::table(node, self.index, peers.collect(), services.to_vec())
    }

    /// Gives every node a table with these services and waits until all have applied it.
    pub fn follow(&mut self, services: &[Service]) {
        self.write(services);
        self.wait_applied();
    }

    /// Gives every node a table with these services, without waiting.
    pub fn write(&mut self, services: &[Service]) {
        self.follow_each(|_| services.to_vec());
    }

    /// Writes every node a table of its own.
    pub fn follow_each(&mut self, services: impl Fn(u32) -> Vec<Service>) {
        self.index += 1;
        for node in &self.nodes {
            node.write_table(&self.table(node.number, &services(node.number)));
        }
    }

    /// Waits until every node has applied what was written last.
    pub fn wait_applied(&self) {
        for node in &self.nodes {
            node.wait_applied(self.index);
        }
    }

    /// Waits until every tunnel has carried packets to every other node, both ways.
    pub fn wait_connected(&self) {
        thread::scope(|scope| {
            for from in &self.nodes {
                for to in self.nodes.iter().filter(|to| to.number != from.number) {
                    scope.spawn(move || {
                        wait_for("the tunnel carries an echo", SOON, || {
                            crate::traffic::ping(&from.netns, to.address6()).ok()
                        })
                    });
                }
            }
        });
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        let seen = self.underlay.watch.stop();
        if thread::panicking() {
            for node in &self.nodes {
                eprintln!("node {}:\n{}", node.number, node.log());
            }
        } else {
            assert!(
                seen.is_empty(),
                "inner packets in clear on the underlay: {seen:#?}"
            );
        }
    }
}

/// The n-th address of a subnet.
fn nth(network: Ipv4Addr, n: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(network.to_bits() + n)
}
