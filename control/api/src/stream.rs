//! The agent stream: what an agent and the leads say to each other.
//!
//! ```text
//!  agent -> lead   Hello                      once, first
//!                  Report                     when it changed, and at least every REPORT_AT_LEAST
//!                  Alive{sequence}            every third of the lease
//!                  Facts                      when the cluster's operator says others
//!                  Conditions                 load and coordinates: when they changed, and every few seconds
//!  lead -> agent   Welcome{session, lease}    once, first, when the leader registered the cluster
//!                  Call                       somebody wants to talk to an instance: see [`call`](crate::call)
//!                  Renewed{sequence, reached} the leader counted this Alive
//!                  Assignments, Tables        after Welcome what the agent has not, then whenever they changed
//!                  Conditions                 of the mesh, the answer to the agent's
//! ```
//!
//! The agent dials any lead. Reports and assignments are complete and every message may come again, so a
//! stream needs no history. Where the agent says how far it was told all ([`Hello::reached`]), another lead goes on from
//! there: when a lead falls, hundreds of agents come to the others at once. Revisions order what comes from
//! leads that are not equally far; the agent never goes back to an older one.

use std::{collections::BTreeMap, time::Duration};

use control_core::{
    assignment::Assignment,
    report::{Changes, ClusterFacts, InstanceId, Report},
};
use netmanager_api::{conditions::Conditions, identity::Revoked, table::Table};
use serde::{Deserialize, Serialize};

use crate::{
    call::Wish,
    declared::{Addresses, Exports, GoalStates, Goals},
};

/// The largest message that either side takes, bytes: some 20,000 table rows.
pub const MESSAGE_LIMIT: usize = 16 * 1024 * 1024;

/// The longest that an agent is silent about its state.
pub const REPORT_AT_LEAST: Duration = Duration::from_secs(10);

/// What an agent says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromAgent {
    /// The first message.
    Hello(Hello),
    /// The state of the cluster.
    Report(Report),
    /// What changed of it since it was last said on this stream, to a lead that takes this ([`Welcome::takes_changes`]).
    Changes(Changes),
    /// Renews the lease; the lead hands it on to the leader.
    Alive {
        /// Counts up within the stream; comes back in [`ToAgent::Renewed`].
        sequence: u64,
    },
    /// Where the cluster's nodes are and how loaded its instances; never in the log.
    Conditions(Conditions),
    /// What the cluster's operator says of it since the hello, to a lead that takes this ([`Welcome::takes_facts`]).
    Facts(ClusterFacts),
    /// The cluster's exports, to a lead that takes them ([`Welcome::takes_declared`]).
    Exports(Exports),
    /// The cluster's goals, likewise.
    Goals(Goals),
}

/// Who an agent is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name; must be the one in the agent's certificate.
    pub cluster: String,
    /// What the cluster's operator says of it.
    pub facts: ClusterFacts,
    /// The session that the agent last had, to be continued unless it was lost meanwhile.
    pub session: Option<u64>,
    /// The newest assignments that the agent has, (incarnation, log index).
    pub revision: Option<(u64, u64)>,
    /// Up to where the agent was told all, since it was started: the last [`ToAgent::Renewed`] said so, and no lead has told
    /// it anew since ([`Welcome::goes_on`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<Reached>,
    /// Version of the agent.
    pub version: String,
    /// Whether the agent takes [`ToAgent::Call`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_calls: bool,
}

/// Up to where an agent was told all that concerns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The state of the Knowledge Base, (incarnation, log index).
    pub state: (u64, u64),
    /// The version of the program that worked it out: another may make something else of the same state.
    pub by: String,
    /// Which list of certificates that count no more it was told; `None` where there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<String>,
}

/// What a lead says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToAgent {
    /// The leader registered the cluster.
    Welcome(Welcome),
    /// The leader counted the renewal of this number.
    Renewed {
        /// Of the [`FromAgent::Alive`] that it answers.
        sequence: u64,
        /// Up to where all was said before this.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reached: Option<Reached>,
    },
    /// What the cluster must run, complete.
    Assignments(Assignments),
    /// The tables that changed, by node name; a node that is not named keeps its own.
    Tables(BTreeMap<String, Table>),
    /// The same of the mesh, as far as this cluster's tables name it; complete.
    Conditions(Conditions),
    /// Somebody calls an instance; to an agent that takes this ([`Hello::takes_calls`]).
    Call(Call),
    /// The answer to [`FromAgent::Exports`].
    Addresses(Addresses),
    /// The answer to [`FromAgent::Goals`].
    GoalStates(GoalStates),
}

/// A call that waits for the agent, on another connection to the same lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// By which the lead knows it.
    pub number: String,
    /// The instance.
    pub instance: InstanceId,
    /// What is wanted of it.
    pub wish: Wish,
}

/// What a cluster must run, and what it must have stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignments {
    /// The state of the Knowledge Base that they show, (incarnation, log index).
    pub revision: (u64, u64),
    /// Every order for the cluster; an instance that none names is left alone and reported.
    pub list: Vec<Assignment>,
    /// The certificates of its nodes, of leads, and earlier ones of its agent that count no more.
    #[serde(default, skip_serializing_if = "Revoked::is_empty")]
    pub revoked: Revoked,
}

/// What an agent works under.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The cluster's session: another one means that the cluster was lost in between.
    pub session: u64,
    /// How long the leader waits for a renewal, milliseconds.
    pub lease_ms: u64,
    /// Within this time the agent comes to another lead when this one falls, milliseconds: not all agents at once.
    #[serde(default)]
    pub spread_ms: u64,
    /// Whether the lead takes [`FromAgent::Changes`].
    #[serde(default)]
    pub takes_changes: bool,
    /// Whether the lead takes [`FromAgent::Facts`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_facts: bool,
    /// True where the lead takes [`FromAgent::Exports`] and [`FromAgent::Goals`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_declared: bool,
    /// Whether only what is new since [`Hello::reached`] is said; the agent is told all anew otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub goes_on: bool,
    /// Whether the agent's orders are the newest: they are not said again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_stand: bool,
}

impl Welcome {
    /// How long the leader waits for a renewal.
    #[must_use]
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// Within what time the agent comes to another lead when this one falls.
    #[must_use]
    pub fn spread(&self) -> Duration {
        Duration::from_millis(self.spread_ms)
    }
}

#[allow(
    clippy::all,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    unused_qualifications,
    reason = "generated"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/weft.agent.v1.LeadDoor.rs"));
}
pub use generated::{lead_door_client::LeadDoorClient, lead_door_server};
