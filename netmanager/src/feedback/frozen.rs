//! Finds backends that have stopped answering on kept connections, whose callers would wait for ever.
//!
//! One flow cannot tell a hang from a long poll or a long query. So several calls must be stuck, the backend must answer
//! nothing at all, and it must do so for longer than any call of the service has waited at a backend that answered.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::histogram::floor_us;

use super::{Observed, Sample, track};

/// The shortest silence that ends connections.
pub const MIN_SILENCE: Duration = Duration::from_secs(10);
/// The longest wait is forgotten at this rate per step, which halves it in two hours.
const FADE: f64 = 1.0 - 1e-4;

#[derive(Debug, Default)]
pub(super) struct Silences {
    /// Each backend's time since which it has had stuck calls and sent no response.
    since: BTreeMap<u128, Option<Duration>>,
    longest_wait: Duration,
}

impl Silences {
    /// True for each of `backends` that has been silent for too long, while another is not.
    pub(super) fn step(&mut self, backends: &[Observed], now: Duration) -> Vec<bool> {
        track(&mut self.since, backends);
        self.longest_wait = self.longest_wait.mul_f64(FADE);
        for Observed {
            identity, sample, ..
        } in backends
        {
            let since = self.since.entry(*identity).or_default();
            if sample.has_response() {
                self.longest_wait = self.longest_wait.max(longest_wait(sample));
            }
            // Calls that were reset may have been long ones, so the next get twice the time.
            if let Some(since) = since.filter(|_| sample.stuck == 0) {
                self.longest_wait = self.longest_wait.max(now.saturating_sub(since));
            }
            *since = (sample.stuck > 0 && !sample.has_response()).then(|| since.unwrap_or(now));
        }
        let has_peer = backends
            .iter()
            .any(|it| it.sample.late + it.sample.stuck == 0);
        let limit = MIN_SILENCE.max(2 * self.longest_wait);
        let each = backends.iter().map(|it| self.since[&it.identity]);
        each.map(|since| has_peer && since.is_some_and(|it| now >= it + limit))
            .collect()
    }
}

fn longest_wait(sample: &Sample) -> Duration {
    let slowest = sample.times.keys().next_back();
    let slowest_us = slowest.map_or(0, |it| floor_us(usize::from(*it)));
    sample.oldest.max(Duration::from_micros(slowest_us))
}
