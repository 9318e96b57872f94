//! Bookings of the clusters' uplinks by the declared bandwidth of links.
//!
//! A link's bandwidth is divided equally among the pairs of its callers and callees. A pair in two clusters books its share
//! on both uplinks. Only the planner checks them: applying a command does not.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    goal::{Bandwidth, Link},
    name::{AppName, Name, ServiceName, Slot},
};

use super::{
    filter::Unfit,
    view::{View, place_of},
};
use crate::base::KnowledgeBase;

/// Bits per second by cluster.
pub type Bookings<C> = BTreeMap<C, u64>;

/// The bandwidth of one pair of a link's instances; 0 if it declares none.
pub fn pair_bps(kb: &KnowledgeBase, app: &AppName, link: &Link) -> u64 {
    let Some(bandwidth) = link.bandwidth else {
        return 0;
    };
    let replicas = |name: &ServiceName| {
        kb.applications
            .goal(name)
            .map_or(0, |it| u64::from(it.replicas))
    };
    let pairs = replicas(&app.service(&link.from)) * replicas(&link.to);
    bandwidth.as_bps().checked_div(pairs).unwrap_or(0)
}

/// Books `bps` between two clusters; nothing within one.
pub fn book<C: Ord>(bookings: &mut Bookings<C>, ends: [C; 2], bps: u64) {
    if ends[0] != ends[1] {
        for end in ends {
            let booked = bookings.entry(end).or_default();
            *booked = booked.saturating_add(bps);
        }
    }
}

pub(super) fn counted<'n>(clusters: impl Iterator<Item = &'n Name>) -> BTreeMap<&'n Name, u64> {
    let mut counts = BTreeMap::new();
    for cluster in clusters {
        *counts.entry(cluster).or_default() += 1;
    }
    counts
}

/// Books an application's links, given the cluster of each slot of a service. Lost clusters carry nothing.
fn book_links<'n>(
    bookings: &mut Bookings<&'n Name>,
    (kb, app): (&KnowledgeBase, &AppName),
    places: impl Fn(&ServiceName) -> Vec<&'n Name>,
) {
    let links = kb.applications.get(app).into_iter();
    for link in links.flat_map(|state| &state.spec.links) {
        let bps = pair_bps(kb, app, link);
        if bps == 0 {
            continue;
        }
        let [callers, callees] = [&app.service(&link.from), &link.to].map(|service| {
            counted(
                places(service)
                    .into_iter()
                    .filter(|it| !kb.clusters.is_lost(it)),
            )
        });
        for (from, calling) in &callers {
            for (to, called) in &callees {
                book(bookings, [*from, *to], bps.saturating_mul(calling * called));
            }
        }
    }
}

/// True if any cluster limits bandwidth.
pub fn has_uplinks(kb: &KnowledgeBase) -> bool {
    let mut clusters = kb.clusters.tagged(crate::clusters::ClusterTag::Uplink);
    kb.meta.supports(Feature::Uplinks) && clusters.any(|(_, it)| it.facts.uplink_bps.is_some())
}

/// The bookings of all applications; none in a mesh without uplinks.
pub(super) fn booked_bps(kb: &KnowledgeBase) -> Bookings<&Name> {
    let mut bookings = Bookings::new();
    if !has_uplinks(kb) {
        return bookings;
    }
    for app in kb.applications.keys() {
        book_links(&mut bookings, (kb, app), |service| places(kb, service));
    }
    bookings
}

/// The cluster of each of a service's slots.
pub(super) fn places<'k>(kb: &'k KnowledgeBase, service: &ServiceName) -> Vec<&'k Name> {
    let bound = kb.bindings.range(service.slots()).map(|(slot, _)| slot);
    let planned = kb.bindings.moves().range(service.slots());
    let slots: BTreeSet<&Slot> = bound.chain(planned.map(|(slot, _)| slot)).collect();
    let places = slots.into_iter().filter_map(|slot| place_of(kb, slot));
    places.collect()
}

impl View<'_> {
    /// A function from a cluster to the bookings of its uplink, including trials.
    pub fn uplink_bookings(&self) -> impl Fn(&Name) -> u64 {
        let tried: BTreeSet<AppName> = self.tried_services().map(ServiceName::app).collect();
        let (mut before, mut after) = (Bookings::new(), Bookings::new());
        for app in &tried {
            book_links(&mut before, (self.kb, app), |it| {
                self.bound_clusters(it).collect()
            });
            book_links(&mut after, (self.kb, app), |it| {
                self.clusters_of(it).collect()
            });
        }
        move |cluster: &Name| {
            let of = |bookings: &Bookings<&Name>| bookings.get(cluster).copied().unwrap_or(0);
            let booked = self.site(cluster).map_or(0, |site| site.booked_bps);
            let others = booked.saturating_sub(of(&before));
            others.saturating_add(of(&after))
        }
    }

    /// The bookings of a slot in `cluster` through one of its application's links.
    fn slot_bookings<'n>(
        &'n self,
        link: &Link,
        slot: &Slot,
        cluster: &'n Name,
    ) -> Bookings<&'n Name> {
        let app = slot.service.app();
        let (caller, bps) = (app.service(&link.from), pair_bps(self.kb, &app, link));
        let mut bookings = Bookings::new();
        for (own, other) in [(&caller, &link.to), (&link.to, &caller)] {
            if *own != slot.service || bps == 0 || self.kb.clusters.is_lost(cluster) {
                continue;
            }
            for (instance, at) in self.slots_of(other) {
                let is_itself = *other == slot.service && instance == slot.instance;
                if !is_itself && !self.kb.clusters.is_lost(at) {
                    book(&mut bookings, [cluster, at], bps);
                }
            }
        }
        bookings
    }

    /// The uplinks that cannot carry the slot's links if it is in `cluster`, as far as their other ends are placed.
    pub fn bandwidth(&self, slot: &Slot, cluster: &Name) -> Vec<Unfit> {
        let links = self.links(slot).filter(|link| link.bandwidth.is_some());
        let mut needs: BTreeMap<&Name, (u64, Vec<String>)> = BTreeMap::new();
        let mut held: Bookings<&Name> = Bookings::new();
        let uplink_bps = |name: &Name| self.site(name)?.uplink_bps;
        for link in links {
            for (end, bps) in self.slot_bookings(link, slot, cluster) {
                if uplink_bps(end).is_some() {
                    let (sum, names) = needs.entry(end).or_default();
                    *sum = sum.saturating_add(bps);
                    names.push(format!("{} -> {}", link.from, link.to.service));
                }
            }
            let here = self.at(slot).map(|at| self.slot_bookings(link, slot, at));
            for (end, bps) in here.into_iter().flatten() {
                let sum = held.entry(end).or_default();
                *sum = sum.saturating_add(bps);
            }
        }
        if needs.is_empty() {
            return Vec::new();
        }
        let booked = self.uplink_bookings();
        let short = needs.into_iter().filter_map(|(end, (needs_bps, names))| {
            let of = uplink_bps(end)?;
            let own = held.get(end).copied().unwrap_or(0);
            let free = of.saturating_sub(booked(end).saturating_sub(own));
            (needs_bps > free).then(|| Unfit::Bandwidth {
                links: names.join(" and "),
                needs: Bandwidth::bps(needs_bps),
                cluster: end.clone(),
                free: Bandwidth::bps(free),
                of: Bandwidth::bps(of),
            })
        });
        short.collect()
    }
}
