//! The agent's stored knowledge of its workers.

use std::collections::BTreeMap;

use control_model::name::InstanceId;
use serde::{Deserialize, Serialize};
use weft_agent_driver::{State, Status};

use super::VolumeHomes;
use crate::nodes::WorkerRecord;

/// The shell's exit code for SIGKILL.
const KILLED: i32 = 128 + 9;

/// Workers, their instances and the places of volumes. A start is ordered only once this is on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    pub workers: BTreeMap<String, WorkerRecord>,
    #[serde(with = "crate::pairs")]
    pub placements: BTreeMap<InstanceId, Placement>,
    pub homes: VolumeHomes,
    /// Counts the placements. The store acknowledges this number.
    pub starts: u64,
    /// Instances up to this epoch were bound before the agent lost its state, so an unheard worker may run them.
    pub doubted_epoch: u64,
}

/// An instance on a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub attempt: u64,
    /// The worker's last report, or the agent's conclusion while it is away. It names the node.
    pub status: Status,
    /// Set for a single writer.
    pub fence_grace_ms: Option<u64>,
    /// True for a job with `restart: never`.
    pub runs_once: bool,
    /// The grace of an ordered stop.
    pub stop_ms: Option<u64>,
    /// True if it belongs to a removed host or an earlier boot. No report counts for it, and it ends by the clock.
    pub is_orphan: bool,
    /// The hash of its template, if another agent has placed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_hash: Option<u32>,
}

impl Roster {
    /// A node that may run instances of which the agent has no record.
    #[must_use]
    pub fn unheard(&self) -> Option<&str> {
        let mut workers = self.workers.iter();
        let unheard = workers.find(|(_, worker)| worker.id.is_empty());
        unheard.map(|(name, _)| name.as_str())
    }

    /// The worker behind a node; `None` for the agent's own nodes, which share one host.
    #[must_use]
    pub fn worker_of<'a>(&self, node: &'a str) -> Option<&'a str> {
        self.workers.contains_key(node).then_some(node)
    }

    pub(super) fn placed_on<'a>(
        &'a mut self,
        node: &'a str,
    ) -> impl Iterator<Item = (&'a InstanceId, &'a mut Placement)> {
        let placements = self.placements.iter_mut();
        placements.filter(move |(_, it)| it.status.node == node)
    }
}

impl Placement {
    /// True if a process of it may run, now or later.
    pub(super) fn is_live(&self) -> bool {
        !self.status.is_over() && !matches!(self.status.state, State::Completed(_))
    }

    pub(super) fn set(&mut self, state: State, reason: &str) {
        self.status.state = state;
        reason.clone_into(&mut self.status.reason);
    }

    /// Ends it without a result. A job that runs once may have begun, so it fails instead of running again.
    pub(super) fn end(&mut self) {
        if self.stop_ms.is_none() && matches!(self.status.state, State::Completed(_)) {
            return;
        }
        if self.runs_once && self.stop_ms.is_none() {
            let node = &self.status.node;
            let reason = format!("interrupted with code {KILLED}: node {node} has lost it");
            self.set(State::Completed(KILLED), &reason);
        } else {
            self.set(State::Gone, "");
        }
    }

    pub(super) fn orphan(&mut self) {
        self.is_orphan = true;
        if self.is_live() {
            self.set(State::Stopping, "");
        }
    }
}
