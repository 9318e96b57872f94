//! The traffic and CPU use that placement counts on: measured where the leader has figures, and else as declared.

use control_model::{
    goal::{self, Link},
    name::Name,
    placement::{AppMeasurements, Site, measurement},
    usage::Rate,
};

use super::objective::Rates;

/// Calls and bytes, in both directions together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) milli_calls_s: u128,
    pub(crate) bytes_h: u128,
    pub(crate) is_measured: bool,
}

impl Flow {
    fn measured(rate: &Rate) -> Self {
        Self {
            milli_calls_s: rate.milli_calls_s.into(),
            bytes_h: u128::from(rate.bytes_s) * 3_600,
            is_measured: true,
        }
    }

    fn declared(calls_s: u32, bandwidth: Option<goal::Bandwidth>) -> Self {
        Self {
            milli_calls_s: u128::from(calls_s) * 1_000,
            bytes_h: bandwidth.map_or(0, |it| u128::from(it.as_bps()) * 3_600 / 8),
            is_measured: false,
        }
    }

    pub(crate) fn of_link(link: &Link, measured: Option<&AppMeasurements>) -> Self {
        match measurement(link, measured) {
            Some(it) => Self::measured(&it.rate),
            None => Self::declared(link.rate, link.bandwidth),
        }
    }
}

/// A service's demand apart from its links.
#[derive(Clone, Debug)]
pub(crate) struct Demand<'a> {
    pub(crate) goal: &'a goal::Service,
    /// The CPU that one instance uses, thousandths of a vCPU.
    pub(crate) used_milli: u64,
    /// The traffic from outside the application to all its replicas, by the cluster in which it enters.
    pub(crate) entering: Vec<(&'a Name, Flow)>,
}

impl<'a> Demand<'a> {
    pub(crate) fn of(
        goal: &'a goal::Service,
        name: &Name,
        measured: Option<&'a AppMeasurements>,
    ) -> Self {
        let seen = measured.and_then(|it| it.entering.get(name));
        let guessed = goal
            .ingress
            .iter()
            .filter(|users| seen.is_none_or(|seen| !seen.contains_key(&users.cluster)))
            .map(|users| (&users.cluster, Flow::declared(users.rate, None)));
        let seen = seen.into_iter().flatten();
        let seen = seen.map(|(cluster, rate)| (cluster, Flow::measured(rate)));
        let used_milli = measured.and_then(|it| it.cpu_milli.get(name)).copied();
        Self {
            goal,
            used_milli: used_milli.unwrap_or(goal.requests.cpu.as_milli()),
            entering: guessed.chain(seen).collect(),
        }
    }

    /// An instance's power, microwatt.
    pub(super) fn power_uw(&self, site: &Site) -> u128 {
        u128::from(self.used_milli) * u128::from(site.cpu_power_mw)
    }

    /// An instance's carbon, micrograms per hour.
    pub(super) fn carbon_ug_h(&self, site: &Site) -> u128 {
        self.power_uw(site).saturating_mul(site.carbon_g_kwh.into()) / 1_000
    }

    /// The power that placement reckons with, microwatt: at least that of the request. Rent is paid for the request, so
    /// any less would let `cost` outweigh `energy` in an idle service, whatever the weights.
    fn planned_power_uw(&self, site: &Site) -> u128 {
        let cpu_milli = self.used_milli.max(self.goal.requests.cpu.as_milli());
        u128::from(cpu_milli) * u128::from(site.cpu_power_mw)
    }

    /// The carbon of that power, micrograms per hour.
    pub(super) fn planned_carbon_ug_h(&self, site: &Site) -> u128 {
        self.planned_power_uw(site)
            .saturating_mul(site.carbon_g_kwh.into())
            / 1_000
    }

    /// The rent of an instance's processor and memory, micro-EUR per hour.
    pub(super) fn rent_ueur_h(&self, site: &Site) -> u128 {
        let requests = &self.goal.requests;
        let cpu = u128::from(requests.cpu.as_milli()) * u128::from(site.cpu_price_ueur_h) / 1000;
        let memory =
            (u128::from(requests.memory.get()) * u128::from(site.memory_price_ueur_h)) >> 30;
        cpu + memory
    }

    /// A rise of an instance's score, and the rise of carbon intensity that causes it.
    pub(super) fn carbon_slope(&self, site: &Site, rates: &Rates) -> (u64, u64) {
        let ug_h = self
            .planned_power_uw(site)
            .saturating_mul(SLOPE_UNITS.into())
            / 1_000;
        (rates.energy(ug_h), SLOPE_UNITS)
    }

    /// A rise of an instance's score, and the rise of a vCPU's price that causes it.
    pub(super) fn cpu_price_slope(&self, rates: &Rates) -> (u64, u64) {
        let cpu_milli = u128::from(self.goal.requests.cpu.as_milli());
        (
            rates.cost(cpu_milli * u128::from(SLOPE_UNITS) / 1_000),
            SLOPE_UNITS,
        )
    }
}

/// The base of a slope; it is large so that rounding does not matter.
const SLOPE_UNITS: u64 = 1_000_000;
