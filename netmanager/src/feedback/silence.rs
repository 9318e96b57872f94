//! Tells a backend that has stopped responding from callers that give up by habit.
//!
//! A long poll, a one-way message and a call to a hung server look alike. But only a hang leaves a backend without any
//! response while far more calls wait in vain than did between the service's earlier responses.

use std::collections::BTreeMap;

use super::{Observed, track};

/// The usual silence is forgotten at this rate per step, which halves it in about two minutes.
const FADE: f64 = 0.994;
/// A service with fewer responses may have only opened its long polls or subscriptions.
const MIN_RESPONSES: u64 = 8;
/// A silence of fewer steps may be callers that give up together.
const MIN_STEPS: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Silences {
    backends: BTreeMap<u128, Silence>,
    /// The most calls that waited in vain before a response.
    usual: f64,
    responses: u64,
}

/// The calls that have waited in vain since a backend's last response, and the steps since the first of them.
#[derive(Clone, Copy, Debug, Default)]
struct Silence {
    calls: f64,
    steps: u32,
}

impl Silences {
    /// True for each of `backends` whose silence is unusual.
    pub(super) fn step(&mut self, backends: &[Observed]) -> Vec<bool> {
        track(&mut self.backends, backends);
        self.usual *= FADE;
        for backend in backends {
            let sample = &backend.sample;
            let silence = self.backends.entry(backend.identity).or_default();
            if sample.has_response() {
                self.usual = self.usual.max(std::mem::take(silence).calls);
                self.responses += sample.answered() + sample.untimed;
            } else {
                silence.calls += sample.in_vain();
                silence.steps += u32::from(silence.calls > 0.0);
            }
        }
        let each = backends.iter().map(|it| self.backends[&it.identity]);
        each.map(|it| self.is_unusual(it)).collect()
    }

    pub(super) fn hangs(&self, identity: u128) -> bool {
        let silence = self.backends.get(&identity);
        self.responses >= MIN_RESPONSES
            && silence.is_some_and(|it| it.steps >= MIN_STEPS && self.is_unusual(*it))
    }

    fn is_unusual(&self, silence: Silence) -> bool {
        silence.calls > 3.0 * self.usual
    }
}
