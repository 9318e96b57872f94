//! Exponential back-off and jitter. The caller keeps the state, and decides when to start over.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

/// The delay that follows `delay`.
#[must_use]
pub fn doubled(delay: Duration, max: Duration) -> Duration {
    exponential(delay, 1, max)
}

/// `first`, doubled for each of the earlier `failures`.
#[must_use]
pub fn exponential(first: Duration, failures: u32, max: Duration) -> Duration {
    first
        .saturating_mul(2_u32.saturating_pow(failures))
        .min(max)
}

/// Between half of `pause` and all of it, so that peers do not retry at once.
#[must_use]
pub fn jittered(pause: Duration, random: u64) -> Duration {
    let half = pause / 2;
    half + part_of(half, random)
}

/// A uniformly distributed fraction of `time`.
#[must_use]
pub fn part_of(time: Duration, random: u64) -> Duration {
    time.mul_f64((random % 1024) as f64 / 1024.0)
}

/// A number that differs between processes and calls; its quality does not matter.
#[must_use]
pub fn random() -> u64 {
    RandomState::new().hash_one(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_jittered_within_its_upper_half() {
        let pause = Duration::from_millis(100);
        for random in [0, 1, 511, 1023, u64::MAX] {
            let jittered = jittered(pause, random);
            assert!(jittered >= pause / 2 && jittered <= pause, "{jittered:?}");
        }
    }

    #[test]
    fn a_pause_is_jittered_between_half_and_all_of_it() {
        let pause = Duration::from_secs(2);
        assert_eq!(jittered(pause, 0), Duration::from_secs(1));
        assert_eq!(jittered(pause, 1023).as_millis(), 1_999);
    }
}
