//! Caps a limited cluster's share of a service's calls, so that one site cannot scale or move what all sites use.

use std::{borrow::Cow, collections::BTreeMap};

use control_model::{
    name::{Name, ServiceName},
    usage::{Rate, Responses, Usage},
};

use super::Inventory;

/// A cluster counts at most this many times as much as the busiest other, or as much as all others together ...
const TIMES_BUSIEST: u64 = 4;
/// ... if there are this many.
const MIN_OTHERS: usize = 3;

/// Calls and bytes per second.
type Weight = [u64; 2];

/// A cluster's weight by callee: the highest that one kind of its rows gives.
fn weights(usage: &Usage) -> BTreeMap<&ServiceName, Weight> {
    let of = |it: Rate| [it.milli_calls_s, it.bytes_s];
    let links = usage.links.iter().map(|it| (&it.to, 0, of(it.rate)));
    let rows = links
        .chain(
            usage
                .entering
                .iter()
                .map(|it| (&it.service, 0, of(it.rate))),
        )
        .chain(
            usage
                .responses
                .iter()
                .map(|it| (&it.to, 1, [it.responses.weight(), 0])),
        )
        .chain(
            usage
                .backends
                .iter()
                .map(|it| (&it.service, 2, [it.responses.weight(), 0])),
        )
        .chain(
            usage
                .refused
                .iter()
                .map(|it| (&it.service, 2, [it.milli_packets_s, 0])),
        )
        .chain(usage.directions.iter().map(|it| {
            (
                &it.service,
                3,
                [0, it.bytes_s[0].saturating_add(it.bytes_s[1])],
            )
        }));
    let mut sums = BTreeMap::<_, [Weight; 4]>::new();
    for (callee, kind, weight) in rows {
        let sum: &mut Weight = &mut sums.entry(callee).or_default()[kind];
        *sum = [0, 1].map(|at| sum[at].saturating_add(weight[at]));
    }
    let highest =
        |kinds: [Weight; 4]| [0, 1].map(|at| kinds.iter().map(|it| it[at]).max().unwrap_or(0));
    sums.into_iter()
        .map(|(callee, kinds)| (callee, highest(kinds)))
        .collect()
}

/// The fraction of its figures that counts.
#[derive(Clone, Copy)]
struct Fraction(u64, u64);

impl Fraction {
    const WHOLE: Self = Self(1, 1);

    fn of(self, figure: u64) -> u64 {
        (u128::from(figure) * u128::from(self.0) / u128::from(self.1)) as u64
    }

    fn of_responses(self, responses: &mut Responses) {
        responses.figures_mut().for_each(|it| *it = self.of(*it));
    }
}

/// The reports as they count.
pub(super) fn capped<'a>(
    inventory: &Inventory,
    reports: &[(&'a Name, &'a Usage)],
) -> Vec<Cow<'a, Usage>> {
    let mut counted = Vec::from_iter(reports.iter().map(|it| Cow::Borrowed(it.1)));
    if inventory.limited.is_empty() {
        return counted;
    }
    let mut callers = BTreeMap::<_, Vec<_>>::new();
    for (at, (_, usage)) in reports.iter().enumerate() {
        for (callee, weight) in weights(usage).into_iter().filter(|it| it.1 != [0, 0]) {
            callers.entry(callee).or_default().push((at, weight));
        }
    }
    // Only the busiest caller can exceed the cap.
    let mut fractions = BTreeMap::<usize, BTreeMap<&ServiceName, [Fraction; 2]>>::new();
    for (callee, mut all) in callers.into_iter().filter(|it| it.1.len() > MIN_OTHERS) {
        for figure in 0..2 {
            all.sort_by_key(|it| std::cmp::Reverse(it.1[figure]));
            let (at, own) = (all[0].0, all[0].1[figure]);
            let others = all[1..]
                .iter()
                .map(|it| it.1[figure])
                .fold(0, u64::saturating_add);
            let cap = others.max(all[1].1[figure].saturating_mul(TIMES_BUSIEST));
            if own > cap && inventory.limited.contains(reports[at].0) {
                let known = fractions.entry(at).or_default().entry(callee);
                known.or_insert([Fraction::WHOLE; 2])[figure] = Fraction(cap, own);
            }
        }
    }
    for (at, fractions) in fractions {
        scale(counted[at].to_mut(), |callee| {
            fractions
                .get(callee)
                .copied()
                .unwrap_or([Fraction::WHOLE; 2])
        });
    }
    counted
}

fn scale(usage: &mut Usage, fractions: impl Fn(&ServiceName) -> [Fraction; 2]) {
    let links = usage.links.iter_mut().map(|it| (&it.to, &mut it.rate));
    for (callee, rate) in links.chain(
        usage
            .entering
            .iter_mut()
            .map(|it| (&it.service, &mut it.rate)),
    ) {
        let [calls, bytes] = fractions(callee);
        (rate.milli_calls_s, rate.bytes_s) = (calls.of(rate.milli_calls_s), bytes.of(rate.bytes_s));
    }
    for row in &mut usage.responses {
        fractions(&row.to)[0].of_responses(&mut row.responses);
    }
    for row in &mut usage.backends {
        let [calls, _] = fractions(&row.service);
        calls.of_responses(&mut row.responses);
        row.milli_flows_s = calls.of(row.milli_flows_s);
        row.waiting = calls.of(row.waiting.into()) as u32;
    }
    for row in &mut usage.refused {
        row.milli_packets_s = fractions(&row.service)[0].of(row.milli_packets_s);
    }
    for row in &mut usage.directions {
        row.bytes_s = row.bytes_s.map(|it| fractions(&row.service)[1].of(it));
    }
}

#[cfg(test)]
mod tests {
    use control_model::usage::EnteringUsage;

    use super::*;

    #[test]
    fn only_a_limited_cluster_among_several_callers_is_capped() {
        let counted = |is_limited: bool, rates: &[u64]| {
            let names = Vec::from_iter(
                (0..rates.len()).map(|it| format!("c{it}").parse::<Name>().unwrap()),
            );
            let usage = |calls: &u64| Usage {
                entering: vec![EnteringUsage {
                    service: "default/shop/api".parse().unwrap(),
                    policy: "closest".to_owned().try_into().unwrap(),
                    rate: Rate {
                        milli_calls_s: *calls,
                        bytes_s: 7,
                    },
                }],
                ..Usage::default()
            };
            let usages = Vec::from_iter(rates.iter().map(usage));
            let mut inventory = Inventory::default();
            inventory
                .limited
                .extend([names[usize::from(!is_limited)].clone()]);
            let rate =
                capped(&inventory, &Vec::from_iter(names.iter().zip(&usages)))[0].entering[0].rate;
            (rate.milli_calls_s, rate.bytes_s)
        };
        assert_eq!(counted(true, &[9_000, 10, 20, 30]), (120, 7));
        assert_eq!(counted(true, &[9_000, 10, 10, 10, 10, 10]), (50, 7));
        assert_eq!(counted(true, &[100, 10, 20, 30]), (100, 7));
        assert_eq!(counted(true, &[9_000, 10, 20]), (9_000, 7));
        assert_eq!(counted(false, &[9_000, 10, 20, 30]), (9_000, 7));
    }
}
