//! Lost clusters, nodes that are not ready, and paused failover.

use std::collections::BTreeMap;

use super::{Findings, Inventory, names};
use crate::{
    diagnose::report::{Verdict, counted},
    show::moment,
};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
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
    for cluster in mesh.clusters {
        // An operator drains a cluster in order to take it down.
        let is_drained = cluster
            .drained_since_ms
            .or(cluster.leaving_since_ms)
            .is_some();
        let (verdict, name) = match is_drained {
            true => (Verdict::Warning, format!("{} (drained)", cluster.name)),
            false => (Verdict::Fault, cluster.name.clone()),
        };
        if let Some(since_ms) = cluster.lost_since_ms {
            found.add(
                verdict,
                format!("cluster {name} is lost since {} UTC", moment(since_ms)),
                "start its agent and let it connect to a lead; if it is gone for good, use weft cluster forget",
            );
        } else if let Some(nodes) = unready.get(&cluster.name) {
            found.add(
                verdict,
                format!(
                    "cluster {name} has nodes that are not ready: {}",
                    names(nodes)
                ),
                "check that their NetManagers run and reach the agent, and read their logs",
            );
        } else if cluster.nodes == 0 {
            found.warning(
                format!("cluster {name} has no node"),
                "start a NetManager that connects to its agent",
            );
        }
    }
    if found.is_empty() {
        let clusters = counted(mesh.clusters.len(), "cluster");
        let nodes = counted(mesh.nodes.len(), "node");
        mesh.ok(format!("{clusters} and {nodes} are ready"), found);
    }
}
