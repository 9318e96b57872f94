//! Samples and reports of calls' outcomes, from the kernel's running totals.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::call::{OutcomeKey, Outcomes, Phase};
use netmanager_api::table::Responses;

use crate::{datapath::OverdueCall, feedback::Sample};

/// Just under five ticks, the interval of the agent's reports. A report covers two periods.
const PERIOD: Duration = Duration::from_millis(4_500);
/// An entry leaves the kernel's map after this time without a change.
const IDLE: Duration = Duration::from_secs(30);

pub(crate) type Samples = BTreeMap<OutcomeKey, Sample>;

#[derive(Debug, Default)]
pub(crate) struct ResponseMeter {
    /// Each entry with the time of its last change; `None` before the first reading.
    totals: Option<BTreeMap<OutcomeKey, (Outcomes, Duration)>>,
    /// The previous and the present period, with their starts.
    periods: [(Duration, Samples); 2],
}

impl ResponseMeter {
    /// The samples since the last reading. The first has none: it may hold the totals of an earlier daemon's life.
    pub(crate) fn record(
        &mut self,
        totals: BTreeMap<OutcomeKey, Outcomes>,
        overdue: &[OverdueCall],
        now: Duration,
    ) -> Samples {
        let (mut samples, before) = (Samples::new(), self.totals.take());
        let totals = totals.into_iter().map(|(key, total)| {
            let known = before.as_ref().map(|it| it.get(&key));
            match known.map(|it| it.map_or((&Outcomes::ZERO, now), |it| (&it.0, it.1))) {
                Some((was, changed)) if *was == total => return (key, (total, changed)),
                Some((was, _)) => _ = samples.insert(key, difference(was, &total)),
                None => {}
            }
            (key, (total, now))
        });
        self.totals = Some(totals.collect());
        if before.is_none() {
            self.periods = [(now, Samples::new()), (now, Samples::new())];
            return samples;
        }
        for call in overdue {
            match call.phase {
                Phase::CONNECTING => samples.entry(call.key).or_default().unanswered += 1,
                Phase::FIRST => samples.entry(call.key).or_default().overdue.push(call.age),
                _ => {}
            }
        }
        for (key, sample) in &samples {
            *self.periods[1].1.entry(*key).or_default() += sample;
        }
        samples
    }

    /// Forgets the idle entries, which the caller must remove from the kernel's map.
    pub(crate) fn take_idle(&mut self, now: Duration) -> Vec<OutcomeKey> {
        let totals = self.totals.iter_mut();
        let idle =
            totals.flat_map(|it| it.extract_if(.., |_, (_, changed)| now >= *changed + IDLE));
        idle.map(|(key, _)| key).collect()
    }

    /// At the end of a period: the samples of the last two, and the time that they cover.
    pub(crate) fn take_window(&mut self, now: Duration) -> Option<(Samples, Duration)> {
        if now < self.periods[1].0 + PERIOD {
            return None;
        }
        let (since, mut window) = std::mem::replace(&mut self.periods[0], (now, Samples::new()));
        self.periods.swap(0, 1);
        for (key, sample) in &self.periods[0].1 {
            *window.entry(*key).or_default() += sample;
        }
        discount_fallbacks(&mut window);
        Some((window, now - since))
    }
}

/// A caller that tries IPv6 first is refused once per connection by backends that listen on IPv4 alone, and then served.
///
/// Both families share a counter, so this goes by the pattern: the backends that serve a caller refuse it as often.
fn discount_fallbacks(window: &mut Samples) {
    let mut serving: Vec<_> = window.iter_mut().filter(|(_, it)| it.served > 0).collect();
    for link in
        serving.chunk_by_mut(|(a, _), (b, _)| (a.endpoint, a.counter) == (b.endpoint, b.counter))
    {
        let served: u64 = link.iter().map(|(_, it)| it.served).sum();
        let refused: u64 = link.iter().map(|(_, it)| it.refused).sum();
        // Some connections straddle the window's ends.
        if refused.abs_diff(served) <= 1 + served / 8 {
            link.iter_mut().for_each(|(_, it)| it.refused = 0);
        }
    }
}

fn difference(before: &Outcomes, now: &Outcomes) -> Sample {
    let rise = |before: u32, now: u32| u64::from(now.wrapping_sub(before));
    let times = before.times.iter().zip(&now.times);
    let times = (0..).zip(times.map(|(before, now)| rise(*before, *now)));
    Sample {
        served: rise(before.served, now.served),
        refused: rise(before.refused, now.refused),
        dropped: rise(before.dropped, now.dropped),
        abandoned: rise(before.abandoned, now.abandoned),
        retried: rise(before.retried, now.retried),
        repeated: rise(before.repeated, now.repeated),
        times: times.filter(|(_, count)| *count > 0).collect(),
        ..Sample::default()
    }
}

/// Thousandths per second.
pub(crate) fn milli_rate(count: u64, window: Duration) -> u64 {
    (count as f64 * 1e3 / window.as_secs_f64()).round() as u64
}

/// A sample as rates.
pub(crate) fn responses(sample: &Sample, window: Duration) -> Responses {
    let (timed, untimed) = (
        sample.times.values().sum::<u64>(),
        sample.refused + sample.dropped + sample.unanswered,
    );
    let times = sample.times.iter();
    Responses {
        milli_calls_s: milli_rate(timed + untimed, window),
        milli_failures_s: milli_rate(sample.abandoned + untimed, window),
        times: times
            .map(|(at, count)| (*at, milli_rate(*count, window)))
            .collect(),
        ..Responses::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: OutcomeKey = OutcomeKey {
        endpoint: 2,
        counter: 7,
        backend: 1,
    };

    fn record(meter: &mut ResponseMeter, second: u64, refused: u32) -> Option<u64> {
        let total = Outcomes {
            refused,
            ..Outcomes::ZERO
        };
        let samples = meter.record([(KEY, total)].into(), &[], Duration::from_secs(second));
        samples.get(&KEY).map(|it| it.refused)
    }

    #[test]
    fn only_the_rise_of_a_total_is_a_sample_and_an_idle_one_starts_from_zero() {
        let mut meter = ResponseMeter::default();
        assert_eq!(record(&mut meter, 100, u32::MAX - 1), None);
        assert_eq!(record(&mut meter, 101, 3), Some(5));
        assert_eq!(record(&mut meter, 130, 3), None);
        assert_eq!(meter.take_idle(Duration::from_secs(130)), []);
        assert_eq!(meter.take_idle(Duration::from_secs(131)), [KEY]);
        assert_eq!(record(&mut meter, 132, 2), Some(2));
    }

    #[test]
    fn a_fallback_to_ipv4_is_no_failure_and_a_refusing_backend_is() {
        for (backends, failures) in [
            ([(24, 27), (26, 24)], 0),
            ([(50, 0), (0, 50)], 50),
            ([(50, 0), (30, 20)], 20),
        ] {
            let mut meter = ResponseMeter::default();
            meter.record(BTreeMap::new(), &[], Duration::ZERO);
            let totals = (0..).zip(backends).map(|(backend, (served, refused))| {
                (
                    OutcomeKey { backend, ..KEY },
                    Outcomes {
                        served,
                        refused,
                        ..Outcomes::ZERO
                    },
                )
            });
            meter.record(totals.collect(), &[], PERIOD);
            let (window, _) = meter.take_window(PERIOD).unwrap();
            assert_eq!(window.values().map(|it| it.refused).sum::<u64>(), failures);
        }
    }

    #[test]
    fn a_failure_is_in_two_reports() {
        let (mut meter, mut reports) = (ResponseMeter::default(), Vec::new());
        for second in 100..=115 {
            record(&mut meter, second, if second < 102 { 0 } else { 10 });
            if let Some((window, length)) = meter.take_window(Duration::from_secs(second)) {
                reports.push(
                    window
                        .get(&KEY)
                        .map(|it| responses(it, length).milli_failures_s),
                );
            }
        }
        assert_eq!(reports, [Some(2_000), Some(1_000), None]);
    }
}
