//! The stream between a relay that runs alone and any lead.
//!
//! ```text
//!  relay -> lead   Announcement   first, then every REPEAT; the leader forgets it after STALE
//!  lead -> relay   Revocations    first, then whenever they changed
//! ```

use netmanager_api::dial::HostPort;
use serde::{Deserialize, Serialize};
use weft_identity::Revoked;

/// Limit of a relay's addresses: each node may dial every one.
pub const MAX_ADDRESSES: usize = 4;
/// Limit of an announcement, bytes.
pub const MAX_ANNOUNCEMENT: usize = 4 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// `HOST:PORT`, at which nodes reach the relay.
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// Revoked certificates of nodes and leads.
    pub revoked: Revoked,
    /// The leads' addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leads: Vec<HostPort>,
}

netmanager_api::include_services!("weft.relay.v1.Registry");
pub use generated::{registry_client::RegistryClient, registry_server};
