//! The members of the Raft group.

use std::net::SocketAddr;

use netmanager_api::dial::HostPort;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// The lead's address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
}

/// One lead, as a member of the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lead {
    /// Its name.
    pub name: String,
    /// Its Raft member ID; a lead that lost its disk rejoins with a new one.
    pub id: u64,
    /// The lead's address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// Its `--advertise`, `HOST:PORT`, if that is a name or another address; absent if the lead is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertised: Option<String>,
    /// The Kubernetes cluster in which it runs; absent on a host, or if the lead is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// True if its address is that of its pod, which other clusters do not reach.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// `leader`, `voter`, or `learner`: it catches up, and becomes a voter then.
    pub role: String,
    /// True if the lead that serves this request can reach it.
    pub answers: bool,
    /// The end of its log, as far as the leader knows.
    pub log_index: Option<u64>,
    /// The last log entry that it has applied.
    pub applied_index: Option<u64>,
    /// Its version.
    pub version: Option<String>,
    /// Its disk space; absent if the lead is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<LeadDisk>,
    /// Its state hash at the last checkpoint; absent before the first checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<LeadState>,
    /// Its Raft timers; absent if the lead is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers: Option<LeadTimers>,
    /// The SHA-256 fingerprints of the CAs that it trusts, in hexadecimal, with the signing CA first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// The expiry of its issuer of agent certificates; `None` if it signs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ends_ms: Option<u64>,
    /// The expiry of its own certificate; absent if the lead is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_ends_ms: Option<u64>,
    /// Its wall clock, not log time; absent if the lead is unreachable. All leads are queried at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// The member ID of the lead that is removed once this one is a voter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
}

impl Lead {
    /// The name that it advertises, or else its address.
    #[must_use]
    pub fn host(&self) -> HostPort {
        let advertised = self.advertised.as_ref().and_then(|it| it.parse().ok());
        advertised.unwrap_or_else(|| self.address.into())
    }
}

/// The hash of a lead's replicated state at one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeadState {
    /// The index of the last log entry that the state includes.
    pub index: u64,
    /// Its SHA-256, hexadecimal digits: the same on every lead.
    pub hash: String,
    /// True if another lead has a different hash.
    pub differs: bool,
}

/// The file system of a lead's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeadDisk {
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Bytes held in reserve, which changes may not use.
    pub reserve_bytes: u64,
    /// True if disk space is low. Writes are refused while too few leads have enough.
    pub is_short: bool,
}

/// A lead's Raft timers, which adapt to round-trip times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeadTimers {
    /// The longest of its round-trip times to the other leads, microseconds; nothing while none is measured.
    pub rtt_us: Option<u64>,
    /// The heartbeat interval and timeout, milliseconds.
    pub heartbeat_ms: u64,
    /// The election timeout, milliseconds.
    pub election_ms: u64,
}

/// A request to add or replace a lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeadRequest {
    /// The name in its certificate.
    pub name: String,
    /// The lead's address, `HOST:PORT`. The lead that is asked resolves a name.
    #[schema(value_type = String)]
    pub address: HostPort,
    /// The lead that leaves once the new one is a voter.
    #[serde(default)]
    pub replaces: Option<String>,
}

/// A lead was added to the Raft group, and can now join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeadAdded {
    /// Its name.
    pub name: String,
    /// Its Raft member ID.
    pub id: u64,
    /// The lead's address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The members to join through: `NAME=HOST:PORT`.
    pub join: Vec<String>,
}

/// The leads have lost changes. They cannot know which ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostHistory {
    /// Log time at which they noticed it.
    pub at_ms: u64,
    /// `rollback` if a cluster has seen more than they have, `restore` or `recovery`.
    pub cause: String,
    /// The tokens and join strings from before the loss that are valid, and may have been revoked. Only for admins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub credentials: Vec<String>,
    /// The applications that no cluster ran then, which may have been deleted. Only for admins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub applications: Vec<String>,
}
