//! Round-trip times to the other leads.
//!
//! Each peer's value is the median of its last few samples, so one delayed message changes nothing. The longest value
//! sets the timeouts. The peers' own measurements count too: the leader has to wait for those that elect the next one.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use tokio::time::Instant;

/// Samples kept per peer. The median tolerates two outliers.
const KEPT: usize = 5;
/// Lifetime of a round trip reported by a peer.
const REPORT_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
struct PeerTrips {
    trips: VecDeque<Duration>,
    /// Whether the last probe was answered. If not, the next sample is discarded: a new connection takes longer.
    is_open: bool,
    /// The longest round trip that the peer reported, and the time of the report.
    reported: Option<(Duration, Instant)>,
}

impl PeerTrips {
    fn median(&self) -> Option<Duration> {
        let mut trips: Vec<_> = self.trips.iter().copied().collect();
        trips.sort_unstable();
        trips.get(trips.len().saturating_sub(1) / 2).copied()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RoundTrips(BTreeMap<SocketAddr, PeerTrips>);

impl RoundTrips {
    /// Records a response after `took`. `reported` is the peer's own longest round trip.
    pub(crate) fn answered(
        &mut self,
        to: SocketAddr,
        took: Duration,
        reported: Option<Duration>,
        now: Instant,
    ) {
        let peer = self.0.entry(to).or_default();
        if std::mem::replace(&mut peer.is_open, true) {
            peer.trips.push_back(took);
        }
        if peer.trips.len() > KEPT {
            peer.trips.pop_front();
        }
        peer.reported = reported.map(|reported| (reported, now));
    }

    /// Records a failed probe, which yields no sample.
    pub(crate) fn failed(&mut self, to: SocketAddr) {
        self.0.entry(to).or_default().is_open = false;
    }

    /// Drops the measurements of all peers except `leads`.
    pub(crate) fn keep(&mut self, leads: &[SocketAddr]) {
        self.0.retain(|to, _| leads.contains(to));
    }

    /// Whether every responding peer has enough samples to rely on.
    pub(crate) fn are_known(&self) -> bool {
        let mut open = self.0.values().filter(|peer| peer.is_open);
        open.all(|peer| peer.trips.len() > KEPT / 2)
    }

    /// The longest round trip that this lead has measured itself.
    pub(crate) fn own(&self) -> Option<Duration> {
        self.0.values().filter_map(PeerTrips::median).max()
    }

    /// The longest round trip measured here or recently reported by a peer.
    pub(crate) fn longest(&self, now: Instant) -> Option<Duration> {
        let reported = self.0.values().filter_map(|peer| peer.reported);
        let reported = reported.filter(|(_, at)| now.saturating_duration_since(*at) <= REPORT_TTL);
        reported.map(|(reported, _)| reported).max().max(self.own())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn to(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn an_outlier_changes_nothing_and_a_new_way_is_followed() {
        let now = Instant::now();
        let mut round_trips = RoundTrips::default();
        // The first sample includes connection setup.
        round_trips.answered(to(1), ms(400), None, now);
        assert_eq!(round_trips.own(), None);
        for (took, want) in [
            (100, 100),
            (2_000, 100),
            (100, 100),
            (101, 100),
            (2_000, 101),
            (102, 102),
            (300, 102),
            (300, 300),
            (300, 300),
        ] {
            round_trips.answered(to(1), ms(took), None, now);
            assert_eq!(round_trips.own(), Some(ms(want)), "after {took} ms");
        }
        round_trips.failed(to(1));
        round_trips.answered(to(1), ms(1_200), None, now);
        assert_eq!(round_trips.own(), Some(ms(300)), "it was connected anew");
    }

    #[test]
    fn the_longest_way_counts_whoever_measured_it_while_it_is_heard() {
        let now = Instant::now();
        let mut round_trips = RoundTrips::default();
        for _ in 0..4 {
            round_trips.answered(to(1), ms(10), Some(ms(200)), now);
            round_trips.answered(to(2), ms(50), Some(ms(20)), now);
        }
        assert_eq!(round_trips.own(), Some(ms(50)));
        assert_eq!(round_trips.longest(now), Some(ms(200)));
        assert_eq!(round_trips.longest(now + REPORT_TTL + ms(1)), Some(ms(50)));
        round_trips.keep(&[to(1)]);
        assert_eq!(round_trips.own(), Some(ms(10)));
    }
}
