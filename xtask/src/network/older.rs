//! Nodes of release 0.1.0 beside new ones, under new leads and agents, with one site behind a NAT.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use weft_rig::wait::wait;

use super::{DEADLINE, LEASE, Lab, calls::Servers, paths::Paths};
use crate::{
    build,
    demo::{
        mesh::{Mesh, text},
        report::{Report, seconds},
    },
    mixed,
    upgrade::exchange,
};

const TOPOLOGY: &str = "
clusters:
  - { name: cloud, nodes: 2, lead: true }
  - { name: edge, nodes: 2, network: nat }
default_delay: 2ms
";
/// The last release without a path manager.
const RELEASE: &str = "56ea8b7";
const NETMANAGER: &str = "weft-netmanager";
/// One node on each side, so that old and new meet in every combination.
const UPGRADED: [&str; 2] = ["cloud-1", "edge-1"];

pub(super) fn run(lab: Lab<'_>) -> Result<()> {
    let older = mixed::older(&mixed::base(Some(RELEASE))?)?;
    let folder = build::target().join("network-older");
    fs::create_dir_all(&folder).with_context(|| format!("failed to make {}", folder.display()))?;
    for program in ["weft", "weft-cni", "bookinfo"] {
        exchange(lab.binaries, &folder, program)?;
    }
    exchange(&older, &folder, NETMANAGER)?;
    let mixed = Lab {
        binaries: &folder,
        ..lab
    };
    mixed.run(TOPOLOGY, &LEASE, |mesh, report| {
        steps(mesh, report, lab.binaries, &folder)
    })
}

fn steps(mesh: &Mesh, report: &Report, newer: &Path, folder: &Path) -> Result<()> {
    report.step("all nodes are of release 0.1.0");
    let servers = Servers::start(mesh)?;
    let pairs = servers.pairs();
    report.check("every pair calls both ways", || servers.flow(&pairs));

    report.step("one node on each side is upgraded");
    exchange(newer, folder, NETMANAGER)?;
    for node in UPGRADED {
        mesh.lab("kill", &[node, "--only", "run"])?;
        mesh.lab("start", &[node])?;
    }
    report.check("get nodes shows two versions", || {
        let took = wait("the versions are reported", DEADLINE, || {
            for node in mesh.get("nodes")? {
                let is_new = node["version"] == env!("CARGO_PKG_VERSION");
                let is_upgraded = UPGRADED.contains(&text(&node, "name"));
                ensure!(node["ready"] == true && is_new == is_upgraded, "{node}");
            }
            Ok(())
        });
        took.map(seconds)
    });
    let all_direct = || {
        let figures = servers.flow(&pairs)?;
        Paths::wait(mesh, &pairs, |_| "direct").map(|_| figures)
    };
    report.check("old and new call each other directly", all_direct);
    mesh.lab("flush", &["edge"])?;
    report.check("they do so again after the NAT is flushed", all_direct);

    // The new nodes have no session left to take over, and must find the old ones by themselves.
    report.step("the new nodes lose all their processes");
    mesh.lab("kill", &UPGRADED)?;
    mesh.lab("start", &UPGRADED)?;
    mesh.nodes_ready(DEADLINE)?;
    mesh.settled(DEADLINE)?;
    report.check("old and new call each other directly", || {
        let figures = Servers::start(mesh)?.flow(&pairs)?;
        Paths::wait(mesh, &pairs, |_| "direct").map(|_| figures)
    });
    Ok(())
}
