//! The rules for a node's table that leads and agents share: leads project it, and agents amend it.

use netmanager_table::{BackendState, Port, Protocol};
use serde::{Deserialize, Serialize};

use crate::report::Phase;

pub mod amend;
pub mod egress;
pub mod groups;
pub mod ports;

/// A binding's stage, which decides the traffic that it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BindingState {
    /// It takes new flows when it is ready.
    Active,
    /// The target of a migration: nodes only try to reach it.
    Probing,
    /// It keeps its flows and gets no new ones.
    Draining {
        /// Log time at which it is stopped even if flows remain.
        deadline_ms: u64,
    },
    /// It must stop; gone when its agent says so.
    Stopping,
}

/// The facts that decide how a table lists an instance.
pub struct Health {
    pub state: BindingState,
    pub phase: Phase,
    pub node_forwards: bool,
    pub keeps_connections: bool,
    /// See `Service::is_called_by_replicas`.
    pub is_called_by_replicas: bool,
    /// `publishNotReadyAddresses`.
    pub publishes_unready: bool,
}

impl Health {
    /// `None` ends the instance's flows.
    pub fn backend_state(&self) -> Option<BackendState> {
        let is_draining = match (self.phase, self.state) {
            (Phase::Ready, BindingState::Active) => return Some(BackendState::Ready),
            (Phase::Ready, BindingState::Probing) => return Some(BackendState::Probing),
            (Phase::Ready, BindingState::Draining { .. }) => return Some(BackendState::Draining),
            (Phase::Starting | Phase::NotReady, BindingState::Active)
                if self.publishes_unready && self.node_forwards =>
            {
                return Some(BackendState::Ready);
            }
            // The members of a quorum get ready only by talking to each other.
            (Phase::Starting | Phase::NotReady, BindingState::Active)
                if self.is_called_by_replicas =>
            {
                true
            }
            (Phase::NotReady, BindingState::Active | BindingState::Draining { .. })
            | (Phase::Ready | Phase::NotReady, BindingState::Stopping) => self.keeps_connections,
            _ => false,
        };
        // A lost node closes no connections.
        (is_draining && self.node_forwards).then_some(BackendState::Draining)
    }

    pub fn is_unready(&self) -> bool {
        self.state == BindingState::Active && self.phase != Phase::Ready && !self.publishes_unready
    }
}

/// An unready instance may only be busy, and a stopping one needs its connections to finish its work. Once the process
/// has died, its kernel closes them. A UDP flow has no such end, so unless it follows, it would stay with a dead process.
/// Beside a TCP port, the nodes move the UDP flows of an unready instance.
pub fn keeps_connections(ports: &[Port]) -> bool {
    ports.iter().any(|port| port.protocol == Protocol::Tcp) || ports.iter().all(|port| port.follow)
}
