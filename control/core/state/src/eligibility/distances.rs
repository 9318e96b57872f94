//! Round trips and routes between a view's clusters, by their numbers.

use std::{collections::BTreeMap, rc::Rc};

use control_model::{
    name::Name,
    placement::{Grounds, MeasuredLoss},
};

use super::PlacementState;

/// Beyond this many clusters, no work is done for every pair of them.
pub(super) const MAX_DENSE: usize = 512;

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
    is: Rc<PlacementState>,
    names: Vec<Name>,
    /// Each round trip and its lower bound, microseconds; empty beyond [`MAX_DENSE`] clusters.
    matrix: Vec<[u32; 2]>,
    /// Under both orders of a pair, like the next.
    routes: BTreeMap<(usize, usize), Route>,
    loss: BTreeMap<(usize, usize), MeasuredLoss>,
}

impl Distances {
    /// Marks an unmeasured distance.
    pub const UNKNOWN: u32 = u32::MAX;
    /// The round trip that placement assumes for one.
    pub const ASSUMED_US: u32 = 200_000;

    /// Those among the clusters of `grounds`.
    pub(crate) fn of(is: Rc<PlacementState>, grounds: &Grounds) -> Self {
        let names = Vec::from_iter(grounds.clusters.keys().cloned());
        let both_orders = |a: &Name, b: &Name| {
            let pair = (names.binary_search(a).ok()).zip(names.binary_search(b).ok());
            pair.into_iter().flat_map(|(a, b)| [(a, b), (b, a)])
        };
        let (mut routes, mut loss) = (BTreeMap::new(), BTreeMap::new());
        for (a, b, _) in grounds.paths.relayed.iter() {
            routes.extend(both_orders(a, b).map(|pair| (pair, Route::Relayed)));
        }
        for (a, b, it) in grounds.paths.unreachable.iter() {
            let is_lasting = it.is_lasting;
            routes.extend(both_orders(a, b).map(|pair| (pair, Route::Broken { is_lasting })));
        }
        for (a, b, it) in grounds.loss.iter() {
            loss.extend(both_orders(a, b).map(|pair| (pair, *it)));
        }
        let count = if names.len() <= MAX_DENSE {
            names.len()
        } else {
            0
        };
        let mut matrix = vec![[0; 2]; count * count];
        for (a, b) in (0..count).flat_map(|a| (0..=a).map(move |b| (a, b))) {
            matrix[a * count + b] = look_up(&is, &names[a], &names[b]);
            matrix[b * count + a] = matrix[a * count + b];
        }
        Self {
            is,
            names,
            matrix,
            routes,
            loss,
        }
    }

    pub fn route(&self, a: usize, b: usize) -> Route {
        self.routes.get(&(a, b)).copied().unwrap_or(Route::Open)
    }

    pub fn loss(&self, a: usize, b: usize) -> Option<MeasuredLoss> {
        self.loss.get(&(a, b)).copied()
    }

    /// The round trip that a latency limit is held against.
    #[inline]
    pub fn least_us(&self, a: usize, b: usize) -> u32 {
        self.both_us(a, b)[1]
    }

    /// Microseconds; a cluster that the grounds do not know is far from all but itself.
    #[inline]
    pub fn us(&self, a: usize, b: usize) -> u32 {
        self.both_us(a, b)[0]
    }

    #[inline]
    fn both_us(&self, a: usize, b: usize) -> [u32; 2] {
        let count = self.names.len();
        match a < count && b < count {
            true if count <= MAX_DENSE => self.matrix[a * count + b],
            true => look_up(&self.is, &self.names[a], &self.names[b]),
            false if a == b => [0; 2],
            false => [Self::UNKNOWN; 2],
        }
    }
}

fn look_up(is: &PlacementState, a: &Name, b: &Name) -> [u32; 2] {
    let us = is.known_rtt_us(a, b);
    match is.estimate(a, b, us) {
        Some(it) => [it.us, it.least_us],
        None => [us.unwrap_or(Distances::UNKNOWN); 2],
    }
}
