//! Admits workers and takes their reports. A worker's word counts only for the instances placed on its own node.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use control_api::worker::{FromWorker, Hello, InstanceStatus, Refusal, WorkerReport};
use control_model::{host::HostFacts, name::InstanceId, usage::Stats};
use netmanager_api::round_trip::allowance;
use weft_agent_driver::{State, Status};

use super::{Placement, Workers};
use crate::nodes::{LastNodeState, Node, Nodes, WorkerLink};

/// The leads' limit on the nodes of a cluster.
const MAX_NODES: usize = 1_000;
/// Limits on one report.
const MAX_INSTANCES: usize = 2_000;
const MAX_VOLUMES: usize = 4_000;
const MAX_REASON_BYTES: usize = 2 << 10;
const MAX_HOST_BYTES: usize = 128 << 10;
const MAX_ID_BYTES: usize = 256;
/// No goal file has a longer grace.
const MAX_GRACE_MS: u64 = u32::MAX as u64 * 1_000;

/// A worker's current stream.
#[derive(Debug)]
pub(super) struct Session {
    stream: u64,
    process: u64,
    /// The newest renewal that has no answer yet.
    renewal: Option<u64>,
    /// True if its list of volumes is current and no stale copy can add to it.
    pub(super) lists_volumes: bool,
    pub(super) usage: BTreeMap<InstanceId, u32>,
    pub(super) stats: Stats,
}

impl Workers {
    /// Admits a worker. With `has_orders` false the agent has lost its state, and adopts what the worker runs.
    ///
    /// # Errors
    /// If the node's name is taken.
    pub fn connected(
        &mut self,
        (name, stream, mut hello): (&str, u64, Hello),
        nodes: &mut Nodes,
        has_orders: bool,
        now: Instant,
    ) -> Result<(), Refusal> {
        self.check(name, &hello, nodes)?;
        confine(name, &mut hello.report);
        let known = self.roster.workers.get(name);
        let adopts = known.map_or(!has_orders, |it| it.id.is_empty());
        if known.is_some_and(|it| it.id != hello.id) {
            // Another host has no record of the completed jobs, and would run them again.
            self.orphan(name, |_| true);
        } else if known.is_some_and(|it| it.boot != hello.boot) {
            let has_completed = |attempt| {
                let mut found = hello.report.instances.iter();
                found.any(|it| {
                    it.attempt == attempt && matches!(it.status.state, State::Completed(_))
                })
            };
            // A clone of the host's disk looks like a reboot, and the original may still hold its lease.
            self.orphan(name, |it| {
                it.fence_grace_ms.is_some() && !it.runs_once && !has_completed(it.attempt)
            });
        }
        let worker = self.roster.workers.entry(name.to_owned()).or_default();
        if worker.id != hello.id {
            worker.volumes.clear();
        }
        (worker.id, worker.boot, worker.is_lost) = (hello.id, hello.boot, false);
        worker.last_attempt = worker.last_attempt.max(hello.last_attempt);
        let node = nodes.entry(name.to_owned());
        let node = node.or_insert_with(|| Node::of_worker(worker, LastNodeState::default(), now));
        node.worker = Some(WorkerLink::up(now));
        for found in hello.report.instances.iter().filter(|_| adopts) {
            let placement = self.roster.placements.entry(found.id.clone());
            placement.or_insert_with(|| adopted(found));
        }
        let session = Session {
            stream,
            process: hello.process,
            renewal: None,
            lists_volumes: false,
            usage: BTreeMap::new(),
            stats: std::mem::take(&mut hello.report.stats).bounded(),
        };
        self.sessions.insert(name.to_owned(), session);
        self.reported(name, node, hello.report);
        Ok(())
    }

    fn check(&mut self, name: &str, hello: &Hello, nodes: &Nodes) -> Result<(), Refusal> {
        let refuse = |reason: String, is_displaced| {
            Err(Refusal {
                reason,
                is_displaced,
            })
        };
        if hello.id.is_empty() || hello.id.len().max(hello.boot.len()) > MAX_ID_BYTES {
            return refuse(
                "the worker's hello message has no valid id".to_owned(),
                false,
            );
        }
        let Some(known) = self.roster.workers.get(name) else {
            if nodes.contains_key(name) {
                let reason = format!(
                    "node {name} is in the agent's configuration file: join this host under another name"
                );
                return refuse(reason, true);
            }
            if nodes.len() >= MAX_NODES {
                return refuse(format!("the cluster has {MAX_NODES} nodes"), false);
            }
            return Ok(());
        };
        let is_other = !known.id.is_empty() && known.id != hello.id;
        // The stream of a host that has died stays open for a while.
        let is_up = nodes
            .get(name)
            .and_then(|it| it.worker)
            .is_some_and(|it| it.is_up());
        let session = self.sessions.get(name).filter(|_| is_up);
        // A worker that has lost its state file has a new ID, and still the volumes.
        let mut data = known
            .volumes
            .iter()
            .filter(|it| it.bytes > 0 && is_other && self.roster.homes.has_data_on(name))
            .peekable();
        let lacks_data = match &hello.report.volumes {
            None if session.is_none() && data.peek().is_some() => {
                return refuse(
                    "the worker has not listed its volumes yet".to_owned(),
                    false,
                );
            }
            listed => data.any(|known| !listed.iter().flatten().any(|it| it.id == known.id)),
        };
        if is_other && (session.is_some() || lacks_data) {
            let reason = format!(
                "another host is node {name}: join this one under another name, or run weft node remove for the other one first"
            );
            return refuse(reason, true);
        }
        if session.is_some_and(|it| it.process != hello.process) {
            let reason = format!(
                "another worker is connected as node {name}: a copy of a host must join under a name of its own"
            );
            return refuse(reason, false);
        }
        Ok(())
    }

    /// The ID of a worker's current stream.
    #[must_use]
    pub fn stream(&self, name: &str) -> Option<u64> {
        self.sessions.get(name).map(|it| it.stream)
    }

    /// Handles a message, unless `stream` is superseded.
    pub fn handle_message(
        &mut self,
        (name, stream, message): (&str, u64, FromWorker),
        nodes: &mut Nodes,
        now: Instant,
    ) {
        let session = self.sessions.get_mut(name);
        let (Some(session), Some(node)) = (
            session.filter(|it| it.stream == stream),
            nodes.get_mut(name),
        ) else {
            return;
        };
        if let FromWorker::Renew { round_trip_ms, .. } = message {
            node.allowance = allowance(Duration::from_millis(round_trip_ms.into()));
        }
        node.worker = Some(WorkerLink::up(now + node.allowance));
        match message {
            FromWorker::Hello(_) => {}
            FromWorker::Renew { sequence, .. } => session.renewal = Some(sequence),
            FromWorker::Usage(usage) => {
                let placements = &self.roster.placements;
                let is_own = |id| placements.get(&id).is_some_and(|it| it.status.node == name);
                let own = usage.into_iter().filter(|(id, _)| is_own(id.clone()));
                session.usage = own.collect();
            }
            FromWorker::Report(mut report) => {
                confine(name, &mut report);
                session.stats = std::mem::take(&mut report.stats).bounded();
                self.reported(name, node, *report);
            }
        }
    }

    /// A ping has had no answer. The worker is away until its next message.
    pub fn fell_silent(&self, name: &str, stream: u64, nodes: &mut Nodes, now: Instant) {
        let link = nodes.get_mut(name).and_then(|it| it.worker.as_mut());
        if let Some(link) = link.filter(|_| self.stream(name) == Some(stream)) {
            link.close(now);
        }
    }

    /// Handles a disconnect; returns `false` if `stream` is superseded.
    pub fn broke(&mut self, name: &str, stream: u64, nodes: &mut Nodes, now: Instant) -> bool {
        let is_current = self.stream(name) == Some(stream);
        if is_current {
            self.fell_silent(name, stream, nodes, now);
            self.sessions.remove(name);
        }
        is_current
    }

    /// Takes a worker's unanswered renewal.
    pub fn take_renewal(&mut self, name: &str) -> Option<u64> {
        self.sessions.get_mut(name)?.renewal.take()
    }

    fn reported(&mut self, name: &str, node: &mut Node, report: WorkerReport) {
        let found = report.instances.into_iter();
        let mut found: BTreeMap<_, _> = found.map(|it| (it.id.clone(), it)).collect();
        for (id, placement) in self.roster.placed_on(name) {
            if placement.is_orphan || placement.status.state == State::Gone {
                continue;
            }
            let status = found.remove(id);
            let status = status.filter(|it| it.attempt == placement.attempt);
            update(placement, status.map(|it| it.status));
        }
        if let Some(session) = self.sessions.get_mut(name) {
            let has_stale = report.has_stale || found.values().any(|it| !it.status.is_over());
            session.lists_volumes = report.volumes.is_some() && !has_stale;
            if !has_stale {
                self.unverified.remove(name);
            }
        }
        if let Some(worker) = self.roster.workers.get_mut(name) {
            (worker.capacity, worker.host) = (report.capacity, report.host);
            if let Some(volumes) = report.volumes {
                worker.volumes = volumes;
            }
            node.describe(worker);
        }
    }
}

fn adopted(found: &InstanceStatus) -> Placement {
    Placement {
        attempt: found.attempt,
        status: found.status.clone(),
        fence_grace_ms: found.fence_grace_ms.map(|it| it.min(MAX_GRACE_MS)),
        runs_once: false,
        stop_ms: None,
        is_orphan: false,
        adopted_hash: found.template_hash,
    }
}

/// Applies a worker's word on an instance; `None` if the worker does not have the order yet.
fn update(placement: &mut Placement, status: Option<Status>) {
    match status {
        Some(status) if status.state == State::Gone => placement.end(),
        _ if placement.stop_ms.is_some() => {}
        Some(status) => placement.status = status,
        None if placement.is_live() => placement.set(State::Starting, ""),
        None => {}
    }
}

/// Bounds a report, and lets it name no other node.
fn confine(name: &str, report: &mut WorkerReport) {
    report.instances.truncate(MAX_INSTANCES);
    let instances = &mut report.instances;
    instances.retain(|it| it.id.service.len() <= MAX_ID_BYTES);
    for InstanceStatus { status, .. } in instances {
        name.clone_into(&mut status.node);
        let end = status.reason.floor_char_boundary(MAX_REASON_BYTES);
        status.reason.truncate(end);
        if json_bytes(&status.image) > MAX_REASON_BYTES {
            status.image = Default::default();
        }
    }
    if let Some(volumes) = &mut report.volumes {
        volumes.truncate(MAX_VOLUMES);
        volumes.retain(|it| it.id.slot().is_some());
        for volume in volumes {
            name.clone_into(&mut volume.node);
        }
    }
    if json_bytes(&report.host) > MAX_HOST_BYTES {
        report.host = HostFacts::default();
    }
    report.host.agent_port = None;
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |it| it.len())
}
