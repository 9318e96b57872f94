//! Finds backends that have stopped answering on kept connections, whose callers would wait for ever.
//!
//! One flow cannot tell a hang from a long poll or a long query. So several calls must be stuck, the backend must answer
//! nothing at all, and it must do so for longer than any call of the service has waited at a backend that answered.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::histogram::floor_us;

use super::{Observed, Sample, track};

/// The shortest silence that ends connections.
const MIN_SILENCE: Duration = Duration::from_secs(10);
/// The longest wait is forgotten at this rate per step, which halves it in two hours.
const FADE: f64 = 1.0 - 1e-4;

#[derive(Debug, Default)]
pub(super) struct Silences {
    /// Each backend's time since which it has had stuck calls and sent no response.
    since: BTreeMap<u128, Option<Duration>>,
    longest_wait: Duration,
    /// The last response of a backend without overdue calls.
    answered: Duration,
    /// True once a response had a status, so that the calls are requests and no acknowledgements.
    is_http: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    Short,
    /// It is a hang only if new flows fail too.
    Long,
    Frozen,
}

impl Silences {
    /// The silence of each of `backends`. None is long while all have overdue calls.
    pub(super) fn step(&mut self, backends: &[Observed], now: Duration) -> Vec<Silence> {
        track(&mut self.since, backends);
        self.longest_wait = self.longest_wait.mul_f64(FADE);
        for Observed {
            identity, sample, ..
        } in backends
        {
            let since = self.since.entry(*identity).or_default();
            self.is_http |= sample.with_status > 0;
            if sample.has_response() {
                if sample.late == 0 {
                    self.answered = now;
                }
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
        let each = backends.iter().map(|it| {
            match self.since[&it.identity].filter(|since| has_peer && now >= *since + self.limit())
            {
                None => Silence::Short,
                // Subscribers fall silent at all backends together.
                Some(since) if it.sample.stuck > 1 && (self.is_http || self.answered > since) => {
                    Silence::Frozen
                }
                Some(_) => Silence::Long,
            }
        });
        each.collect()
    }

    pub(super) fn limit(&self) -> Duration {
        MIN_SILENCE.max(2 * self.longest_wait)
    }
}

fn longest_wait(sample: &Sample) -> Duration {
    let slowest = sample.times.keys().next_back();
    let slowest_us = slowest.map_or(0, |it| floor_us(usize::from(*it)));
    sample.oldest.max(Duration::from_micros(slowest_us))
}
