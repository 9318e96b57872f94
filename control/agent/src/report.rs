//! Builds the agent's report to the leads: a pure function.
//!
//! An instance is ready when its process serves, its node lists its endpoint, and the node is ready (or the process
//! serves on while the NetManager is away). An instance that was ordered to stop is reported stopped once
//! nothing of it remains.

use std::net::{Ipv4Addr, SocketAddr};

use control_model::{
    assignment::Want,
    host::HostFacts,
    image::data_warning,
    name::InstanceId,
    report::{ENDPOINT_UNKNOWN, EndpointFact, InstanceReport, NodeReport, Phase, Report},
};
use weft_agent_driver::{Families, NODE_NOT_READY, POD_UNREADY, State, Status};

use crate::{
    node_allocator::NodeStrategy,
    nodes::{Node, NodeAvailability, instance_id, smooth::flows},
    reconcile::{Verdict, View},
    remote_hosts::HOST_AWAITED,
};

pub(crate) mod jitter;

/// The complete report of this moment.
#[must_use]
pub fn report(view: &View<'_>) -> Report {
    let nodes = view.nodes.iter();
    let mut instances: Vec<InstanceReport> = Vec::new();
    for (id, order) in view.orders.into_iter().flatten() {
        let status = view.statuses.get(id);
        instances.push(match &order.want {
            Want::Stop => match status.is_none().then(|| view.awaited_node(order)).flatten() {
                Some(reason) => instance_report(id, String::new(), Phase::NotReady, &reason),
                None => stopping(view, id, status),
            },
            Want::Run(run) if run.has_completed && status.is_none() => {
                instance_report(id, String::new(), Phase::Completed, "its logs are gone")
            }
            Want::Run(run) => {
                let mut report = running(view, id, status);
                report.closes_connections =
                    run.closes_connections && status.is_some_and(fails_probe);
                let waits = status.is_none_or(|status| status.state == State::Gone);
                report.has_other_template = !waits && view.ledger.has_other_template(order);
                if waits
                    && report.phase == Phase::Starting
                    && let Some(InstanceId { epoch, .. }) = view.volume_holder(id, run)
                {
                    report.reason = match run.runtime.volumes.is_empty() {
                        true => format!("it waits until epoch {epoch} has stopped"),
                        false => format!("it waits until epoch {epoch} has released its volumes"),
                    };
                }
                let node = status.and_then(|status| view.nodes.get(&status.node));
                if (waits && report.phase == Phase::Starting
                    || report.phase == Phase::NotReady
                        && node.is_some_and(|node| node.is_host_silent(view.now)))
                    && let Some(reason) = view.awaited_node(order)
                {
                    report.reason = reason;
                }
                report
            }
        });
    }
    let unasked = view.statuses.iter().filter(|(id, _)| !is_asked(view, id));
    instances.extend(unasked.map(|(id, status)| running(view, id, Some(status))));
    for instance in &mut instances {
        if let Some(status) = view.statuses.get(&instance.id) {
            instance.image.clone_from(&status.image);
            if let Some(warning) = pod_data_warning(view, instance) {
                instance.image.has_data = Some(true);
                if instance.phase == Phase::Ready && instance.reason.is_empty() {
                    instance.reason = warning;
                }
            }
        }
    }
    instances.sort_by(|a, b| a.id.cmp(&b.id));
    Report {
        nodes: nodes
            .map(|(name, node)| (name.clone(), node_report(view, node)))
            .collect(),
        instances,
    }
}

/// Only its node knows a pod's `VOLUME`s, and cannot tell whether they are written.
fn pod_data_warning(view: &View<'_>, instance: &InstanceReport) -> Option<String> {
    let found = &view.nodes.get(&instance.node)?.measured.image_volumes;
    data_warning(found.get(&instance.endpoint.as_ref()?.addr6)?.iter())
}

/// A driver also calls an instance silent while its host or its kubelet is, which says nothing of its probe.
fn fails_probe(status: &Status) -> bool {
    status.state == State::Silent
        && status.reason != POD_UNREADY
        && !status.reason.starts_with(NODE_NOT_READY)
        && !status.reason.starts_with(HOST_AWAITED)
}

fn is_asked(view: &View<'_>, id: &InstanceId) -> bool {
    view.orders.is_some_and(|orders| orders.contains_key(id))
}

fn node_report(view: &View<'_>, node: &Node) -> NodeReport {
    let hello = node.known.hello.as_ref();
    let tunnel = hello.and_then(|hello| {
        let address = hello.underlay.first()?;
        Some(SocketAddr::new(*address, hello.tunnel_port))
    });
    let endpoints = node.known.endpoints.iter();
    let mut used4: Vec<Ipv4Addr> = endpoints.filter_map(|endpoint| endpoint.addr4).collect();
    used4.sort();
    let applied = node.known.applied.unwrap_or_default();
    let mut reached: Vec<InstanceId> = node.measured.reached.iter().map(instance_id).collect();
    reached.sort();
    let mut draining: Vec<(InstanceId, u64)> = node
        .measured
        .draining_flows
        .iter()
        .map(|draining| (instance_id(&draining.instance), flows(draining.flows)))
        .collect();
    draining.sort();
    NodeReport {
        ready: node.standing(view.now) == NodeAvailability::Ready,
        cpu_milli: node.capacity.cpu.as_milli(),
        memory_bytes: node.capacity.memory.get(),
        gpus: node.capacity.gpus,
        disk_bytes: node.capacity.disk.get(),
        public_key: hello
            .map(|hello| hello.public_key.clone())
            .unwrap_or_default(),
        tunnel,
        underlay: hello
            .map(|hello| hello.underlay.clone())
            .unwrap_or_default(),
        used4,
        applied: (applied.incarnation, applied.index),
        rtt_us: node.paths.rtt_us(),
        reached,
        draining_flows: draining,
        paths: node.paths.paths(),
        tunnel_mtu: node.measured.tunnel_mtu,
        path_mtu: node.paths.mtus(),
        flaws: node.paths.flaws(),
        version: hello.map(|hello| hello.version.clone()).unwrap_or_default(),
        addresses: None,
        is_unheard: hello.is_none() && !node.is_shut_out,
        host: HostFacts {
            spreads: view.strategy == NodeStrategy::Spread && !view.has_scheduler,
            is_detached: view.has_scheduler && node.is_detached(view.now),
            checks_callers: node.measured.checks_callers,
            table_failure: node.measured.table_failure.clone(),
            ..node.host.clone()
        },
    }
}

fn stopping(view: &View<'_>, id: &InstanceId, status: Option<&Status>) -> InstanceReport {
    let node = status.map(|status| status.node.clone()).unwrap_or_default();
    let done = status.is_some_and(|status| matches!(status.state, State::Gone | State::Refused));
    if done {
        instance_report(id, node, Phase::Stopped, "")
    } else {
        // With its endpoint it keeps its connections through the grace period.
        InstanceReport {
            endpoint: status.and_then(|status| endpoint(view, id, status)),
            ..instance_report(id, node, Phase::NotReady, "it is being stopped")
        }
    }
}

fn running(view: &View<'_>, id: &InstanceId, status: Option<&Status>) -> InstanceReport {
    let node = status.map(|status| status.node.clone()).unwrap_or_default();
    let left = status.is_some_and(|status| !matches!(status.state, State::Gone | State::Refused));
    match view.ledger.verdicts.get(id) {
        Some(_) if left => {
            return instance_report(id, node, Phase::NotReady, "it is being stopped");
        }
        Some(Verdict::Refused(reason)) => return instance_report(id, node, Phase::Refused, reason),
        Some(Verdict::Fenced) => {
            let reason = "the lease ended and it has one writer";
            return instance_report(id, node, Phase::Stopped, reason);
        }
        None => {}
    }
    let Some(status) = status else {
        return instance_report(id, node, Phase::Starting, "it waits for a node");
    };
    let reason = status.reason.as_str();
    match status.state {
        // With its endpoint the leads know that it runs, and give it the time to get ready.
        State::Starting => InstanceReport {
            endpoint: endpoint(view, id, status).filter(|_| status.life > 0),
            node_wait: status.node_wait,
            ..instance_report(id, node, Phase::Starting, reason)
        },
        State::Stopping | State::Gone if is_asked(view, id) => instance_report(
            id,
            String::new(),
            Phase::Starting,
            "it waits for another node",
        ),
        State::Refused if is_asked(view, id) && !view.roster.workers.is_empty() => {
            let reason = format!("it waits for another node, since {node} refused it: {reason}");
            instance_report(id, String::new(), Phase::Starting, &reason)
        }
        State::Stopping => instance_report(id, node, Phase::NotReady, "it is being stopped"),
        State::Gone => instance_report(id, node, Phase::Stopped, ""),
        State::Refused => instance_report(id, node, Phase::Refused, reason),
        State::Completed(code) => InstanceReport {
            exit_code: Some(code),
            ..instance_report(id, node, Phase::Completed, reason)
        },
        State::Silent | State::Restarting => InstanceReport {
            endpoint: endpoint(view, id, status),
            ..instance_report(id, node, Phase::NotReady, reason)
        },
        State::Serving => match endpoint(view, id, status) {
            None => instance_report(id, node, Phase::Starting, ENDPOINT_UNKNOWN),
            endpoint if view.serves(id, status) => InstanceReport {
                endpoint,
                is_listening: status.is_listening,
                ..instance_report(id, node, Phase::Ready, ready_note(status))
            },
            endpoint => InstanceReport {
                endpoint,
                ..instance_report(
                    id,
                    node,
                    Phase::NotReady,
                    "its node is away; start the host's worker and NetManager, or remove the node",
                )
            },
        },
    }
}

/// A note on the address families that a ready instance listens on, or else its driver's warning.
fn ready_note(status: &Status) -> &str {
    match status.families {
        Families {
            v4: false,
            v6: true,
        } => {
            "it listens on IPv6 alone: calls to IPv4 addresses do not get there; make it listen on 0.0.0.0 too"
        }
        _ => &status.reason,
    }
}

fn endpoint(view: &View<'_>, id: &InstanceId, status: &Status) -> Option<EndpointFact> {
    let endpoint = view.nodes.get(&status.node)?.endpoint(id)?;
    // IPv4 calls go only to instances that listen on IPv4.
    let addr4 = endpoint.addr4.filter(|_| status.families.v4);
    Some(EndpointFact { addr4, ..endpoint })
}

fn instance_report(id: &InstanceId, node: String, phase: Phase, reason: &str) -> InstanceReport {
    InstanceReport::new(id.clone(), &node, phase, reason)
}

#[cfg(test)]
mod tests;
