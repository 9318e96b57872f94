//! Tells a congested path by a round trip that stands far above its lowest.

use std::time::Duration;

use netmanager_api::table::queue::{CONGESTED_QUEUE_US, ENDLESS_QUEUE_US};

/// The lowest round trip is that of this window and the one before, so a longer route that jitters is no queue for ever.
const WINDOW: Duration = Duration::from_mins(15);
/// A round trip that stays this level for this long is a longer route, unless no route is as long.
const LEVEL_US: u32 = 20_000;
const LEVEL_TIME: Duration = Duration::from_secs(20);
/// An idle path is rarely measured, and its queue is not believed for longer.
const LIFETIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Congestion {
    /// Of the present window and the last.
    lowest_us: [Option<u32>; 2],
    window_ends: Duration,
    /// All of these must be slow.
    last_us: [u32; 3],
    /// The round trip near which all have stayed, and since when.
    level: (u32, Duration),
    queue_us: u32,
    measured: Duration,
}

impl Congestion {
    pub(super) fn measure(&mut self, sample_us: u32, now: Duration) {
        if now >= self.window_ends {
            (self.lowest_us, self.window_ends) = ([None, self.lowest_us[0]], now + WINDOW);
        }
        let present = self.lowest_us[0].unwrap_or(sample_us).min(sample_us);
        self.lowest_us[0] = Some(present);
        let mut lowest = self.lowest_us[1].unwrap_or(present).min(present);
        (self.last_us, self.measured) = ([sample_us, self.last_us[0], self.last_us[1]], now);
        let standing = self.last_us.into_iter().fold(sample_us, u32::min);
        if standing.abs_diff(self.level.0) > LEVEL_US {
            self.level = (standing, now);
        } else if now >= self.level.1 + LEVEL_TIME
            && (lowest + LEVEL_US..ENDLESS_QUEUE_US).contains(&standing)
        {
            (lowest, self.lowest_us) = (standing, [Some(standing), None]);
        }
        let queue = standing.saturating_sub(lowest);
        if queue < CONGESTED_QUEUE_US.max(lowest) {
            self.queue_us = 0;
        } else if queue.abs_diff(self.queue_us) > self.queue_us / 4 {
            self.queue_us = queue;
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        if now >= self.measured + LIFETIME {
            self.queue_us = 0;
        }
    }

    /// `None` unless the path is congested; small changes are not shown.
    pub(super) fn queue_ms(self) -> Option<u32> {
        Some(self.queue_us / 1_000).filter(|it| *it > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standing_queue_is_congestion_but_no_spike_satellite_or_change_of_route() {
        let after = |samples: &[u32]| [&[20], samples].concat();
        let swinging = after(&Vec::from_iter((0..1_900).map(|it| 600 + it % 10 * 10)));
        for (samples_ms, want) in [
            (&[20, 3_020, 3_100, 3_050][..], Some(3_000)),
            (&[20, 3_020, 3_100, 3_050, 25], None),
            (&[20, 3_000, 3_000, 20, 3_000], None),
            (&[600, 900, 900, 900], None),
            (&[1, 90, 90, 90], None),
            (&after(&[600; 15]), Some(580)),
            (&after(&[600; 25]), None),
            (&after(&[3_020; 99]), Some(3_000)),
            (&swinging[..1_000], Some(580)),
            (&swinging, None),
        ] {
            let mut congestion = Congestion::default();
            for (sample, second) in samples_ms.iter().zip(0..) {
                congestion.measure(sample * 1_000, Duration::from_secs(second));
            }
            assert_eq!(congestion.queue_ms(), want, "{:?}", &samples_ms[..4]);
            congestion.expire(Duration::from_secs(samples_ms.len() as u64) + LIFETIME);
            assert_eq!(congestion.queue_ms(), None);
        }
    }
}
