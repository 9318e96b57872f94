//! The memory use and restarts of instances. Users see them, and no decision reads them.

use serde::{Deserialize, Serialize};

use super::{MAX_INSTANCES, keep_largest};
use crate::text::shortened;

const MAX_REASON_BYTES: usize = 200;
/// The exits in one report, which keeps them under 1 MiB.
const MAX_EXITS: usize = 2_048;
/// A smaller change of memory use is not worth a report, nor is one of less than a sixteenth.
const NOISE_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats(pub Vec<InstanceStats>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceStats {
    /// The instance's epoch, which is unique in the mesh.
    pub epoch: u64,
    /// The working set: all its memory but the inactive page cache.
    pub memory_bytes: Option<u64>,
    /// Includes a restart that still waits for its back-off.
    pub restarts: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<LastExit>,
}

/// The cause of the last restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    /// Unix time, by the node's clock.
    pub at_ms: u64,
    pub reason: String,
}

impl Stats {
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the two differ only by the noise in memory use.
    #[must_use]
    pub fn is_near(&self, other: &Self) -> bool {
        let is_near = |(a, b): (&InstanceStats, &InstanceStats)| {
            let memory = a.memory_bytes.zip(b.memory_bytes);
            (a.epoch, a.restarts, &a.last_exit) == (b.epoch, b.restarts, &b.last_exit)
                && memory.map_or(a.memory_bytes == b.memory_bytes, |(a, b)| {
                    a.abs_diff(b) <= NOISE_BYTES.max(a / 16)
                })
        };
        self.0.len() == other.0.len() && self.0.iter().zip(&other.0).all(is_near)
    }

    #[must_use]
    pub fn bounded(mut self) -> Self {
        keep_largest(&mut self.0, MAX_INSTANCES, |it| it.restarts);
        let mut exits: Vec<_> = self.0.iter_mut().map(|it| &mut it.last_exit).collect();
        exits.sort_by_key(|it| std::cmp::Reverse(it.as_ref().map(|it| it.at_ms)));
        for (rank, exit) in exits.into_iter().enumerate() {
            match exit {
                Some(it) if rank < MAX_EXITS => {
                    it.reason = shortened(&it.reason, MAX_REASON_BYTES).into_owned()
                }
                _ => *exit = None,
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_reported_and_the_noise_of_memory_is_not() {
        let stats = |mib: u64, restarts| {
            Stats(vec![InstanceStats {
                memory_bytes: Some(mib << 20),
                restarts,
                ..InstanceStats::default()
            }])
        };
        assert!(stats(100, 0).is_near(&stats(105, 0)));
        assert!(!stats(100, 0).is_near(&stats(110, 0)));
        assert!(!stats(100, 0).is_near(&stats(100, 1)));
    }
}
