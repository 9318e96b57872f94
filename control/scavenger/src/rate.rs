//! The rate that one direction of a socket may use. Pure: a step takes a sample.

use std::time::Duration;

/// The queue that a transfer may cause, as in RFC 6817.
const TARGET_S: f64 = 0.1;
/// A queue's distance from the target is made up within about this time, and twice the lag of its feedback. Less would oscillate.
const RESPONSE_S: f64 = 1.0;
/// The change of the rate in one step, at most.
const MAX_CUT: f64 = 0.5;
const MAX_GROWTH: f64 = 0.25;
/// The kernel's smoothed round trip spans about eight acknowledgements.
const SMOOTHED_BYTES: f64 = 24_000.0;
/// Others' queues leave a transfer this share of its best rate, which halves in the second time, and at least 32 kbit/s.
const MIN_SHARE: f64 = 0.125;
const BEST_HALF_LIFE_S: f64 = 300.0;
const MIN_BYTES_S: f64 = 4_000.0;
/// A round trip that stays within [`TARGET_S`] for this long at half the rate is a longer route. Others' queues swing more.
const STEADY_S: f64 = 15.0;
/// Logins and manifests are not worth a limit.
const MIN_BYTES: u64 = 32 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The bytes that have arrived so far.
    pub(crate) bytes: u64,
    pub(crate) round_trip: RoundTrip,
    /// The lowest round trip that the kernel remembers.
    pub(crate) min_rtt_s: f64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RoundTrip {
    /// The kernel's smoothed figure, or 0 if there is none.
    Seconds(f64),
    /// Without TCP timestamps a receiver measures none, and takes the time in which its window arrives. That is too long while the
    /// sender leaves some of the window unused, so the window shrinks until the time is right.
    WindowBytes(f64),
}

/// Rates are in bytes per second.
#[derive(Debug, Default)]
pub(crate) struct Rate {
    bytes: u64,
    measured: f64,
    /// The round trip of the last step.
    pub(crate) rtt_s: f64,
    best: f64,
    /// The kernel forgets its lowest round trip, and would then take the transfer's own queue for distance.
    base_s: Option<f64>,
    limit: Option<f64>,
    /// The time at half the rate or less, and its lowest and highest round trip.
    steady_s: Option<[f64; 3]>,
}

impl Rate {
    /// The limit to set, if any.
    pub(crate) fn step(&mut self, sample: Sample, elapsed: Duration) -> Option<f64> {
        let (before, seconds) = (
            std::mem::replace(&mut self.bytes, sample.bytes),
            elapsed.as_secs_f64(),
        );
        let base_s = self.base_s.get_or_insert(sample.min_rtt_s);
        if sample.bytes <= before || matches!(sample.round_trip, RoundTrip::Seconds(0.0)) {
            return None;
        }
        self.measured = self
            .measured
            .midpoint((sample.bytes - before) as f64 / seconds);
        self.rtt_s = match sample.round_trip {
            RoundTrip::Seconds(rtt_s) => rtt_s,
            RoundTrip::WindowBytes(bytes) => (bytes / self.measured).max(*base_s),
        };
        *base_s = base_s.min(self.rtt_s);
        let (base_s, steady_s) = (*base_s, self.steady_s.take());
        self.best = self
            .measured
            .max(self.best * (-seconds / BEST_HALF_LIFE_S).exp2());
        let room_s = TARGET_S - (self.rtt_s - base_s);
        // A long round trip, or one that few packets have measured, shows the effect of a step late.
        let lag_s = base_s + SMOOTHED_BYTES / self.measured;
        // From the measured rate, which stays while a queue drains, so that late feedback does not cut twice.
        self.limit = if room_s < 0.0 && sample.bytes >= MIN_BYTES {
            let cut = (-room_s / (RESPONSE_S + 2.0 * lag_s)).min(MAX_CUT);
            let floor = (MIN_SHARE * self.best).max(MIN_BYTES_S);
            let limit = self.measured * (1.0 - cut);
            if limit <= self.best / 2.0 || steady_s.is_some() {
                self.note_steady(steady_s, self.rtt_s, seconds);
            }
            Some(limit.max(floor))
        } else {
            let most = MAX_GROWTH * (seconds / lag_s).min(1.0);
            let growth = most * (room_s / TARGET_S).clamp(0.0, 1.0).powi(2);
            let grown = |limit: f64| (limit * (1.0 + growth)).min(limit.max(2.0 * self.measured));
            self.limit.map(|it| grown(it).max(self.measured))
        };
        self.limit
    }

    fn note_steady(&mut self, before: Option<[f64; 3]>, rtt_s: f64, seconds: f64) {
        let longer =
            before.map(|[time, low, high]| [time + seconds, low.min(rtt_s), high.max(rtt_s)]);
        match longer.filter(|[_, low, high]| high - low < TARGET_S) {
            Some([time_s, low, _]) if time_s >= STEADY_S => self.base_s = Some(low),
            steady => self.steady_s = steady.or(Some([0.0, rtt_s, rtt_s])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::INTERVAL;

    /// Plays a minute of a sender that would take 1.5 times the line, with a further delay from 10 s on; returns the share of the line
    /// that it got and its longest queue, both after the first 15 s.
    fn play(bytes_s: f64, base_s: f64, others_s: fn(f64) -> f64) -> (f64, f64) {
        const STEP_S: f64 = 0.01;
        let (mut rate, mut limit, mut bytes, mut queue_s) = (Rate::default(), f64::MAX, 0.0, 0.0);
        let (mut queues, mut counted, mut rtt_s) = (Vec::new(), 0.0, base_s);
        for step in 1..=6_000_usize {
            let offered = limit.min(1.5 * bytes_s);
            let arrived = (offered * STEP_S + queue_s * bytes_s).min(bytes_s * STEP_S);
            queue_s += (offered * STEP_S - arrived) / bytes_s;
            bytes += arrived;
            queues.push(queue_s);
            let others_s = others_s(step as f64 * STEP_S) * f64::from(step > 1_000);
            let seen = queues[step.saturating_sub(1 + ((base_s + queue_s) / STEP_S) as usize)];
            rtt_s += (base_s + seen + others_s - rtt_s) * (arrived / SMOOTHED_BYTES).min(1.0);
            counted += if step > 1_500 { arrived } else { 0.0 };
            if step % 25 == 0 {
                let sample = Sample {
                    bytes: bytes as u64,
                    round_trip: RoundTrip::Seconds(rtt_s),
                    min_rtt_s: base_s,
                };
                limit = rate.step(sample, INTERVAL).unwrap_or(limit);
            }
        }
        (
            counted / (45.0 * bytes_s),
            queues[1_500..].iter().copied().fold(0.0, f64::max),
        )
    }

    #[test]
    fn alone_it_uses_the_line_and_keeps_the_queue_short() {
        for bits_s in [256e3, 2e6, 20e6, 1e9] {
            for base_s in [0.002, 0.04, 0.6] {
                let (share, queue_s) = play(bits_s / 8.0, base_s, |_| 0.0);
                assert!(
                    share > 0.8 && queue_s < 0.5,
                    "{bits_s} {base_s}: {share} {queue_s}"
                );
            }
        }
    }

    #[test]
    fn it_yields_to_others_and_still_ends() {
        let (share, _) = play(1e6, 0.04, |time_s| 1.5 + time_s % 10.0 / 20.0);
        assert!((0.1..0.15).contains(&share), "{share}");
    }

    #[test]
    fn a_longer_route_slows_it_only_for_a_while() {
        let (share, queue_s) = play(1e6, 0.04, |_| 0.15);
        assert!(share > 0.5 && queue_s < 0.5, "{share} {queue_s}");
    }

    #[test]
    fn a_line_without_a_queue_gets_no_limit() {
        let mut rate = Rate::default();
        for step in 0..100 {
            let sample = Sample {
                bytes: step << 20,
                round_trip: RoundTrip::Seconds(0.65),
                min_rtt_s: 0.6,
            };
            assert_eq!(rate.step(sample, INTERVAL), None);
        }
    }
}
