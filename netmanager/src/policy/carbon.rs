//! `greenest`: weights by the carbon of the backend's power, within a latency bound.
//!
//! A backend's weight is `(cleanest / its own) ^ 2` of the carbon intensities: twice the intensity gets a quarter, and
//! a weight below 1/32 gets nothing. Nodes beyond [`GREENEST_BOUND_US`] are excluded; if none remains, the nearest band is used
//! with the same weighting. If no distance to another node is known, all are included. An unknown intensity counts as
//! the highest known one; if none is known, all are equal.

use std::collections::BTreeSet;

use netmanager_api::table::policy::GREENEST_BOUND_US;

use super::{Candidate, PolicyState, View, near};

/// A node enters the choice at [`GREENEST_BOUND_US`], and leaves it only here.
pub const LEAVE_US: u32 = 60_000;
/// A weight below this is none.
const LEAST: f64 = 1.0 / 32.0;

/// The backends that get flows, and their weights.
pub(super) fn cleanest(
    usable: &[Candidate],
    view: View<'_>,
    chosen: &mut PolicyState,
) -> (Vec<Candidate>, Vec<f64>) {
    let within = within(usable, view, chosen);
    let known: Vec<u32> = within
        .iter()
        .filter_map(|candidate| candidate.carbon_g_kwh)
        .collect();
    let Some((&cleanest, &dirtiest)) = known.iter().min().zip(known.iter().max()) else {
        let equal = vec![1.0; within.len()];
        return (within, equal);
    };
    within
        .into_iter()
        .filter_map(|candidate| {
            let own = candidate.carbon_g_kwh.unwrap_or(dirtiest);
            // Power without any carbon is as good as 1 g: a ratio needs a number.
            let ratio = f64::from(cleanest.max(1)) / f64::from(own.max(1));
            let weight = ratio * ratio;
            (weight >= LEAST).then_some((candidate, weight))
        })
        .unzip()
}

fn within(usable: &[Candidate], view: View<'_>, chosen: &mut PolicyState) -> Vec<Candidate> {
    let known = near::distances(usable, view);
    if known.keys().all(|node| *node == view.here) {
        chosen.within.clear();
        return usable.to_vec();
    }
    let nodes: BTreeSet<u32> = known
        .into_iter()
        .filter(|(node, distance)| {
            let edge = if chosen.within.contains(node) {
                LEAVE_US
            } else {
                GREENEST_BOUND_US
            };
            *distance <= edge
        })
        .map(|(node, _)| node)
        .collect();
    chosen.within = nodes;
    if chosen.within.is_empty() {
        return near::closest(usable, view, chosen).0;
    }
    usable
        .iter()
        .filter(|candidate| chosen.within.contains(&candidate.node))
        .copied()
        .collect()
}
