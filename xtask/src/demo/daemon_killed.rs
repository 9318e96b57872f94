//! Step f: killing and restarting a NetManager disturbs no flow, local or tunnelled.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    TIMEOUT,
    load::Load,
    mesh::{Mesh, text},
    report::{Report, seconds},
};

/// Kills the NetManager of the visitor's node while every page crosses its tunnel.
pub(super) fn show(mesh: &Mesh, report: &Report, load: &Load) -> Result<()> {
    let node = mesh.visitor_node()?;
    report.step(&format!(
        "f. the NetManager of {node} is killed and started again"
    ));
    mesh.cli(&["migrate", "shop/bookinfo/details/0", "--to", "fog"])?;
    mesh.settled(TIMEOUT)?;
    let before = tunnel(mesh, &node)?;
    let mark = load.mark();
    let old = process(mesh, &node, "netmanager")?;
    mesh.lab("kill", &[&node, "--only", "run"])?;
    mesh.lab("start", &[&node])?;
    let back = wait("the new NetManager is ready", TIMEOUT, || {
        let new = process(mesh, &node, "netmanager")?;
        ensure!(new != old, "process {old} is still there");
        let nodes = mesh.get("nodes")?;
        let ready = |one: &Value| text(one, "name") == node && one["ready"] == true;
        ensure!(nodes.iter().any(ready), "{node} is not ready");
        Ok(())
    });
    report.claim(
        "the new NetManager takes over",
        back.map(seconds).map_err(|error| format!("{error:#}")),
    );
    report.check("the tunnel outlived it", || {
        let after = tunnel(mesh, &node)?;
        ensure!(after == before, "it was {before} and is {after}");
        Ok(after)
    });
    let seen = load.since(mark)?;
    let crossing: u64 = seen
        .served
        .iter()
        .filter(|(place, _)| place.starts_with("details@fog-"))
        .map(|(_, count)| count)
        .sum();
    report.claim(
        "pages went through the tunnel all the while",
        if crossing > 0 {
            Ok(format!("{crossing} calls answered in the fog"))
        } else {
            Err("no call was answered in the fog".to_owned())
        },
    );
    report.claim("no request failed without the NetManager", seen.flawless());
    Ok(())
}

/// Identifies a node's tunnel: a new one has another link index or PID.
fn tunnel(mesh: &Mesh, node: &str) -> Result<String> {
    let links = mesh.say(
        node,
        &["ip", "-oneline", "link", "show", "type", "wireguard"],
    )?;
    Ok(match links.split_once(':') {
        Some((index, _)) => format!("the kernel's WireGuard, link {index}"),
        None => format!(
            "userspace WireGuard, process {}",
            process(mesh, node, "tunnel")?
        ),
    })
}

/// The PID of a node's process of this kind.
fn process(mesh: &Mesh, node: &str, kind: &str) -> Result<u64> {
    let processes = mesh.processes()?;
    let of_kind = |one: &&Value| text(one, "machine") == node && text(one, "kind") == kind;
    let found = processes.iter().find(of_kind);
    found
        .and_then(|one| one["pid"].as_u64())
        .with_context(|| format!("{node} has no {kind} process"))
}
