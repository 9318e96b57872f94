//! Connections over slow links: timeouts grow with the bytes sent, and only silence ends a connection early.
//!
//! An HTTP/2 ping waits behind all that was written before it, so its answer says little about a busy line. TCP knows better
//! whether data still arrive.

use std::{io, time::Duration};

pub use control_model::line::transfer_time;
use netmanager_api::round_trip::MAX_ALLOWANCE;
use socket2::SockRef;
use tokio::net::TcpStream;

/// Unsent bytes that the kernel holds: a ping or a heartbeat cannot overtake them.
const UNSENT: u32 = 32 << 10;

/// An agent offers this beside `h2`, so that a busy lead can make agents wait, and nobody else. It is never selected.
pub const AGENT_ALPN: &[u8] = b"weft-agent";

/// The ping timeout on a connection that may be saturated.
pub const BUSY_PING: Duration = Duration::from_secs(30);

/// Time in which data must be acknowledged, where something else notices a dead peer sooner.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10).saturating_add(MAX_ALLOWANCE);

/// A server's limit for a TLS handshake, before which it knows no round trip: 5 s of buffer, and one lost segment.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn is_ordinary(round_trip_ms: &u32) -> bool {
    *round_trip_ms == 0
}

/// The time that a change of so many bytes may take: to a lead, from there to the leader, and on to a majority.
#[must_use]
pub fn change_time(bytes: usize) -> Duration {
    3 * transfer_time(bytes)
}

/// Keeps a connection's queue short, and has it break once its peer has acknowledged nothing for `silence`.
///
/// # Errors
/// When the kernel refuses an option.
pub fn tune(tcp: &TcpStream, silence: Duration) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let socket = SockRef::from(tcp);
    socket.set_tcp_notsent_lowat(UNSENT)?;
    socket.set_tcp_user_timeout(Some(silence))
}
