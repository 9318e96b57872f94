//! The stream between a relay that runs alone and any lead.
//!
//! ```text
//!  relay -> lead   Announcement   first, then every REPEAT; the leader forgets it after STALE
//!  lead -> relay   Revocations    first, then whenever they changed
//! ```

use netmanager_api::identity::Revoked;
use serde::{Deserialize, Serialize};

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
    include!(concat!(env!("OUT_DIR"), "/weft.relay.v1.Registry.rs"));
}
pub use generated::{registry_client::RegistryClient, registry_server};
