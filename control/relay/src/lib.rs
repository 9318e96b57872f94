//! Forwards sealed WireGuard datagrams between nodes that have no direct path: the server of
//! [`netmanager_api::relay`].
//!
//! ```text
//!  TCP --> TLS (a node's certificate) --> connection --> router: listed both ways? within the rates?
//!                                         connection <-- outbox of the receiver
//! ```
//!
//! [`Relay::serve`] runs it on a listener, [`RelayThread`] beside a lead, and [`run`] as a process of its own, which
//! announces itself to the leads. A relay neither reads payloads nor knows any table.
#![forbid(unsafe_code)]

mod connection;
#[cfg(test)]
mod fixture;
mod metrics;
mod outbox;
mod rate;
mod router;
mod server;
mod standalone;
mod thread;

use std::{io, net::SocketAddr, num::NonZeroU64, path::PathBuf};

use weft_identity::IdentityError;

pub use crate::{
    server::{Relay, is_asked_for, listen},
    standalone::{Listeners, Options, run},
    thread::RelayThread,
};

/// The default connection limit: 10,000 nodes, with headroom.
pub const CONNECTIONS: usize = 16_384;

/// By default, rates have no cap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Cap of all forwarded traffic, bits per second.
    pub rate_bps: Option<NonZeroU64>,
    /// Cap of the traffic that one node sends, bits per second.
    pub node_rate_bps: Option<NonZeroU64>,
    /// Further connections are closed.
    pub connections: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            rate_bps: None,
            node_rate_bps: None,
            connections: CONNECTIONS,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error("failed to load the credentials in {}", dir.display())]
    Credentials {
        dir: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("the certificate is {0}, not a relay's: issue one with weft cert issue --role relay")]
    OtherRole(String),
    #[error("--advertise names {count} addresses: give 1 to {limit}")]
    Addresses { count: usize, limit: usize },
    #[error("--lead is missing: name at least one lead as HOST:PORT")]
    NoLead,
    #[error("failed to listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}
