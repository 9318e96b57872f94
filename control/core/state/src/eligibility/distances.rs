//! Round trips and routes between clusters, as a matrix.

use std::collections::BTreeMap;

use control_model::{
    name::Name,
    placement::{Grounds, MeasuredLoss},
};

use super::estimates::Estimator;

/// The kind of path between two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Direct, or not known.
    Open,
    Relayed,
    Broken {
        is_lasting: bool,
    },
}

/// Round-trip times and routes between all clusters.
#[derive(Debug)]
pub struct Distances {
    pub count: usize,
    us: Vec<u32>,
    /// A copy of `us` with lower bounds in place of the estimates; empty if there are none.
    least_us: Vec<u32>,
    pub routes: Vec<Route>,
    /// Under both orders of a pair.
    loss: BTreeMap<(usize, usize), MeasuredLoss>,
}

impl Distances {
    /// Marks an unmeasured distance.
    pub const UNKNOWN: u32 = u32::MAX;
    /// The round trip that placement assumes for one.
    pub const ASSUMED_US: u32 = 200_000;

    /// `estimator` fills in what the grounds lack.
    pub(crate) fn of(grounds: &Grounds, estimator: Option<&Estimator>) -> Self {
        let count = grounds.clusters.len();
        let numbers: BTreeMap<&Name, usize> = grounds.clusters.keys().zip(0..).collect();
        let mut us = vec![Self::UNKNOWN; count * count];
        for at in 0..count {
            us[at * count + at] = 0;
        }
        for (a, row) in &grounds.rtt_us {
            for (b, rtt_us) in row {
                if let (Some(a), Some(b)) = (numbers.get(a), numbers.get(b)) {
                    us[a * count + b] = *rtt_us;
                    us[b * count + a] = *rtt_us;
                }
            }
        }
        let has_estimates = estimator.is_some() || !grounds.estimated.is_empty();
        let mut least_us = if has_estimates {
            us.clone()
        } else {
            Vec::new()
        };
        for (a, b, least) in grounds.estimated.iter() {
            if let (Some(a), Some(b)) = (numbers.get(a), numbers.get(b)) {
                (least_us[a * count + b], least_us[b * count + a]) = (*least, *least);
            }
        }
        if let Some(estimator) = estimator {
            let names = Vec::from_iter(grounds.clusters.keys());
            let all = names.iter().flat_map(|from| estimator.row(from, &names));
            for (at, estimate) in all.enumerate() {
                if let Some(estimate) = estimate.filter(|_| us[at] == Self::UNKNOWN) {
                    (us[at], least_us[at]) = (estimate.us, estimate.least_us);
                }
            }
        }
        let relayed = grounds.paths.relayed.iter();
        let relayed = relayed.map(|(a, b, _)| (a, b, Route::Relayed));
        let broken = grounds.paths.unreachable.iter().map(|(a, b, it)| {
            let is_lasting = it.is_lasting;
            (a, b, Route::Broken { is_lasting })
        });
        let mut routes = vec![Route::Open; count * count];
        for (a, b, route) in relayed.chain(broken) {
            if let (Some(a), Some(b)) = (numbers.get(a), numbers.get(b)) {
                routes[a * count + b] = route;
                routes[b * count + a] = route;
            }
        }
        let mut loss = BTreeMap::new();
        for (a, b, it) in grounds.loss.iter() {
            if let (Some(a), Some(b)) = (numbers.get(a), numbers.get(b)) {
                loss.extend([((*a, *b), *it), ((*b, *a), *it)]);
            }
        }
        Self {
            count,
            us,
            least_us,
            routes,
            loss,
        }
    }

    pub fn loss(&self, a: usize, b: usize) -> Option<MeasuredLoss> {
        self.loss.get(&(a, b)).copied()
    }

    /// The round trip that a latency limit is held against.
    pub fn least_us(&self, a: usize, b: usize) -> u32 {
        let known = self
            .least_us
            .get(a * self.count + b)
            .filter(|_| b < self.count);
        known.copied().unwrap_or_else(|| self.us(a, b))
    }

    /// Microseconds; a cluster that the grounds do not know is far from all but itself.
    pub fn us(&self, a: usize, b: usize) -> u32 {
        match a < self.count && b < self.count {
            true => self.us[a * self.count + b],
            false if a == b => 0,
            false => Self::UNKNOWN,
        }
    }
}
