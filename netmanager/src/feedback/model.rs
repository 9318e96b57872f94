//! A seeded queueing model: calling nodes with their own [`Feedback`], policies and the kernel's choice, against shared
//! servers. Each call opens a connection.

use std::{cmp::Reverse, collections::BinaryHeap};

use ebpf_common::{
    addr::Policy,
    call::Queue,
    histogram::bucket,
    layout::{VIP_SPARES_SHIFT, Vip},
    pick,
};

use super::*;
use crate::{
    policy::{self, Candidate, NetworkView, PolicyState, View, VipPolicy},
    probe::rtt::mix,
};

const SECOND: u64 = 1_000_000;
const NEVER: u64 = u64::MAX / 4;

/// A server's reaction to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// Microseconds, one call at a time.
    Serial(u64),
    /// Microseconds, without a queue.
    Parallel(u64),
    Hang,
    Refuse,
    /// Closes the connection after its request.
    Drop,
}

pub(super) struct World<'a> {
    pub(super) seed: u64,
    pub(super) policy: Policy,
    pub(super) nodes: usize,
    pub(super) seconds: u64,
    /// The round trip to each server, milliseconds.
    pub(super) distances_ms: &'a [u32],
    /// Calls per second of all nodes together, by second. Arrivals are Poisson.
    pub(super) rate: &'a dyn Fn(u64) -> f64,
    /// By second, server and a random number below 1.
    pub(super) work: &'a dyn Fn(u64, usize, f64) -> Work,
    /// Callers give up after so many seconds.
    pub(super) patience_s: u64,
}

/// A call, by the second in which it began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) second: u64,
    pub(super) server: usize,
    /// `None` if it failed.
    pub(super) time_us: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) calls: Vec<Call>,
    /// Second, node, server and reason of each step in which a server was ejected.
    pub(super) ejections: Vec<(u64, usize, usize, Ejection)>,
}

struct Caller {
    feedback: Feedback,
    chosen: PolicyState,
    observed: Vec<Observed>,
    verdicts: Vec<Verdict>,
    vip: Vip,
    run: Vec<u32>,
    /// By number: the start, the server, and whether it is overdue.
    open: BTreeMap<usize, (u64, usize, bool)>,
}

impl Caller {
    fn new(world: &World<'_>) -> Self {
        let observed = (0..)
            .zip(world.distances_ms)
            .map(|(identity, ms)| Observed {
                identity,
                distance: Duration::from_millis((*ms).into()),
                ..Observed::default()
            });
        let mut caller = Self {
            feedback: Feedback::default(),
            chosen: PolicyState::default(),
            observed: observed.collect(),
            verdicts: Vec::new(),
            vip: Vip::default(),
            run: Vec::new(),
            open: BTreeMap::new(),
        };
        caller.tick(world, 0);
        caller
    }

    fn tick(&mut self, world: &World<'_>, now_us: u64) {
        for (since_us, server, is_overdue) in self.open.values_mut() {
            let age = Duration::from_micros(now_us - *since_us);
            if age >= self.feedback.timeout() && !std::mem::replace(is_overdue, true) {
                self.observed[*server].waiting -= 1;
                self.observed[*server].sample.overdue.push(age);
            }
        }
        let now = Duration::from_micros(now_us);
        self.verdicts = self.feedback.step(&self.observed, now);
        for observed in &mut self.observed {
            observed.sample = Sample::default();
        }
        let candidates = (0..).zip(&self.verdicts).map(|(index, verdict)| Candidate {
            index,
            identity: index.into(),
            node: index + 1,
            advice: (*verdict).into(),
            ..Candidate::default()
        });
        let candidates: Vec<_> = candidates.collect();
        let sight = NetworkView {
            rtt_us: (1..)
                .zip(world.distances_ms.iter().map(|ms| ms * 1_000))
                .collect(),
            ..NetworkView::default()
        };
        let view = View {
            here: 0,
            sight: &sight,
        };
        let wanted = VipPolicy {
            policy: world.policy,
            instance: None,
        };
        self.run = policy::slots(wanted, &candidates, view, &mut self.chosen);
        let spares = policy::spares(world.policy, &candidates, view, &self.run);
        self.vip = Vip {
            slot_count: self.run.len() as u32,
            policy: world.policy.code(),
            flags: (spares.len() as u8) << VIP_SPARES_SHIFT,
            ..Vip::default()
        };
        self.run.extend(spares);
    }

    fn pick(&self, hash: u32) -> usize {
        let first = pick::slot(hash, self.vip.slot_count).unwrap();
        let offsets = (0..).map_while(|turn| pick::compared(&self.vip, first, turn));
        let slots = offsets.map(|offset| self.run[offset as usize]);
        let cost = |slot: &u32| {
            let server = pick::backend_of(*slot) as usize;
            let verdict = self.verdicts[server];
            let queue = Queue {
                waiting: self.observed[server].waiting as i32,
                limit: verdict.limit,
                trial: verdict.is_on_trial.into(),
                until_s: 1,
            };
            pick::cost(&queue, *slot, self.vip.policy, hash, 0)
        };
        pick::backend_of(slots.min_by_key(cost).unwrap()) as usize
    }

    fn end(&mut self, number: usize, end: End, now_us: u64) {
        let (since_us, server, is_overdue) = self.open.remove(&number).unwrap();
        self.observed[server].waiting -= u32::from(!is_overdue);
        let sample = &mut self.observed[server].sample;
        *match end {
            End::Served => &mut sample.served,
            End::Abandoned => &mut sample.abandoned,
            End::Refused => &mut sample.refused,
            End::Dropped => &mut sample.dropped,
        } += 1;
        if matches!(end, End::Served | End::Abandoned) {
            let bucket = bucket((now_us - since_us) as u32) as u8;
            *sample.times.entry(bucket).or_default() += 1;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Served,
    Abandoned,
    Refused,
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Arrive,
    Tick(usize),
    End(usize, usize, End),
}

impl World<'_> {
    pub(super) fn run(&self) -> Run {
        let mut draws = (0..).map(|it| mix(self.seed << 32 | it));
        let mut random = move || (draws.next().unwrap() >> 11) as f64 / (1_u64 << 53) as f64;
        let mut callers: Vec<_> = (0..self.nodes).map(|_| Caller::new(self)).collect();
        let mut events = BinaryHeap::from([Reverse((0, Event::Arrive))]);
        let ticks = (0..self.nodes).map(|node| ((random() * 1e6) as u64, Event::Tick(node)));
        events.extend(ticks.map(Reverse));
        let (mut run, mut free_us) = (Run::default(), vec![0; self.distances_ms.len()]);
        while let Some(Reverse((now_us, event))) = events.pop() {
            let second = now_us / SECOND;
            match event {
                _ if second >= self.seconds => break,
                Event::End(node, number, end) => callers[node].end(number, end, now_us),
                Event::Tick(node) => {
                    callers[node].tick(self, now_us);
                    let verdicts = callers[node].verdicts.iter().enumerate();
                    let ejected = verdicts.filter_map(|(server, it)| Some((server, it.ejection?)));
                    run.ejections
                        .extend(ejected.map(|(server, why)| (second, node, server, why)));
                    events.push(Reverse((now_us + SECOND, event)));
                }
                Event::Arrive => {
                    let node = (random() * self.nodes as f64) as usize;
                    let server = callers[node].pick((random() * 2_f64.powi(32)) as u32);
                    let work = (self.work)(second, server, random());
                    let (time_us, end) = self.serve(work, server, &mut free_us, now_us);
                    let number = run.calls.len();
                    callers[node].open.insert(number, (now_us, server, false));
                    callers[node].observed[server].waiting += 1;
                    events.push(Reverse((now_us + time_us, Event::End(node, number, end))));
                    run.calls.push(Call {
                        second,
                        server,
                        time_us: (end == End::Served).then_some(time_us),
                    });
                    let pause_s = -(1.0 - random()).ln() / (self.rate)(second);
                    events.push(Reverse((now_us + (pause_s * 1e6) as u64, event)));
                }
            }
        }
        run
    }

    /// The call's time and end. A serial server also works on abandoned calls, but sheds those that would wait for 3 s.
    fn serve(&self, work: Work, server: usize, free_us: &mut [u64], now_us: u64) -> (u64, End) {
        let distance_us = u64::from(self.distances_ms[server]) * 1_000;
        let time_us = match work {
            Work::Refuse => return (distance_us, End::Refused),
            Work::Drop => return (2 * distance_us, End::Dropped),
            Work::Hang => NEVER,
            Work::Parallel(time_us) => time_us,
            Work::Serial(_) if free_us[server] > now_us + 3 * SECOND => NEVER,
            Work::Serial(time_us) => {
                free_us[server] = free_us[server].max(now_us) + time_us;
                free_us[server] - now_us
            }
        };
        match time_us + distance_us {
            time_us if time_us < self.patience_s * SECOND => (time_us, End::Served),
            _ => (self.patience_s * SECOND, End::Abandoned),
        }
    }
}

impl Run {
    /// The share of the calls of these seconds for which `test` holds.
    pub(super) fn share(&self, seconds: std::ops::Range<u64>, test: impl Fn(&Call) -> bool) -> f64 {
        let calls = self.calls.iter().filter(|it| seconds.contains(&it.second));
        calls.clone().filter(|it| test(it)).count() as f64 / calls.count() as f64
    }
}
