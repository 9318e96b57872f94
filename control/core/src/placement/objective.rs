//! The objective: one number in one unit, micro-EUR per hour, of four parts.
//!
//! ```text
//!  energy       vCPU x W/vCPU x gCO2/kWh            x 10 EUR/kg
//!  cost         vCPU x price + GiB x price + egress GiB x price (twice through a relay)
//!  latency      calls/s x RTT = callers that wait   x 0.02 EUR/h each
//!  performance  vCPU x (utilisation after + other slots of the service there) x 0.04 EUR/h
//! ```
//!
//! A replica that requests little CPU would hardly mind its siblings. So one that joins them also pays for the vCPU that
//! it is short of a nominal size ([`joining`]). Replicas that are there already do not, so this term never causes a move.
//!
//! Weights exchange one part for another: each part is multiplied by its share of the weights (times four, so
//! that equal weights leave it as it is). They are the specification's, so they change only with a generation.
//!
//! A new part needs a weight in [`Weights`], and a feature level in [`goal::Application::level`]. Neither it nor its weight
//! may be serialized while it is zero: leads of different versions compare hashes of their state.

use serde::{Deserialize, Serialize};

use super::{
    grounds::{Load, Site},
    problem::{Distances, Problem, Route},
    reach::Reach,
};
use crate::{
    goal::{self, Link, Weights},
    name::Name,
};

/// The cost of a gram of CO2, micro-EUR. Far above the market price, so that at equal weights a typical vCPU's carbon
/// (10 W at 400 g/kWh) equals its rent (0.04 EUR/h).
const GRAM_UEUR: u128 = 10_000;
/// The cost of a waiting caller, micro-EUR per hour: half a vCPU.
const WAITING_UEUR_H: u128 = 20_000;
/// The penalty for a vCPU in a full cluster, micro-EUR per hour: its rent once more. It also applies per other slot of
/// the service in that cluster, since they would fail together.
const CROWDED_UEUR_H: u128 = 40_000;
/// The least nominal size of a replica, thousandths of a vCPU: joining a sibling then costs 0.01 EUR/h.
const NOMINAL_MILLI: u64 = 250;
/// The memory that counts as one vCPU of nominal size: the ratio of general-purpose cloud machines.
const NOMINAL_BYTES: u64 = 4 << 30;
/// The pessimistic default for an unmeasured round trip.
const UNMEASURED_US: u32 = 200_000;

/// The multiplier of each part, in thousandths, derived from the owner's weights.
#[derive(Clone, Copy, Default)]
pub(super) struct Rates {
    energy: u128,
    cost: u128,
    latency: u128,
    performance: u128,
}

impl Rates {
    pub(super) fn of(weights: &Weights) -> Self {
        let all = [
            weights.energy,
            weights.cost,
            weights.latency,
            weights.performance,
        ];
        let sum: u128 = all.iter().map(|w| u128::from(*w)).sum::<u128>().max(1);
        let rate = |weight: u32| u128::from(weight) * 4000 / sum;
        Self {
            energy: rate(weights.energy),
            cost: rate(weights.cost),
            latency: rate(weights.latency),
            performance: rate(weights.performance),
        }
    }
}

fn weigh(value: u128, rate: u128) -> u64 {
    u64::try_from(value.saturating_mul(rate) / 1000).unwrap_or(u64::MAX)
}

/// An instance's carbon, micrograms per hour.
pub(super) fn carbon_ug_h(goal: &goal::Service, site: &Site) -> u128 {
    u128::from(goal.requests.cpu.as_milli())
        .saturating_mul(u128::from(site.cpu_power_mw))
        .saturating_mul(u128::from(site.carbon_g_kwh))
        / 1000
}

/// The rent of an instance's processor and memory, micro-EUR per hour.
pub(super) fn rent_ueur_h(goal: &goal::Service, site: &Site) -> u128 {
    let cpu = u128::from(goal.requests.cpu.as_milli()) * u128::from(site.cpu_price_ueur_h) / 1000;
    let memory =
        (u128::from(goal.requests.memory.get()) * u128::from(site.memory_price_ueur_h)) >> 30;
    cpu + memory
}

/// An instance's own cost in a cluster, without crowding. `rtt_us` gives the round trip from another cluster to this
/// one.
pub(super) fn alone(
    goal: &goal::Service,
    site: &Site,
    rates: &Rates,
    rtt_us: impl Fn(&Name) -> Option<u32>,
) -> Parts {
    let waiting_us: u128 = goal
        .ingress
        .iter()
        .map(|users| {
            let rtt = rtt_us(&users.cluster).unwrap_or(UNMEASURED_US);
            u128::from(users.rate) * u128::from(rtt)
        })
        .sum::<u128>()
        / u128::from(goal.replicas.max(1));
    Parts {
        energy: weigh(
            carbon_ug_h(goal, site).saturating_mul(GRAM_UEUR) / 1_000_000,
            rates.energy,
        ),
        cost: weigh(rent_ueur_h(goal, site), rates.cost),
        latency: weigh(waiting_us * WAITING_UEUR_H / 1_000_000, rates.latency),
        performance: 0,
    }
}

/// The crowding penalty of an instance, given the cluster's reserved load (its own included) and the `others` of its
/// service there.
pub(super) fn crowded(
    cpu_milli: u64,
    (booked_milli, capacity_milli): (u64, u64),
    others: u32,
    rates: &Rates,
) -> u64 {
    let booked = u128::from(booked_milli.min(capacity_milli)) * 1000;
    let permille = booked.checked_div(u128::from(capacity_milli));
    let crowd = permille.unwrap_or(1000) + 1000 * u128::from(others);
    weigh(
        u128::from(cpu_milli) * CROWDED_UEUR_H * crowd / 1_000_000,
        rates.performance,
    )
}

/// The penalty of a new replica for each other one in its cluster, beyond [`crowded`]. It is at least 1, so that
/// replicas part among equal clusters whatever the weights.
pub(super) fn joining(needs: Load, rates: &Rates) -> u64 {
    let nominal_milli = NOMINAL_MILLI.max(needs.memory / (NOMINAL_BYTES / 1000));
    let short_milli = u128::from(nominal_milli.saturating_sub(needs.cpu_milli));
    weigh(short_milli * CROWDED_UEUR_H / 1000, rates.performance).max(1)
}

pub(super) struct Traffic {
    rate: u128,
    bytes_h: u128,
    reach: Reach,
}

impl Traffic {
    pub(super) fn of(link: &Link, reach: Reach) -> Self {
        Self {
            rate: u128::from(link.rate),
            bytes_h: link.bandwidth.map_or(0, |b| u128::from(b.as_bps()) * 450),
            reach,
        }
    }

    /// Whether another instance only adds paths. With [`Reach::Nearest`] it may also take callers from the others.
    pub(super) fn adds_up(&self) -> bool {
        self.reach == Reach::Every
    }

    /// Sums the paths between callers and callees, given their counts per cluster.
    pub(super) fn ways(
        &self,
        callers: &[(usize, u32)],
        called: &[(usize, u32)],
        problem: &Problem<'_>,
    ) -> PathTotals {
        let mut ways = PathTotals::default();
        if (self.rate, self.bytes_h) == (0, 0) {
            return ways;
        }
        for from in callers {
            let rtt_us = |to: &(usize, u32)| match problem.distance_us(from.0, to.0) {
                Distances::UNKNOWN => UNMEASURED_US,
                us => us,
            };
            let mut add = |to: &(usize, u32)| ways.add(*from, *to, rtt_us(to), problem);
            if self.reach == Reach::Nearest {
                let nearest = called.iter().min_by_key(|to| (rtt_us(to), to.0));
                nearest.into_iter().for_each(add);
            } else {
                called.iter().for_each(&mut add);
            }
        }
        ways
    }

    /// The call rate (1 if undeclared) and mean round trip in microseconds; `None` if either end is unplaced.
    pub(super) fn calls(
        &self,
        callers: &[(usize, u32)],
        called: &[(usize, u32)],
        problem: &Problem<'_>,
    ) -> Option<(u128, u128)> {
        let rate = self.rate.max(1);
        let ways = Self { rate, ..*self }.ways(callers, called, problem);
        Some((rate, ways.rtt_us.checked_div(ways.pairs.into())?))
    }

    /// The egress price over these paths.
    pub(super) fn egress_ueur_h(&self, ways: PathTotals) -> u128 {
        (self.bytes_h.saturating_mul(ways.egress_ueur_gib) / u128::from(ways.pairs.max(1))) >> 30
    }

    /// The link's cost over these paths; zero if there are none.
    pub(super) fn parts(&self, ways: PathTotals, rates: &Rates) -> Parts {
        let pairs = u128::from(ways.pairs);
        if pairs == 0 {
            return Parts::default();
        }
        Parts {
            energy: 0,
            cost: weigh(self.egress_ueur_h(ways), rates.cost),
            latency: weigh(
                self.rate * ways.rtt_us * WAITING_UEUR_H / pairs / 1_000_000,
                rates.latency,
            ),
            performance: 0,
        }
    }
}

/// Totals over all paths between the instances of two services.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PathTotals {
    pairs: u64,
    rtt_us: u128,
    egress_ueur_gib: u128,
}

impl PathTotals {
    fn add(&mut self, from: (usize, u32), to: (usize, u32), rtt_us: u32, problem: &Problem<'_>) {
        let count = u64::from(from.1) * u64::from(to.1);
        self.pairs += count;
        self.rtt_us += u128::from(count) * u128::from(rtt_us);
        if from.0 != to.0 {
            let price = |cluster: usize| {
                let site = problem.sites.get(cluster);
                site.map_or(0, |site| u128::from(site.egress_price_ueur_gib))
            };
            // Relayed bytes leave the relay too, whose price is taken to be the mean of both ends'.
            let legs = match problem.route(from.0, to.0) {
                Route::Relayed => 2,
                Route::Open | Route::Broken { .. } => 1,
            };
            self.egress_ueur_gib += legs * u128::from(count) * ((price(from.0) + price(to.0)) / 2);
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            pairs: self.pairs + other.pairs,
            rtt_us: self.rtt_us + other.rtt_us,
            egress_ueur_gib: self.egress_ueur_gib + other.egress_ueur_gib,
        }
    }
}

/// The terms of the objective, each already weighted: a score on the scale of micro-EUR per hour. Money is in [`super::Footprint`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Parts {
    /// Carbon of the power drawn.
    pub energy: u64,
    /// Processing power, memory, egress.
    pub cost: u64,
    /// Network latency of calls.
    pub latency: u64,
    /// The penalty for a crowded cluster.
    pub performance: u64,
}

impl Parts {
    /// Each term with its name, in the order shown to users.
    #[must_use]
    pub fn terms(&self) -> [(&'static str, u64); 4] {
        [
            ("energy", self.energy),
            ("cost", self.cost),
            ("latency", self.latency),
            ("performance", self.performance),
        ]
    }

    /// Their sum, micro-EUR per hour.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.energy
            .saturating_add(self.cost)
            .saturating_add(self.latency)
            .saturating_add(self.performance)
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            energy: self.energy.saturating_add(other.energy),
            cost: self.cost.saturating_add(other.cost),
            latency: self.latency.saturating_add(other.latency),
            performance: self.performance.saturating_add(other.performance),
        }
    }
}
