//! The clusters worth searching for one application, best first.
//!
//! A few sketches place the application by its [`Estimate`]: each starts with everything in one promising cluster, and
//! then moves services alone and in groups. The list has the clusters of the best sketches, then the runners-up of each
//! service and group in turn. It ends with the last cluster that has room for any service.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    iter, mem,
};

use control_model::{
    name::{AppName, Name, ServiceName},
    placement::{SMALL_MESH, Scope, Site},
};
use control_state::{clusters::Extent, eligibility::View};

use super::estimate::{Estimate, UNFIT};

/// The least number of candidates in a derived partition. The time of a search is linear in it.
const SIZE: usize = 20;
/// The factor by which each widening multiplies them.
const WIDER: usize = 4;
/// The number of sketches, and of those whose clusters are all listed.
const SKETCHES: usize = 8;
const BEST_SKETCHES: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct Shortlist {
    /// The clusters that every scope needs.
    required: Scope,
    ranked: Vec<Name>,
    /// The number of `ranked` in the narrowest scope.
    first: usize,
}

impl Shortlist {
    /// Ranks the clusters that have `labels`, for an application's services in `free`. The other services stay.
    pub(crate) fn of(
        view: &View<'_>,
        app: &AppName,
        labels: Option<&BTreeMap<String, String>>,
        free: &BTreeSet<ServiceName>,
    ) -> Self {
        let Some(state) = view.kb.applications().get(app) else {
            return Self::default();
        };
        let is_in_pool = |site: &Site| {
            let mut labels = labels.into_iter().flatten();
            labels.all(|(key, value)| site.labels.get(key) == Some(value))
        };
        let clusters = view.required_clusters(app);
        let outside = clusters.iter();
        let outside = outside.filter(|it| view.site(it).is_some_and(|site| !is_in_pool(site)));
        let required = Scope {
            outside: outside.cloned().collect(),
            clusters,
        };
        let pool = view.grounds().clusters.iter();
        let pool = pool.filter(|(_, site)| is_in_pool(site));
        let mut ranked: Vec<Name> = pool
            .clone()
            .take(SMALL_MESH + 1)
            .map(|(it, _)| it.clone())
            .collect();
        if ranked.len() > SMALL_MESH || *view.is.extent != Extent::Mesh {
            // An application of one site among a thousand needs no estimate.
            let goals = free.iter().filter(|it| it.is_of(app));
            let goals = goals.filter_map(|it| state.spec.services.get(&it.service));
            let mut constraints = Vec::from_iter(goals.map(|it| &it.constraints));
            constraints.dedup();
            let named = pool.filter(|(name, site)| {
                (constraints.iter()).any(|it| it.may_admit(name, site.tier, &site.labels))
            });
            let named = Vec::from_iter(named.take(SIZE + 1).map(|(it, _)| it.clone()));
            if named.len() <= SIZE {
                ranked = named;
            }
        }
        let mut first = ranked.len();
        if first > SMALL_MESH {
            let estimate = Estimate::of(view, (app, &state.spec), free, is_in_pool);
            let (numbers, needed) = rank(&estimate);
            ranked = numbers
                .iter()
                .map(|it| estimate.names[*it].clone())
                .collect();
            first = needed.max(SIZE);
        }
        Self {
            required,
            ranked,
            first,
        }
    }

    /// Ever wider scopes; at least one, and the last has all candidates.
    pub(crate) fn scopes(self) -> impl Iterator<Item = Scope> {
        let all = self.ranked.len();
        let wider = move |size: &usize| (*size < all).then_some(size * WIDER);
        iter::successors(Some(self.first), wider).map(move |size| {
            let mut scope = self.required.clone();
            scope
                .clusters
                .extend(self.ranked.iter().take(size).cloned());
            scope
        })
    }
}

/// All candidates, best first, and the number of them that give each replica a choice.
fn rank(estimate: &Estimate<'_>) -> (Vec<usize>, usize) {
    let sketches = seeds(estimate).into_iter().map(|it| sketch(estimate, it));
    let sketches: BTreeSet<_> = sketches.map(|it| (estimate.total(&it), it)).collect();
    let Some((_, best)) = sketches.first() else {
        return (Vec::new(), 0);
    };
    let leading = sketches.iter().take(BEST_SKETCHES);
    let mut needed: Vec<usize> = leading.flat_map(|(_, it)| it).copied().collect();
    needed.extend(&estimate.entrances);
    let present = estimate.services.iter().zip(best);
    let present: Vec<usize> = present
        .map(|(it, best)| it.present.unwrap_or(*best))
        .collect();
    let mut rankings = Vec::new();
    for places in BTreeSet::from([best, &present]) {
        for group in groups(estimate, places) {
            let ranking = cheapest_first(&estimate.costs(&group, places));
            if let [service] = group[..] {
                needed.extend(ranking.iter().take(estimate.services[service].replicas));
            }
            rankings.push(ranking);
        }
    }
    let mut is_listed = vec![false; estimate.names.len()];
    let mut is_new = |cluster: &usize| !mem::replace(&mut is_listed[*cluster], true);
    needed.retain(&mut is_new);
    let count = needed.len();
    needed.extend(in_turns(&rankings).filter(is_new));
    (needed, count)
}

/// The clusters from which sketches start: the cheapest for all services, for those of each class, and for each alone.
fn seeds(estimate: &Estimate<'_>) -> Vec<usize> {
    let services = &estimate.services;
    let least = services.iter().map(|it| it.own.iter().min().copied());
    let least: Vec<u64> = least.map(Option::unwrap_or_default).collect();
    // A service that a cluster cannot take counts as being in its cheapest.
    let gathered = |cluster: usize| {
        let each = services.iter().zip(&least);
        let each = each.map(|(it, least)| match it.own[cluster] {
            UNFIT => *least,
            cost => cost,
        });
        each.fold(0, u64::saturating_add)
    };
    let gathered: Vec<u64> = (0..estimate.names.len()).map(gathered).collect();
    let classes: BTreeMap<usize, _> = services.iter().map(|it| (it.class, it)).collect();
    let rankings = classes.values().map(|service| {
        let costs = gathered.iter().zip(&service.own);
        let costs = costs.map(|(all, own)| if *own == UNFIT { UNFIT } else { *all });
        cheapest_first(&costs.collect::<Vec<_>>())
    });
    let mut rankings: Vec<Vec<usize>> = rankings.collect();
    rankings.push(services.iter().filter_map(|it| cheapest(&it.own)).collect());
    let mut seen = BTreeSet::new();
    let seeds = in_turns(&rankings).filter(|it| seen.insert(*it));
    // One service has no local minimum.
    seeds
        .take(if services.len() > 1 { SKETCHES } else { 1 })
        .collect()
}

/// A cluster for each service.
fn sketch(estimate: &Estimate<'_>, seed: usize) -> Vec<usize> {
    let mut places = vec![seed; estimate.services.len()];
    let improve = |group: &[usize], places: &mut [usize]| {
        if let Some(best) = cheapest(&estimate.costs(group, places)) {
            group.iter().for_each(|service| places[*service] = best);
        }
    };
    for (number, service) in estimate.services.iter().enumerate() {
        if service.own[seed] == UNFIT {
            improve(&[number], &mut places);
        }
    }
    for group in groups(estimate, &places) {
        // A group that an earlier move has split may be better off apart.
        if group.iter().all(|it| places[*it] == places[group[0]]) {
            improve(&group, &mut places);
        }
    }
    places
}

/// The services that may gain by moving together, largest first: those in one cluster, those of one class there, and
/// each alone.
fn groups(estimate: &Estimate<'_>, places: &[usize]) -> Vec<Vec<usize>> {
    let mut together: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (number, (service, place)) in estimate.services.iter().zip(places).enumerate() {
        for class in [None, Some(service.class)] {
            together.entry((*place, class)).or_default().push(number);
        }
    }
    let alone = (0..places.len()).map(|number| vec![number]);
    let groups: BTreeSet<Vec<usize>> = together.into_values().chain(alone).collect();
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|group| Reverse(group.len()));
    groups
}

fn fitting(costs: &[u64]) -> impl Iterator<Item = (u64, usize)> {
    let all = costs.iter().copied().zip(0..);
    all.filter(|(cost, _)| *cost != UNFIT)
}

fn cheapest(costs: &[u64]) -> Option<usize> {
    fitting(costs).min().map(|(_, cluster)| cluster)
}

fn cheapest_first(costs: &[u64]) -> Vec<usize> {
    let mut all: Vec<_> = fitting(costs).collect();
    all.sort_unstable();
    all.into_iter().map(|(_, cluster)| cluster).collect()
}

/// The first of each ranking, then the second of each, and so on.
fn in_turns(rankings: &[Vec<usize>]) -> impl Iterator<Item = usize> {
    let longest = rankings.iter().map(Vec::len).max().unwrap_or(0);
    (0..longest).flat_map(move |turn| rankings.iter().filter_map(move |it| it.get(turn).copied()))
}
