//! The table of a bench: one service with a port for each load.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use anyhow::{Context, Result};
use ebpf_common::addr::Policy;
use netmanager_api::table::{
    Backend, BackendState, Callers, Mesh, Node, Peer, Port, Protocol, Revision, Service, Table,
};
use weft_atomic_file::{AtomicFile, Fsync};
use weft_tests::mesh;

use super::Addresses;
use crate::load::Metric;

const SERVICE: &str = "bench/bench/server";
/// The client's service, which alone may call it.
const CALLER: &str = "bench/bench/client";

/// The VIP's addresses, IPv4 first.
pub(crate) fn vips() -> Vec<IpAddr> {
    mesh::service::balanced(1).to_vec()
}

/// The CNI arguments of the service's instance.
pub(crate) fn identity() -> String {
    instance_of(SERVICE)
}

/// The CNI arguments of an instance of a service that calls it.
pub(crate) fn caller() -> String {
    instance_of(CALLER)
}

fn instance_of(service: &str) -> String {
    format!("WEFT_SERVICE={service};WEFT_INSTANCE_NUMBER=0;WEFT_EPOCH=1")
}

fn blocks4(node: u8) -> Result<Vec<ipnet::Ipv4Net>> {
    Ok(vec![format!("10.16.0.{}/27", 32 * (node - 1)).parse()?])
}

/// A node as others know it.
pub(super) fn peer(number: u8, public_key: String, endpoint: SocketAddr) -> Result<Peer> {
    Ok(Peer {
        number: number.into(),
        name: format!("bench/n{number}"),
        public_key,
        endpoint: Some(endpoint),
        blocks4: blocks4(number)?,
        carbon_g_kwh: None,
    })
}

/// The service that `Metric`s load.
pub(super) fn loaded(backends: &[(u8, Addresses)]) -> Service {
    let mut service = service(
        1,
        Policy::Balanced,
        &Metric::ALL.map(Metric::port),
        backends,
    );
    for port in &mut service.ports {
        if port.port == Metric::Datagrams.port() {
            port.protocol = Protocol::Udp;
        }
    }
    service
}

/// A service with TCP ports, and each backend with the number of its node.
pub(crate) fn service(
    number: u32,
    policy: Policy,
    ports: &[u16],
    backends: &[(u8, Addresses)],
) -> Service {
    let backend = |(instance, (node, addresses)): (usize, &(u8, Addresses))| Backend {
        instance: instance as u32,
        epoch: 1,
        node: u32::from(*node),
        addr6: addresses.v6,
        addr4: Some(addresses.v4),
        state: BackendState::Ready,
        unready: false,
        ports: None,
    };
    let port = |&port: &u16| Port {
        protocol: Protocol::Tcp,
        port,
        target_port: port,
        follow: false,
    };
    Service {
        name: SERVICE.to_owned(),
        ports: ports.iter().map(port).collect(),
        vips: vec![mesh::service::vip(policy, number, None)],
        backends: backends.iter().enumerate().map(backend).collect(),
        callers: Some(Callers {
            services: vec![CALLER.to_owned()],
            ..Callers::default()
        }),
        ..mesh::service::service(number, Vec::new())
    }
}

/// The table of one node.
pub(super) fn table(
    node: u8,
    index: u64,
    services: Vec<Service>,
    peers: Vec<Peer>,
) -> Result<Table> {
    Ok(Table {
        revision: Revision {
            incarnation: 1,
            index,
        },
        mesh: Mesh {
            prefix6: mesh::service::prefix6(),
            prefix4: Some(mesh::service::prefix4()),
            seed: 7,
        },
        node: Node {
            number: node.into(),
            blocks4: blocks4(node)?,
            carbon_g_kwh: None,
        },
        peers,
        services,
    })
}

/// Puts the table where the NetManager looks for it.
pub(super) fn write(dir: &Path, table: &Table) -> Result<()> {
    AtomicFile::new(dir.join("table.json"), Fsync::Nothing)
        .write(&serde_json::to_vec(table)?)
        .context("failed to write the table")
}

pub(super) fn read(dir: &Path) -> Result<Table> {
    let text = std::fs::read(dir.join("table.json")).context("failed to read the table")?;
    Ok(serde_json::from_slice(&text)?)
}
