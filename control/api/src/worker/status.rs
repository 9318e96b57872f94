//! The status of an instance, as a driver publishes it and a worker reports it.

use std::ops::BitOr;

use control_model::{image::ImageStatus, report::NodeWait};
use serde::{Deserialize, Serialize};

/// The driver's view of one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node it was given; empty for one that was stopped before it ran.
    pub node: String,
    pub state: State,
    /// The process generation: increases with every start.
    pub life: u64,
    /// A readable reason for not serving; empty while it serves.
    pub reason: String,
    pub families: Families,
    #[serde(default, skip_serializing_if = "ImageStatus::is_default")]
    pub image: ImageStatus,
    /// True if it lacks probes, and listens on one of its ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_listening: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_wait: Option<NodeWait>,
}

impl Status {
    /// The status of an instance that has had no process yet.
    #[must_use]
    pub fn new(node: &str, state: State, reason: &str) -> Self {
        Self {
            node: node.to_owned(),
            state,
            life: 0,
            reason: reason.to_owned(),
            families: Families::BOTH,
            image: ImageStatus::default(),
            is_listening: false,
            node_wait: None,
        }
    }

    /// True if nothing of the instance is left on its node.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.state, State::Gone | State::Refused)
    }
}

/// The address families on which an instance accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Families {
    pub v4: bool,
    pub v6: bool,
}

impl Families {
    pub const NONE: Self = Self {
        v4: false,
        v6: false,
    };
    pub const BOTH: Self = Self { v4: true, v6: true };
}

impl Default for Families {
    fn default() -> Self {
        Self::BOTH
    }
}

impl BitOr for Families {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            v4: self.v4 || other.v4,
            v6: self.v6 || other.v6,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is being attached or started, and has not answered yet.
    Starting,
    /// Its process runs and is ready.
    Serving,
    /// Its process runs, but is not ready any more.
    Silent,
    /// Its process has ended; another one starts after a back-off.
    Restarting,
    /// It cannot be run here (no such command, no such node), and nothing of it runs.
    Refused,
    /// A job has ended for good, with this exit code. Its logs stay until it is stopped.
    Completed(i32),
    /// It is being stopped.
    Stopping,
    /// No process of it is left, no attachment, and none will come back by itself.
    Gone,
}
