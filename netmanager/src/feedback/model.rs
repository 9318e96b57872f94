//! A seeded queueing model: calling nodes against shared servers. Its packets pass the production call logic.
//!
//! A seed fixes each call's arrival, node, hash and work, so runs with and without feedback differ only by their choices.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    time::Duration,
};

use ebpf_common::addr::Policy;
use netmanager_api::table::Ejection;

use self::{caller::Caller, wire::Packet};
pub(super) use self::{meter::Meter, wire::Protocol};
use super::Ejects;
use crate::probe::rtt::mix;

mod caller;
mod meter;
mod wire;

const SECOND: u64 = 1_000_000;

/// A server's reaction to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// Microseconds, one call at a time.
    Serial(u64),
    /// Microseconds, one call at a time, and the second before which no call is served.
    Paused(u64, u64),
    /// Microseconds, without a queue.
    Parallel(u64),
    Hang,
    Refuse,
    /// Closes the connection after its request.
    Drop,
    /// Responds with an error at once.
    Error,
}

#[derive(Clone, Copy)]
pub(super) struct World<'a> {
    pub(super) seed: u64,
    pub(super) policy: Policy,
    pub(super) protocol: Protocol,
    /// Without it, the kernel sees no calls.
    pub(super) has_feedback: bool,
    pub(super) ejects: Ejects,
    pub(super) nodes: usize,
    pub(super) seconds: u64,
    /// The round trip to each server, milliseconds.
    pub(super) distances_ms: &'a [u32],
    /// Calls per second of all nodes together, by second. Arrivals are Poisson.
    pub(super) rate: &'a dyn Fn(u64) -> f64,
    /// By second, server and a random number below 1.
    pub(super) work: &'a dyn Fn(u64, usize, f64) -> Work,
    /// A serial server drops SYNs while so many calls wait.
    pub(super) backlog: usize,
    /// Callers give up after so many seconds ...
    pub(super) patience_s: u64,
    /// ... and try a failed call again so many times.
    pub(super) retries: u64,
    pub(super) keeps_connections: bool,
}

/// A call, by the second in which it began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) second: u64,
    /// That of its last attempt.
    pub(super) server: usize,
    /// From the request on; `None` if it failed.
    pub(super) time_us: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) calls: Vec<Call>,
    /// Second, node, server and reason of each step in which a server was ejected.
    pub(super) ejections: Vec<(u64, usize, usize, Ejection)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    call: usize,
    retry: u64,
    flow: usize,
    deadline_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Arrive,
    Tick(usize),
    Packet(usize, Packet),
    Connect(Attempt),
    Release(usize),
    Retry(Attempt),
}

struct Flow {
    node: usize,
    server: usize,
    sent: [u32; 2],
}

struct Simulation<'a> {
    world: &'a World<'a>,
    now_us: u64,
    /// By time and number.
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    scheduled: u64,
    callers: Vec<Caller>,
    flows: Vec<Flow>,
    /// Each server's times at which its queued calls end.
    queues: Vec<VecDeque<u64>>,
    run: Run,
}

impl World<'_> {
    pub(super) fn run(&self) -> Run {
        let mut simulation = Simulation {
            world: self,
            now_us: 0,
            events: BinaryHeap::new(),
            scheduled: 0,
            callers: (0..self.nodes).map(|_| Caller::new(self)).collect(),
            flows: Vec::new(),
            queues: vec![VecDeque::new(); self.distances_ms.len()],
            run: Run::default(),
        };
        simulation.at(0, Event::Arrive);
        for node in (0..self.nodes).filter(|_| self.has_feedback) {
            simulation.at((self.random(node, 0) * 1e6) as u64, Event::Tick(node));
        }
        while let Some(Reverse((now_us, _, event))) = simulation.events.pop() {
            simulation.now_us = now_us;
            simulation.handle(event);
        }
        simulation.run
    }

    /// A number below 1 for one purpose of a call or node.
    fn random(&self, number: usize, purpose: u64) -> f64 {
        (mix(self.seed << 32 | (number as u64) << 8 | purpose) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl Simulation<'_> {
    fn at(&mut self, time_us: u64, event: Event) {
        if self.world.has_feedback || !matches!(event, Event::Packet(..)) {
            self.scheduled += 1;
            self.events.push(Reverse((time_us, self.scheduled, event)));
        }
    }

    fn handle(&mut self, event: Event) {
        let (world, now_us, second) = (self.world, self.now_us, self.now_us / SECOND);
        match event {
            Event::Arrive | Event::Tick(_) if second >= world.seconds => {}
            Event::Arrive => {
                let call = self.run.calls.len();
                self.run.calls.push(Call {
                    second,
                    server: 0,
                    time_us: None,
                });
                self.attempt(call, 0);
                let pause_s = -(1.0 - world.random(call, 1)).ln() / (world.rate)(second);
                self.at(now_us + (pause_s * 1e6) as u64, event);
            }
            Event::Tick(node) => {
                let caller = &mut self.callers[node];
                caller.tick(world, Duration::from_micros(now_us));
                let verdicts = caller.verdicts.iter().enumerate();
                let ejected =
                    verdicts.filter_map(|(server, it)| Some((second, node, server, it.ejection?)));
                self.run.ejections.extend(ejected);
                self.at(now_us + SECOND, event);
            }
            Event::Packet(number, packet) => {
                let flow = &mut self.flows[number];
                self.callers[flow.node]
                    .meter
                    .note(number, packet.segment(&mut flow.sent, now_us));
            }
            Event::Connect(attempt) => self.connect(attempt),
            Event::Release(flow) => self.callers[self.flows[flow].node].pool.push(flow),
            Event::Retry(attempt) if attempt.retry < world.retries => {
                self.attempt(attempt.call, attempt.retry + 1)
            }
            Event::Retry(_) => {}
        }
    }

    fn attempt(&mut self, call: usize, retry: u64) {
        let (world, now_us) = (self.world, self.now_us);
        let node = (world.random(call, 2) * world.nodes as f64) as usize;
        let caller = &mut self.callers[node];
        let kept = caller.pool.pop();
        let (flow, deadline_us) = (
            kept.unwrap_or(self.flows.len()),
            now_us + world.patience_s * SECOND,
        );
        let attempt = Attempt {
            call,
            retry,
            flow,
            deadline_us,
        };
        if kept.is_some() {
            self.at(now_us, Event::Packet(flow, world.protocol.request()));
            self.serve(attempt, now_us);
        } else {
            let (server, mut sent) = (
                caller.pick((world.random(call, 10 + retry) * 2_f64.powi(32)) as u32),
                [0; 2],
            );
            if world.has_feedback {
                caller
                    .meter
                    .open(flow, server, Packet::SYN.segment(&mut sent, now_us));
            }
            self.flows.push(Flow { node, server, sent });
            self.connect(attempt);
        }
        self.run.calls[call].server = self.flows[flow].server;
    }

    /// An attempt's server, the round trip to it, and its work.
    fn target(&mut self, attempt: Attempt) -> (usize, u64, Work) {
        let (world, server) = (self.world, self.flows[attempt.flow].server);
        let queue = &mut self.queues[server];
        queue.drain(..queue.partition_point(|it| *it <= self.now_us));
        let work = (world.work)(
            self.now_us / SECOND,
            server,
            world.random(attempt.call, 20 + attempt.retry),
        );
        (server, u64::from(world.distances_ms[server]) * 1_000, work)
    }

    fn connect(&mut self, attempt: Attempt) {
        let ((server, trip_us, work), protocol) = (self.target(attempt), self.world.protocol);
        let (accepted_us, again_us) = (self.now_us + trip_us, self.now_us + SECOND);
        if matches!(work, Work::Refuse) {
            return self.fail(attempt, accepted_us, Packet::RESET);
        }
        if self.queues[server].len() > self.world.backlog {
            if again_us >= attempt.deadline_us {
                return self.at(attempt.deadline_us, Event::Retry(attempt));
            }
            self.at(again_us, Event::Packet(attempt.flow, Packet::SYN));
            return self.at(again_us, Event::Connect(attempt));
        }
        self.at(accepted_us, Event::Packet(attempt.flow, Packet::ACCEPT));
        // A server that greets is its application, where TLS ends in a proxy before it.
        if protocol != Protocol::Greeting || !matches!(work, Work::Hang) {
            for (trips, packet) in protocol.opening() {
                self.at(
                    accepted_us + trips * trip_us,
                    Event::Packet(attempt.flow, packet),
                );
            }
        }
        self.serve(attempt, accepted_us + protocol.handshake_trips() * trip_us);
    }

    /// A serial server also works on abandoned calls, but sheds those that would wait for 3 s.
    fn serve(&mut self, attempt: Attempt, asked_us: u64) {
        let (server, trip_us, work) = self.target(attempt);
        let (now_us, queue) = (self.now_us, &mut self.queues[server]);
        let mut enqueue = |from_us: u64, time_us| {
            let start_us = queue.back().copied().unwrap_or(0).max(from_us);
            (start_us <= from_us + 3 * SECOND).then(|| {
                queue.push_back(start_us + time_us);
                start_us + time_us - now_us
            })
        };
        let time_us = match work {
            Work::Refuse | Work::Drop => {
                return self.fail(attempt, asked_us + trip_us, Packet::RESET);
            }
            Work::Hang => None,
            Work::Error => Some(300),
            Work::Parallel(time_us) => Some(time_us),
            Work::Serial(time_us) => enqueue(now_us, time_us),
            Work::Paused(time_us, second) => enqueue(second * SECOND, time_us),
        };
        let Some(end_us) = time_us
            .map(|it| asked_us + it + trip_us)
            .filter(|it| *it < attempt.deadline_us)
        else {
            return self.fail(attempt, attempt.deadline_us, Packet::FIN);
        };
        let status = if matches!(work, Work::Error) {
            500
        } else {
            200
        };
        self.at(
            end_us,
            Event::Packet(attempt.flow, self.world.protocol.response(status)),
        );
        self.at(
            end_us,
            match self.world.keeps_connections {
                true => Event::Release(attempt.flow),
                false => Event::Packet(attempt.flow, Packet::FIN),
            },
        );
        match status {
            200 => self.run.calls[attempt.call].time_us = Some(end_us - asked_us),
            _ => self.at(end_us, Event::Retry(attempt)),
        }
    }

    fn fail(&mut self, attempt: Attempt, time_us: u64, last: Packet) {
        self.at(time_us, Event::Packet(attempt.flow, last));
        self.at(time_us, Event::Retry(attempt));
    }
}

impl Run {
    /// The share of the calls of these seconds for which `test` holds.
    pub(super) fn share(&self, seconds: std::ops::Range<u64>, test: impl Fn(&Call) -> bool) -> f64 {
        let calls = self.calls.iter().filter(|it| seconds.contains(&it.second));
        calls.clone().filter(|it| test(it)).count() as f64 / calls.count() as f64
    }
}
