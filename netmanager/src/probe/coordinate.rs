//! Network coordinates, which estimate the round-trip time to nodes that were never probed.
//!
//! Vivaldi (Dabek, Cox, Kaashoek, Morris: SIGCOMM 2004, section 3) in three dimensions with a height vector. Each reply
//! moves this node like a spring, the more so the less confident it is and the more confident the peer. An error below
//! [`MARGIN_US`] is ignored (Ledlie, Gardner, Seltzer: NSDI 2007, section 4), or nodes in one rack would never gain
//! confidence. Violations of the triangle inequality remain in the reported error.
//!
//! Deterministic: the seed picks the direction in which two coincident nodes separate.

use netmanager_api::conditions::Coordinate;

use super::rtt::mix;

/// Gain of the position update (Dabek: c_c).
const FOLLOW: f64 = 0.25;
/// Gain of the error update (Dabek: c_e).
const TRUST: f64 = 0.25;
/// Smaller differences are scheduler noise, microseconds.
const MARGIN_US: f64 = 300.0;
/// Minimum height, microseconds: every access link has some latency.
const LOWEST_US: f64 = 50.0;
/// Bound on coordinates, microseconds. A timely reply takes under a second.
const FARTHEST_US: f64 = 4_000_000.0;
/// Replies needed before the coordinate is published.
const ENOUGH: u32 = 8;
/// The coordinate is republished when it has moved this far, microseconds ...
const MOVED_US: f64 = 1_000.0;
/// ... and by one in this many of the usual distance to those that answer, ...
const MOVED_RATIO: f64 = 10.0;
/// ... or when its error changed by this, thousandths.
const SURER_PERMILLE: u16 = 100;
/// A coordinate with a larger error gives no estimate, thousandths.
pub const TOO_VAGUE_PERMILLE: u16 = 500;

/// This node's coordinate and its error.
#[derive(Clone, Debug, PartialEq)]
pub struct Vivaldi {
    now: Point,
    /// Usual error of an estimate, 0 to 1.
    error: f64,
    answers: u32,
    usual_us: f64,
    published: Option<Coordinate>,
    random: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Point {
    at: [f64; 3],
    height: f64,
}

impl Point {
    fn of(coordinate: &Coordinate) -> Self {
        Self {
            at: coordinate.at_us.map(f64::from),
            height: f64::from(coordinate.height_us),
        }
    }

    fn distance(&self, other: &Self) -> f64 {
        length(self.from(other)) + self.height + other.height
    }

    fn from(&self, other: &Self) -> [f64; 3] {
        std::array::from_fn(|axis| self.at[axis] - other.at[axis])
    }
}

fn length(vector: [f64; 3]) -> f64 {
    vector.iter().map(|part| part * part).sum::<f64>().sqrt()
}

impl Vivaldi {
    /// The state before any reply.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            now: Point {
                at: [0.0; 3],
                height: LOWEST_US,
            },
            error: 1.0,
            answers: 0,
            usual_us: 0.0,
            published: None,
            random: seed,
        }
    }

    /// Takes a sample of `rtt_us` to the node at `other`. Returns whether the published coordinate changed.
    pub fn learn(&mut self, other: &Coordinate, rtt_us: u32) -> bool {
        let rtt = f64::from(rtt_us.max(1));
        let there = Point::of(other);
        let their_error = f64::from(other.error_permille.clamp(1, 1_000)) / 1_000.0;
        let weight = self.error / (self.error + their_error);
        let distance = self.now.distance(&there);
        let off = ((distance - rtt).abs() - MARGIN_US).max(0.0) / rtt;
        let trust = TRUST * weight;
        self.error = (off.min(1.0) * trust + self.error * (1.0 - trust)).clamp(0.001, 1.0);
        let force = FOLLOW * weight * (rtt - distance);
        let apart = self.now.from(&there);
        let direction = match length(apart) {
            length if length >= 1.0 => apart.map(|part| part / distance),
            _ => self.anywhere(),
        };
        for (axis, part) in self.now.at.iter_mut().zip(direction) {
            *axis = (*axis + force * part).clamp(-FARTHEST_US, FARTHEST_US);
        }
        let rise = force * (self.now.height + there.height) / distance.max(1.0);
        self.now.height = (self.now.height + rise).clamp(LOWEST_US, FARTHEST_US);
        self.answers = self.answers.saturating_add(1);
        let share = 1.0 / f64::from(self.answers.min(ENOUGH));
        self.usual_us += (rtt - self.usual_us) * share;
        self.publish()
    }

    /// The current coordinate, in whole microseconds.
    #[must_use]
    pub fn coordinate(&self) -> Coordinate {
        Coordinate {
            at_us: self.now.at.map(|axis| axis.round() as i32),
            height_us: self.now.height.round() as u32,
            error_permille: (self.error * 1_000.0).round() as u16,
        }
    }

    /// The published coordinate, which ignores small moves; `None` before enough replies.
    #[must_use]
    pub fn published(&self) -> Option<Coordinate> {
        self.published
    }

    fn publish(&mut self) -> bool {
        let now = self.coordinate();
        let is_news = match &self.published {
            None => self.answers >= ENOUGH,
            Some(published) => {
                let from = Point::of(published);
                let moved = length(self.now.from(&from)) + (self.now.height - from.height).abs();
                moved > MOVED_US.max(self.usual_us / MOVED_RATIO)
                    || published.error_permille.abs_diff(now.error_permille) > SURER_PERMILLE
            }
        };
        if is_news {
            self.published = Some(now);
        }
        is_news
    }

    /// A direction that separates two coincident nodes.
    fn anywhere(&mut self) -> [f64; 3] {
        let vector = std::array::from_fn(|_| {
            self.random = mix(self.random.wrapping_add(0x9e37_79b9_7f4a_7c15));
            (self.random >> 11) as f64 / (1u64 << 52) as f64 - 1.0
        });
        let length = length(vector).max(1e-9);
        vector.map(|part| part / length)
    }
}

/// The estimated round-trip time, microseconds; `None` if either coordinate is too uncertain.
#[must_use]
pub fn estimate_us(a: &Coordinate, b: &Coordinate) -> Option<u32> {
    let is_sure = |it: &Coordinate| it.error_permille <= TOO_VAGUE_PERMILLE;
    (is_sure(a) && is_sure(b)).then(|| Point::of(a).distance(&Point::of(b)).round() as u32)
}

#[cfg(test)]
mod tests;
