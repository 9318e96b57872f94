//! An instance in money, carbon, power and time: the quantities behind the objective, without weights.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, Slot},
    placement::{Explanation, Footprint, Verdict},
};
use control_state::eligibility::{Distances, View};

use super::{layout::Layout, objective::entering_egress_ueur_h, problem::Problem};

/// The footprint of each placed slot of an application, including trials. Their sum has each link's egress once.
#[must_use]
pub fn footprints(view: &View<'_>, app: &AppName) -> BTreeMap<Slot, Footprint> {
    let problem = Problem::of(view, app);
    let layout = problem.layout();
    let mut all = BTreeMap::new();
    for (number, service) in problem.services.iter().enumerate() {
        let clusters = layout.spread(number).iter().map(|(cluster, _)| *cluster);
        let known: BTreeMap<&Name, Footprint> = clusters
            .filter_map(|it| Some((problem.name(it), of(&layout, (number, it))?)))
            .collect();
        all.extend(
            view.slots_of(&service.name)
                .filter_map(|(instance, cluster)| {
                    Some((service.name.slot(instance), *known.get(cluster)?))
                }),
        );
    }
    all
}

/// Fills in the footprints of one application's slots, for the clusters in which they are, run or may run.
pub(crate) fn fill(layout: &Layout<'_>, slots: &mut [Explanation]) {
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
        let bindings = problem
            .view
            .kb
            .bindings()
            .get(&slot.slot)
            .into_iter()
            .flatten();
        slot.footprints = eligible
            .map(|(name, _)| name)
            .chain(&slot.bound)
            .chain(bindings.map(|(_, it)| &it.cluster))
            .filter_map(footprint)
            .collect();
    }
}

/// `None` for a service of another application, or a cluster that the grounds do not know.
pub(super) fn of(layout: &Layout<'_>, (service, cluster): (usize, usize)) -> Option<Footprint> {
    let problem = layout.problem;
    let demand = problem.services[service].demand.as_ref()?;
    let site = problem.sites.get(cluster)?;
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
    calls.extend(demand.entering.iter().filter_map(|(from, flow)| {
        let rtt_us = problem.view.rtt_us(from, problem.name(cluster))?;
        Some((flow.milli_calls_s.max(1), u128::from(rtt_us)))
    }));
    let waiting: u128 = calls.iter().map(|(rate, rtt_us)| rate * rtt_us).sum();
    let narrow = |value| u64::try_from(value).unwrap_or(u64::MAX);
    let egress = egress / u128::from(demand.goal.replicas.max(1))
        + entering_egress_ueur_h(demand, cluster, problem);
    Some(Footprint {
        cost_ueur_h: narrow(demand.rent_ueur_h(site) + egress),
        carbon_mg_h: narrow(demand.carbon_ug_h(site) / 1_000),
        power_mw: narrow(demand.power_uw(site) / 1_000),
        rtt_us: waiting
            .checked_div(calls.iter().map(|(rate, _)| rate).sum())
            .map(narrow),
    })
}
