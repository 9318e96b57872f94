//! An instance in money, carbon and time: the quantities behind the objective, without weights.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Explanation, Verdict,
    layout::Layout,
    objective::{carbon_ug_h, rent_ueur_h},
    problem::Distances,
};
use crate::name::Name;

/// An instance in one cluster, by its requests and the declared traffic, with everything else where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// Rent of processor and memory, and egress of the calls that it makes, micro-EUR per hour.
    pub cost_ueur_h: u64,
    /// Milligrams of CO2e per hour.
    pub carbon_mg_h: u64,
    /// Mean round trip of its calls in both directions, by their rates, microseconds; `None` without a measured one.
    pub rtt_us: Option<u64>,
}

/// Fills in the footprints of one application's slots, for their current and their eligible clusters.
pub(super) fn fill(layout: &Layout<'_>, slots: &mut [Explanation]) {
    let problem = layout.problem;
    let mut known = BTreeMap::new();
    for slot in slots {
        let Some(number) = problem.number(&slot.slot) else {
            continue;
        };
        let eligible = slot
            .now
            .iter()
            .filter(|(_, verdict)| matches!(verdict, Verdict::Eligible(_)));
        let footprint = |name: &Name| {
            let key = (number.service, problem.cluster(name)?);
            let footprint = *known.entry(key).or_insert_with(|| of(layout, key));
            Some((name.clone(), footprint?))
        };
        slot.footprints = eligible
            .map(|(name, _)| name)
            .chain(&slot.bound)
            .filter_map(footprint)
            .collect();
    }
}

fn of(layout: &Layout<'_>, (service, cluster): (usize, usize)) -> Option<Footprint> {
    let problem = layout.problem;
    let (goal, site) = (problem.services[service].goal?, problem.sites.get(cluster)?);
    let here = [(cluster, 1)];
    let measured = |service| -> Vec<_> {
        let spread = layout.spread(service).iter().copied();
        spread
            .filter(|(other, _)| problem.distance_us(cluster, *other) != Distances::UNKNOWN)
            .collect()
    };
    let mut egress = 0;
    // Rates with their round trips.
    let mut calls = Vec::new();
    for link in problem
        .links
        .iter()
        .filter(|link| link.from == service || link.to == service)
    {
        if link.from == service {
            egress += link.traffic.egress_ueur_h(link.traffic.ways(
                &here,
                layout.spread(link.to),
                problem,
            ));
            calls.extend(link.traffic.calls(&here, &measured(link.to), problem));
        } else {
            calls.extend(link.traffic.calls(&measured(link.from), &here, problem));
        }
    }
    calls.extend(goal.ingress.iter().filter_map(|users| {
        let rtt_us = problem.view.rtt_us(&users.cluster, problem.name(cluster))?;
        Some((u128::from(users.rate).max(1), u128::from(rtt_us)))
    }));
    let waiting: u128 = calls.iter().map(|(rate, rtt_us)| rate * rtt_us).sum();
    let narrow = |value| u64::try_from(value).unwrap_or(u64::MAX);
    Some(Footprint {
        cost_ueur_h: narrow(rent_ueur_h(goal, site) + egress / u128::from(goal.replicas.max(1))),
        carbon_mg_h: narrow(carbon_ug_h(goal, site) / 1_000),
        rtt_us: waiting
            .checked_div(calls.iter().map(|(rate, _)| rate).sum())
            .map(narrow),
    })
}
