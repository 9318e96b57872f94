//! Balancing by how a service's backends respond to this node.
//!
//! ```text
//!  kernel --Sample per backend, each second--> Feedback --Verdict--> slots (policy), limits (kernel)
//! ```
//!
//! [`outliers`] ejects backends that fail where the others do not. [`queues`] limits the calls that may wait at a backend
//! that is slower than another would be. Each node decides alone, so both work without the leads. Pure: a step takes
//! `now`.

use std::{collections::BTreeMap, ops::AddAssign, time::Duration};

use ebpf_common::histogram::bucket;
use netmanager_api::table::Ejection;

pub mod outliers;
pub mod queues;

/// The calls to one backend that ended or became overdue in one step. The first seven are as in
/// [`Outcomes`](ebpf_common::call::Outcomes).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    pub served: u64,
    pub refused: u64,
    pub dropped: u64,
    pub abandoned: u64,
    pub retried: u64,
    pub repeated: u64,
    pub times: BTreeMap<u8, u64>,
    /// Connection attempts that timed out.
    pub unanswered: u64,
    /// The ages of the flows' first calls that became overdue.
    pub overdue: Vec<Duration>,
}

impl Sample {
    fn timed(&self) -> u64 {
        self.times.values().sum()
    }

    fn answered(&self) -> u64 {
        self.timed().saturating_sub(self.abandoned)
    }

    /// The answered and abandoned calls in the buckets above that of `time`.
    fn slower_than(&self, time: Duration) -> u64 {
        let bucket = bucket(u32::try_from(time.as_micros()).unwrap_or(u32::MAX)) as u8;
        self.times.range(bucket + 1..).map(|(_, count)| count).sum()
    }

    /// The new flows that it tells of.
    fn first_calls(&self) -> u64 {
        self.served + self.abandoned + self.overdue.len() as u64
    }
}

impl AddAssign<&Self> for Sample {
    fn add_assign(&mut self, other: &Self) {
        self.served += other.served;
        self.refused += other.refused;
        self.dropped += other.dropped;
        self.abandoned += other.abandoned;
        self.retried += other.retried;
        self.repeated += other.repeated;
        self.unanswered += other.unanswered;
        self.overdue.extend(&other.overdue);
        for (bucket, count) in &other.times {
            *self.times.entry(*bucket).or_default() += count;
        }
    }
}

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
    /// As [`Queue::trial`](ebpf_common::call::Queue::trial).
    pub is_on_trial: bool,
    /// As [`Queue::limit`](ebpf_common::call::Queue::limit).
    pub limit: u32,
    /// `least_loaded` halves its weight so many times.
    pub slowness: u8,
}

/// The state of one service.
#[derive(Debug, Default)]
pub struct Feedback {
    outliers: outliers::Outliers,
    queues: queues::Queues,
}

impl Feedback {
    /// One verdict for each of `backends`. Steps are about a second apart, and may pause while all verdicts are the
    /// default and no calls are made.
    pub fn step(&mut self, backends: &[Observed], now: Duration) -> Vec<Verdict> {
        let mut verdicts = vec![Verdict::default(); backends.len()];
        self.outliers
            .step(backends, &mut verdicts, self.timeout(), now);
        self.queues.step(backends, &mut verdicts, now);
        verdicts
    }

    /// The same for a service that has opted out of ejection.
    pub fn step_queues(&mut self, backends: &[Observed], now: Duration) -> Vec<Verdict> {
        let mut verdicts = vec![Verdict::default(); backends.len()];
        self.queues.step(backends, &mut verdicts, now);
        verdicts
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
