//! Waiting for a condition instead of sleeping for a guess.

use std::{
    fmt::Display,
    io, thread,
    time::{Duration, Instant},
};

use weft_rig::wait::poll;

use crate::{steal::CpuTime, still::stood_still};

const REST: Duration = Duration::from_millis(5);
/// The interval for conditions that send a request.
const ASYNC_REST: Duration = Duration::from_millis(20);
/// A stall of one heartbeat may unseat a leader.
const DISTURBS: Duration = Duration::from_millis(250);
/// Attempts allowed, since a stalled machine may disturb some.
const ATTEMPTS: usize = 20;

/// Steal and stalls extend a timeout by at most this factor.
const PATIENCE: f64 = 5.0;

/// Timeout multiplier for emulated machines, from `WEFT_TEST_SLOWNESS`.
fn slowness() -> u32 {
    let given = std::env::var("WEFT_TEST_SLOWNESS").ok();
    given.and_then(|number| number.parse().ok()).unwrap_or(1)
}

/// Scales `within` by the machine's slowness.
#[must_use]
pub fn slowed(within: Duration) -> Duration {
    within * slowness()
}

/// Polls `condition` until it returns a value.
///
/// # Panics
/// After `within`, scaled by the slowness and not counting steal time and stalls. The message names `what`.
#[track_caller]
pub fn wait_for<T>(what: &str, within: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let watch = Stopwatch::start();
    let within = slowed(within);
    loop {
        if let Some(value) = condition() {
            return value;
        }
        let passed = watch.start.elapsed();
        assert!(
            passed < within || watch.had() < within,
            "{what}: not within {within:?} ({passed:?}, of which the machine had {:?})",
            watch.had()
        );
        thread::sleep(REST);
    }
}

/// Repeats `attempt` until it succeeds. After `within`, not counting steal time and stalls, it returns the last error.
pub async fn try_for<T, E>(
    within: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    let watch = Stopwatch::start();
    loop {
        match attempt().await {
            Err(_) if watch.had() < within => {}
            ended => return ended,
        }
        tokio::time::sleep(ASYNC_REST).await;
    }
}

/// Polls `condition` until it holds, as [`try_for`] does.
pub async fn try_until(
    what: &str,
    within: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> Result<(), String> {
    let why = format!("waited {within:?} for {what}");
    try_for(within, async || ensure(condition().await, &why)).await
}

/// As [`try_until`], but panics.
pub async fn wait_until(what: &str, within: Duration, condition: impl AsyncFnMut() -> bool) {
    try_until(what, within, condition).await.unwrap();
}

/// Repeats `attempt` until it succeeds; panics with its last error after `within`.
///
/// Stalls count here. Measuring them takes threads, which would keep the caller's namespaces alive.
#[track_caller]
pub fn retry<T, E: Display>(
    within: Duration,
    interval: Duration,
    attempt: impl FnMut() -> Result<T, E>,
) -> T {
    match poll(within, interval, attempt) {
        Ok((value, _)) => value,
        Err(last) => panic!("after {within:?}: {last}"),
    }
}

/// Tries what a group does only while nothing disturbs it, until it does. That it does not counts the second time that the
/// machine did not stand still meanwhile: threads that wait for each other are not seen as standing still.
pub async fn undisturbed(mut attempt: impl AsyncFnMut() -> Result<(), String>) {
    let mut failed = None;
    for _ in 0..ATTEMPTS {
        let watch = Stopwatch::start();
        let Err(why) = attempt().await else { return };
        let taken = stood_still().saturating_sub(watch.stood);
        println!("once more, {taken:?} were taken: {why}");
        if taken < DISTURBS
            && let Some(before) = failed.replace(why)
        {
            panic!("{before}; then {}", failed.unwrap_or_default());
        }
    }
    panic!("each of {ATTEMPTS} attempts was disturbed");
}

/// An attempt fails where this does not hold.
pub fn ensure(holds: bool, why: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.into()) }
}

/// Measures elapsed time without steal time and CPU stalls.
#[derive(Debug)]
pub struct Stopwatch {
    start: Instant,
    before: io::Result<CpuTime>,
    stood: Duration,
}

impl Stopwatch {
    #[must_use]
    pub fn start() -> Self {
        Self {
            before: CpuTime::now(),
            stood: stood_still(),
            start: Instant::now(),
        }
    }

    /// Elapsed time in which the machine was running.
    #[must_use]
    pub fn had(&self) -> Duration {
        let stood = stood_still().saturating_sub(self.stood);
        had(self.start.elapsed(), self.stolen(), stood)
    }

    fn stolen(&self) -> f64 {
        match (&self.before, CpuTime::now()) {
            (Ok(before), Ok(now)) => before.stolen_until(now),
            _ => 0.0,
        }
    }
}

/// Discounts steal and stalls from `passed`. They overlap: stolen time is also a stall.
fn had(passed: Duration, stolen: f64, stood: Duration) -> Duration {
    let taken = passed.mul_f64(stolen).max(stood);
    passed
        .saturating_sub(taken)
        .max(passed.mul_f64(1.0 / PATIENCE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_with_the_first_value() {
        let mut looks = 0;
        let value = wait_for("the third look", Duration::from_secs(5), || {
            looks += 1;
            (looks == 3).then_some(looks)
        });
        assert_eq!(value, 3);
    }

    #[test]
    fn stolen_time_is_waited_for_again_but_not_for_ever() {
        let second = Duration::from_secs(1);
        for (stolen, stood, want) in [
            (0.0, 0, 1_000),
            (0.5, 0, 500),
            (0.0, 700, 300),
            (0.5, 700, 300),
            (0.5, 300, 500),
            (1.0, 0, 200),
            (0.0, 1_500, 200),
        ] {
            let had = had(second, stolen, Duration::from_millis(stood));
            assert_eq!(had, Duration::from_millis(want), "{stolen} {stood}");
        }
    }

    #[test]
    #[should_panic(expected = "a miracle: not within 20ms")]
    fn waiting_in_vain_names_what_was_waited_for() {
        wait_for("a miracle", Duration::from_millis(20), || None::<()>);
    }
}
