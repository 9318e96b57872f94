//! Exponential back-off for calls to the API server.

use std::time::Duration;

use netmanager_api::backoff::doubled;
use tokio::time::Instant;

const FIRST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(30);

/// The time of the next try.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) due: Instant,
    pause: Duration,
}

impl Backoff {
    pub(crate) fn new(due: Instant) -> Self {
        Self { due, pause: FIRST }
    }

    /// The back-off after a try that ended at `now`.
    pub(crate) fn next(self, now: Instant) -> Self {
        Self {
            due: now + self.pause,
            pause: doubled(self.pause, LONGEST),
        }
    }
}
