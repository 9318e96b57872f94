//! A visitor of one node reaches an instance on another: by a published port, and through HAProxy on the visited node.
//!
//! Both go on to the service's VIP, through Weft's tunnel, and over IPv4.

use std::{path::Path, sync::mpsc};

use anyhow::{Context, Result, ensure};
use control_model::{
    goal::{Protocol, publish::Reach, runtime::Egress},
    publish::Publication,
};
use weft_agent_host::network::{Network, Settings};

use super::{PATIENCE, vip};
use crate::{
    balance::haproxy::{self, Haproxy},
    case::{Case, pod, wire},
    load::Metric,
    mesh,
};

pub(crate) const PORT: &str = "published port";
pub(crate) const HAPROXY: &str = "haproxy to the vip";
pub(crate) const METRICS: [Metric; 3] = [
    Metric::Throughput,
    Metric::RequestResponse,
    Metric::Connections,
];

/// Publishes the ports as a host's agent does.
pub(crate) fn port(binaries: &Path) -> Result<Case> {
    let mut case = visited(binaries, PORT)?;
    let node = &case.machines[0].node;
    let settings = Settings {
        node: "n1".to_owned(),
        netns: Some(node.netns.path()),
        state_file: node.path("network.json"),
        taken_file: node.path("taken.json"),
        egress: Egress::Host,
    };
    let (report, reports) = mpsc::channel();
    let network = Network::start(settings, move |statuses| _ = report.send(statuses))?;
    network.publish(&METRICS.map(|metric| Publication {
        service: mesh::SERVICE.to_owned(),
        protocol: Protocol::Tcp,
        port: metric.port(),
        vips: mesh::vips(),
        vip_port: metric.port(),
        reach: Reach::default(),
        restricted_vips: Vec::new(),
    }));
    let mut reports = std::iter::from_fn(|| reports.recv_timeout(PATIENCE).ok());
    let statuses = reports.find(|it| it.len() == METRICS.len());
    for status in statuses.context("the ports were not reported")? {
        ensure!(status.error.is_empty(), "{}", status.error);
    }
    case.fixtures.push(Box::new(network));
    Ok(case)
}

/// HAProxy has its default threads.
pub(crate) fn haproxy(binaries: &Path, program: &Path) -> Result<Case> {
    let mut case = visited(binaries, HAPROXY)?;
    let (node, ports) = (&case.machines[0].node.netns, METRICS.map(Metric::port));
    let proxy = Haproxy::in_tcp_mode(program, node, "", (mesh::vips()[0], &ports))?;
    case.fixtures.push(Box::new(proxy));
    Ok(case)
}

/// Two nodes whose first may call the VIP, and a client that is its neighbour and calls its address.
fn visited(binaries: &Path, name: &'static str) -> Result<Case> {
    let mut case = vip(binaries)?;
    for machine in &mut case.machines {
        machine.grant_to_hosts()?;
    }
    let (machine, visitor) = (&case.machines[0], pod("visitor")?);
    machine.wait_reached(&machine.node.netns, &case.server)?;
    wire(&machine.node.netns, &visitor, 1)?;
    let caller = std::mem::replace(&mut case.client, visitor);
    case.nodes.push(caller);
    (case.name, case.addresses) = (name, vec![haproxy::NODE.into()]);
    Ok(case)
}
