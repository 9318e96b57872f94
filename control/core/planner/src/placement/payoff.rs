//! Decides whether moving some slots pays.
//!
//! ```text
//!  gain  >=  price + margin of each term that improves + doubt about measured traffic   (+ half the score, to end a rest)
//! ```
//!
//! A term's margin is a share of that term alone. So rent that is the same everywhere does not hide a gain in carbon.

use control_model::{
    name::ServiceName,
    placement::{Load, Parts},
};
use control_state::{
    base::KnowledgeBase,
    bindings::migration::{Reason, State},
};

use super::{layout::Layout, objective::size_milli, problem::SlotNumber};

/// The cost of moving a vCPU (start-up, two copies for a while): a typical rent for three minutes, micro-EUR.
const MOVE_UEUR: u64 = 2_000;
/// The expected stay after a move, hours. On the hourly carbon intensity of four European grids in 2022, a small service
/// then moves about once a day and emits 2 % more than with perfect foresight.
const STAY_H: u64 = 4;
/// The share of a term that an improvement must exceed before it counts.
const MARGIN_PERCENT: u64 = 10;
/// The share of its score that a resting slot must save.
const LARGE_PERCENT: u64 = 50;
/// The time after a service's move during which the next must pay even if each measured rate is wrong by a factor of two.
/// The extremes of 30 % of noise are closer than that, so they cannot move it back.
const DOUBT_MS: u64 = 24 * 3_600_000;

/// The price of moving an instance, spread over its stay: micro-EUR per hour.
pub(super) fn move_price(needs: Load) -> u64 {
    size_milli(needs).saturating_mul(MOVE_UEUR) / 1_000 / STAY_H
}

/// The end of the doubt that follows a service's last move for its present goals, if that is after `now_ms`.
pub(super) fn doubted_until_ms(
    kb: &KnowledgeBase,
    service: &ServiceName,
    now_ms: u64,
) -> Option<u64> {
    let changed_ms = kb.applications().get(&service.app())?.changed_ms;
    let moves = kb
        .bindings()
        .migrations()
        .range(service.slots())
        .map(|(_, it)| it);
    let moves = moves.filter(|it| {
        it.reason == Reason::Goal && it.state != State::RolledBack && it.since_ms >= changed_ms
    });
    let until_ms = moves.map(|it| it.since_ms.saturating_add(DOUBT_MS)).max();
    until_ms.filter(|until_ms| *until_ms > now_ms)
}

/// The gain that a move must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hurdle {
    Usual,
    /// For slots that rest.
    Large,
}

/// A term of the objective that follows a cluster's figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Term {
    Energy,
    Cost,
    Latency,
}

impl Term {
    fn of(self, parts: &mut Parts) -> &mut u64 {
        match self {
            Self::Energy => &mut parts.energy,
            Self::Cost => &mut parts.cost,
            Self::Latency => &mut parts.latency,
        }
    }
}

/// The balance of a set of moves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Payoff {
    /// The application's objective before and after.
    before: Parts,
    after: Parts,
    /// The score of the moved slots before.
    moved: Parts,
    price: u64,
    /// The part of the gain that wrong rates could feign.
    doubt: u64,
    doubted_until_ms: Option<u64>,
}

impl Payoff {
    /// Compares two layouts that differ in `slots`.
    pub(super) fn of(stay: &Layout<'_>, go: &Layout<'_>, slots: &[SlotNumber]) -> Self {
        let problem = stay.problem;
        let services = || slots.iter().map(|slot| &problem.services[slot.service]);
        let until_ms = services().filter_map(|it| it.doubted_until_ms).max();
        let doubt = match until_ms {
            Some(_) => {
                let both = stay.measured_scores().zip(go.measured_scores());
                // A saving may be half as large, and a loss twice.
                let each = both.map(|(old, new)| match old > new {
                    true => (old - new) / 2,
                    false => new - old,
                });
                each.fold(0, u64::saturating_add)
            }
            None => 0,
        };
        let prices = services().map(|it| it.move_price);
        Self {
            before: stay.objective(),
            after: go.objective(),
            moved: stay.parts_of(slots),
            price: prices.fold(0, u64::saturating_add),
            doubt,
            doubted_until_ms: until_ms.filter(|_| doubt > 0),
        }
    }

    /// These moves at another price per hour.
    pub(super) fn at_price(self, price: u64) -> Self {
        Self { price, ..self }
    }

    pub(super) fn gain(&self) -> u64 {
        self.before.total().saturating_sub(self.after.total())
    }

    fn needed(&self, hurdle: Hurdle) -> u64 {
        let margin = match hurdle {
            Hurdle::Usual => self.margin(),
            Hurdle::Large => self.margin().max(share(self.moved.total(), LARGE_PERCENT)),
        };
        let needed = margin.saturating_add(self.price).saturating_add(self.doubt);
        needed.max(1)
    }

    pub(super) fn clears(&self, hurdle: Hurdle) -> bool {
        self.gain() >= self.needed(hurdle)
    }

    /// The gain at which the moves pay, reached by the least further saving. The margins grow on the way there.
    pub(super) fn break_even(&self) -> u64 {
        let needed = self.needed(Hurdle::Usual);
        let savings = [Term::Energy, Term::Cost, Term::Latency].map(|it| self.fall_to_pay(it));
        match savings.into_iter().flatten().min() {
            Some(saving @ 1..) => needed.max(self.gain().saturating_add(saving)),
            _ => needed,
        }
    }

    fn margin(&self) -> u64 {
        let (before, after, moved) = (&self.before, &self.after, &self.moved);
        let terms = [
            (before.energy, after.energy, moved.energy),
            (before.cost, after.cost, moved.cost),
            (before.latency, after.latency, moved.latency),
            // Crowding changes with every move of a neighbour, so it is measured against the whole score.
            (before.performance, after.performance, moved.total()),
        ];
        let margins = terms
            .map(|(before, after, of)| before.saturating_sub(after).min(share(of, MARGIN_PERCENT)));
        margins.into_iter().fold(0, u64::saturating_add)
    }

    /// The end of the doubt, if there is one.
    pub(super) fn doubted_until_ms(&self) -> Option<u64> {
        self.doubted_until_ms
    }

    /// These moves as they count once the doubt has ended.
    pub(super) fn without_doubt(&self) -> Self {
        Self {
            doubt: 0,
            doubted_until_ms: None,
            ..*self
        }
    }

    /// The least rise of a term in the old place that makes the moves pay.
    pub(super) fn rise_to_pay(&self, term: Term) -> Option<u64> {
        least(u64::MAX >> 8, |rise| {
            let mut it = *self;
            for parts in [&mut it.before, &mut it.moved] {
                let value = term.of(parts);
                *value = value.saturating_add(rise);
            }
            it.clears(Hurdle::Usual)
        })
    }

    /// The least fall of a term in the new place that makes the moves pay; `None` if not even all of it does.
    pub(super) fn fall_to_pay(&self, term: Term) -> Option<u64> {
        let mut after = self.after;
        least(*term.of(&mut after), |fall| {
            let mut it = *self;
            *term.of(&mut it.after) -= fall;
            it.clears(Hurdle::Usual)
        })
    }
}

fn share(value: u64, percent: u64) -> u64 {
    (value / 100).saturating_mul(percent)
}

/// The least value up to `most` that is enough, by bisection.
fn least(most: u64, is_enough: impl Fn(u64) -> bool) -> Option<u64> {
    let (mut low, mut high) = (0, most);
    while low < high {
        let middle = low.midpoint(high);
        match is_enough(middle) {
            true => high = middle,
            false => low = middle + 1,
        }
    }
    is_enough(high).then_some(high)
}
