//! The ledger behind `weft report`: cost, energy and carbon per hour, by application and by cluster, beside those of staying put.
//!
//! The leader adds to it, and the other leads copy it hour by hour. It is not in the log. Each hour records the spans of
//! time that it covers, so a report can name the parts of its period that no leader saw.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::Sum,
    num::NonZeroU64,
    ops::AddAssign,
    sync::Arc,
};

use control_model::name::{AppName, Name};
use serde::{Deserialize, Serialize};

pub use self::rates::{Origins, Rates};

mod rates;
#[cfg(test)]
mod tests;

pub const HOUR_MS: u64 = 3_600_000;
/// The hours that are kept: 93 days.
const MAX_HOURS: usize = 93 * 24;
/// The accounts that are kept over all hours, about 70 MB of memory. A mesh with over 224 applications and busy clusters keeps fewer hours.
const MAX_ACCOUNTS: usize = 500_000;
/// A pause up to this long, such as an election, is booked at the rates that follow it. A longer one is a gap.
const MAX_PAUSE_MS: u64 = 120_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    /// Rent of the requested CPU and memory, and egress of the links, micro-EUR.
    pub cost_ueur: u64,
    /// Energy of the CPU that was used, milliwatt-hours.
    pub energy_mwh: u64,
    /// CO2e of that energy, milligrams.
    pub carbon_mg: u64,
}

impl Amounts {
    /// The part between two offsets of amounts that accrue over `whole_ms`. Rounding errors of adjacent parts cancel out.
    fn between(self, from_ms: u64, to_ms: u64, whole_ms: u64) -> Self {
        let part = |whole: u64| {
            let until = |ms: u64| u128::from(whole) * u128::from(ms) / u128::from(whole_ms);
            u64::try_from(until(to_ms) - until(from_ms)).unwrap_or(u64::MAX)
        };
        Self {
            cost_ueur: part(self.cost_ueur),
            energy_mwh: part(self.energy_mwh),
            carbon_mg: part(self.carbon_mg),
        }
    }

    fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            cost_ueur: combine(self.cost_ueur, other.cost_ueur),
            energy_mwh: combine(self.energy_mwh, other.energy_mwh),
            carbon_mg: combine(self.carbon_mg, other.carbon_mg),
        }
    }

    /// Multiplies each amount by `part / whole`, rounding down.
    fn scaled(self, part: Self, whole: Self) -> Self {
        let scale = |amount: fn(Self) -> u64| {
            let product = u128::from(amount(self)) * u128::from(amount(part));
            let scaled = product.checked_div(amount(whole).into()).unwrap_or(0);
            u64::try_from(scaled).unwrap_or(u64::MAX)
        };
        Self {
            cost_ueur: scale(|it| it.cost_ueur),
            energy_mwh: scale(|it| it.energy_mwh),
            carbon_mg: scale(|it| it.carbon_mg),
        }
    }
}

/// Saturates.
impl AddAssign for Amounts {
    fn add_assign(&mut self, other: Self) {
        *self = self.zip(other, u64::saturating_add);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub actual: Amounts,
    /// The amounts at equal use and prices, had Weft never moved an instance to improve its placement.
    pub staying_put: Amounts,
}

impl Account {
    fn minus(self, other: Self) -> Self {
        Self {
            actual: self.actual.zip(other.actual, u64::saturating_sub),
            staying_put: self.staying_put.zip(other.staying_put, u64::saturating_sub),
        }
    }
}

impl Sum for Account {
    fn sum<I: Iterator<Item = Self>>(accounts: I) -> Self {
        let mut sum = Self::default();
        accounts.for_each(|it| sum += it);
        sum
    }
}

impl AddAssign for Account {
    fn add_assign(&mut self, other: Self) {
        self.actual += other.actual;
        self.staying_put += other.staying_put;
    }
}

/// Unix time from `from_ms` until before `to_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub from_ms: u64,
    pub to_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hour {
    /// In order, and apart from each other.
    covered: Vec<Span>,
    accounts: BTreeMap<AppName, Account>,
    /// The amounts of `accounts` by cluster, except those that a lead before 0.5.0 has booked or copied.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    clusters: BTreeMap<Name, Account>,
}

impl Hour {
    #[must_use]
    pub fn account_count(&self) -> usize {
        self.accounts.len() + self.clusters.len()
    }

    fn covered_ms(&self) -> u64 {
        self.covered_ms_before(u64::MAX)
    }

    fn covered_ms_before(&self, end_ms: u64) -> u64 {
        let spans = self.covered.iter();
        spans
            .map(|it| it.to_ms.min(end_ms).saturating_sub(it.from_ms))
            .sum()
    }

    /// The accounts, in proportion to the covered time that lies in `period`.
    fn accounts_in(&self, period: Span) -> impl Iterator<Item = (&AppName, Account)> {
        let [from_ms, to_ms] = [period.from_ms, period.to_ms].map(|ms| self.covered_ms_before(ms));
        let whole_ms = self.covered_ms();
        let accounts = self.accounts.iter().filter(move |_| from_ms < to_ms);
        accounts.map(move |(app, it)| {
            let part = Account {
                actual: it.actual.between(from_ms, to_ms, whole_ms),
                staying_put: it.staying_put.between(from_ms, to_ms, whole_ms),
            };
            (app, part)
        })
    }

    /// Divides `part` of the hour's amounts among the clusters. It rounds running sums, so that nothing is lost.
    fn clusters_in(&self, part: Account) -> impl Iterator<Item = (&Name, Account)> {
        let whole: Account = self.accounts.values().copied().sum();
        let (mut sum, mut divided) = (Account::default(), Account::default());
        self.clusters.iter().map(move |(cluster, it)| {
            sum += *it;
            let next = Account {
                actual: sum.actual.scaled(part.actual, whole.actual),
                staying_put: sum.staying_put.scaled(part.staying_put, whole.staying_put),
            };
            (cluster, next.minus(std::mem::replace(&mut divided, next)))
        })
    }
}

/// Hours by their number: Unix time divided by [`HOUR_MS`].
pub type Hours = BTreeMap<u64, Arc<Hour>>;
/// The milliseconds that each hour covers. Of two copies of an hour, the one that covers more is the better.
pub type Coverage = BTreeMap<u64, u64>;

/// The sums of a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub from_ms: u64,
    /// The requested end, but not later than the present.
    pub to_ms: u64,
    /// The parts without data, which the sums leave out.
    pub gaps: Vec<Span>,
    pub applications: BTreeMap<AppName, Account>,
    /// With [`Report::without_cluster`], their sum is that of `applications`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub clusters: BTreeMap<Name, Account>,
}

impl Report {
    /// The amounts that leads before 0.5.0 have recorded.
    #[must_use]
    pub fn without_cluster(&self) -> Account {
        let all: Account = self.applications.values().copied().sum();
        all.minus(self.clusters.values().copied().sum())
    }
}

/// The limit on the steps of a series: a month in hours.
pub const MAX_STEPS: u64 = 750;

/// A request for the sums of some applications over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesQuery {
    /// The period of a [`Report`].
    pub period: Span,
    pub step_hours: NonZeroU64,
    pub applications: BTreeSet<AppName>,
}

/// The sums of one step of a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub span: Span,
    /// The time for which there is data.
    pub covered_ms: u64,
    pub account: Account,
}

/// Clones share their hours.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    hours: Hours,
}

impl Ledger {
    #[must_use]
    pub fn hours(&self) -> &Hours {
        &self.hours
    }

    /// The end of the last entry, ignoring hours that a wrong clock put into the future.
    fn end_ms(&self, now_ms: u64) -> Option<u64> {
        let (_, hour) = self.hours.range(..=now_ms / HOUR_MS).next_back()?;
        hour.covered.last().map(|span| span.to_ms)
    }

    /// Books the time since the last entry at `rates`, and returns the amounts.
    pub fn book(&mut self, rates: &Rates, now_ms: u64) -> BTreeMap<AppName, Account> {
        let end_ms = self.end_ms(now_ms);
        let recent = end_ms.filter(|end_ms| now_ms.saturating_sub(*end_ms) <= MAX_PAUSE_MS);
        // After a gap, an entry of a millisecond marks the new start.
        let mut from_ms = recent.unwrap_or(now_ms.saturating_sub(1));
        let mut booked = BTreeMap::<_, Account>::new();
        while from_ms < now_ms {
            let start_ms = from_ms - from_ms % HOUR_MS;
            let to_ms = now_ms.min(start_ms.saturating_add(HOUR_MS));
            let hour = Arc::make_mut(self.hours.entry(start_ms / HOUR_MS).or_default());
            match hour.covered.last_mut() {
                Some(last) if last.to_ms == from_ms => last.to_ms = to_ms,
                _ => hour.covered.push(Span { from_ms, to_ms }),
            }
            let part =
                |hourly: Amounts| hourly.between(from_ms - start_ms, to_ms - start_ms, HOUR_MS);
            for ((app, cluster), hourly) in &rates.0 {
                let account = Account {
                    actual: part(hourly.actual),
                    staying_put: part(hourly.staying_put),
                };
                *hour.accounts.entry(app.clone()).or_default() += account;
                *hour.clusters.entry(cluster.clone()).or_default() += account;
                *booked.entry(app.clone()).or_default() += account;
            }
            from_ms = to_ms;
        }
        self.trim();
        booked
    }

    /// Drops the oldest hours. It counts them rather than their age, so that a wrong clock cannot empty the ledger.
    fn trim(&mut self) {
        let mut accounts: usize = self.hours.values().map(|it| it.account_count()).sum();
        while (self.hours.len() > MAX_HOURS || accounts > MAX_ACCOUNTS)
            && let Some((_, oldest)) = self.hours.pop_first()
        {
            accounts -= oldest.account_count();
        }
    }

    /// Sums a period. An hour that lies only partly in it counts in proportion.
    #[must_use]
    pub fn report(&self, period: Span, now_ms: u64) -> Report {
        // The time since the last entry is not booked yet, and no gap.
        let end_ms = self
            .end_ms(now_ms)
            .filter(|it| it.abs_diff(now_ms) <= MAX_PAUSE_MS);
        let from_ms = period.from_ms;
        let to_ms = period.to_ms.min(end_ms.unwrap_or(now_ms)).max(from_ms);
        let mut report = Report {
            from_ms,
            to_ms,
            ..Report::default()
        };
        let mut reached_ms = from_ms;
        let mut skip_to = |span: Span| {
            let to_ms = span.from_ms.min(to_ms);
            if reached_ms < to_ms {
                report.gaps.push(Span {
                    from_ms: reached_ms,
                    to_ms,
                });
            }
            reached_ms = reached_ms.max(span.to_ms);
        };
        for (_, hour) in self.hours.range(from_ms / HOUR_MS..to_ms.div_ceil(HOUR_MS)) {
            hour.covered.iter().copied().for_each(&mut skip_to);
            let mut part = None::<Account>;
            for (app, account) in hour.accounts_in(Span { from_ms, to_ms }) {
                *report.applications.entry(app.clone()).or_default() += account;
                *part.get_or_insert_default() += account;
            }
            for (cluster, account) in part.into_iter().flat_map(|it| hour.clusters_in(it)) {
                *report.clusters.entry(cluster.clone()).or_default() += account;
            }
        }
        skip_to(Span {
            from_ms: to_ms,
            to_ms,
        });
        report
    }

    /// Splits a period into at most [`MAX_STEPS`] steps, which meet on the hour. The first and the last may be shorter.
    #[must_use]
    pub fn series(&self, query: &SeriesQuery) -> Vec<Step> {
        let step_ms = query.step_hours.get().saturating_mul(HOUR_MS);
        let (mut steps, mut from_ms) = (Vec::new(), query.period.from_ms);
        while from_ms < query.period.to_ms && (steps.len() as u64) < MAX_STEPS {
            let hour_ms = from_ms - from_ms % HOUR_MS;
            let to_ms = hour_ms.saturating_add(step_ms).min(query.period.to_ms);
            let (mut account, mut covered_ms) = (Account::default(), 0);
            for (_, hour) in self.hours.range(from_ms / HOUR_MS..to_ms.div_ceil(HOUR_MS)) {
                covered_ms += hour.covered_ms_before(to_ms) - hour.covered_ms_before(from_ms);
                for (app, part) in hour.accounts_in(Span { from_ms, to_ms }) {
                    if query.applications.contains(app) {
                        account += part;
                    }
                }
            }
            steps.push(Step {
                span: Span { from_ms, to_ms },
                covered_ms: covered_ms.min(to_ms - from_ms),
                account,
            });
            from_ms = to_ms;
        }
        steps
    }

    #[must_use]
    pub fn coverage(&self) -> Coverage {
        let hours = self.hours.iter();
        hours
            .map(|(number, hour)| (*number, hour.covered_ms()))
            .collect()
    }

    /// The hours that would improve a copy with `coverage`: the newest, until they hold `accounts` accounts.
    #[must_use]
    pub fn better_than(&self, coverage: &Coverage, accounts: usize) -> Hours {
        let (mut better, mut taken) = (Hours::new(), 0);
        for (number, hour) in self.hours.iter().rev() {
            if taken < accounts && coverage.get(number).copied() < Some(hour.covered_ms()) {
                taken += hour.account_count();
                better.insert(*number, hour.clone());
            }
        }
        better
    }

    /// Takes the hours that cover more than its own. Returns whether it kept any.
    pub fn merge(&mut self, hours: Hours) -> bool {
        let mut newest = None;
        for (number, hour) in hours {
            if self.hours.get(&number).map(|own| own.covered_ms()) < Some(hour.covered_ms()) {
                self.hours.insert(number, hour);
                newest = Some(number);
            }
        }
        self.trim();
        newest.is_some_and(|number| self.hours.contains_key(&number))
    }
}
