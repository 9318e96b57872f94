//! One cluster's traffic and CPU use over the last few seconds, as its agent reports it.
//!
//! Usage is never logged. Each report is complete: a link or an instance that it does not name had no traffic or no
//! reading. Only the caller's node counts a call, so the reports of all clusters add up without counting one twice.

use std::{ops::AddAssign, time::Duration};

use netmanager_table::PolicyName;
use serde::{Deserialize, Serialize};

use crate::{name::ServiceName, report::InstanceId};

/// The interval between an agent's reports.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// The limit of [`Usage::links`]. With the two limits below, a report stays within the stream's 16 MiB.
pub const MAX_LINKS: usize = 16_384;
/// The limit of [`Usage::entering`].
pub const MAX_ENTERING: usize = 4_096;
/// The limit of [`Usage::instances`].
pub const MAX_INSTANCES: usize = 16_384;

/// The limit of [`Rate::milli_calls_s`]: 100 million calls a second.
pub const MAX_MILLI_CALLS_S: u64 = 100_000_000_000;
/// The limit of [`Rate::bytes_s`]: 8 Tbit/s.
pub const MAX_BYTES_S: u64 = 1_000_000_000_000;
/// The limit of [`InstanceUsage::cpu_milli`]: 10,000 vCPUs.
pub const MAX_CPU_MILLI: u64 = 10_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Rate {
    /// Thousandths of a call per second. A call is a caller's first data on a flow, or its first after a reply.
    pub milli_calls_s: u64,
    /// Bytes per second, in both directions together.
    pub bytes_s: u64,
}

impl Rate {
    fn clamp_to_limits(&mut self) {
        self.milli_calls_s = self.milli_calls_s.min(MAX_MILLI_CALLS_S);
        self.bytes_s = self.bytes_s.min(MAX_BYTES_S);
    }
}

/// Saturates.
impl AddAssign for Rate {
    fn add_assign(&mut self, other: Self) {
        self.milli_calls_s = self.milli_calls_s.saturating_add(other.milli_calls_s);
        self.bytes_s = self.bytes_s.saturating_add(other.bytes_s);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub entering: Vec<EnteringUsage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceUsage>,
    /// False if traffic may be missing, for example because a node's NetManager is too old to count it. The rates are
    /// then lower bounds, and an absent link is unknown rather than idle.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub counts_traffic: bool,
}

/// The calls of one service's instances in this cluster to one VIP policy of a service, wherever its backends run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkUsage {
    pub from: ServiceName,
    pub to: ServiceName,
    pub policy: PolicyName,
    pub rate: Rate,
}

/// The calls to a service from this cluster's published ports, granted hosts and pods that are no instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnteringUsage {
    pub service: ServiceName,
    pub rate: Rate,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceUsage {
    pub id: InstanceId,
    /// The CPU that it uses, whatever it requests, in thousandths of a vCPU.
    pub cpu_milli: u64,
}

impl Usage {
    /// Applies this module's limits. A list that is too long keeps its busiest entries.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.counts_traffic &= self.links.len() <= MAX_LINKS && self.entering.len() <= MAX_ENTERING;
        keep_largest(&mut self.links, MAX_LINKS, |it| it.rate);
        keep_largest(&mut self.entering, MAX_ENTERING, |it| it.rate);
        keep_largest(&mut self.instances, MAX_INSTANCES, |it| it.cpu_milli);
        for link in &mut self.links {
            link.rate.clamp_to_limits();
        }
        for entering in &mut self.entering {
            entering.rate.clamp_to_limits();
        }
        for instance in &mut self.instances {
            instance.cpu_milli = instance.cpu_milli.min(MAX_CPU_MILLI);
        }
        self
    }
}

fn keep_largest<T, K: Ord>(list: &mut Vec<T>, limit: usize, size: impl Fn(&T) -> K) {
    if list.len() > limit {
        list.sort_by_key(|it| std::cmp::Reverse(size(it)));
        list.truncate(limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entering(rates: impl IntoIterator<Item = u64>) -> Usage {
        let entering = rates.into_iter().map(|rate| EnteringUsage {
            service: "shop/bookinfo/details".parse().unwrap(),
            rate: Rate {
                milli_calls_s: rate,
                bytes_s: rate,
            },
        });
        Usage {
            entering: entering.collect(),
            counts_traffic: true,
            ..Usage::default()
        }
    }

    #[test]
    fn a_list_that_is_too_long_loses_its_quietest_entry_and_says_so() {
        let full = entering(1..=MAX_ENTERING as u64);
        assert_eq!(full.clone().bounded(), full);
        let cut = entering(0..=MAX_ENTERING as u64).bounded();
        assert_eq!(cut.entering.len(), MAX_ENTERING);
        assert!(cut.entering.iter().all(|it| it.rate.milli_calls_s > 0));
        assert!(!cut.counts_traffic);
    }

    #[test]
    fn an_absurd_rate_is_cut_to_the_limit() {
        let rate = entering([u64::MAX]).bounded().entering[0].rate;
        assert_eq!(
            (rate.milli_calls_s, rate.bytes_s),
            (MAX_MILLI_CALLS_S, MAX_BYTES_S)
        );
    }
}
