//! The facts behind the sentences of `weft explain`: the runner-up, the reason to wait, and the figures at which a move
//! would pay.

use std::{cell::LazyCell, collections::BTreeMap};

use control_model::{
    goal::Writers,
    name::{AppName, Name, Slot},
    placement::{
        Explanation, Footprint, Quantity, Rationale, Scope, TippingPoint, Verdict, Wait, WaitCause,
    },
};
use control_state::eligibility::{View, stay};

use super::{
    layout::Layout,
    payoff::{Hurdle, Payoff, Term},
    problem::SlotNumber,
    shortlist::Shortlist,
};

/// A slot's move to its runner-up, as the planner would judge it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prospect {
    /// True if the slot breaks a constraint where it is.
    pub(crate) must_leave: bool,
    /// True if the runner-up is outside the application's partition.
    pub(crate) is_outside: bool,
    /// True if it covers its price and margins.
    pub(crate) pays: bool,
    /// True if it pays by enough to end a rest.
    pub(crate) is_large: bool,
    /// The log time until which it is held back as possible noise.
    pub(crate) doubted_until_ms: Option<u64>,
}

/// Fills in the rationales of one application's slots, from their verdicts and footprints. `obstacle` names the cause that
/// holds a slot, and its end.
pub(crate) fn fill(
    layout: &Layout<'_>,
    app: &AppName,
    slots: &mut [Explanation],
    obstacle: impl Fn(&Slot, Option<Prospect>) -> (WaitCause, Option<u64>),
) {
    let kb = layout.problem.view.kb;
    let partition = LazyCell::new(|| partition(layout.problem.view, app));
    let is_outside = |name: &Name| {
        let scope = Option::as_ref(&partition);
        scope.is_some_and(|it| !it.clusters.contains(name) || it.outside.contains(name))
    };
    let mut known = BTreeMap::new();
    for it in slots {
        let Some((here, verdict)) = it.bound.as_ref().and_then(|at| it.now.get_key_value(at))
        else {
            continue;
        };
        let other = runner_up(it, verdict, is_outside);
        // Slots of one service in one cluster fare alike, unless their volumes differ.
        let key = (
            it.slot.service.clone(),
            (here.clone(), matches!(verdict, Verdict::Eligible(_))),
            other.map(|(_, name)| name.clone()),
        );
        let comparison = known
            .entry(key)
            .or_insert_with(|| Comparison::of(layout, it, other));
        let Some(comparison) = comparison else {
            continue;
        };
        let is_outside = other.is_some_and(|(_, name)| is_outside(name));
        let mut rationale = comparison.rationale(|prospect| {
            obstacle(&it.slot, prospect.map(|it| Prospect { is_outside, ..it }))
        });
        let is_fixed = kb
            .bindings()
            .live(&it.slot)
            .is_some_and(|(_, live)| live.is_job() || live.template.writers == Writers::One);
        if is_fixed || is_outside || stay(kb, &it.slot).is_some() {
            rationale.tipping_points.clear();
        }
        it.rationale = Some(rationale);
    }
}

/// The clusters among which the planner optimises an application; `None` for all.
fn partition(view: &View<'_>, app: &AppName) -> Option<Scope> {
    let spec = &view.kb.applications().get(app)?.spec;
    let named = spec.partition.as_ref();
    if named.is_none() && !view.is_large() {
        return None;
    }
    let free = spec.services.keys().map(|it| app.service(it)).collect();
    Shortlist::of(view, app, named, &free).scopes().next()
}

/// The runner-up with its score, given the verdict on the slot's own cluster.
fn runner_up<'e>(
    it: &'e Explanation,
    own: &Verdict,
    is_outside: impl Fn(&Name) -> bool,
) -> Option<(u64, &'e Name)> {
    let own = score(own).unwrap_or(u64::MAX);
    let others = it.now.iter();
    let others = others.filter(|(name, _)| Some(*name) != it.bound.as_ref());
    let scores = others.filter_map(|(name, verdict)| Some((score(verdict)?, name)));
    let inside = scores
        .clone()
        .filter(|(score, name)| *score < own && !is_outside(name));
    inside.min().or_else(|| scores.min())
}

fn score(verdict: &Verdict) -> Option<u64> {
    match verdict {
        Verdict::Eligible(parts) => Some(parts.total()),
        Verdict::Refused(_) => None,
    }
}

/// The move of one slot from its cluster to the runner-up.
struct Comparison {
    runner_up: Option<Name>,
    /// True if the runner-up scores better.
    is_better: bool,
    must_leave: bool,
    payoff: Option<Payoff>,
    tipping_points: Vec<TippingPoint>,
}

impl Comparison {
    /// `None` if the slot is not placed, or its cluster has no verdict. It reads the slot's footprints.
    fn of(layout: &Layout<'_>, it: &Explanation, other: Option<(u64, &Name)>) -> Option<Self> {
        let (problem, here) = (layout.problem, it.bound.as_ref()?);
        let score = score(it.now.get(here)?);
        let mut comparison = Self {
            runner_up: None,
            is_better: false,
            must_leave: score.is_none(),
            payoff: None,
            tipping_points: Vec::new(),
        };
        let Some((other_score, other)) = other else {
            return Some(comparison);
        };
        let slot = problem.number(&it.slot)?;
        let (from, to) = (layout.at(slot)?, problem.cluster(other)?);
        let mut moved = layout.clone();
        moved.unplace(slot);
        moved.place(slot, to);
        let payoff = Payoff::of(layout, &moved, &[slot]);
        if score.is_some() && !payoff.clears(Hurdle::Usual) {
            for (cluster, side, at) in [(from, Side::Own, layout), (to, Side::Other, &moved)] {
                let footprint = it.footprints.get(problem.name(cluster));
                let points = tipping_points(at, (slot, cluster), (&payoff, side), footprint);
                comparison.tipping_points.extend(points);
            }
        }
        comparison.runner_up = Some(other.clone());
        comparison.is_better = score.is_some_and(|score| other_score < score);
        comparison.payoff = Some(payoff);
        Some(comparison)
    }

    fn rationale(
        &self,
        obstacle: impl FnOnce(Option<Prospect>) -> (WaitCause, Option<u64>),
    ) -> Rationale {
        let prospect = self.payoff.as_ref().map(|payoff| Prospect {
            must_leave: self.must_leave,
            is_outside: false,
            pays: payoff.without_doubt().clears(Hurdle::Usual),
            is_large: payoff.clears(Hurdle::Large),
            doubted_until_ms: payoff
                .doubted_until_ms()
                .filter(|_| !payoff.clears(Hurdle::Usual)),
        });
        let wait = (self.is_better || self.must_leave).then(|| {
            let (cause, until_ms) = obstacle(prospect);
            let payoff = self.payoff.as_ref();
            Wait {
                cause,
                until_ms,
                gain: payoff.map_or(0, Payoff::gain),
                needed: payoff.map_or(0, Payoff::break_even),
            }
        });
        Rationale {
            runner_up: self.runner_up.clone(),
            wait,
            tipping_points: self.tipping_points.clone(),
        }
    }
}

/// The cluster in which a figure changes.
#[derive(Clone, Copy)]
enum Side {
    Own,
    Other,
}

/// The tipping points of a cluster, in which `layout` has the slot. Each term is linear in its figure.
fn tipping_points(
    layout: &Layout<'_>,
    (slot, cluster): (SlotNumber, usize),
    (payoff, side): (&Payoff, Side),
    footprint: Option<&Footprint>,
) -> Vec<TippingPoint> {
    let problem = layout.problem;
    let service = &problem.services[slot.service];
    let (Some(site), Some(demand)) = (problem.sites.get(cluster), &service.demand) else {
        return Vec::new();
    };
    // Each figure with a change of its term, and the change of the figure that causes it.
    let mut figures = vec![
        (
            (Quantity::CarbonGKwh, Term::Energy, site.carbon_g_kwh),
            demand.carbon_slope(site, &problem.rates),
        ),
        (
            (Quantity::CpuPriceUeurH, Term::Cost, site.cpu_price_ueur_h),
            demand.cpu_price_slope(&problem.rates),
        ),
    ];
    // With replicas the term also holds their paths, and a doubt grows with the round trip.
    let is_linear = demand.goal.replicas == 1 && payoff.doubted_until_ms().is_none();
    if let Some(rtt_us) = footprint.and_then(|it| it.rtt_us).filter(|_| is_linear) {
        let slope = (layout.parts(slot).latency, rtt_us);
        figures.push(((Quantity::RttUs, Term::Latency, rtt_us), slope));
    }
    let points = figures.into_iter().filter_map(|(figure, (score, units))| {
        let (quantity, term, now) = figure;
        if score == 0 || units == 0 {
            return None;
        }
        let in_units = |change: u64| {
            let change = (u128::from(change) * u128::from(units)).div_ceil(score.into());
            u64::try_from(change).ok()
        };
        let at = match side {
            Side::Own => now.checked_add(in_units(payoff.rise_to_pay(term)?)?)?,
            Side::Other => now.checked_sub(in_units(payoff.fall_to_pay(term)?)?)?,
        };
        Some(TippingPoint {
            cluster: problem.name(cluster).clone(),
            quantity,
            now,
            at,
        })
    });
    points.collect()
}
