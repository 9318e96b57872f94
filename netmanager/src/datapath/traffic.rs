//! The programs' counters of calls and bytes by caller and VIP.

use std::{collections::BTreeMap, path::Path};

use aya::maps::{IterableMap, MapData, MapError, PerCpuHashMap};
use ebpf_common::layout::{Traffic, TrafficKey};

use super::{
    DatapathError,
    object::{map_error, open_map},
    raw::Raw,
};

const TRAFFIC: &str = "TRAFFIC";

/// The map `TRAFFIC`. The programs add its entries, and only user space removes them.
pub struct TrafficCounts {
    map: PerCpuHashMap<MapData, Raw<TrafficKey>, Raw<Traffic>>,
    capacity: usize,
}

impl TrafficCounts {
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        let map: PerCpuHashMap<MapData, Raw<TrafficKey>, Raw<Traffic>> =
            open_map(&maps.join(TRAFFIC), TRAFFIC)?;
        let info = map.map().info();
        let info = info.map_err(|source| map_error(TRAFFIC, "query it", source))?;
        let capacity = info.max_entries() as usize;
        Ok(Self { map, capacity })
    }

    /// The number of entries at which further callers and VIPs go uncounted.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Every entry, summed over the CPUs.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn read(&self) -> Result<BTreeMap<TrafficKey, Traffic>, DatapathError> {
        let add = |sum: Traffic, Raw(one): &Raw<Traffic>| Traffic {
            calls: sum.calls + one.calls,
            bytes: sum.bytes + one.bytes,
        };
        self.map
            .iter()
            .map(|entry| {
                entry.map(|(key, each)| (key.0, each.iter().fold(Traffic::default(), add)))
            })
            .collect::<Result<_, MapError>>()
            .map_err(|source| map_error(TRAFFIC, "read it", source))
    }

    /// Removes an entry that [`Self::read`] returned.
    ///
    /// # Errors
    /// When the map refuses.
    pub fn remove(&mut self, key: TrafficKey) -> Result<(), DatapathError> {
        self.map
            .remove(&Raw(key))
            .map_err(|source| map_error(TRAFFIC, "remove an entry", source))
    }
}
