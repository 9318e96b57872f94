//! Rate limits per key, such as requests per caller or messages per node.

use std::{hash::Hash, num::NonZeroU32, time::Duration};

use governor::{
    DefaultKeyedRateLimiter, Quota, RateLimiter,
    clock::{Clock, DefaultClock},
};

/// Idle keys are dropped beyond this many.
const KNOWN: usize = 4_096;

/// A rate limiter with bursts, per key.
#[derive(Debug)]
pub struct Rates<K: Clone + Eq + Hash>(DefaultKeyedRateLimiter<K>);

impl<K: Clone + Eq + Hash> Rates<K> {
    /// Allows bursts of `times * per_second`.
    #[must_use]
    pub fn new(per_second: NonZeroU32, times: NonZeroU32) -> Self {
        let burst = per_second.saturating_mul(times);
        let quota = Quota::per_second(per_second).allow_burst(burst);
        Self(RateLimiter::keyed(quota))
    }

    /// Counts one event for `key`.
    ///
    /// # Errors
    /// The time to wait, if `key` is over its limit.
    pub fn count(&self, key: &K) -> Result<(), Duration> {
        if self.0.len() > KNOWN {
            self.0.retain_recent();
        }
        let checked = self.0.check_key(key);
        checked.map_err(|until| until.wait_time_from(DefaultClock::default().now()))
    }

    /// Waits until `key` is within its limit, then counts one event.
    pub async fn wait(&self, key: &K) {
        while let Err(wait) = self.count(key) {
            tokio::time::sleep(wait).await;
        }
    }
}
