//! Timeouts that follow the round trip, so that a slow line is not taken for a dead one.

use std::time::Duration;

/// The round trip for which the fixed part of every timeout is made.
pub const ORDINARY: Duration = Duration::from_millis(250);
/// TCP takes about this many round trips to deliver a segment that is lost twice.
const TRIPS: u32 = 6;
/// Enough for a modem with 5 s of buffer.
pub const MAX_ALLOWANCE: Duration = Duration::from_secs(30);

/// The time to add to a stream's timeout. It is zero on a good line.
#[must_use]
pub fn allowance(round_trip: Duration) -> Duration {
    let excess = round_trip.saturating_sub(ORDINARY);
    excess.saturating_mul(TRIPS).min(MAX_ALLOWANCE)
}

/// The time to add to the timeout of a datagram, which nobody repeats.
#[must_use]
pub fn datagram_allowance(round_trip: Duration) -> Duration {
    allowance(round_trip) / 3
}
