//! Two agents in paris, which has no leads: a hand-over, and the loss of the active one's node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{chart::is_in_mesh, pods};
use crate::{
    demo::{mesh::text, report::seconds},
    kubernetes::{
        cluster::{Cluster, NODES, wait},
        testbed::{PATIENCE, Testbed},
    },
};

const AGENTS: &str = "app.kubernetes.io/name=weft-agent -n weft-system";
/// Longer than the chart's `leads.lease`.
const OUTAGE: Duration = Duration::from_secs(35);

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let paris = &bed.paris;
    bed.report.step("the active agent's pod is deleted");
    // Earlier stories may have drained a node, which leaves both agents on the other.
    if are_apart(paris).is_err() {
        paris.kubectl("-n weft-system rollout restart deployment/weft-agent")?;
        paris.kubectl("-n weft-system rollout status deployment/weft-agent --timeout=2m")?;
    }
    bed.soon("two agents are ready, on different nodes", || {
        are_apart(paris)?;
        serves(paris, &active(paris)?, NODES.len())
    })?;
    let session = session(bed)?;
    let first = active(paris)?;
    let delete = format!("-n weft-system delete pod {} --wait=false", name(&first));
    paris.kubectl(&delete)?;
    bed.soon("the standby holds the Lease", || {
        successor(paris, &first).map(drop)
    })?;
    bed.soon("both nodes follow it", || {
        serves(paris, &active(paris)?, NODES.len())
    })?;
    bed.soon("a new standby is ready on the other node", || {
        are_apart(paris)
    })?;

    bed.report.step("the active agent's node is unplugged");
    let second = active(paris)?;
    let node = text(&second["spec"], "nodeName");
    paris.on("cp", &format!("ip link set dev {node} down"))?;
    let result = without_node(bed, &second, &session);
    paris.on("cp", &format!("ip link set dev {node} up"))?;
    bed.soon("the node is back, with a standby", || {
        pods::ready(paris, AGENTS, 2)?;
        serves(paris, &active(paris)?, NODES.len())?;
        is_in_mesh(bed, paris)
    })?;
    result
}

fn without_node(bed: &Testbed, lost: &Value, before: &Value) -> Result<()> {
    let (paris, start) = (&bed.paris, Instant::now());
    let node = text(&lost["spec"], "nodeName");
    bed.soon("the standby takes over", || {
        successor(paris, lost).map(drop)
    })?;
    bed.check("the unplugged agent has stopped by then", || {
        let container = text(&lost["status"]["containerStatuses"][0], "containerID");
        let container = container.replace("containerd://", "");
        let tasks = paris.on(node, "ctr -n k8s.io tasks ls")?;
        let runs = |line: &str| line.contains(&container) && line.contains("RUNNING");
        ensure!(!tasks.lines().any(runs), "{container} runs: {tasks}");
        Ok("")
    });
    bed.soon("the leads know which node is left", || {
        let nodes = bed.listed("nodes")?;
        let own = nodes.iter().filter(|it| it["cluster"] == paris.name());
        let ready: Vec<_> = own.filter(|it| it["ready"] == true).collect();
        ensure!(
            ready.len() == 1 && ready[0]["name"] != node,
            "ready: {ready:?}"
        );
        serves(paris, &active(paris)?, 1)
    })?;
    bed.check("the cluster stays ready for longer than its lease", || {
        // A lost cluster would return with another session.
        let (now, _) = wait(PATIENCE, || {
            let now = session(bed)?;
            ensure!(now != *before || start.elapsed() >= OUTAGE, "too early");
            Ok(now)
        })?;
        ensure!(now == *before, "session {now}, before {before}");
        Ok(seconds(start.elapsed()))
    });
    Ok(())
}

/// The pod that holds the Lease.
pub(super) fn active(cluster: &Cluster) -> Result<Value> {
    let lease = cluster.get("-n weft-system lease weft-agent")?;
    let holder = lease["spec"]["holderIdentity"].as_str();
    let holder = holder.context("the Lease has no holder")?;
    cluster.get(&format!("-n weft-system pod {holder}"))
}

pub(super) fn name(pod: &Value) -> &str {
    text(&pod["metadata"], "name")
}

fn successor(cluster: &Cluster, old: &Value) -> Result<Value> {
    let pod = active(cluster)?;
    ensure!(name(&pod) != name(old), "{} holds the Lease", name(old));
    Ok(pod)
}

fn are_apart(cluster: &Cluster) -> Result<()> {
    pods::ready(cluster, AGENTS, 2)?;
    let pods = cluster.list(&format!("pods -l {AGENTS}"))?;
    let nodes: Vec<_> = pods.iter().map(|it| &it["spec"]["nodeName"]).collect();
    ensure!(nodes.first() != nodes.last(), "they run on {nodes:?}");
    Ok(())
}

/// Fails unless so many NetManagers are connected to an agent's port 7100.
fn serves(cluster: &Cluster, pod: &Value, count: usize) -> Result<()> {
    let pod = format!("-n weft-system {}", name(pod));
    let sockets = cluster.exec(&pod, "cat /proc/net/tcp")?;
    let is_stream = |line: &&str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        matches!(fields[..], [_, local, _, "01", ..] if local.ends_with(":1BBC"))
    };
    let streams = sockets.lines().filter(is_stream).count();
    ensure!(streams == count, "{pod} has {streams} of {count} streams");
    Ok(())
}

/// The session of paris; fails unless the cluster is ready.
fn session(bed: &Testbed) -> Result<Value> {
    let clusters = bed.listed("clusters")?;
    let paris = clusters.iter().find(|it| it["name"] == bed.paris.name());
    let paris = paris.context("the leads do not list paris")?;
    ensure!(paris["state"] == "ready", "paris is {}", paris["state"]);
    Ok(paris["session"].clone())
}

/// The only agent's node loses the API server but not the leads, and Kubernetes starts another agent.
pub(super) fn cut_off(bed: &Testbed) -> Result<()> {
    bed.report.step("an agent is cut off, and replaced");
    let paris = &bed.paris;
    let scale = |count| {
        paris.kubectl(&format!(
            "-n weft-system scale deployment/weft-agent --replicas={count}"
        ))
    };
    scale(1)?;
    wait(PATIENCE, || pods::ready(paris, AGENTS, 1))?;
    let (old, _) = wait(PATIENCE, || active(paris))?;
    let (node, status, before) = (
        text(&old["spec"], "nodeName"),
        &old["status"],
        session(bed)?,
    );
    let sources = format!("{}, {}", text(status, "hostIP"), text(status, "podIP"));
    paris.on("cp", &format!("nft 'table ip cut {{ chain in {{ type filter hook input priority 0; ip saddr {{ {sources} }} drop; }}; }}'"))?;
    scale(2)?;
    let seen = bed.soon("the old agent steps down", || {
        let log = format!("/var/log/pods/*{}*/agent", name(&old));
        paris
            .on(
                node,
                &format!("grep -r 'the leads know a later holder' {log}"),
            )
            .map(drop)
    });
    paris.on("cp", "nft delete table ip cut")?;
    bed.soon(
        "both nodes follow the new one, and the cluster was never lost",
        || {
            serves(paris, &successor(paris, &old)?, NODES.len())?;
            ensure!(session(bed)? == before, "it has another session");
            are_apart(paris)
        },
    )
    .and(seen)
}
