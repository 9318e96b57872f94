//! Rate caps that drop, and share a scarce rate fairly.
//!
//! A cap is a token bucket with dynamic thresholds (Choudhury and Hahne, 1998): the more a sender has passed lately, the
//! fuller the bucket must be for its next packet. The heaviest senders thus lose packets first, and end up with equal
//! shares of what the others leave. Small packets are accounted apart, so probes pass beside their own node's bulk.

use std::{
    num::NonZeroU64,
    time::{Duration, Instant},
};

use netmanager_api::relay::MAX_PAYLOAD;

/// Largest payload that counts as small, bytes: probes, handshakes, candidates and TCP acknowledgements.
pub(crate) const SMALL: usize = 512;
/// Headers of the frame, TLS, TCP and IP, bytes. They keep empty packets from being free.
const OVERHEAD: usize = 80;
/// A bucket holds the rate of this time, and usage decays with it.
const WINDOW: Duration = Duration::from_millis(100);
/// Tokens that only small packets may take, bytes.
const RESERVE: f64 = 16_384.0;

/// The bytes that a payload counts for.
pub(crate) fn cost(size: usize) -> usize {
    size + OVERHEAD
}

/// Bytes that a sender has passed lately, decaying exponentially.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    small: f64,
    all: f64,
    at: Instant,
}

impl Usage {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            small: 0.0,
            all: 0.0,
            at: now,
        }
    }

    /// The tokens that a shared bucket must keep for lighter senders.
    pub(crate) fn threshold(&mut self, size: usize, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.at);
        let decay = (-elapsed.div_duration_f64(WINDOW)).exp();
        self.small *= decay;
        self.all *= decay;
        self.at += elapsed;
        // Half, so that a lone sender at the full rate still finds room for a burst.
        (if size <= SMALL { self.small } else { self.all }) / 2.0
    }

    pub(crate) fn add(&mut self, size: usize) {
        let cost = cost(size) as f64;
        self.all += cost;
        if size <= SMALL {
            self.small += cost;
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenBucket {
    bytes_per_second: f64,
    capacity: f64,
    tokens: f64,
    at: Instant,
}

impl TokenBucket {
    pub(crate) fn new(bits_per_second: NonZeroU64, now: Instant) -> Self {
        let bytes_per_second = bits_per_second.get() as f64 / 8.0;
        let window = bytes_per_second * WINDOW.as_secs_f64();
        let capacity = window + RESERVE + 2.0 * cost(MAX_PAYLOAD) as f64;
        Self {
            bytes_per_second,
            capacity,
            tokens: capacity,
            at: now,
        }
    }

    /// True if `threshold` tokens remain after a payload of `size` bytes.
    pub(crate) fn admits(&mut self, size: usize, threshold: f64, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.at);
        let refilled = self.tokens + elapsed.as_secs_f64() * self.bytes_per_second;
        self.tokens = refilled.min(self.capacity);
        self.at += elapsed;
        let reserve = if size <= SMALL { 0.0 } else { RESERVE };
        self.tokens >= cost(size) as f64 + threshold + reserve
    }

    pub(crate) fn take(&mut self, size: usize) {
        self.tokens -= cost(size) as f64;
    }
}
