//! Turns SIGINT, SIGTERM and SIGHUP into an error at the next wait, so that the lab is still removed.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::error::LabError;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn catch() -> Result<(), LabError> {
    ctrlc::set_handler(|| INTERRUPTED.store(true, Ordering::Relaxed))
        .map_err(LabError::failed("failed to install the signal handler"))
}

/// Sleeps, and fails as soon as a signal has been caught.
pub(crate) fn sleep(time: Duration) -> Result<(), LabError> {
    let start = Instant::now();
    while !INTERRUPTED.load(Ordering::Relaxed) {
        match time.checked_sub(start.elapsed()) {
            Some(left) => thread::sleep(left.min(POLL_INTERVAL)),
            None => return Ok(()),
        }
    }
    Err(LabError::Interrupted)
}
