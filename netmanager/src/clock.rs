//! The kernel's clock.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Kernel monotonic time, the clock of the flows.
pub(crate) fn monotonic() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map(Duration::from)
        .expect("every Linux has a monotonic clock")
}
