//! Log time: the clock that stamps entries. It tolerates wall clocks that disagree or jump.
//!
//! Log time is ahead of the wall clock if an earlier leader's clock was ahead, or if the clock was set back. Only
//! a large offset is undone by a command. Pausing it until the clocks catch up would stall everything that waits on it: a fence, the back-off
//! after a cluster's refusal, a drain. So it advances more slowly than real time: nothing expires early, and the two
//! converge.
//!
//! Log time is behind if the leader's clock was set forward, or a new leader's clock is ahead. Jumping at once would
//! end a fence that has just begun, and a single-writer service would have two writers. So it advances in real time,
//! and jumps only when no fence is pending ([`Replica::stamp_ms`](crate::replica::Replica::stamp_ms)).

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

/// The rate of log time while it is ahead, as a fraction of real time. An offset of 541 s is absorbed in 72 minutes.
const PACE: (u32, u32) = (7, 8);

/// The current time as extrapolated from the log, in milliseconds since the Unix epoch.
#[derive(Debug, Default)]
pub struct LogTime(Mutex<Option<Bounds>>);

#[derive(Clone, Copy, Debug)]
struct Bounds {
    least: LogTimeSample,
    most: LogTimeSample,
    /// The timestamp of the last entry.
    last_ms: u64,
}

/// A time in the log, and when this lead saw it.
#[derive(Clone, Copy, Debug)]
struct LogTimeSample {
    time_ms: u64,
    at: Instant,
}

impl LogTimeSample {
    /// Extrapolates the sample to now, at the rate `of / whole`.
    fn now_ms(self, (of, whole): (u32, u32)) -> u64 {
        let passed = self.at.elapsed() * of / whole;
        let passed_ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        self.time_ms.saturating_add(passed_ms)
    }
}

impl Bounds {
    fn least_ms(self) -> u64 {
        self.least.now_ms(PACE)
    }

    fn most_ms(self) -> u64 {
        self.most.now_ms((1, 1))
    }
}

impl LogTime {
    fn bounds(&self) -> MutexGuard<'_, Option<Bounds>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the timestamp of an applied entry.
    pub fn see(&self, log_time_ms: u64) {
        let seen = LogTimeSample {
            time_ms: log_time_ms,
            at: Instant::now(),
        };
        let mut bounds = self.bounds();
        // The log has been rewound.
        bounds.take_if(|it| log_time_ms < it.last_ms);
        let known = bounds.get_or_insert(Bounds {
            least: seen,
            most: seen,
            last_ms: 0,
        });
        known.last_ms = log_time_ms;
        if log_time_ms > known.least_ms() {
            known.least = seen;
        }
        if log_time_ms > known.most_ms() {
            known.most = seen;
        }
    }

    /// The lower bound of the current log time, or 0 before the first entry.
    pub fn least_ms(&self) -> u64 {
        self.bounds().map_or(0, Bounds::least_ms)
    }

    /// The current log time: `wall_ms`, clamped to the bounds.
    pub fn now_ms(&self, wall_ms: u64) -> u64 {
        self.bounds().map_or(wall_ms, |known| {
            wall_ms.min(known.most_ms()).max(known.least_ms())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_of_the_log_goes_on_slower_than_a_clock_and_never_back() {
        let time = LogTime::default();
        assert_eq!(time.least_ms(), 0);
        time.see(5_000);
        advance(Duration::from_millis(800)).await;
        assert_eq!(time.least_ms(), 5_700);
        time.see(5_600);
        assert_eq!(time.least_ms(), 5_700);
        time.see(9_000);
        advance(Duration::from_millis(80)).await;
        assert_eq!(time.least_ms(), 9_070);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_the_log_is_that_of_day_as_far_as_a_clock_can_have_come() {
        let time = LogTime::default();
        assert_eq!(time.now_ms(7), 7);
        time.see(5_000);
        advance(Duration::from_millis(800)).await;
        for (wall, want) in [(0, 5_700), (5_750, 5_750), (5_800, 5_800), (99_000, 5_800)] {
            assert_eq!(time.now_ms(wall), want, "{wall}");
        }
        // A delayed entry does not hold the time back.
        time.see(5_790);
        assert_eq!(time.now_ms(99_000), 5_800);
        time.see(9_000);
        assert_eq!(time.now_ms(99_000), 9_000);
    }
}
