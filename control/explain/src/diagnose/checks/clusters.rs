//! Lost clusters, nodes that are not ready, paused failover, failing sources, missing container runtimes, closed published ports
//! and replicas that share a node.

use std::collections::{BTreeMap, BTreeSet};

use control_api::http::{Node, ObjectKind};
use control_model::{
    declared::Severity,
    host::{ManagedBy, NO_RUNTIME},
};

use super::{Findings, Inventory, is_lost, names, node_name};
use crate::{
    diagnose::{report::Verdict, snapshot::takes_no_images},
    show::units::{counted, moment},
};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
    if mesh.clusters.is_empty() && mesh.size > 0 {
        return found.fault(
            "no cluster has the selected labels",
            "see weft get clusters -o json",
        );
    }
    if mesh.clusters.is_empty() {
        return found.warning(
            "the mesh has no cluster",
            "add one: weft cluster join-string",
        );
    }
    if mesh.status.failover == "paused" {
        found.fault(
            "failover is paused, because too many clusters were lost at once",
            "check the leads' own network; fail over a cluster that is gone for good with weft cluster drain",
        );
    }
    let mut unready: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in mesh.nodes.iter().filter(|it| !it.ready) {
        unready.entry(&node.cluster).or_default().push(&node.name);
    }
    // In reverse, so that each cluster's first node stays.
    let failures = mesh.nodes.iter().rev();
    let failures = failures.filter_map(|it| Some((&it.cluster, (it, it.table_failure.as_ref()?))));
    let failures: BTreeMap<_, _> = failures.collect();
    for cluster in mesh.clusters {
        let failed = failures.get(&cluster.name).copied();
        // An operator drains a cluster in order to take it down.
        let is_drained = cluster
            .drained_since_ms
            .or(cluster.leaving_since_ms)
            .is_some();
        let (verdict, name) = match is_drained {
            true => (Verdict::Warning, format!("{} (drained)", cluster.name)),
            false => (Verdict::Fault, cluster.name.clone()),
        };
        if let Some(since_ms) = cluster.lost_since_ms.filter(|_| cluster.is_offline) {
            found.warning(
                format!("site {name} is offline since {} UTC; it keeps what it runs", moment(since_ms)),
                "it catches up by itself when it returns; if that takes too long, check its line and its power",
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        } else if let Some(since_ms) = cluster.lost_since_ms {
            found.add(
                verdict,
                format!("cluster {name} is lost since {} UTC", moment(since_ms)),
                "start its agent and let it connect to a lead, or join it again if it is revoked; if it is gone for good, use weft cluster forget",
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        } else if let Some((node, failure)) = failed {
            found.fault(
                format!("node {} is not ready: it fails to apply its table: {failure}", node_name(node)),
                "it forwards by the table that it had: remove that cause, and read its NetManager's log",
            );
            found.about(ObjectKind::Node, node_name(node));
        } else if let Some(nodes) = unready.get(&cluster.name) {
            found.add(
                verdict,
                format!(
                    "cluster {name} has nodes that are not ready: {}",
                    names(nodes)
                ),
                "check that their NetManagers run and reach the agent, and read their logs",
            );
            found.about(ObjectKind::Node, format!("{}/{}", cluster.name, nodes[0]));
        } else if cluster.nodes == 0 {
            found.warning(
                format!("cluster {name} has no node"),
                "start a NetManager that connects to its agent",
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        }
    }
    check_hosts(mesh, found);
    check_sources(mesh, found);
    check_runtimes(mesh, found);
    check_published_ports(mesh, found);
    check_shared_nodes(mesh, found);
    if found.is_empty() {
        let clusters = counted(mesh.clusters.len(), "cluster");
        let nodes = counted(mesh.nodes.len(), "node");
        mesh.ok(format!("{clusters} and {nodes} are ready"), found);
    }
    for cluster in mesh.clusters {
        if let Some(flags) = &cluster.pending_facts {
            let name = &cluster.name;
            found.warning(
                format!("the agent of cluster {name} reports other facts than it joined with; the earlier ones hold"),
                &format!("if the change is right, accept it: weft cluster set {name} {flags}"),
            );
            found.about(ObjectKind::Cluster, name);
        }
        if let Some(unguarded) = &cluster.unguarded {
            let (name, secrets) = (&cluster.name, names(&unguarded.secrets));
            found.warning(
                format!(
                    "only its own agent's word keeps these secrets from cluster {name}: {secrets}"
                ),
                &format!(
                    "if those facts are true, state them: weft cluster set {name} {}",
                    unguarded.flags
                ),
            );
            found.about(ObjectKind::Cluster, name);
        }
    }
    for cluster in mesh.clusters.iter().filter(|it| !is_lost(it)) {
        for (slot, reason) in &cluster.overdue_backups {
            found.fault(
                format!("the backup of {slot} is overdue: {reason}"),
                &format!("weft volume backup {} tries again", slot.replace('#', "/")),
            );
            found.about(ObjectKind::Volume, slot);
        }
        for application in &cluster.orphans {
            found.warning(
                format!(
                    "cluster {} runs instances of {application} that no goal asks for, and that get no new calls",
                    cluster.name
                ),
                &format!("apply its goal file to adopt them; or weft delete {application} stops the whole application"),
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        }
        for notice in &cluster.notices {
            let message = format!("cluster {}: {}", cluster.name, notice.message);
            match notice.severity {
                Severity::Ok => mesh.ok(message, found),
                // These are predictions. The other checks see what has failed.
                Severity::Fault | Severity::Warning => found.warning(message, &notice.remedy),
            }
        }
    }
}

/// Hosts that are short of a resource, and clusters of several hosts that fail with one.
fn check_hosts(mesh: &Inventory<'_>, found: &mut Findings) {
    for node in &mesh.live {
        if let Some(resource) = &node.pressure {
            found.fault(
                format!(
                    "node {} is short of {resource}, and takes no new instances",
                    node_name(node)
                ),
                "free some on that host, or move services off it",
            );
            found.about(ObjectKind::Node, node_name(node));
        }
    }
    let mut has_standby = BTreeMap::<_, bool>::new();
    let is_worker = |it: &&&Node| it.managed_by == Some(ManagedBy::Worker) && !it.is_successor;
    for worker in mesh.live.iter().filter(is_worker) {
        *has_standby.entry(&worker.cluster).or_default() |= worker.is_standby;
    }
    for cluster in mesh.clusters {
        if has_standby.get(&cluster.name) == Some(&false) {
            found.warning(
                format!(
                    "the agent of cluster {} is a single point of failure: no worker can take over",
                    cluster.name
                ),
                "the agent needs one node, --state and --node-credentials, and no takeover: false",
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        }
    }
}

/// A lost cluster's figures are out of date, and it is a finding of its own.
fn check_sources(mesh: &Inventory<'_>, found: &mut Findings) {
    for cluster in mesh.clusters.iter().filter(|it| !is_lost(it)) {
        for figure in &cluster.figures {
            if let Some(problem) = &figure.problem {
                found.warning(
                    format!(
                        "cluster {} uses its declared {} of {} instead of source {}: {problem}",
                        cluster.name, figure.name, figure.value, figure.source
                    ),
                    "repair the source, or remove it from `sources` in the agent's file and restart the agent",
                );
                found.about(ObjectKind::Cluster, &cluster.name);
            }
        }
    }
}

/// A node without a runtime is no problem until an instance waits for one.
fn check_runtimes(mesh: &Inventory<'_>, found: &mut Findings) {
    let waiting = mesh.rollouts.iter().flat_map(|it| &it.waiting);
    let waiting = waiting.filter(|it| it.reason.contains(NO_RUNTIME));
    let slots: Vec<_> = waiting.map(|it| &it.slot).collect();
    let nodes = mesh.live.iter().filter(|it| takes_no_images(it));
    let failure = nodes
        .clone()
        .next()
        .and_then(|it| it.runtime_failure.as_deref());
    let nodes: Vec<_> = nodes.map(|it| node_name(it)).collect();
    if !slots.is_empty() && !nodes.is_empty() {
        found.warning(
            format!(
                "these nodes have no container runtime: {}; waiting for one: {}",
                names(&nodes),
                names(&slots)
            ),
            &match failure {
                Some(failure) => format!(
                    "on {}, {failure}; then restart weft-agent or weft-worker",
                    nodes[0]
                ),
                None => {
                    "install runc or crun there, and restart weft-agent or weft-worker".to_owned()
                }
            },
        );
        found.about(ObjectKind::Node, &nodes[0]);
    }
}

/// Replicas on one node fail together. A free node in another cluster does not count, since the goal may rule it out.
fn check_shared_nodes(mesh: &Inventory<'_>, found: &mut Findings) {
    let drained = mesh
        .clusters
        .iter()
        .filter(|it| it.drained_since_ms.is_some());
    let drained: BTreeSet<_> = drained.map(|it| &it.name).collect();
    let usable = mesh
        .live
        .iter()
        .filter(|it| it.drained_since_ms.is_none() && !drained.contains(&it.cluster));
    let mut by_cluster = BTreeMap::<&str, Vec<_>>::new();
    for node in usable {
        by_cluster
            .entry(&node.cluster)
            .or_default()
            .push(node_name(node));
    }
    for service in mesh.services.into_iter().flatten() {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for node in &service.nodes {
            *counts.entry(node).or_default() += 1;
        }
        let mut piles = counts.iter().filter(|(_, count)| **count > 1);
        let pile = piles.find_map(|(node, count)| {
            let mut usable = by_cluster.get(node.split('/').next()?)?.iter();
            let free = usable.find(|it| !counts.contains_key(it.as_str()))?;
            Some((node, count, free))
        });
        if let Some((node, count, free)) = pile {
            let (ready, name) = (service.nodes.len(), &service.name);
            found.warning(
                format!("{count} of the {ready} ready replicas of {name} run on node {node}, and none on {free}"),
                "Weft spreads them within minutes if their goals allow it; otherwise set spread: node, or see weft explain",
            );
            found.about(ObjectKind::Service, name);
        }
    }
}

fn check_published_ports(mesh: &Inventory<'_>, found: &mut Findings) {
    let Some(services) = mesh.services else {
        return found.not_checked(
            "the services' published ports could not be read",
            "remove the findings about the leads, and diagnose again",
        );
    };
    // A lost cluster is a finding of its own.
    let connected = mesh.clusters.iter().filter(|it| !is_lost(it));
    let connected = BTreeSet::from_iter(connected.map(|it| &it.name));
    let kubernetes = mesh.live.iter().filter(|it| it.managed_by.is_none());
    let kubernetes = BTreeSet::from_iter(kubernetes.map(|it| &it.cluster));
    for service in services {
        let mut ports = service
            .published
            .iter()
            .filter(|it| connected.contains(&it.cluster));
        if let Some((port, error)) = ports.find_map(|it| Some((it, it.errors.first()?))) {
            found.warning(
                format!(
                    "port {}/{} of {} is not open in {}: {error}",
                    port.port, port.protocol, service.name, port.cluster
                ),
                "remove the cause, or publish another port; weft get services lists them all",
            );
            found.about(ObjectKind::Service, &service.name);
        }
        // A published port leads to the `sticky` VIP only if the service has no other.
        let mut policies = service.vips.iter().filter(|it| it.instance.is_none());
        let is_sticky = policies.next().is_some_and(|it| it.policy == "sticky");
        let mut ports = service.published.iter();
        if let Some(port) = ports.find(|it| kubernetes.contains(&it.cluster))
            && is_sticky
            && policies.next().is_none()
        {
            found.warning(
                format!(
                    "port {} of {} sticks by node, not by visitor: Kubernetes hides the visitor's address in {}",
                    port.port, service.name, port.cluster
                ),
                "publish the port in a cluster of hosts, or put a proxy with session cookies in front",
            );
            found.about(ObjectKind::Service, &service.name);
        }
    }
}
