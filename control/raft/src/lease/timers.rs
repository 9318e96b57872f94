//! Derives the heartbeat interval and the lease from the measured round trip.
//!
//! ```text
//!  round trips --RoundTrips--> the largest --follow--> the one to go by --Timers::at--> Timeouts
//! ```
//!
//! A heartbeat interval is at least three round trips, so a live peer responds in time. A lease is at least three
//! intervals, so one lost heartbeat causes no election. `--heartbeat` and `--election` set the minimum of each.

use std::time::Duration;

/// Minimum round trips per heartbeat interval.
const TRIPS: u32 = 3;
/// Minimum heartbeat intervals per lease.
const HEARTBEATS: u32 = 3;
/// The longest round trip that the timers follow, that of a geostationary satellite. A slower peer is as good as
/// unreachable and must not keep the others waiting.
const LONGEST: Duration = Duration::from_millis(600);
/// Round trips are rounded up to a multiple of this, to ignore jitter.
const STEP: Duration = Duration::from_millis(10);

/// The configured minimum timeouts.
///
/// A follower grants the leader a lease with every message. After a lease of silence it stands for election, delayed by
/// its rank. Long round trips extend both timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// The heartbeat interval, which is also a heartbeat's timeout.
    pub heartbeat_ms: u64,
    /// Time for which a follower trusts a silent leader: at least three heartbeat intervals.
    pub lease_ms: u64,
}

impl Default for Timers {
    /// Suits leads on one LAN: a lost leader is replaced within 0.75 to 1 s.
    fn default() -> Self {
        Self {
            heartbeat_ms: 250,
            lease_ms: 750,
        }
    }
}

impl Timers {
    pub fn lease(self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// The timeouts for a longest round trip of `trip`.
    pub fn at(self, trip: Duration) -> Timeouts {
        let trip = trip.min(LONGEST);
        let heartbeat = Duration::from_millis(self.heartbeat_ms).max(TRIPS * trip);
        Timeouts {
            heartbeat,
            lease: self.lease().max(HEARTBEATS * heartbeat),
            // The pre-vote and the vote take one round trip each.
            stagger: Duration::from_millis(self.heartbeat_ms / 2).max(2 * trip),
        }
    }

    /// The upper bound of the heartbeat interval.
    pub(crate) fn longest_heartbeat(self) -> Duration {
        self.at(LONGEST).heartbeat
    }
}

/// The timeouts in effect for a given round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The heartbeat interval, which is also a heartbeat's timeout.
    pub heartbeat: Duration,
    /// Time for which a follower trusts a silent leader. No other can be elected sooner.
    pub lease: Duration,
    /// Delay between candidates of consecutive ranks.
    pub stagger: Duration,
}

/// Moves the effective round trip `now` to `measured`. It rises at once, but falls only by a quarter or more.
pub(crate) fn follow(now: Duration, measured: Duration) -> Duration {
    let steps = measured.min(LONGEST).as_micros().div_ceil(STEP.as_micros());
    let next = STEP * u32::try_from(steps).unwrap_or(u32::MAX);
    match next > now || 4 * next <= 3 * now {
        true => next,
        false => now,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn timers_are_as_asked_for_until_round_trips_want_more() {
        let base = Timers::default();
        for (trip, heartbeat, lease, stagger) in [
            (0, 250, 750, 125),
            (10, 250, 750, 125),
            (80, 250, 750, 160),
            (100, 300, 900, 200),
            (300, 900, 2_700, 600),
            (600, 1_800, 5_400, 1_200),
            // A lead behind such a link counts as unreachable.
            (60_000, 1_800, 5_400, 1_200),
        ] {
            let tempo = base.at(ms(trip));
            let want = Timeouts {
                heartbeat: ms(heartbeat),
                lease: ms(lease),
                stagger: ms(stagger),
            };
            assert_eq!(tempo, want, "{trip} ms");
        }
        let slow = Timers {
            heartbeat_ms: 2_000,
            lease_ms: 9_000,
        };
        assert_eq!(slow.at(ms(600)).lease, ms(9_000));
    }

    #[test]
    fn jitter_changes_nothing_and_a_shorter_way_does() {
        let mut now = Duration::ZERO;
        for (measured, want) in [
            (1, 10),
            (3, 10),
            (101, 110),
            (109, 110),
            (92, 110),
            (112, 120),
            (91, 120),
            (90, 90),
            (5_000, 600),
        ] {
            now = follow(now, ms(measured));
            assert_eq!(now, ms(want), "{measured} ms");
        }
    }

    proptest! {
        #[test]
        fn a_heartbeat_is_three_round_trips_and_a_lease_three_heartbeats(
            trips in prop::collection::vec(0_u64..700_000, 1..50),
            heartbeat_ms in 1_u64..3_000,
            more_ms in 0_u64..3_000,
        ) {
            let base = Timers { heartbeat_ms, lease_ms: 3 * heartbeat_ms + more_ms };
            let mut now = Duration::ZERO;
            for trip in trips {
                let trip = Duration::from_micros(trip);
                now = follow(now, trip);
                let tempo = base.at(now);
                prop_assert!(tempo.heartbeat >= 3 * trip.min(LONGEST));
                prop_assert!(tempo.heartbeat <= base.longest_heartbeat());
                prop_assert!(tempo.lease >= 3 * tempo.heartbeat);
                prop_assert!(tempo.lease >= base.lease());
                prop_assert!(tempo.stagger >= 2 * trip.min(LONGEST));
                // The effective round trip falls when the measured one does.
                prop_assert!(now <= (trip.min(LONGEST) + STEP) * 4 / 3);
            }
        }
    }
}
