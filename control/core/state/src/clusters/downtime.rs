//! A cluster's availability, learnt from its outages.
//!
//! An outage lasts from `Lost` to the next `RegisterCluster`, in log time, and counts once it is over. Time under a
//! drain is maintenance and does not count. Nor does an outage of many clusters at once, which is more likely the
//! leads'. A new cluster starts without downtime.

use control_model::{feature::Feature, name::Name};
use serde::{Deserialize, Serialize};

use super::{
    ClusterTag, Clusters,
    cluster::{Cluster, ClusterState},
};
use crate::{log_time::log_times, marks::ObjectKey, meta::Meta};

/// An outage counts half after two weeks.
const HALF_LIFE_MS: u64 = 14 * 24 * 3_600_000;
/// All of the time, in parts per billion.
const WHOLE_PPB: u64 = 1_000_000_000;
/// Less downtime counts as none: about three minutes, such as a reboot.
const LEAST_PPM: u64 = 100;

/// The exponential moving average of the share of time in which a cluster was lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    share_ppb: u64,
    /// Log time at which the share held.
    at_ms: u64,
    /// True if the present outage began together with many others.
    pub(super) is_excused: bool,
}

log_times! { Downtime: at_ms; }

impl Downtime {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn share_at(&self, now_ms: u64) -> u64 {
        decayed(self.share_ppb, now_ms.saturating_sub(self.at_ms))
    }
}

impl Cluster {
    /// The share of the recent weeks in which it was lost, in parts per million. It has one significant digit, so that it
    /// seldom changes.
    #[must_use]
    pub fn downtime_ppm(&self, now_ms: u64) -> u32 {
        let ppm = self.downtime.share_at(now_ms) / 1_000;
        if ppm < LEAST_PPM {
            return 0;
        }
        let unit = 10_u64.pow(ppm.ilog10());
        u32::try_from(ppm / unit * unit).unwrap_or(u32::MAX)
    }

    /// Its downtime if its present outage ends at `now_ms`.
    fn downtime_until(&self, now_ms: u64) -> Downtime {
        let before = Downtime {
            is_excused: false,
            ..self.downtime
        };
        let ClusterState::Lost { since_ms } = self.state else {
            return before;
        };
        let end_ms = self.drained_since_ms.unwrap_or(now_ms);
        if self.downtime.is_excused || end_ms <= since_ms {
            return before;
        }
        let uptime_ppb = WHOLE_PPB - before.share_at(since_ms);
        Downtime {
            share_ppb: WHOLE_PPB - decayed(uptime_ppb, end_ms - since_ms),
            at_ms: end_ms,
            is_excused: false,
        }
    }
}

impl Clusters {
    /// The downtime of a cluster that registers now.
    pub(super) fn downtime_on_return(&self, meta: &Meta, name: &Name) -> Downtime {
        let known = self.clusters.get(name);
        let known = known.filter(|_| meta.supports(Feature::Availability));
        known.map_or_else(Downtime::default, |it| {
            it.downtime_until(meta.log_time_ms())
        })
    }

    /// Excuses the outages that began within the last lease, if they are enough to pause failover.
    pub(super) fn excuse_mass_outage(&mut self, meta: &Meta) {
        let all = self.clusters.len();
        let is_few = |count: usize| count < 2 || count * 3 <= all;
        if !meta.supports(Feature::Availability) || is_few(self.most_tagged(ClusterTag::Lost)) {
            return;
        }
        let first_ms = meta.log_time_ms().saturating_sub(meta.lease_ms());
        let recent = ClusterTag::LostAt(first_ms)..=ClusterTag::LostAt(u64::MAX);
        if is_few(self.clusters.count_tags(recent)) {
            return;
        }
        let unexcused = self.clusters.tagged(ClusterTag::Unexcused).filter(
            |(_, it)| matches!(it.state, ClusterState::Lost { since_ms } if since_ms >= first_ms),
        );
        for name in Vec::from_iter(unexcused.map(|it| it.0.clone())) {
            if let Some(cluster) = self.clusters.get_mut(&name) {
                cluster.downtime.is_excused = true;
                self.marks.mark(ObjectKey::Cluster(name));
            }
        }
    }
}

/// `share_ppb` after `elapsed_ms`. Within a half-life, a parabola stays within 1 % of the exponential.
fn decayed(share_ppb: u64, elapsed_ms: u64) -> u64 {
    let halved = share_ppb.min(WHOLE_PPB) >> (elapsed_ms / HALF_LIFE_MS).min(63);
    let x = elapsed_ms % HALF_LIFE_MS * WHOLE_PPB / HALF_LIFE_MS;
    let factor = WHOLE_PPB + x * x / WHOLE_PPB * 193 / 1_000 - x * 693 / 1_000;
    halved * factor / WHOLE_PPB
}
