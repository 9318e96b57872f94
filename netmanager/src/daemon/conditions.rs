//! An expiring cache of the loads and coordinates received from the agent.

use std::{collections::BTreeMap, time::Duration};

use netmanager_api::{
    conditions::{Conditions, Coordinate, REPEAT, STALE},
    table::Table,
};

use super::{monotonic, node::Node};
use crate::{
    policy::{self, NetworkView},
    probe::coordinate::estimate_us,
};

/// Minimum interval between the steps by which weights follow the load. Shorter than the repeat interval, because a repeat may arrive early.
const ROUND: Duration = REPEAT.saturating_sub(Duration::from_secs(1));
/// An estimate stays while a newer one is within this many microseconds of it ...
const STICKY_US: u32 = 1_000;
/// ... or within one in this many of it: `closest` must not follow noise.
const STICKY_RATIO: u32 = 8;

/// Times may come from any monotonic clock.
#[derive(Clone, Debug, Default)]
pub(super) struct ConditionsCache {
    conditions: Conditions,
    heard: Duration,
    stepped: Option<Duration>,
}

impl ConditionsCache {
    /// Stores conditions received at `now`.
    pub(super) fn hear(&mut self, conditions: Conditions, now: Duration) {
        self.conditions = conditions;
        self.heard = now;
    }

    fn is_stale(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard) >= STALE
    }

    /// Whether the cached conditions have expired.
    fn is_to_forget(&self, now: Duration) -> bool {
        self.is_stale(now) && self.conditions != Conditions::default()
    }

    /// Fills `sight` with the unexpired loads and with distances estimated from `own`.
    pub(super) fn show(
        &mut self,
        own: Option<&Coordinate>,
        sight: &mut NetworkView,
        now: Duration,
    ) {
        if self.is_stale(now) {
            self.conditions = Conditions::default();
        }
        let loads = self.conditions.loads.iter();
        sight.load = loads
            .map(|load| (load.addr6.to_bits(), load.percent))
            .collect();
        let before = std::mem::take(&mut sight.estimated_us);
        let places = self.conditions.nodes.iter();
        sight.estimated_us = places
            .filter_map(|place| {
                let new = estimate_us(own?, &place.coordinate)?;
                let old = before.get(&place.node).copied();
                let stays = |old: &u32| new.abs_diff(*old) <= STICKY_US.max(old / STICKY_RATIO);
                Some((place.node, old.filter(stays).unwrap_or(new)))
            })
            .collect::<BTreeMap<u32, u32>>();
    }

    /// Whether weights may follow the load by a step at `now`.
    pub(super) fn step(&mut self, now: Duration) -> bool {
        let is_due = self
            .stepped
            .is_none_or(|last| now.saturating_sub(last) >= ROUND);
        let steps = is_due && !self.conditions.loads.is_empty();
        if steps {
            self.stepped = Some(now);
        }
        steps
    }
}

impl Node {
    /// Conditions came from the agent.
    pub(super) async fn take_conditions(&mut self, conditions: Conditions) {
        self.take_hints(&conditions);
        let now = monotonic();
        self.conditions_cache.hear(conditions, now);
        let mut sight = self.sight.clone();
        self.conditions_cache
            .show(self.coordinate.as_ref(), &mut sight, now);
        if self.table.as_deref().is_some_and(weighs) && self.conditions_cache.step(now) {
            sight.round += 1;
        }
        self.see(sight).await;
    }

    /// Drops expired conditions.
    pub(super) async fn age(&mut self) {
        let now = monotonic();
        if self.conditions_cache.is_to_forget(now) {
            tracing::info!(
                "the backend load and latency coordinates from the agent are stale: load balancing continues without them"
            );
            let mut sight = self.sight.clone();
            self.conditions_cache
                .show(self.coordinate.as_ref(), &mut sight, now);
            self.see(sight).await;
        }
    }

    async fn see(&mut self, sight: NetworkView) {
        if sight != self.sight {
            self.sight = sight;
            self.reconcile().await;
        }
    }
}

/// Whether a table has a VIP that weighs by load.
fn weighs(table: &Table) -> bool {
    let services = table.services.iter();
    let mut vips = services.flat_map(|service| &service.vips);
    vips.any(|vip| policy::follows(vip.policy.0).load)
}

#[cfg(test)]
mod tests {
    use netmanager_api::conditions::{BackendLoad, NodeCoordinate};

    use super::*;

    fn place(far: i32) -> Coordinate {
        Coordinate {
            at_us: [far, 0, 0],
            height_us: 50,
            error_permille: 100,
        }
    }

    fn conditions(far: i32, percent: u16) -> Conditions {
        Conditions {
            nodes: vec![NodeCoordinate {
                node: 7,
                coordinate: place(far),
            }],
            loads: vec![BackendLoad {
                addr6: "::5".parse().unwrap(),
                percent,
            }],
            ..Conditions::default()
        }
    }

    #[test]
    fn received_conditions_count_until_they_are_stale() {
        let (mut cache, mut sight) = (ConditionsCache::default(), NetworkView::default());
        cache.hear(conditions(20_000, 40), Duration::from_secs(100));
        cache.show(Some(&place(0)), &mut sight, Duration::from_secs(101));
        assert_eq!(sight.load, BTreeMap::from([(5, 40)]));
        assert_eq!(sight.estimated_us, BTreeMap::from([(7, 20_100)]));
        let late = Duration::from_secs(100) + STALE;
        assert!(!cache.is_to_forget(Duration::from_secs(101)) && cache.is_to_forget(late));
        cache.show(Some(&place(0)), &mut sight, late);
        assert!(!cache.is_to_forget(late), "only once");
        assert_eq!((sight.load.len(), sight.estimated_us.len()), (0, 0));
    }

    #[test]
    fn an_estimate_needs_two_places_and_does_not_follow_noise() {
        let (mut cache, mut sight) = (ConditionsCache::default(), NetworkView::default());
        let mut estimate = |own: Option<i32>, far| {
            cache.hear(conditions(far, 40), Duration::ZERO);
            let own = own.map(place);
            cache.show(own.as_ref(), &mut sight, Duration::ZERO);
            sight.estimated_us.get(&7).copied()
        };
        assert_eq!(estimate(None, 20_000), None);
        assert_eq!(estimate(Some(0), 20_000), Some(20_100));
        assert_eq!(estimate(Some(0), 22_000), Some(20_100));
        assert_eq!(estimate(Some(0), 18_000), Some(20_100));
        assert_eq!(estimate(Some(0), 23_000), Some(23_100));
    }

    #[test]
    fn a_step_needs_a_load_and_a_rest() {
        let mut cache = ConditionsCache::default();
        assert!(!cache.step(Duration::ZERO));
        cache.hear(conditions(0, 40), Duration::ZERO);
        assert!(cache.step(Duration::ZERO));
        assert!(!cache.step(ROUND / 2));
        assert!(cache.step(ROUND));
    }
}
