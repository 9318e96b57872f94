//! Timers for periodic work, which fire together.
//!
//! Most of an idle daemon's CPU time goes into waking with cold caches. Once [`align`] was called, these timers fire at the
//! multiples of their period on the wall clock, so a host's daemons wake about once a second. Before, as in tests and in the
//! simulation, they are ordinary timers.

use std::{
    sync::OnceLock,
    time::{Duration, UNIX_EPOCH},
};

use tokio::time::{self, Instant, Interval, MissedTickBehavior, Sleep};

/// An instant, and the wall clock's time at it.
static ORIGIN: OnceLock<(Instant, Duration)> = OnceLock::new();

/// Aligns this process's timers. Later steps of the wall clock do not move them.
pub fn align() {
    ORIGIN.get_or_init(|| (Instant::now(), UNIX_EPOCH.elapsed().unwrap_or_default()));
}

/// The next beat, which is at most `period` away.
#[must_use]
pub fn next(period: Duration) -> Instant {
    let now = Instant::now();
    let time = ORIGIN.get().map(|(at, time)| *time + (now - *at));
    now + time.map_or(period, |time| until_multiple(time, period))
}

pub fn sleep(period: Duration) -> Sleep {
    time::sleep_until(next(period))
}

/// Ticks at once, and then at each beat.
#[must_use]
pub fn interval(period: Duration) -> Interval {
    let mut ticks = time::interval_at(next(period) - period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn until_multiple(time: Duration, period: Duration) -> Duration {
    let past = time.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period - Duration::from_nanos(past as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_beat_is_never_now_and_never_more_than_a_period_away() {
        let ms = Duration::from_millis;
        let waits = [4_000, 4_001, 5_999].map(|time| until_multiple(ms(time), ms(2_000)));
        assert_eq!(waits, [ms(2_000), ms(1_999), ms(1)]);
    }
}
