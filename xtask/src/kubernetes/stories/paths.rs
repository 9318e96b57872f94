//! The paths between two clusters that are each behind a NAT.

use std::{collections::BTreeMap, thread};

use anyhow::{Result, ensure};

use super::{annotated, pods, says};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::{Cluster, wait},
        testbed::{PATIENCE, Testbed},
    },
};

/// The kubelet's port, on which every node listens.
const KUBELET_PORT: u16 = 10250;
/// The chart's `node.tunnelPort`, and the next port.
const TUNNEL_PORTS: [u16; 2] = [27460, 27461];

/// A path from one node to another, each as `cluster/node`.
struct Path {
    from: String,
    to: String,
    state: String,
    cause: String,
}

impl Path {
    fn crosses_nats(&self) -> bool {
        self.from.split('/').next() != self.to.split('/').next()
    }
}

/// The paths that the nodes report.
fn reported(bed: &Testbed) -> Result<Vec<Path>> {
    let mut paths = Vec::new();
    for node in bed.listed("nodes")? {
        let from = format!("{}/{}", text(&node, "cluster"), text(&node, "name"));
        let listed = node["paths"].as_array().into_iter().flatten();
        paths.extend(listed.map(|path| Path {
            from: from.clone(),
            to: text(path, "peer").to_owned(),
            state: text(path, "state").to_owned(),
            cause: text(path, "cause").to_owned(),
        }));
    }
    Ok(paths)
}

/// The states of the paths between the clusters, counted; fails unless each direction has one and all of them work.
fn states(bed: &Testbed) -> Result<String> {
    let (across, inside): (Vec<_>, Vec<_>) =
        reported(bed)?.into_iter().partition(Path::crosses_nats);
    for Path {
        from, to, state, ..
    } in &inside
    {
        ensure!(state == "direct", "{from} to its neighbour {to}: {state}");
    }
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for path in &across {
        let (from, to) = (&path.from, &path.to);
        let state = format!("{} {}", path.state, path.cause);
        ensure!(path.state != "unreachable", "{from} to {to}: {state}");
        *counts.entry(state.trim().to_owned()).or_default() += 1;
    }
    for cluster in bed.clusters() {
        let name = cluster.name();
        ensure!(
            across.iter().any(|it| it.from.starts_with(name)),
            "no node of {name} has a path to the other cluster"
        );
    }
    let counts = counts
        .iter()
        .map(|(state, count)| format!("{count} {state}"));
    Ok(counts.collect::<Vec<_>>().join(", "))
}

/// Dials the kubelet's port from a node. True if something answers within the time, if only by a refusal.
fn is_answered(cluster: &Cluster, node: &str, address: &str, seconds: u32) -> Result<bool> {
    let dial = format!("timeout {seconds} bash -c ': </dev/tcp/{address}/{KUBELET_PORT}'");
    let output = cluster.on(node, &format!("{dial} 2>&1 && echo connected || true"))?;
    Ok(output.contains("connected") || output.contains("refused"))
}

fn is_isolated(from: &Cluster, to: &Cluster) -> Result<()> {
    let node = to.get("node n1")?;
    let private = text(&node["status"]["addresses"][0], "address");
    ensure!(
        is_answered(to, "n2", private, 30)?,
        "{private} does not even answer its neighbour"
    );
    for address in [private, &to.public_address()?] {
        ensure!(
            !is_answered(from, "n1", address, 1)?,
            "{address} answers {}",
            from.name()
        );
    }
    Ok(())
}

/// Fails unless a pod of each cluster reaches the other's nginx through the VIP.
fn call_each_other(bed: &Testbed) -> Result<()> {
    annotated::both_answer(bed)?;
    let answers = bed.paris.exec(
        "deployment/nginx",
        "for i in $(seq 30); do timeout 5 wget -qO- http://nginx-balanced || exit 1; done",
    )?;
    pods::ready(&bed.berlin, "app=nginx", 1)?
        .iter()
        .try_for_each(|pod| says(&answers, pod))
}

pub(super) fn across_nats(bed: &Testbed) -> Result<()> {
    bed.report.step("each cluster is behind its own NAT");
    bed.check(
        "no node reaches the other cluster's, by private or public address",
        || {
            let [berlin, paris] = bed.clusters();
            thread::scope(|scope| {
                let back = scope.spawn(|| is_isolated(paris, berlin));
                is_isolated(berlin, paris)?;
                back.join().expect("the thread returns its errors")
            })
            .map(|()| "")
        },
    );
    bed.check(
        "neighbours are direct, and the paths between the clusters work",
        || wait(PATIENCE, || states(bed)).map(|(states, _)| states),
    );
    bed.soon("pods of each cluster call the other's by the VIP", || {
        call_each_other(bed)
    })
}

pub(super) fn with_public_address(bed: &Testbed) -> Result<()> {
    bed.report.step("a node gets a public address");
    let berlin = &bed.berlin;
    for port in TUNNEL_PORTS {
        berlin.forward("udp", port, ("n1", port))?;
    }
    let annotate = |value: &str| {
        berlin.kubectl(&format!(
            "annotate --overwrite node n1 weft.dev/public-address={value}"
        ))
    };
    annotate("router")?;
    bed.soon("a wrong annotation is an event on the Node", || {
        pods::event(berlin, "n1", "weft.dev/public-address")
    })?;
    annotate(&berlin.public_address()?)?;
    bed.soon("its paths to paris become direct, and carry calls", || {
        let mut paths = reported(bed)?;
        paths.retain(|it| it.crosses_nats() && (it.from == "berlin/n1" || it.to == "berlin/n1"));
        ensure!(!paths.is_empty(), "it has none");
        for Path {
            from, to, state, ..
        } in &paths
        {
            ensure!(state == "direct", "{from} to {to}: {state}");
        }
        call_each_other(bed)
    })
}
