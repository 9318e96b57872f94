//! The load on each service, with what is missing of it.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::{Name, ServiceName},
    usage::ResponseSummary,
};

use super::{
    inventory::{Health, Instance, Inventory, WARM_UP_MS},
    readings::Readings,
};

/// An instance may still compile code and fill caches for this long after it first served.
const INITIALIZATION_MS: u64 = 120_000;
/// A service has callers for this long after a call, which spans the gaps while its instances are unready.
const CALLED_MS: u64 = 60_000;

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
    /// The use of each instance whose reading counts, by epoch.
    pub(crate) cpu_milli: BTreeMap<u64, u64>,
    /// The mean of the ready ones among them, or else of all.
    pub(crate) mean_milli: Option<u64>,
    /// Their sum without what may be spent on warming up. An ejected, idle instance counts like the others.
    pub(crate) load_milli: u64,
    /// True if an instance that should have a reading has none, if none serves, or if most of the use may be warm-up.
    pub(crate) lacks_cpu: bool,
    pub(crate) milli_calls_s: u64,
    /// True if calls may be uncounted, so that `milli_calls_s` is a lower bound.
    pub(crate) lacks_calls: bool,
    /// The calls without the [doubtful](Self::milli_doubtful_s) ones.
    pub(crate) milli_requests_s: u64,
    /// The calls of the last ten seconds or so, from all callers; `None` without any.
    pub(crate) responses: Option<ResponseSummary>,
    /// The epochs of the instances that a node has ejected.
    ejected: BTreeSet<u64>,
    /// Log time at which each instance first served, as far as this leader has seen, by epoch.
    first_ready_ms: BTreeMap<u64, u64>,
    /// Log time of the last interval with calls, or with callers that were not counted.
    called_ms: Option<u64>,
}

impl Demand {
    /// The part of `responses` that says nothing about the load: errors beyond one for each other
    /// call. Callers repeat quick errors at any rate, but a full service also sheds its excess with them.
    pub(crate) fn milli_doubtful_s(&self) -> u64 {
        let calls = self.responses.unwrap_or_default();
        let others = calls.milli_calls_s.saturating_sub(calls.milli_errors_s);
        calls.milli_errors_s.saturating_sub(others)
    }

    /// The calls, less the share that a part has of `responses`. The two cover different periods.
    pub(crate) fn milli_calls_without(&self, milli_part_s: u64) -> u64 {
        let all = self.responses.map_or(0, |it| it.milli_calls_s);
        let product = u128::from(self.milli_calls_s) * u128::from(milli_part_s.min(all));
        self.milli_calls_s - product.checked_div(all.into()).unwrap_or(0) as u64
    }

    /// Adds the CPU use of a service's instances, once its calls are known.
    fn add_cpu(&mut self, before: &Self, instances: &[Instance], readings: &Readings, now_ms: u64) {
        let age_ms = |since_ms: u64| now_ms.saturating_sub(since_ms);
        let is_called = self.called_ms.is_some_and(|it| age_ms(it) < CALLED_MS);
        let mut uses = Vec::new();
        for instance in instances {
            let epoch = instance.epoch;
            let serving_ms = instance.health.serves().then_some(instance.phase_since_ms);
            let first_ms = before.first_ready_ms.get(&epoch).copied().or(serving_ms);
            self.first_ready_ms.extend(first_ms.map(|it| (epoch, it)));
            let counts = |age_ms: &u64| match instance.health {
                Health::Ready => true,
                // Overload fails probes. Without callers, it is more likely that the instance keeps crashing.
                Health::Warming | Health::Unready => is_called && *age_ms >= WARM_UP_MS,
                Health::Unknown | Health::Inactive => false,
            };
            let age_ms = first_ms.map(age_ms).filter(counts);
            match age_ms.zip(readings.cpu_milli.get(&epoch)) {
                Some((age_ms, milli)) => {
                    let milli = blend(before.cpu_milli.get(&epoch).copied(), *milli);
                    self.cpu_milli.insert(epoch, milli);
                    uses.push(CpuUse {
                        milli,
                        age_ms,
                        is_ready: instance.health == Health::Ready,
                        has_failed: first_ms != serving_ms,
                        is_ejected: self.ejected.contains(&epoch),
                    });
                }
                None => {
                    self.lacks_cpu |= matches!(instance.health, Health::Ready | Health::Unknown)
                }
            }
        }
        let idle = remove_idle_ejected(&mut uses);
        let is_any_ready = uses.iter().any(|it| it.is_ready);
        let typical = uses.iter().filter(|it| it.is_ready || !is_any_ready);
        self.mean_milli = sum(typical.clone()).checked_div(typical.count() as u64);
        let warm = uses
            .iter()
            .filter(|it| it.is_ready && it.age_ms >= INITIALIZATION_MS);
        self.load_milli = match warm.map(|it| it.milli).max() {
            // Load reaches the warm instances too, and warm-up does not.
            Some(cap_milli) => uses.iter().map(|it| it.milli.min(cap_milli)).sum(),
            None if !is_called => 0,
            None if uses.iter().any(|it| it.has_failed) => sum(&uses),
            // Counting only one keeps each added replica from ordering further ones.
            None => sum(uses.iter().max_by_key(|it| it.age_ms)),
        };
        self.lacks_cpu |= self.load_milli < sum(&uses) / 2;
        // The scaler takes every replica for capacity, but these offer none.
        self.load_milli += self.load_milli * idle / uses.len().max(1) as u64;
    }
}

struct CpuUse {
    milli: u64,
    /// The time since the instance first served.
    age_ms: u64,
    is_ready: bool,
    /// True if it has been unready since then.
    has_failed: bool,
    is_ejected: bool,
}

/// Removes the ejected instances that use less than the mean of those that take calls, and returns their number.
fn remove_idle_ejected(uses: &mut Vec<CpuUse>) -> u64 {
    let called = uses.iter().filter(|it| it.is_ready && !it.is_ejected);
    let mean_milli = sum(called.clone()) / called.count().max(1) as u64;
    let idle = uses.extract_if(.., |it| it.is_ejected && it.milli < mean_milli);
    idle.count() as u64
}

fn sum<'a>(uses: impl IntoIterator<Item = &'a CpuUse>) -> u64 {
    uses.into_iter().map(|it| it.milli).sum()
}

/// The load on every service, lightly smoothed.
#[derive(Debug, Default)]
pub struct Demands(pub(crate) BTreeMap<ServiceName, Demand>);

impl Demands {
    /// The demands after one more interval.
    #[must_use]
    pub fn next(&self, inventory: &Inventory, readings: &Readings) -> Self {
        let is_silent = |it: &Name| inventory.calling.contains(it) && !readings.counts(it);
        let mut demands = BTreeMap::new();
        for (service, _) in inventory.services() {
            let calls = readings.calls.services.get(&service);
            let called = calls.into_iter().flat_map(|it| &it.instances);
            let ejected = called.filter(|it| !it.ejections.is_empty());
            let mut demand = Demand {
                responses: calls.and_then(|it| it.responses),
                ejected: ejected.map(|it| it.epoch).collect(),
                ..Demand::default()
            };
            for instance in inventory.instances(&service) {
                demand.ready += u32::from(instance.health.serves());
                demand.lacks_calls |=
                    instance.health == Health::Unknown || is_silent(&instance.cluster);
            }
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
        let (unknown, now_ms) = (Demand::default(), inventory.now_ms);
        for (service, demand) in &mut demands {
            let before = self.0.get(service);
            let counted = before.filter(|it| !it.lacks_calls);
            let before = before.unwrap_or(&unknown);
            let is_called = demand.milli_calls_s > 0 || demand.lacks_calls;
            demand.called_ms = is_called.then_some(now_ms).or(before.called_ms);
            let requests = demand.milli_calls_without(demand.milli_doubtful_s());
            demand.milli_requests_s = blend(counted.map(|it| it.milli_requests_s), requests);
            demand.milli_calls_s = blend(counted.map(|it| it.milli_calls_s), demand.milli_calls_s);
            demand.lacks_calls |= demand.ready == 0;
            demand.lacks_cpu = demand.ready == 0;
            demand.add_cpu(before, inventory.instances(service), readings, now_ms);
        }
        Self(demands)
    }
}
