//! Filters noise from the nodes' measurements, so that it causes no log entries.
//!
//! A round-trip time is reported anew when three measurements in a row lie more than 10 % and more than
//! 200 us away from the reported one, and then with two significant digits. A rise must also last for [`RISE_DELAY`],
//! so that a spike reaches neither the objective nor a latency limit. Pure: measurements carry `now`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// Consecutive measurements needed to confirm a change.
const CONFIRMATIONS: u8 = 3;
/// The time for which a higher round trip must last: a spike of 20 s, and as long again for the node's average to decay.
/// A lower one needs none, because load and queues only add delay.
const RISE_DELAY: Duration = Duration::from_secs(45);
/// The start of a rise, in which the node's average still climbs. Its values are not those of the new path.
const RISE_RAMP: Duration = Duration::from_secs(10);
/// Differences up to this many microseconds are scheduling noise.
const FLOOR_US: u32 = 200;

/// The round-trip times of one node as reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Smoother {
    peers: BTreeMap<u32, Peer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    reported: u32,
    /// Consecutive measurements that missed the peer, or were below the reported value.
    doubts: u8,
    /// The present run of measurements above the reported value.
    rise: Option<Rise>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rise {
    since: Instant,
    count: u8,
    lowest: u32,
}

impl Peer {
    fn at(rtt_us: u32) -> Self {
        Self {
            reported: two_digits(rtt_us),
            doubts: 0,
            rise: None,
        }
    }

    fn measure(&mut self, measured: u32, now: Instant) {
        if is_near(self.reported, measured) {
            (self.doubts, self.rise) = (0, None);
        } else if measured < self.reported {
            (self.doubts, self.rise) = (self.doubts + 1, None);
            if self.doubts >= CONFIRMATIONS {
                *self = Self::at(measured);
            }
        } else {
            self.doubts = 0;
            let rise = self.rise.get_or_insert(Rise {
                since: now,
                count: 0,
                lowest: measured,
            });
            rise.count = rise.count.saturating_add(1);
            let lasted = now.duration_since(rise.since);
            rise.lowest = match lasted < RISE_RAMP {
                true => measured,
                false => rise.lowest.min(measured),
            };
            if rise.count >= CONFIRMATIONS && lasted >= RISE_DELAY {
                *self = Self::at(rise.lowest);
            }
        }
    }
}

impl Smoother {
    /// Takes one measurement of every peer that answered.
    pub fn measure(&mut self, rtt_us: &BTreeMap<u32, u32>, now: Instant) {
        self.peers.retain(|number, peer| match rtt_us.get(number) {
            Some(_) => true,
            None => {
                peer.doubts += 1;
                peer.doubts < CONFIRMATIONS
            }
        });
        for (&number, &measured) in rtt_us {
            let peer = self.peers.entry(number);
            let peer = peer.or_insert_with(|| Peer::at(measured));
            peer.measure(measured, now);
        }
    }

    /// The round-trip times to report, by node number, microseconds.
    #[must_use]
    pub fn reported(&self) -> BTreeMap<u32, u32> {
        self.peers
            .iter()
            .map(|(&number, peer)| (number, peer.reported))
            .collect()
    }
}

fn is_near(reported: u32, measured: u32) -> bool {
    let difference = reported.abs_diff(measured);
    difference <= FLOOR_US || u64::from(difference) * 10 <= u64::from(reported)
}

/// `value` rounded to two significant decimal digits: at most 5 % away.
fn two_digits(value: u32) -> u32 {
    let mut scale = 1;
    while value / scale >= 100 {
        scale *= 10;
    }
    (value.saturating_add(scale / 2) / scale).saturating_mul(scale)
}

/// A count of flows as reported: zero is exact, the rest is the power of two below it.
#[must_use]
pub fn flows(count: u64) -> u64 {
    count.checked_ilog2().map_or(0, |log| 1 << log)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A smoother that gets a measurement each second.
    struct Clocked(Smoother, Instant);

    impl Clocked {
        fn new() -> Self {
            Self(Smoother::default(), Instant::now())
        }

        fn measure(&mut self, rtt_us: &BTreeMap<u32, u32>) {
            self.1 += Duration::from_secs(1);
            self.0.measure(rtt_us, self.1);
        }

        fn hold(&mut self, rtt: u32, seconds: u64) {
            (0..seconds).for_each(|_| self.measure(&one(rtt)));
        }

        fn reported(&self) -> BTreeMap<u32, u32> {
            self.0.reported()
        }
    }

    fn one(rtt: u32) -> BTreeMap<u32, u32> {
        BTreeMap::from([(7, rtt)])
    }

    #[test]
    fn a_value_is_rounded_to_two_digits() {
        for (value, rounded) in [
            (0, 0),
            (7, 7),
            (99, 99),
            (104, 100),
            (105, 110),
            (12_345, 12_000),
            (19_960, 20_000),
        ] {
            assert_eq!(two_digits(value), rounded, "{value}");
        }
    }

    #[test]
    fn one_late_probe_changes_nothing_but_a_new_path_does() {
        let mut smoother = Clocked::new();
        smoother.measure(&one(20_000));
        for rtt in [90_000, 20_500, 90_000, 90_000, 19_500] {
            smoother.measure(&one(rtt));
            assert_eq!(smoother.reported(), one(20_000));
        }
        smoother.hold(41_700, RISE_DELAY.as_secs() + 1);
        assert_eq!(smoother.reported(), one(42_000));
        smoother.hold(20_000, 3);
        assert_eq!(smoother.reported(), one(20_000));
    }

    #[test]
    fn spikes_of_twenty_seconds_are_never_reported() {
        let mut smoother = Clocked::new();
        smoother.hold(20_000, 1);
        for _ in 0..5 {
            // The node's average takes a while to come down again.
            for (rtt, seconds) in [(300_000, 20), (25_000, 15), (20_000, 1)] {
                smoother.hold(rtt, seconds);
                assert_eq!(smoother.reported(), one(20_000));
            }
        }
    }

    #[test]
    fn a_lasting_rise_is_reported_in_full_although_the_nodes_average_climbs_to_it() {
        let mut smoother = Clocked::new();
        for rtt in [20_000, 55_000, 86_000] {
            smoother.hold(rtt, 1);
        }
        smoother.hold(300_000, RISE_DELAY.as_secs());
        assert_eq!(smoother.reported(), one(300_000));
    }

    #[test]
    fn a_spike_at_the_end_of_a_lasting_rise_is_not_reported_with_it() {
        let mut smoother = Clocked::new();
        smoother.hold(20_000, 1);
        smoother.hold(30_000, 40);
        smoother.hold(300_000, 20);
        assert_eq!(smoother.reported(), one(30_000));
    }

    #[test]
    fn a_peer_that_misses_one_measurement_stays() {
        let mut smoother = Clocked::new();
        smoother.measure(&one(500));
        smoother.measure(&BTreeMap::new());
        smoother.measure(&BTreeMap::new());
        smoother.measure(&one(510));
        assert_eq!(smoother.reported(), one(500));
        for _ in 0..3 {
            smoother.measure(&BTreeMap::new());
        }
        assert_eq!(smoother.reported(), BTreeMap::new());
    }

    #[test]
    fn a_flow_count_is_zero_only_when_there_is_none() {
        assert_eq!([0, 1, 2, 3, 4, 250].map(flows), [0, 1, 2, 2, 4, 128]);
    }

    proptest! {
        #[test]
        fn noise_within_ten_percent_never_changes_the_report(
            base in 3_000u32..1_000_000,
            noise in prop::collection::vec(-4i32..=4, 1..60),
        ) {
            let mut smoother = Clocked::new();
            smoother.measure(&one(base));
            let first = smoother.reported();
            for percent in noise {
                let moved = i64::from(base) + i64::from(base) * i64::from(percent) / 100;
                smoother.measure(&one(u32::try_from(moved).unwrap()));
                prop_assert_eq!(&smoother.reported(), &first);
            }
        }

        #[test]
        fn a_value_that_stays_is_reported_within_ten_percent(
            values in prop::collection::vec(0u32..10_000_000, 0..20),
            last in 0u32..10_000_000,
        ) {
            let mut smoother = Clocked::new();
            for value in values {
                smoother.measure(&one(value));
            }
            smoother.hold(last, 2 * (RISE_DELAY.as_secs() + 1));
            prop_assert!(is_near(smoother.reported()[&7], last));
        }
    }
}
