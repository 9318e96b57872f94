//! The agent stream: the messages between an agent and the leads.
//!
//! ```text
//!  agent -> lead   Hello                      once, first
//!                  Report                     when it changed
//!                  Alive{sequence}            every third of the lease
//!                  Facts                      when the cluster's operator says others
//!                  Volumes                    after Welcome, then whenever they changed
//!                  Conditions                 load and coordinates, when they changed
//!                  Usage                      traffic and CPU use, when they changed
//!                  Record                     after Welcome, if the leads have lost changes
//!  lead -> agent   Welcome{session, lease}    once, first, when the leader registered the cluster
//!                  Call                       somebody wants to talk to an instance: see [`call`](crate::call)
//!                  Renewed{sequence, reached} the leader counted this Alive
//!                  Assignments, Tables        after Welcome what the agent has not, then whenever they changed
//!                  Patch                      in place of Tables, if only backends have changed
//!                  Reordered                  in place of later Assignments, with only the changed applications
//!                  Record                     whenever an application that it keeps has changed
//!                  Conditions                 of the mesh, when they changed
//! ```
//!
//! Neither side repeats reports, conditions or usage: they hold for as long as the lease does.
//!
//! The agent dials any lead. Reports and assignments are complete and every message may be repeated, so a stream needs
//! no history. A lead resumes from [`Hello::reached`] if it can, because hundreds of agents reconnect at once when a
//! lead fails. Revisions order the messages of leads that lag differently; the agent never goes back to an older one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use control_model::{
    assignment::{Assignment, Want},
    copy_order::Retirement,
    facts::{ClusterFacts, FactDetails},
    host::NodeOrder,
    name::{AppName, InstanceId},
    publish::Publication,
    report::{Changes, Report},
    usage::Usage,
    volume::{VolumeId, VolumeReport},
};
pub use generated::{lead_door_client::LeadDoorClient, lead_door_server};
use netmanager_api::{
    conditions::Conditions,
    dial::HostPort,
    table::{Revision, Service, Table},
};
use serde::{Deserialize, Serialize};
use weft_identity::Revoked;

use crate::{
    call::CallOperation,
    declared::{Addresses, Exports, GoalStates, Goals, Imports, Names},
    protocol::Protocol,
};

/// The largest message that either side takes, bytes: some 20,000 table rows.
pub const MESSAGE_LIMIT: usize = 16 * 1024 * 1024;
/// The width of a session's number.
pub const SESSION_BITS: u32 = 53;

/// The longest interval between reports.
pub const REPORT_AT_LEAST: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(
    clippy::large_enum_variant,
    reason = "a stream queues only a few messages"
)]
pub enum FromAgent {
    /// The first message.
    Hello(Hello),
    /// The state of the cluster.
    Report(Report),
    /// A delta against the last report on this stream.
    Changes(Changes),
    /// Renews the lease; the lead hands it on to the leader.
    Alive {
        /// Counts up within the stream; comes back in [`ToAgent::Renewed`].
        sequence: u64,
        /// The round trip of renewals on a slow line, else 0. The leader waits longer for the next one.
        #[serde(default, skip_serializing_if = "crate::line::is_ordinary")]
        round_trip_ms: u32,
    },
    /// Network coordinates of the nodes and load of the instances; never logged.
    Conditions(Conditions),
    /// Facts that changed since the hello.
    Facts(ClusterFacts),
    /// The cluster's exports.
    Exports(Exports),
    /// The cluster's goals.
    Goals(Goals),
    /// Every slot volume in the agent's data directory.
    Volumes(Vec<VolumeReport>),
    /// Traffic and CPU use of the last few seconds; never logged.
    Usage(Usage),
    /// A [`SealedRecord::sealed`]. All of them come before the first report, if [`Welcome::wants_records`].
    Record(String),
}

/// An application's goal, addresses and volumes, which a cluster keeps in case the leads lose them. Only a lead can read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRecord {
    /// Rises with each change of the application.
    pub stamp: u64,
    pub sealed: String,
}

/// A random session number, below 2^53 so that every JSON reader keeps it exact. It is no secret: the agent also presents a
/// certificate.
#[must_use]
pub fn new_session() -> u64 {
    netmanager_api::backoff::random() >> (u64::BITS - SESSION_BITS)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name; must be the one in the agent's certificate.
    pub cluster: String,
    pub facts: ClusterFacts,
    #[serde(default, skip_serializing_if = "FactDetails::is_empty")]
    pub details: FactDetails,
    /// The session that the agent last had, to be continued unless it was lost meanwhile.
    pub session: Option<u64>,
    /// The number for a new session, drawn by this process. If the welcome is lost, it proves that the session is this agent's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_session: Option<u64>,
    /// The newest assignments that the agent has, (incarnation, log index).
    pub revision: Option<(u64, u64)>,
    /// The resume point from the last [`ToAgent::Renewed`] since the agent started, unless a lead has begun a full
    /// resend since ([`Welcome::goes_on`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<ResumePoint>,
    pub version: String,
    #[serde(flatten)]
    pub protocol: Protocol,
    /// Set if it has taken over from another agent: [`AgentLocation::term`](crate::join::AgentLocation::term).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    /// The stamps of its records; `None` if the agent does not take [`ToAgent::Record`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<BTreeMap<AppName, u64>>,
}

/// The point up to which an agent has received all its updates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumePoint {
    /// The state of the Knowledge Base, (incarnation, log index).
    pub state: (u64, u64),
    /// The lead's version. Another version may project the same state differently.
    pub by: String,
    /// Identifies the revocation list that was sent; `None` if it is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToAgent {
    /// The leader registered the cluster.
    Welcome(Welcome),
    /// The leader counted the renewal of this number.
    Renewed {
        /// Echoes [`FromAgent::Alive`].
        sequence: u64,
        /// All updates up to this point precede this message.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reached: Option<ResumePoint>,
        /// The leads' addresses, if they are new to this stream.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        leads: Vec<HostPort>,
        /// True if other clusters reach the leads at `leads`, so that an agent learns them behind a Service too.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_routable: bool,
    },
    /// The complete list of instances that the cluster must run or stop.
    Assignments(Assignments),
    /// The tables that changed, by node name; a node that is not named keeps its own.
    Tables(BTreeMap<String, Table>),
    /// Only to an agent of [`Protocol::OWN`].
    Patch(TablePatch),
    /// Only to an agent of [`Protocol::OWN`].
    Reordered(AssignmentPatch),
    /// The mesh's coordinates and load, as far as this cluster's tables refer to them; complete.
    Conditions(Conditions),
    /// A request for logs, exec or port forwarding.
    Call(Call),
    /// The answer to [`FromAgent::Exports`].
    Addresses(Addresses),
    /// The answer to [`FromAgent::Goals`].
    GoalStates(GoalStates),
    /// The second answer to [`FromAgent::Exports`]. Needs [`Exports::wants_imports`].
    Imports(Imports),
    /// The third. Needs [`Exports::wants_names`].
    Names(Names),
    /// A later [`Exports::elected_ms`] than the agent's own.
    Elected(i64),
    /// A record to keep, or `None` to drop one. Needs [`Hello::records`].
    Record(AppName, Option<SealedRecord>),
}

/// A call that waits for the agent, on another connection to the same lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The lead's identifier for the call.
    pub number: String,
    pub instance: InstanceId,
    #[serde(rename = "wish")]
    pub operation: CallOperation,
}

/// The complete list of instances that the cluster must run or stop.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignments {
    /// The state of the Knowledge Base that they show, (incarnation, log index).
    pub revision: (u64, u64),
    /// Every order for the cluster; an instance that none names is left alone and reported.
    pub list: Vec<Assignment>,
    /// Revoked certificates of its nodes, its agent, the leads and the relays.
    #[serde(default, skip_serializing_if = "Revoked::is_empty")]
    pub revoked: Revoked,
    /// The volumes to delete; each is named until the agent no longer lists it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delete_volumes: Vec<VolumeId>,
    /// The volumes to delete on one node only, by node. Another host has a copy that stays.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub delete_copies: BTreeMap<String, Vec<VolumeId>>,
    /// The orders for copies that are no slot's data, by node. The empty name stands for the agent's own host.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retirements: BTreeMap<String, Vec<Retirement>>,
    /// The nodes that are drained or being removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, NodeOrder>,
    /// The ports to open on every node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Publication>,
}

/// The difference from the last assignments of the same stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentPatch {
    pub applications: BTreeSet<String>,
    /// Their list has all orders of these applications, and no others. The rest is complete.
    pub assignments: Assignments,
}

impl AssignmentPatch {
    /// The complete assignments, given the `last` list.
    #[must_use]
    pub fn apply(self, mut last: Vec<Assignment>) -> Assignments {
        last.retain(|it| !self.applications.contains(it.id.application()));
        last.extend(self.assignments.list);
        let is_run = |it: &Assignment| it.want != Want::Stop;
        last.sort_by(|a, b| {
            let [one, other] = [a, b].map(|it| it.id.service.split('/'));
            is_run(a).cmp(&is_run(b)).then_with(|| one.cmp(other))
        });
        Assignments {
            list: last,
            ..self.assignments
        }
    }
}

/// The parameters of an agent's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The cluster's session: another one means that the cluster was lost in between.
    pub session: u64,
    /// The time that the leader waits for a renewal.
    pub lease_ms: u64,
    /// Agents spread their reconnects over this time when the lead fails, as far as their lease allows.
    #[serde(default)]
    pub spread_ms: u64,
    #[serde(flatten)]
    pub protocol: Protocol,
    /// True if the lead resumes from [`Hello::reached`]; otherwise it resends everything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub goes_on: bool,
    /// True if the agent's assignments are current and will not be resent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_stand: bool,
    /// True if the leads relay on their port, so that the agent may list their addresses as relays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relays: bool,
    /// True if the agent may have a record that the leads have lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_records: bool,
}

/// New entries of services, for tables that the agent has got on the same stream. It spares a cluster one table for each of
/// its nodes when only backends have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TablePatch {
    /// The revision that the tables have afterwards.
    pub revision: Revision,
    pub nodes: Vec<String>,
    /// Without callers. A table takes those that it has.
    pub services: Vec<Service>,
}

impl TablePatch {
    /// The patched copies of the nodes' tables, as far as `known` has them.
    pub fn apply<'a>(&self, known: impl Fn(&str) -> Option<&'a Table>) -> BTreeMap<String, Table> {
        let patched = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.clone(), self.applied_to(known(node)?.clone()))));
        patched.collect()
    }

    #[must_use]
    pub fn applied_to(&self, mut table: Table) -> Table {
        let newer = BTreeMap::from_iter(self.services.iter().map(|it| (&it.name, it)));
        table.revision = self.revision;
        for service in &mut table.services {
            if let Some(newer) = newer.get(&service.name) {
                service.patch(newer);
            }
        }
        table
    }
}

impl Welcome {
    #[must_use]
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    #[must_use]
    pub fn spread(&self) -> Duration {
        Duration::from_millis(self.spread_ms)
    }
}

netmanager_api::include_services!("weft.agent.v1.LeadDoor");
