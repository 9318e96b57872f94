//! The verdict on the slots that the leads list as on trial.

use std::{collections::BTreeMap, time::Duration};

use control_api::rollout::{NAMED, Rollout, SlotState, WaitingSlot};
use tokio::time::Instant;

use super::WaitFailed;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time of each slot's first failure. Being ready for a moment between two exits does not reset it.
#[derive(Default)]
pub(super) struct TrialClock(BTreeMap<String, Instant>);

impl TrialClock {
    /// Fails if a slot has kept failing for as long as it may.
    pub(super) fn judge(&mut self, rollout: &Rollout, now: Instant) -> Result<(), WaitFailed> {
        // The image being pulled may be that of a service without which this one exits.
        self.0.retain(|slot, _| {
            !rollout.is_pulling && rollout.on_trial.iter().any(|it| it.slot == *slot)
        });
        for trial in &rollout.on_trial {
            let Some(failure) = &trial.failure else {
                continue;
            };
            let since = *self.0.entry(trial.slot.clone()).or_insert(now);
            let limit = Duration::from_millis(trial.crash_loop_ms);
            if now.duration_since(since) >= limit {
                return Err(WaitFailed(format!(
                    "{} kept failing for {limit:?} ({failure}): correct it and apply again, or raise startupSeconds if it waits for another service",
                    trial.slot
                )));
            }
        }
        Ok(())
    }
}

/// Adds the ready slots on trial to the waiting ones.
pub(super) fn count_as_waiting(rollout: &mut Rollout) {
    for trial in &rollout.on_trial {
        // A full list may have left out a slot that is counted already.
        if rollout.waiting.len() < NAMED && rollout.waiting.iter().all(|it| it.slot != trial.slot) {
            rollout.updated = rollout.updated.saturating_sub(1);
            rollout.waiting.push(WaitingSlot {
                slot: trial.slot.clone(),
                state: SlotState::Starting,
                cluster: None,
                reason: format!(
                    "it has no readiness probe, so it must stay up for {} s",
                    trial.min_ready_ms / 1_000
                ),
                is_stuck: false,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_slot_that_keeps_failing_fails_its_trial() {
        for (steps, passes) in [
            (["down", "up", "down"], false),
            (["down", "down", "up"], true),
            (["down", "passed", "down"], true),
            (["down", "pulling", "down"], true),
        ] {
            let (mut clock, mut now) = (TrialClock::default(), Instant::now());
            let has_passed = steps.into_iter().all(|step| {
                let failure = (step == "down").then_some("it exited");
                let slot = json!({ "slot": "a/b/c#0", "min_ready_ms": 10_000, "crash_loop_ms": 20_000, "failure": failure });
                let rollout = json!({
                    "name": "a/b", "generation": 1, "wanted": 1, "updated": 1, "waiting": [], "index": 1,
                    "on_trial": Vec::from_iter((step != "passed").then_some(slot)), "is_pulling": step == "pulling",
                });
                now += Duration::from_secs(10);
                clock.judge(&from_value(rollout).unwrap(), now).is_ok()
            });
            assert_eq!(has_passed, passes, "{steps:?}");
        }
    }
}
