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

#[cfg(test)]
mod fixture;
mod metrics;
mod outbox;
mod rate;
mod router;
mod server;
mod standalone;
mod thread;

pub use crate::{
    router::{CONNECTIONS, Limits},
    server::{Relay, is_asked_for, listen},
    standalone::{Listeners, Options, RelayError, run},
    thread::RelayThread,
};
