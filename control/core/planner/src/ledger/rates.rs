//! The hourly amounts of each application at this moment, where its instances are and where they would have stayed.
//!
//! A slot counts once, by its live binding, and not while its cluster is lost. CPU use and traffic are the measured
//! ones, else the request and the declared bandwidth. Egress is priced as in placement's objective, except that relays
//! are ignored and a `closest` call that leaves its cluster gets the mean price of the callee's. It is booked in the caller's cluster.

use std::collections::BTreeMap;

use control_model::{
    goal::{self, Link, PolicyName},
    name::{AppName, Name, ServiceName, Slot},
};
use ebpf_common::addr::Policy;
use serde::{Deserialize, Serialize};

use super::{Account, Amounts};
use crate::measured::{Health, Instance, Inventory, Loads, Prices};

/// The slots that optimising moves have displaced. Any other change of cluster would have happened anyway, and ends that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origins(BTreeMap<Slot, Origin>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    /// The cluster in which the slot would have stayed.
    home: Name,
    /// The cluster in which it was last seen.
    at: Name,
}

impl Origins {
    /// Follows the moves since the last call.
    pub fn update(&mut self, inventory: &Inventory) {
        self.0.retain(|slot, origin| {
            let goal = inventory.goal(&slot.service);
            goal.is_some_and(|it| slot.instance < it.replicas)
                && inventory.prices.contains_key(&origin.home)
        });
        for (service, _) in inventory.services() {
            for instance in counted(inventory, &service) {
                let (slot, at) = (service.slot(instance.number), instance.cluster.clone());
                let known = self.0.remove(&slot);
                let home = match (known, &instance.moved_from) {
                    (Some(known), _) if known.at == at => known.home,
                    (Some(known), Some(from)) if known.at == *from => known.home,
                    (_, Some(from)) if inventory.prices.contains_key(from) => from.clone(),
                    _ => continue,
                };
                self.0.insert(slot, Origin { home, at });
            }
        }
    }
}

fn counted<'a>(
    inventory: &'a Inventory,
    service: &ServiceName,
) -> impl Iterator<Item = &'a Instance> {
    let instances = inventory.instances(service).iter();
    instances.filter(|it| !matches!(it.health, Health::Unknown | Health::Inactive))
}

/// The amounts that one hour would add, by application and cluster.
#[derive(Debug, Default)]
pub struct Rates(pub(super) BTreeMap<(AppName, Name), Account>);

impl Rates {
    #[must_use]
    pub fn of(inventory: &Inventory, loads: &Loads, origins: &Origins) -> Self {
        let mut rates = BTreeMap::<_, Account>::new();
        for (key, actual) in hourly(inventory, loads, &Origins::default()) {
            let account = rates.entry(key).or_default();
            account.actual = actual;
            if origins.0.is_empty() {
                account.staying_put = actual;
            }
        }
        let at_home = (!origins.0.is_empty()).then(|| hourly(inventory, loads, origins));
        for (key, staying_put) in at_home.into_iter().flatten() {
            rates.entry(key).or_default().staying_put = staying_put;
        }
        Self(rates)
    }
}

/// A service's instances per cluster, with the cluster's egress price.
type Spread<'a> = BTreeMap<&'a Name, (u128, u128)>;

/// Sums in units so fine that small instances are not rounded away.
#[derive(Default)]
struct Totals {
    nano_eur_h: u128,
    microwatt: u128,
    nanogram_h: u128,
}

impl Totals {
    fn add(&mut self, goal: &goal::Service, used_milli: u64, prices: &Prices) {
        let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
        let cpu = product(goal.requests.cpu.as_milli(), prices.cpu_ueur_h);
        let memory =
            product(goal.requests.memory.get(), prices.memory_ueur_h).saturating_mul(1000) >> 30;
        let microwatt = product(used_milli, prices.cpu_power_mw);
        self.nano_eur_h = self.nano_eur_h.saturating_add(cpu).saturating_add(memory);
        self.microwatt = self.microwatt.saturating_add(microwatt);
        let nanogram_h = microwatt.saturating_mul(u128::from(prices.carbon_g_kwh));
        self.nanogram_h = self.nanogram_h.saturating_add(nanogram_h);
    }

    /// Adds `more`, and takes the whole units out. The fractions stay for the application's next cluster.
    fn take_amounts(&mut self, more: &Self) -> Amounts {
        let take = |rest: &mut u128, more: u128, unit: u128| {
            let sum = rest.saturating_add(more);
            *rest = sum % unit;
            u64::try_from(sum / unit).unwrap_or(u64::MAX)
        };
        Amounts {
            cost_ueur: take(&mut self.nano_eur_h, more.nano_eur_h, 1000),
            energy_mwh: take(&mut self.microwatt, more.microwatt, 1000),
            carbon_mg: take(&mut self.nanogram_h, more.nanogram_h, 1_000_000),
        }
    }
}

/// The hourly amounts with the slots of `origins` at home.
fn hourly(
    inventory: &Inventory,
    loads: &Loads,
    origins: &Origins,
) -> BTreeMap<(AppName, Name), Amounts> {
    let mut totals = BTreeMap::<AppName, BTreeMap<&Name, Totals>>::new();
    let mut spreads = BTreeMap::<ServiceName, Spread<'_>>::new();
    for (service, goal) in inventory.services() {
        let measured = loads.services.get(&service).and_then(|it| it.cpu_milli);
        let used_milli = measured.unwrap_or(goal.requests.cpu.as_milli());
        for instance in counted(inventory, &service) {
            let origin = origins.0.get(&service.slot(instance.number));
            let cluster = origin.map_or(&instance.cluster, |it| &it.home);
            let Some(prices) = inventory.prices.get(cluster) else {
                continue;
            };
            totals
                .entry(service.app())
                .or_default()
                .entry(cluster)
                .or_default()
                .add(goal, used_milli, prices);
            let spread = spreads.entry(service.clone()).or_default();
            spread
                .entry(cluster)
                .or_insert((0, prices.egress_ueur_gib.into()))
                .0 += 1;
        }
    }
    for (from, link) in inventory.links() {
        let (Some(callers), Some(callees)) = (spreads.get(&from), spreads.get(&link.to)) else {
            continue;
        };
        let load = loads.link(&from, &link.to);
        let declared = link.bandwidth.map_or(0, |it| it.as_bps() / 8);
        let bytes_h = u128::from(load.map_or(declared, |it| it.rate.bytes_s)) * 3600;
        let policy = load
            .and_then(|it| it.policy)
            .or_else(|| declared_policy(inventory, link));
        let clusters = totals.entry(from.app()).or_default();
        for (cluster, neur_gib) in egress_neur_gib(callers, callees, policy) {
            let (total, nano_eur_h) = (
                clusters.entry(cluster).or_default(),
                bytes_h.saturating_mul(neur_gib) >> 30,
            );
            total.nano_eur_h = total.nano_eur_h.saturating_add(nano_eur_h);
        }
    }
    let mut amounts = BTreeMap::new();
    for (app, clusters) in totals {
        let mut fractions = Totals::default();
        for (cluster, total) in clusters {
            amounts.insert(
                (app.clone(), cluster.clone()),
                fractions.take_amounts(&total),
            );
        }
    }
    amounts
}

fn declared_policy(inventory: &Inventory, link: &Link) -> Option<PolicyName> {
    link.policy
        .or_else(|| inventory.goal(&link.to)?.policies.first().copied())
}

/// Each calling cluster's part of the mean price of a link's bytes, nano-EUR per GiB. Between two clusters it is the mean of both prices.
fn egress_neur_gib<'a>(
    callers: &Spread<'a>,
    callees: &Spread<'_>,
    policy: Option<PolicyName>,
) -> Vec<(&'a Name, u128)> {
    let count = |spread: &Spread<'_>| spread.values().map(|(count, _)| count).sum::<u128>();
    let all_callees = count(callees);
    let all_prices: u128 = callees.values().map(|(count, price)| count * price).sum();
    let (pairs, mut parts) = (count(callers) * all_callees, Vec::new());
    for (cluster, (here, price)) in callers {
        let local = callees.get(cluster).map_or(0, |(count, _)| *count);
        if local == 0 || policy != Some(PolicyName(Policy::Closest)) {
            let both_ends = (all_callees - local) * price + all_prices - local * price;
            let sum = here * both_ends * 1000 / 2;
            parts.push((*cluster, sum.checked_div(pairs).unwrap_or(0)));
        }
    }
    parts
}
