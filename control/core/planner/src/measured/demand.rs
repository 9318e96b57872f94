//! The load on each service, with what is missing of it.

use std::collections::BTreeMap;

use control_model::name::{Name, ServiceName};

use super::{
    inventory::{Health, Inventory},
    readings::Readings,
};

/// Averages a sample with the figure before it, which is as calm as the mean of three samples. It rounds towards the
/// sample, so that a constant one is reached.
pub(super) fn blend(before: Option<u64>, sample: u64) -> u64 {
    match before {
        Some(before) if before > sample => sample + (before - sample) / 2,
        Some(before) => sample - (sample - before) / 2,
        None => sample,
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Demand {
    pub(crate) ready: u32,
    /// The use of each instance that has a reading, by epoch.
    pub(crate) cpu_milli: BTreeMap<u64, u64>,
    /// True if an instance that should have a reading has none.
    pub(crate) lacks_cpu: bool,
    pub(crate) milli_calls_s: u64,
    /// True if calls may be uncounted, so that `milli_calls_s` is a lower bound.
    pub(crate) lacks_calls: bool,
}

/// The load on every service, lightly smoothed.
#[derive(Debug, Default)]
pub struct Demands(pub(crate) BTreeMap<ServiceName, Demand>);

impl Demands {
    /// The demands after one more interval.
    #[must_use]
    pub fn next(&self, inventory: &Inventory, readings: &Readings) -> Self {
        // A lost cluster may stay away for good, so its silence must not block scaling for ever.
        let is_silent = |it: &Name| inventory.reachable.contains(it) && !readings.counts(it);
        let mut demands = BTreeMap::new();
        for (service, _) in inventory.services() {
            let before = self.0.get(&service);
            let mut demand = Demand::default();
            for instance in inventory.instances(&service) {
                demand.ready += u32::from(instance.health.serves());
                demand.lacks_calls |=
                    instance.health == Health::Unknown || is_silent(&instance.cluster);
                match readings.cpu_milli.get(&instance.epoch) {
                    Some(milli) => {
                        let before = before.and_then(|it| it.cpu_milli.get(&instance.epoch));
                        demand
                            .cpu_milli
                            .insert(instance.epoch, blend(before.copied(), *milli));
                    }
                    None => {
                        demand.lacks_cpu |=
                            matches!(instance.health, Health::Ready | Health::Unknown)
                    }
                }
            }
            demand.lacks_calls |= demand.ready == 0;
            for (cluster, rate) in readings.entering.get(&service).into_iter().flatten() {
                demand.milli_calls_s = demand.milli_calls_s.saturating_add(rate.milli_calls_s);
                demand.lacks_calls |= is_silent(cluster);
            }
            demands.insert(service, demand);
        }
        for (to, link) in readings.links.values().flatten() {
            if let Some(demand) = demands.get_mut(to) {
                demand.milli_calls_s = demand
                    .milli_calls_s
                    .saturating_add(link.total().milli_calls_s);
                demand.lacks_calls |= link.clusters.iter().any(is_silent);
            }
        }
        for (service, demand) in &mut demands {
            let before = self.0.get(service).filter(|it| !it.lacks_calls);
            demand.milli_calls_s = blend(before.map(|it| it.milli_calls_s), demand.milli_calls_s);
        }
        Self(demands)
    }
}
