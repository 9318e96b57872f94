//! Instance load: CPU use relative to the CPU request.
//!
//! Two samples of the driver's cumulative CPU time give a rate. The rate is smoothed over several seconds and reported
//! in steps of [`STEP`] percent, with half a step of hysteresis so that noise causes no messages. An instance without a
//! CPU request has no load. Pure: one call per sample.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use control_model::name::InstanceId;

/// Granularity of reported loads, percent.
pub const STEP: u16 = 5;
/// Cap on reported loads, percent: ten times the request.
const MOST: f64 = 1_000.0;
/// A new rate has weight 1/N. With a sample every two seconds, most of a change shows after six.
const SMOOTHING: f64 = 3.0;
/// Minimum interval between the two samples of a rate.
const CLOSEST: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuSample {
    /// Processor time since it was first started.
    pub time: Duration,
    /// The CPU request, thousandths of a vCPU.
    pub cpu_milli: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loads {
    instances: BTreeMap<InstanceId, Load>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Load {
    time: Duration,
    at: Instant,
    smoothed: Option<f64>,
    reported: Option<u16>,
}

impl Loads {
    /// Records a sample for every running instance and forgets all others.
    pub fn measure(&mut self, used: &BTreeMap<InstanceId, CpuSample>, now: Instant) {
        self.instances.retain(|id, _| used.contains_key(id));
        for (id, used) in used {
            let first = Load {
                time: used.time,
                at: now,
                smoothed: None,
                reported: None,
            };
            let load = self.instances.entry(id.clone()).or_insert(first);
            let apart = now.saturating_duration_since(load.at);
            if used.time < load.time || used.cpu_milli == 0 {
                *load = first; // Another life, or nothing to compare with.
            } else if apart >= CLOSEST {
                load.take(used, apart);
                (load.time, load.at) = (used.time, now);
            }
        }
    }

    /// Each instance's CPU use as a percentage of its request.
    pub fn reported(&self) -> impl Iterator<Item = (&InstanceId, u16)> {
        self.instances
            .iter()
            .filter_map(|(id, load)| Some((id, load.reported?)))
    }
}

impl Load {
    fn take(&mut self, used: &CpuSample, apart: Duration) {
        let share = (used.time - self.time).as_secs_f64() / apart.as_secs_f64();
        let percent = (share * 100_000.0 / used.cpu_milli as f64).min(MOST);
        let smoothed = match self.smoothed {
            Some(old) => old + (percent - old) / SMOOTHING,
            None => percent,
        };
        self.smoothed = Some(smoothed);
        let stays = |reported: &u16| (smoothed - f64::from(*reported)).abs() <= f64::from(STEP);
        let nearest = (smoothed / f64::from(STEP)).round() as u16 * STEP;
        self.reported = Some(self.reported.filter(stays).unwrap_or(nearest));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(instance: u32) -> InstanceId {
        InstanceId {
            service: "a/b/c".to_owned(),
            instance,
            epoch: 1,
        }
    }

    fn used(millis: u64, cpu_milli: u64) -> BTreeMap<InstanceId, CpuSample> {
        let time = Duration::from_millis(millis);
        BTreeMap::from([(id(0), CpuSample { time, cpu_milli })])
    }

    fn percents(loads: &Loads) -> Vec<u16> {
        loads.reported().map(|(_, percent)| percent).collect()
    }

    fn at(start: Instant, looks: u64) -> Instant {
        start + Duration::from_secs(2 * looks)
    }

    #[test]
    fn time_used_against_time_asked_for_is_the_load() {
        let start = Instant::now();
        // (CPU ms per 2 s sample, request in thousandths, percent)
        let cases = [
            (1_000, 1_000, 50),
            (500, 250, 100),
            (1_000, 250, 200),
            (0, 250, 0),
            (1_000, 1, 1_000),
        ];
        for (each, cpu_milli, percent) in cases {
            let mut loads = Loads::default();
            loads.measure(&used(0, cpu_milli), start);
            assert!(percents(&loads).is_empty(), "one look is no rate");
            loads.measure(&used(each, cpu_milli), at(start, 1));
            assert_eq!(percents(&loads), [percent], "{each} of {cpu_milli}");
        }
    }

    #[test]
    fn an_instance_that_asked_for_nothing_started_again_or_is_gone_has_no_load() {
        let start = Instant::now();
        let mut loads = Loads::default();
        loads.measure(&used(0, 0), start);
        loads.measure(&used(1_000, 0), at(start, 1));
        assert!(percents(&loads).is_empty());
        loads.measure(&used(2_000, 500), at(start, 2));
        assert_eq!(percents(&loads), [100]);
        loads.measure(&used(10, 500), at(start, 3));
        assert!(percents(&loads).is_empty(), "its group is another");
        loads.measure(&used(510, 500), at(start, 4));
        assert_eq!(percents(&loads), [50]);
        loads.measure(&BTreeMap::new(), at(start, 5));
        assert!(percents(&loads).is_empty());
    }

    #[test]
    fn a_new_load_is_told_within_a_few_looks() {
        let start = Instant::now();
        let mut loads = Loads::default();
        let mut time = 0;
        for look in 0..10 {
            loads.measure(&used(time, 1_000), at(start, look));
            time += 200;
        }
        assert_eq!(percents(&loads), [10]);
        for look in 10..16 {
            time += 1_800;
            loads.measure(&used(time, 1_000), at(start, look));
        }
        assert!(percents(&loads)[0] >= 80, "{:?}", percents(&loads));
    }

    proptest! {
        #[test]
        fn noise_below_half_a_step_is_never_told(
            base in 0u64..3_000,
            noise in prop::collection::vec(-24i64..=24, 1..80),
        ) {
            let start = Instant::now();
            let mut loads = Loads::default();
            let mut time = 0;
            loads.measure(&used(time, 1_000), start);
            time += base;
            loads.measure(&used(time, 1_000), at(start, 1));
            let first = percents(&loads);
            for (noise, look) in noise.into_iter().zip(2..) {
                // 2 s at one vCPU: 20 ms are one percent, and a quarter of a step is 25 ms.
                time += u64::try_from((base as i64 + noise).max(0)).unwrap();
                loads.measure(&used(time, 1_000), at(start, look));
                prop_assert_eq!(&percents(&loads), &first);
            }
        }
    }
}
