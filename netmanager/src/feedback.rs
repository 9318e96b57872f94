//! Balancing by how a service's backends respond to this node.
//!
//! ```text
//!  kernel --Sample per backend, each second--> Feedback --Verdict--> slots (policy), limits (kernel)
//! ```
//!
//! [`outliers`] ejects backends that fail where the others do not, and `silence` tells a hang from callers' habits.
//! [`queues`] limits the calls that may wait at a backend that is slower than another would be. [`headroom`] bounds what
//! they divert to the others. They steer only new flows. Each node decides alone, so all work without the leads.
//! Pure: a step takes `now`.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::call::{LIMIT_UNIT, Queue};
use netmanager_api::table::Ejection;

pub use self::sample::Sample;

pub mod headroom;
pub mod outliers;
pub mod queues;
mod sample;
mod silence;

/// A backend that is ready and reachable.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Its IPv6 address.
    pub identity: u128,
    /// The round-trip time to its node; 0 if unknown.
    pub distance: Duration,
    /// This node's calls that wait for it now.
    pub waiting: u32,
    pub sample: Sample,
}

/// The default leaves a backend to its VIPs' policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub ejection: Option<Ejection>,
    /// As [`Queue::trial`].
    pub trial: u32,
    /// As [`Queue::limit`].
    pub limit: u32,
    /// As [`Queue::declines`].
    pub declines: u32,
    /// `least_loaded` halves its weight so many times.
    pub slowness: u8,
    /// It may be quick and idle because it fails, and so gets no more than its policy's plain share.
    pub is_capped: bool,
}

impl Verdict {
    /// The fields that user space sets.
    #[must_use]
    pub fn queue(self) -> Queue {
        Queue {
            limit: self.limit,
            trial: self.trial,
            declines: if self.is_capped {
                LIMIT_UNIT
            } else {
                self.declines
            },
            ..Queue::default()
        }
    }
}

/// A service's `outlierDetection`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ejects {
    Outliers,
    Nothing,
}

/// The state of one service.
#[derive(Debug, Default)]
pub struct Feedback {
    outliers: outliers::Outliers,
    silences: silence::Silences,
    queues: queues::Queues,
    headrooms: headroom::Headrooms,
}

impl Feedback {
    /// One verdict for each of `backends`. Steps are about a second apart, and may pause while all verdicts are the
    /// default and no calls are made.
    pub fn step(&mut self, backends: &[Observed], ejects: Ejects, now: Duration) -> Vec<Verdict> {
        let mut headrooms = self.headrooms.step(backends, self.queues.usual_wait(), now);
        for (headroom, _) in headrooms
            .iter_mut()
            .zip(backends)
            .filter(|it| self.queues.is_hasty(it.1))
        {
            *headroom = 0.0;
        }
        let findings = outliers::Findings {
            headrooms: &headrooms,
            silences: &self.silences.step(backends),
            timeout: self.timeout(),
            ejects,
            rate: self.queues.rate,
        };
        let mut verdicts = self.outliers.step(backends, &findings, now);
        self.queues.step(backends, &mut verdicts, now);
        let has_room = verdicts
            .iter()
            .zip(&headrooms)
            .any(|(it, headroom)| it.slowness == 0 && !it.is_capped && *headroom > headroom::AMPLE);
        for (verdict, headroom) in verdicts.iter_mut().zip(headrooms) {
            // Squared, so that many nodes that each probe a full backend add little.
            verdict.declines = ((1.0 - headroom * headroom) * f64::from(LIMIT_UNIT)) as u32;
            verdict.slowness *= u8::from(has_room);
        }
        verdicts
    }

    /// True if the calls that callers gave up at a backend are its failures.
    #[must_use]
    pub fn hangs(&self, identity: u128) -> bool {
        self.silences.hangs(identity)
    }

    /// The wait after which a call is overdue.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.queues.timeout()
    }
}

/// Makes `states` hold exactly the `backends`.
fn track<T: Default>(states: &mut BTreeMap<u128, T>, backends: &[Observed]) {
    let mut before = std::mem::take(states);
    let identities = backends.iter().map(|it| it.identity);
    states.extend(identities.map(|it| (it, before.remove(&it).unwrap_or_default())));
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
