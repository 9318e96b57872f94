//! The verdict of `--wait` on the successive states of a rollout.

use std::{fmt::Write, time::Duration};

use control_api::rollout::{Rollout, SlotState, WaitingSlot};

/// Time that a slot may be stuck before the wait fails; clusters return and capacity frees up within seconds.
const PENDING_TIMEOUT: Duration = Duration::from_secs(15);

/// One application's wait. It has succeeded once no slot waits, with the trials counted.
#[derive(Clone, Copy, Debug, Default)]
pub struct RolloutWait {
    /// The time after its start at which a slot became stuck.
    stuck: Option<Duration>,
}

impl RolloutWait {
    /// Takes the state that the rollout has `waited` after the start.
    ///
    /// # Errors
    /// The reason why the rollout will not complete.
    pub fn check(&mut self, rollout: &Rollout, waited: Duration) -> Result<(), String> {
        let is_over = rollout
            .waiting
            .iter()
            .any(|it| it.state == SlotState::RolledBack)
            || rollout.completed.iter().any(|it| it.exit_code != Some(0));
        let is_stuck = rollout.waiting.iter().any(|it| it.is_stuck);
        self.stuck = is_stuck.then(|| self.stuck.unwrap_or(waited));
        match is_over
            || self
                .stuck
                .is_some_and(|since| waited >= since + PENDING_TIMEOUT)
        {
            true => Err(format!(
                "the rollout of {} cannot complete:{}",
                rollout.name,
                reasons(rollout)
            )),
            false => check_trials(rollout, waited),
        }
    }
}

/// Fails on the leads' verdict. One from before this wait counts only once the instance has had its time again, since
/// the user may have mended the cause elsewhere.
///
/// # Errors
/// The slot that has failed its trial, and why.
pub fn check_trials(rollout: &Rollout, waited: Duration) -> Result<(), String> {
    let mut failed = rollout
        .on_trial
        .iter()
        .filter(|it| it.has_failed && it.failure.is_some());
    match failed.find(|it| waited >= Duration::from_millis(it.crash_loop_ms)) {
        Some(it) => Err(format!("{} {}", it.slot, it.reason)),
        None => Ok(()),
    }
}

#[must_use]
pub fn progress(rollout: &Rollout) -> String {
    let (name, updated, wanted) = (&rollout.name, rollout.updated, rollout.wanted);
    let first = rollout.waiting.first().map(line);
    let first = first.map_or_else(String::new, |first| format!("; {first}"));
    let done = if rollout.completed.is_empty() {
        ""
    } else {
        " or have completed"
    };
    format!("{name}: {updated} of {wanted} instances are ready{done}{first}")
}

fn line(slot: &WaitingSlot) -> String {
    let mut text = format!("{} {}", slot.slot, slot.state.words());
    if let Some(cluster) = &slot.cluster {
        text += &format!(" in {cluster}");
    }
    if !slot.reason.is_empty() {
        text += &format!(" ({})", slot.reason);
    }
    text
}

/// One line for each slot that waits.
#[must_use]
pub fn reasons(rollout: &Rollout) -> String {
    let mut text = String::new();
    for slot in &rollout.waiting {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "\n  {}", line(slot));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_fails_on_the_verdict_of_the_leads_once_the_instance_has_had_its_time() {
        for (has_failed, failure, waited_s, fails) in [
            (true, Some("it exited"), 20, true),
            (true, Some("it exited"), 19, false),
            (true, None, 20, false),
            (false, Some("it exited"), 60, false),
        ] {
            let trial = serde_json::json!({
                "slot": "a/b/c#0", "min_ready_ms": 10_000, "crash_loop_ms": 20_000, "failure": failure, "has_failed": has_failed,
            });
            let rollout = serde_json::json!({
                "name": "a/b", "generation": 1, "wanted": 1, "updated": 1, "waiting": [], "index": 1, "on_trial": [trial],
            });
            let rollout = serde_json::from_value(rollout).unwrap();
            let verdict = check_trials(&rollout, Duration::from_secs(waited_s));
            assert_eq!(verdict.is_err(), fails, "{trial} {waited_s}");
        }
    }
}
