//! Weft's own side: a node with its NetManager, which follows a table from a file, and pods attached by the CNI
//! plugin.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, TcpListener, TcpStream},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result};
use netmanager_api::table::{Admitted, Peer, Served, Service};
use weft_tests::{
    Netns,
    mesh::{Attachment, Node, service::table},
    topology, wait_for,
};

use crate::{
    load::{Family, Metric, Path as LoadPath},
    statistics::Program,
};

mod services;

pub(crate) use services::{SERVICE, caller, identity, service, vips};

/// Timeout for the first connection to a VIP.
const PATIENCE: Duration = Duration::from_secs(20);

/// A node of a release build.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) node: Node,
    revision: u64,
}

pub(crate) fn underlay(number: u8) -> IpAddr {
    IpAddr::from([198, 51, 100, number])
}

impl Machine {
    /// Node `number` over the link `up0`, with more `flags`.
    fn prepare(netns: Netns, number: u8, binaries: &Path, flags: &[&str]) -> Result<Node> {
        let address = underlay(number).to_string();
        netns.ip("link set up0 up")?;
        topology::address(&netns, "up0", &format!("{address}/24"))?;
        let args = [&["--underlay", &address], flags].concat();
        let mut node = Node::prepare(netns, number.into(), &args);
        let release = fs::canonicalize(binaries);
        node.release =
            Some(release.with_context(|| format!("failed to find {}", binaries.display()))?);
        Ok(node)
    }

    /// Starts the NetManager, and waits until pods can be attached.
    fn run(node: Node) -> Self {
        let mut machine = Self { node, revision: 0 };
        machine.follow(&[], &[]);
        machine.node.run_ready();
        machine
    }

    pub(crate) fn start(netns: Netns, number: u8, binaries: &Path, flags: &[&str]) -> Result<Self> {
        Self::prepare(netns, number, binaries, flags).map(Self::run)
    }

    /// Starts node 1 with a remembered round trip to a node that it does not probe.
    pub(crate) fn start_far_from(
        netns: Netns,
        binaries: &Path,
        (far, rtt): (u8, Duration),
    ) -> Result<Self> {
        let node = Self::prepare(netns, 1, binaries, &[])?;
        let sight = format!(r#"{{"rtt_us":{{"{far}":{}}}}}"#, rtt.as_micros());
        fs::write(node.path("state/sight.json"), sight)?;
        Ok(Self::run(node))
    }

    /// Gives the node a table with these backends and peers.
    pub(crate) fn follow(&mut self, backends: &[Attachment], peers: &[Peer]) {
        self.declare(vec![services::loaded(backends)], peers);
    }

    pub(crate) fn declare(&mut self, services: Vec<Service>, peers: &[Peer]) {
        self.revision += 1;
        let table = table(self.node.number, self.revision, peers.to_vec(), services);
        self.node.write_table(&table);
    }

    /// Lets the hosts' processes call every service.
    pub(crate) fn grant_to_hosts(&mut self) -> Result<()> {
        let table = self.node.read_table("table.json");
        let mut table = table.context("there is no table")?;
        for callers in table.services.iter_mut().flat_map(|it| &mut it.callers) {
            callers.hosts = true;
        }
        self.declare(table.services, &table.peers);
        Ok(())
    }

    /// Takes the first backend of a service out of the table.
    pub(crate) fn withdraw_first(&mut self, number: u32) -> Result<()> {
        let mut table = self
            .node
            .read_table("table.json")
            .context("there is no table")?;
        for service in table.services.iter_mut().filter(|it| it.number == number) {
            service.backends.remove(0);
        }
        self.declare(table.services, &table.peers);
        Ok(())
    }

    /// Adds peers to the table, and admits the clusters of all peers to the ports of its services.
    pub(crate) fn admit(&mut self, more: impl Iterator<Item = Peer>) -> Result<()> {
        let table = self.node.read_table("table.json");
        let mut table = table.context("there is no table")?;
        table.peers.extend(more);
        let served = |service: &Service| {
            let clusters = table.peers.iter().map(|it| it.cluster().to_owned());
            let ports = service.ports.iter().map(|it| (it.protocol, it.target_port));
            Served {
                name: service.name.clone(),
                pods: BTreeSet::new(),
                admits: vec![Admitted {
                    clusters: clusters.collect(),
                    ports: Some(ports.collect()),
                }],
            }
        };
        table.served = Some(table.services.iter().map(served).collect());
        self.revision += 1;
        table.revision.index = self.revision;
        self.node.follow(&table);
        Ok(())
    }

    /// This node as a peer of others.
    pub(crate) fn peer(&self) -> Peer {
        self.node.peer("bench", underlay(self.node.number as u8))
    }

    /// Waits until `client` reaches `server` by the VIP of each family.
    pub(crate) fn wait_reached(&self, client: &Netns, server: &Netns) -> Result<()> {
        let port = Metric::Throughput.port();
        for (family, address) in Family::ALL.into_iter().zip(vips()) {
            let way = LoadPath {
                client,
                server,
                address,
                tunnels: &[],
                congestion_control: None,
            };
            let _listener = server
                .run(|| TcpListener::bind(way.listen(Metric::Throughput)))
                .context("failed to listen in the pod")?;
            let what = format!("the VIP over {}", family.name());
            let target = std::net::SocketAddr::new(address, port);
            wait_for(&what, PATIENCE, || {
                client.run(|| TcpStream::connect_timeout(&target, PATIENCE / 20).ok())
            });
        }
        Ok(())
    }

    /// A dispatcher, with what it calls.
    pub(crate) fn program(&self, name: &str) -> Result<Program> {
        Program::pinned_below(&self.node.path("bpf"), name)
    }
}
