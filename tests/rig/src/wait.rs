//! Polling by the wall clock. `weft_testkit::wait` also discounts the time in which the machine stood still.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `attempt` until it succeeds, and returns its value and the time taken. After `within` it returns the last error.
pub fn poll<T, E>(
    within: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<(T, Duration), E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < within => thread::sleep(interval),
            ended => return Ok((ended?, start.elapsed())),
        }
    }
}

/// Polls until `what` holds; returns the time taken.
pub fn wait(what: &str, within: Duration, ask: impl FnMut() -> Result<()>) -> Result<Duration> {
    wait_every(POLL_INTERVAL, what, within, ask)
}

/// Polls at `interval` until `what` holds; returns the time taken.
pub fn wait_every(
    interval: Duration,
    what: &str,
    within: Duration,
    ask: impl FnMut() -> Result<()>,
) -> Result<Duration> {
    let took = poll(within, interval, ask).map(|((), took)| took);
    took.with_context(|| format!("not within {within:?}: {what}"))
}

#[test]
fn polling_ends_with_the_first_value_or_the_last_error() {
    let mut answers = [Err(1), Err(2), Ok(3), Err(4)].into_iter();
    let mut ask = |within| poll(within, Duration::ZERO, || answers.next().unwrap());
    assert_eq!(ask(Duration::ZERO), Err(1));
    assert_eq!(ask(Duration::MAX).unwrap().0, 3);
}
