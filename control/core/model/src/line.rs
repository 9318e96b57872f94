//! Time limits that grow with the size of a message.

use std::time::Duration;

/// The slowest line that is waited for, bytes per second.
const SLOWEST: u64 = 16 << 10;

/// The time that so many bytes may take.
#[must_use]
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes as u64).saturating_mul(1_000) / SLOWEST)
}
