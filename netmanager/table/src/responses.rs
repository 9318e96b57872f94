//! The outcomes and response times of calls, in a form that adds up over nodes and clusters.

use std::{fmt, ops::AddAssign};

use ebpf_common::histogram::{BUCKETS, floor_us};
use serde::{Deserialize, Serialize};

/// From this percentage of untimed calls, the times of the others no longer stand for all.
const UNTIMED_PERCENT: u128 = 25;
/// From this percentage of opaque calls, unseen errors could be enough to degrade a service.
const OPAQUE_PERCENT: u128 = 5;

/// The calls that ended in the last ten seconds, as thousandths of a call per second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Responses {
    /// Calls that were answered or failed.
    pub milli_calls_s: u64,
    /// Connections that were refused or that ended without any response, and server errors.
    pub milli_failures_s: u64,
    /// The failures that are 5xx responses in plain HTTP/1. They have no time.
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_errors_s: u64,
    /// The failures that are calls whose callers gave up while their node got no response at all.
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_abandoned_s: u64,
    /// The calls that are only round trips, on flows whose requests cannot be told apart: HTTP/2, gRPC and streams.
    /// They have no time, and their count is not that of the requests.
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_untimed_s: u64,
    /// The calls whose status Weft cannot read: all but those in plain HTTP/1.
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_opaque_s: u64,
    /// Calls by rising [bucket](ebpf_common::histogram) of response time. An abandoned call counts with its wait.
    pub times: Vec<(u8, u64)>,
}

fn is_zero(rate: &u64) -> bool {
    *rate == 0
}

/// [`Responses`] as users and controllers read them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseSummary {
    /// Thousandths of a call per second that were answered or failed.
    pub milli_calls_s: u64,
    /// The failed ones among them.
    pub milli_failures_s: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_errors_s: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_untimed_s: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub milli_opaque_s: u64,
    /// From a request's last byte to its response's first, at the caller. `None` if no call got that far, or if the
    /// calls are [untimed](Self::is_untimed).
    pub median_us: Option<u64>,
    pub p99_us: Option<u64>,
}

impl ResponseSummary {
    /// True if so many calls are only round trips that neither the requests' number nor their times are known.
    #[must_use]
    pub fn is_untimed(&self) -> bool {
        self.reaches(self.milli_untimed_s, UNTIMED_PERCENT)
    }

    /// True if the failures may lack a considerable number of error responses.
    #[must_use]
    pub fn is_opaque(&self) -> bool {
        self.reaches(self.milli_opaque_s, OPAQUE_PERCENT)
    }

    fn reaches(&self, part: u64, percent: u128) -> bool {
        part > 0 && u128::from(part) * 100 >= u128::from(self.milli_calls_s) * percent
    }

    /// Removes the percentiles if they leave out too many calls.
    pub fn drop_partial_times(&mut self) {
        if self.is_untimed() {
            (self.median_us, self.p99_us) = (None, None);
        }
    }
}

impl Responses {
    /// The calls, or the timed ones if those are said to be more.
    #[must_use]
    pub fn weight(&self) -> u64 {
        let timed = self
            .times
            .iter()
            .map(|it| it.1)
            .fold(0, u64::saturating_add);
        timed.max(self.milli_calls_s).max(self.milli_failures_s)
    }

    /// All its rates.
    pub fn figures_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let Self {
            milli_calls_s,
            milli_failures_s,
            milli_errors_s,
            milli_abandoned_s,
            milli_untimed_s,
            milli_opaque_s,
            times,
        } = self;
        let sums = [
            milli_calls_s,
            milli_failures_s,
            milli_errors_s,
            milli_abandoned_s,
            milli_untimed_s,
            milli_opaque_s,
        ];
        sums.into_iter().chain(times.iter_mut().map(|it| &mut it.1))
    }

    /// Counts so many of the abandoned calls as of unknown outcome, instead of as failures.
    pub fn excuse(&mut self, milli_calls_s: u64) {
        let excused = milli_calls_s.min(self.milli_abandoned_s);
        self.milli_abandoned_s -= excused;
        self.milli_failures_s = self.milli_failures_s.saturating_sub(excused);
        self.milli_opaque_s = self.milli_opaque_s.saturating_add(excused);
    }

    /// `None` without calls.
    #[must_use]
    pub fn summary(&self) -> Option<ResponseSummary> {
        let milli_failures_s = self.milli_failures_s.min(self.milli_calls_s);
        let mut summary = ResponseSummary {
            milli_calls_s: self.milli_calls_s,
            milli_failures_s,
            milli_errors_s: self.milli_errors_s.min(milli_failures_s),
            milli_untimed_s: self.milli_untimed_s.min(self.milli_calls_s),
            milli_opaque_s: self.milli_opaque_s.min(self.milli_calls_s),
            median_us: self.percentile_us(50),
            p99_us: self.percentile_us(99),
        };
        summary.drop_partial_times();
        (self.milli_calls_s > 0).then_some(summary)
    }

    /// Interpolates within the bucket.
    fn percentile_us(&self, percent: u128) -> Option<u64> {
        let weights = self.times.iter().map(|it| 100 * u128::from(it.1));
        let mut rank = weights.clone().sum::<u128>() / 100 * percent;
        for (&(bucket, _), weight) in self.times.iter().zip(weights) {
            if rank < weight {
                let (from, to) = (floor_us(bucket.into()), floor_us(usize::from(bucket) + 1));
                return Some(from + (u128::from(to - from) * rank / weight) as u64);
            }
            rank -= weight;
        }
        None
    }
}

/// Saturates, and drops buckets that do not exist.
impl AddAssign<&Self> for Responses {
    fn add_assign(&mut self, other: &Self) {
        self.milli_calls_s = self.milli_calls_s.saturating_add(other.milli_calls_s);
        self.milli_failures_s = self.milli_failures_s.saturating_add(other.milli_failures_s);
        self.milli_errors_s = self.milli_errors_s.saturating_add(other.milli_errors_s);
        self.milli_abandoned_s = self
            .milli_abandoned_s
            .saturating_add(other.milli_abandoned_s);
        self.milli_untimed_s = self.milli_untimed_s.saturating_add(other.milli_untimed_s);
        self.milli_opaque_s = self.milli_opaque_s.saturating_add(other.milli_opaque_s);
        for &(bucket, rate) in other.times.iter().filter(|it| usize::from(it.0) < BUCKETS) {
            match self.times.binary_search_by_key(&bucket, |it| it.0) {
                Ok(at) => self.times[at].1 = self.times[at].1.saturating_add(rate),
                Err(at) => self.times.insert(at, (bucket, rate)),
            }
        }
    }
}

/// The reason for which a node gives a backend no new connections for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ejection {
    Refusing,
    Silent,
    Lossy,
    Erroring,
    /// A reason that a later version added.
    #[serde(other)]
    Other,
}

impl Ejection {
    /// The name in metrics and the API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Refusing => "refusing",
            Self::Silent => "silent",
            Self::Lossy => "lossy",
            Self::Erroring => "erroring",
            Self::Other => "other",
        }
    }
}

impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Refusing => "it refuses or resets connections",
            Self::Silent => "it does not respond",
            Self::Lossy => "connection attempts to it are lost",
            Self::Erroring => "it responds with server errors",
            Self::Other => "its calls fail",
        })
    }
}

/// The reason for which a node gives other backends calls that the policy would give to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Spill {
    Slow,
    Suspect,
    /// A reason that a later version added.
    #[serde(other)]
    Other,
}

impl fmt::Display for Spill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Slow => "its calls wait longer than the way to another replica takes",
            Self::Suspect => "recent calls to it failed or are overdue",
            Self::Other => "other replicas respond better",
        })
    }
}

#[cfg(test)]
mod tests {
    use ebpf_common::histogram::bucket;

    use super::*;

    fn calls(count: u64, time_us: u32) -> Responses {
        Responses {
            milli_calls_s: count,
            times: vec![(bucket(time_us) as u8, count)],
            ..Responses::default()
        }
    }

    #[test]
    fn percentiles_are_those_of_the_sum_within_a_quarter() {
        let mut sum = Responses::default();
        assert_eq!(sum.summary(), None);
        for part in [calls(2, 900_000), calls(60, 20_000), calls(38, 100)] {
            sum += &part;
        }
        let summary = sum.summary().unwrap();
        assert!(summary.median_us.unwrap().abs_diff(20_000) < 5_000);
        assert!(summary.p99_us.unwrap().abs_diff(900_000) < 225_000);
    }

    #[test]
    fn an_absurd_report_adds_up_within_bounds() {
        let absurd = Responses {
            milli_calls_s: 1,
            milli_failures_s: u64::MAX,
            times: (0..=255).rev().map(|it| (it, u64::MAX)).collect(),
            ..Responses::default()
        };
        let mut sum = Responses::default();
        sum += &absurd;
        sum += &absurd;
        assert_eq!(sum.times.len(), BUCKETS);
        assert_eq!(sum.summary().unwrap().milli_failures_s, 2);
        assert!(absurd.summary().unwrap().p99_us.is_some());
    }

    #[test]
    fn many_round_trips_leave_a_summary_without_percentiles() {
        for (count, is_opaque, is_untimed) in
            [(4, false, false), (24, true, false), (25, true, true)]
        {
            let mut sum = calls(100 - count, 6_000);
            sum += &Responses {
                milli_calls_s: count,
                milli_untimed_s: count,
                milli_opaque_s: count,
                ..Responses::default()
            };
            let it = sum.summary().unwrap();
            assert_eq!((it.is_opaque(), it.is_untimed()), (is_opaque, is_untimed));
            assert_eq!(it.median_us.or(it.p99_us).is_none(), is_untimed);
        }
    }
}
