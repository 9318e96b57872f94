//! Counts the nodes' room as Kubernetes' scheduler does.

use std::collections::BTreeMap;

use control_model::{
    goal::{Bytes, Cpu, Requests},
    placement::Load,
};
use k8s_openapi::{
    api::core::v1::{Container, Node, Pod},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;
use weft_agent_driver::Capacity;

use super::observed::{CachedNode, CachedPod, Mirror, bytes};
use crate::manifest::NAME;

const GPU: &str = "nvidia.com/gpu";
/// Taints for which admission plugins give pods a toleration: those with a GPU, and those with any request.
const TOLERATED: [&str; 2] = [GPU, "node.kubernetes.io/memory-pressure"];

#[derive(Clone, Copy, Debug)]
pub(crate) struct PodUsage {
    /// Its effective requests, with sidecars, init containers and overhead.
    total: Load,
    /// The part that the leads know of: the requests of the container that is named like the service.
    booked: Load,
}

impl PodUsage {
    pub(crate) fn of(pod: &Pod) -> Self {
        let requests =
            |it: &Container| amounts(it.resources.as_ref().and_then(|it| it.requests.as_ref()));
        let spec = pod.spec.as_ref();
        let [mut running, mut peak, mut booked] = [Load::default(); 3];
        for first in spec
            .iter()
            .flat_map(|it| it.init_containers.iter().flatten())
        {
            let both = running.plus(requests(first));
            peak = peak.or_more(both);
            if first.restart_policy.as_deref() == Some("Always") {
                running = both;
            }
        }
        for container in spec.iter().flat_map(|it| &it.containers) {
            running = running.plus(requests(container));
            if pod.labels().get(NAME) == Some(&container.name) {
                booked = requests(container);
            }
        }
        // The API server admits a pod's own requests only if they cover its containers'.
        let of_pod = amounts(spec.and_then(|it| it.resources.as_ref()?.requests.as_ref()));
        let overhead = amounts(spec.and_then(|it| it.overhead.as_ref()));
        Self {
            total: running.or_more(peak).or_more(of_pod).plus(overhead),
            booked,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeRoom {
    allocatable: Load,
    max_pods: usize,
    is_cordoned: bool,
    /// The node has a taint that Weft's pods do not tolerate.
    is_tainted: bool,
}

impl NodeRoom {
    pub(crate) fn of(node: &Node) -> Self {
        let allocatable = node.status.as_ref().and_then(|it| it.allocatable.as_ref());
        let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
        Self {
            allocatable: amounts(allocatable),
            max_pods: allocatable
                .and_then(|it| it.get("pods")?.0.parse().ok())
                .unwrap_or(usize::MAX),
            is_cordoned: node.spec.as_ref().and_then(|it| it.unschedulable) == Some(true),
            is_tainted: taints
                .any(|it| it.effect != "PreferNoSchedule" && !TOLERATED.contains(&it.key.as_str())),
        }
    }
}

/// Each node's capacity for instances: allocatable minus the requests that the leads do not know of. A node that takes no
/// further pod offers only its current use.
pub(crate) fn capacity(nodes: &Mirror<CachedNode>, pods: &Mirror<CachedPod>) -> Capacity {
    let mut used: BTreeMap<&str, (usize, Load, Load)> = BTreeMap::new();
    for pod in pods.known.values() {
        let Some(usage) = pod.usage else { continue };
        let (count, total, booked) = used.entry(&pod.node).or_default();
        (*count, *total) = (*count + 1, total.plus(usage.total));
        if pod.own.is_some() {
            *booked = booked.plus(usage.booked);
        }
    }
    // Pods of such a cluster get their tolerations elsewhere, or the scheduler names the taint.
    let are_all_tainted = nodes.known.values().all(|it| it.room.is_tainted);
    let of_node = |(name, CachedNode { room, .. }): (&String, &CachedNode)| {
        let (count, total, booked) = used.get(name.as_str()).copied().unwrap_or_default();
        let is_open =
            !room.is_cordoned && (are_all_tainted || !room.is_tainted) && count < room.max_pods;
        let load = if is_open {
            room.allocatable.minus(total.minus(booked))
        } else {
            booked
        };
        let requests = Requests {
            cpu: Cpu::milli(load.cpu_milli),
            memory: Bytes::new(load.memory),
            gpus: load.gpus.try_into().unwrap_or(u32::MAX),
            disk: Bytes::new(load.disk),
        };
        (name.clone(), requests)
    };
    nodes.known.iter().map(of_node).collect()
}

fn amounts(quantities: Option<&BTreeMap<String, Quantity>>) -> Load {
    let text = |key: &str| {
        quantities
            .and_then(|it| it.get(key))
            .map_or("0", |it| it.0.as_str())
    };
    Load::of(&Requests {
        cpu: text("cpu").parse().unwrap_or_default(),
        memory: bytes(text("memory")),
        gpus: text(GPU).parse().unwrap_or(0),
        disk: bytes(text("ephemeral-storage")),
    })
}

#[cfg(test)]
mod tests;
