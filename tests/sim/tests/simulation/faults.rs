//! The fault schedule, generated from the seed before the run.
//!
//! Each seed enables only some kinds of faults, so that each kind is also tested alone.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    host::agent_host,
    network::{HostId, LinkQuality},
    random::Random,
    worker::WORKERS,
};

/// Directed links, as (from, to).
pub(crate) type DirectedLinks = BTreeSet<(HostId, HostId)>;

#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// Cuts these links.
    Cut(DirectedLinks),
    /// Restores these links.
    Mend(DirectedLinks),
    Weather(LinkQuality),
    /// The power goes.
    Crash(HostId),
    /// The power goes at one of the next writes.
    Fuse(HostId, u64),
    /// The next sync fails.
    BreakSync(HostId),
    /// A bit flips on the disk, behind this byte of it, while the power is gone.
    Rot(HostId, usize, u32),
    Start(HostId),
    /// Pauses the host, milliseconds.
    Sleep(HostId, u64),
    /// Sets the wall clock's offset, milliseconds.
    Jump(HostId, i64),
    /// By now another host must be the first cluster's agent.
    ExpectSuccessor,
    /// An event at the agent with this index.
    Agent(usize, AgentEvent),
}

#[derive(Clone, Debug)]
pub(crate) enum AgentEvent {
    Start,
    /// Its process ends; what it runs goes on.
    Crash,
    /// The power of its machine goes.
    CutPower,
    /// It does nothing for so long, milliseconds.
    Sleep(u64),
    /// One of its nodes is away for so long, milliseconds.
    LoseNode(usize, u64),
    /// One of its instances ends by itself.
    CrashProcess(usize),
    /// Its instances with volumes crash at every start for so long, milliseconds.
    CrashLoop(u64),
    /// Its process ends, and its state directory is lost.
    LoseState,
    /// An event at its worker with this index.
    Worker(usize, WorkerEvent),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum WorkerEvent {
    Start,
    /// Its process ends; its instances and its NetManager go on.
    Crash,
    CutPower,
    /// Nothing of its host reaches the agent.
    CutUplink,
    /// Nothing of the agent reaches its host.
    CutDownlink,
    Mend,
}

/// A period of faults, milliseconds.
pub(crate) type Span = std::ops::Range<u64>;

/// Longest agent pause, milliseconds: a node fences within a tenth of a lease, minus its drift.
const STALL: u64 = 300;

/// The events by time.
pub(crate) type Plan = BTreeMap<u64, Vec<Event>>;

/// A network without faults.
pub(crate) const CALM: LinkQuality = LinkQuality {
    delay: 4,
    loss: 0,
    twice: 0,
};

/// Generates faults among the leads and the clients' host, about every `pause` milliseconds.
pub(crate) fn among_leads(random: &mut Random, leads: usize, span: &Span, pause: u64) -> Plan {
    let mut plan = Plan::new();
    let mut at = |when: u64, event: Event| plan.entry(when).or_default().push(event);
    at(
        0,
        Event::Weather(LinkQuality {
            delay: random.within(1, 30),
            ..CALM
        }),
    );
    let kinds: Vec<u64> = (0..7).filter(|_| random.chance(400)).collect();
    let mut now = span.start;
    while now < span.end && !kinds.is_empty() {
        let until = (now + random.within(200, 2_500)).min(span.end);
        let host = *random.pick(&(0..leads).collect::<Vec<_>>());
        match random.pick(&kinds) {
            0 => {
                let ways = cut(random, leads, host);
                at(now, Event::Cut(ways.clone()));
                at(until, Event::Mend(ways));
            }
            1 => {
                let weather = LinkQuality {
                    delay: *random.pick(&[30, 100, 400]),
                    loss: *random.pick(&[0, 50, 300]),
                    twice: *random.pick(&[0, 100, 400]),
                };
                at(now, Event::Weather(weather));
                at(until, Event::Weather(CALM));
            }
            2 => {
                at(now, Event::Crash(host));
                at(until, Event::Start(host));
            }
            3 => {
                at(now, Event::Fuse(host, random.within(0, 40)));
                at(until, Event::Crash(host));
                at(until + 1, Event::Start(host));
            }
            4 => {
                at(now, Event::BreakSync(host));
                at(until, Event::Start(host));
            }
            5 => at(now, Event::Sleep(host, random.within(50, 2_500))),
            _ => {
                let by = i64::try_from(random.within(0, 2_000_000)).expect("it is small");
                at(now, Event::Jump(host, by - 1_000_000));
            }
        }
        if random.chance(100) {
            // All at once.
            for host in 0..leads {
                at(now, Event::Crash(host));
                at(now + random.within(50, 1_000), Event::Start(host));
            }
        }
        now += random.within(100, pause);
    }
    plan
}

/// Draws a machine that is off for a while, and a bit of its disk that flips meanwhile.
pub(crate) fn rot(random: &mut Random, leads: usize, span: &Span) -> Plan {
    let host = *random.pick(&(0..leads).collect::<Vec<_>>());
    let now = random.within(span.start, span.end / 2);
    // Now and then in redb's header.
    let last = *random.pick(&[320, 1 << 32, 1 << 32, 1 << 32]);
    let place = usize::try_from(random.within(0, last)).expect("a machine with 64 bits");
    let bit = u32::try_from(random.within(0, 8)).expect("it is small");
    Plan::from([
        (now, vec![Event::Crash(host), Event::Rot(host, place, bit)]),
        (now + random.within(1, 1_000), vec![Event::Start(host)]),
    ])
}

/// Generates independent faults for each cluster's agent.
pub(crate) fn at_agents(
    random: &mut Random,
    (leads, clusters): (usize, usize),
    span: &Span,
) -> Plan {
    let mut plan = Plan::new();
    let kinds: Vec<u64> = (0..7).filter(|_| random.chance(500)).collect();
    let mut now = span.start;
    while now < span.end && !kinds.is_empty() {
        let mut at = |when: u64, event: Event| plan.entry(when).or_default().push(event);
        let until = (now + random.within(200, 25_000)).min(span.end);
        let cluster = usize::try_from(random.within(0, clusters as u64)).expect("they are few");
        let mut agent = |when: u64, event| at(when, Event::Agent(cluster, event));
        match random.pick(&kinds) {
            0 => lose(random, &mut plan, (leads, cluster), now..until),
            1 => {
                agent(now, AgentEvent::Crash);
                agent(until, AgentEvent::Start);
            }
            2 => {
                agent(now, AgentEvent::CutPower);
                agent(until, AgentEvent::Start);
            }
            3 => agent(now, AgentEvent::Sleep(random.within(10, STALL))),
            4 => {
                let node = usize::try_from(random.within(0, 2)).expect("it is small");
                agent(now, AgentEvent::LoseNode(node, until - now));
            }
            5 => agent(now, AgentEvent::CrashLoop(until - now)),
            _ => {
                let process = usize::try_from(random.within(0, 8)).expect("it is small");
                agent(now, AgentEvent::CrashProcess(process));
            }
        }
        now += random.within(100, 8_000);
    }
    plan
}

/// Draws losses of every cluster, one after the other, and their returns.
pub(crate) fn returns(random: &mut Random, (leads, clusters): (usize, usize), span: &Span) -> Plan {
    let mut plan = Plan::new();
    for cluster in 0..clusters {
        let mut now = span.start + random.within(0, 12_000);
        loop {
            // Some are back before their lease ends, most are not.
            let until = now + random.within(8_000, 22_000);
            if until >= span.end {
                break;
            }
            match random.within(0, 4) {
                0 => {
                    let mut at = |when, event| {
                        let event = Event::Agent(cluster, event);
                        plan.entry(when).or_default().push(event);
                    };
                    let event = *random.pick(&[true, false]);
                    let event = if event {
                        AgentEvent::Crash
                    } else {
                        AgentEvent::CutPower
                    };
                    at(now, event);
                    at(until, AgentEvent::Start);
                }
                _ => lose(random, &mut plan, (leads, cluster), now..until),
            }
            now = until + random.within(1_500, 15_000);
        }
    }
    plan
}

/// Generates faults of workers and their agents. They follow each other, and now and then overlap.
pub(crate) fn at_workers(
    random: &mut Random,
    (leads, clusters): (usize, usize),
    span: &Span,
) -> Plan {
    let mut plan = Plan::new();
    let kinds: Vec<u64> = (0..8).filter(|it| *it == 0 || random.chance(500)).collect();
    let mut now = span.start;
    while now < span.end {
        let length = *random.pick(&[300, 2_000, 8_000, 12_000, 25_000]);
        let until = (now + random.within(length, length + 1_000)).min(span.end);
        // Placement fills the first cluster first.
        let cluster = usize::from(random.chance(200)) % clusters;
        let worker = usize::try_from(random.within(0, WORKERS as u64)).expect("they are few");
        let mut at = |when, event| plan.entry(when).or_default().push(event);
        let of_agent = |event| Event::Agent(cluster, event);
        let of_worker = |event| of_agent(AgentEvent::Worker(worker, event));
        let (faults, cure) = match random.pick(&kinds) {
            0 => {
                let agent = agent_host(leads, cluster);
                let ways = (0..leads).flat_map(|lead| [(agent, lead), (lead, agent)]);
                let ways: DirectedLinks = ways.collect();
                let until = (now + 17_000).min(span.end);
                at(now, Event::Cut(ways.clone()));
                at((now + 5_000).min(until), of_worker(WorkerEvent::CutPower));
                at(until, of_worker(WorkerEvent::Start));
                at(until, Event::Mend(ways));
                now = until + random.within(4_000, 12_000);
                continue;
            }
            1 => (
                vec![of_worker(WorkerEvent::CutPower)],
                of_worker(WorkerEvent::Start),
            ),
            2 | 3 => {
                let both = [WorkerEvent::CutUplink, WorkerEvent::CutDownlink];
                let ways = *random.pick(&[&both[..], &both[..1], &both[1..]]);
                (
                    ways.iter().copied().map(of_worker).collect(),
                    of_worker(WorkerEvent::Mend),
                )
            }
            4 => (
                vec![of_worker(WorkerEvent::Crash)],
                of_worker(WorkerEvent::Start),
            ),
            5 => (
                vec![of_agent(AgentEvent::Crash)],
                of_agent(AgentEvent::Start),
            ),
            6 => (
                vec![of_agent(AgentEvent::CutPower)],
                of_agent(AgentEvent::Start),
            ),
            _ => (
                vec![of_agent(AgentEvent::LoseState)],
                of_agent(AgentEvent::Start),
            ),
        };
        faults.into_iter().for_each(|fault| at(now, fault));
        at(until, cure);
        now = match random.chance(400) {
            true => now + random.within(100, length),
            false => until + random.within(1_000, 8_000),
        };
    }
    plan
}

/// Generates duplicate agents, numbered after the original ones. Each ends with its machine.
pub(crate) fn twins(random: &mut Random, clusters: usize, span: &Span) -> Plan {
    let mut plan = Plan::new();
    let mut now = span.start;
    while now < span.end {
        let cluster = usize::try_from(random.within(0, clusters as u64)).expect("they are few");
        let until = (now + random.within(500, 20_000)).min(span.end);
        let mut at = |when, event| {
            let event = Event::Agent(clusters + cluster, event);
            plan.entry(when).or_default().push(event);
        };
        at(now, AgentEvent::Start);
        at(until, AgentEvent::CutPower);
        now = until + random.within(5_000, 15_000);
    }
    plan
}

/// Adds a plan to another.
pub(crate) fn join(plan: &mut Plan, other: Plan) {
    for (at, events) in other {
        plan.entry(at).or_default().extend(events);
    }
}

/// Cuts an agent from all leads, both ways or one, for a while.
fn lose(random: &mut Random, plan: &mut Plan, (leads, cluster): (usize, usize), span: Span) {
    let agent = agent_host(leads, cluster);
    let to = (0..leads).map(|lead| (agent, lead));
    let from = (0..leads).map(|lead| (lead, agent));
    let ways: DirectedLinks = match random.within(0, 4) {
        0 => to.collect(),
        1 => from.collect(),
        _ => to.chain(from).collect(),
    };
    let mut at = |when, event| plan.entry(when).or_default().push(event);
    at(span.start, Event::Cut(ways.clone()));
    at(span.end, Event::Mend(ways));
    if random.chance(600) {
        disturb(random, plan, cluster, span);
    }
}

/// Restarts the agent, the machine or some instances of a cluster that is cut off during `span`.
fn disturb(random: &mut Random, plan: &mut Plan, cluster: usize, span: Span) {
    let now = span.start + random.within(0, (span.end - span.start) / 3);
    let until = (now + random.within(200, 4_000)).min(span.end);
    let mut agent = |when, event| {
        plan.entry(when)
            .or_default()
            .push(Event::Agent(cluster, event))
    };
    match random.within(0, 4) {
        0 => agent(now, AgentEvent::Crash),
        1 => agent(now, AgentEvent::CutPower),
        // Instances that end on a node that is away are replaced on the other one.
        2 => {
            let node = usize::from(random.chance(500));
            agent(now, AgentEvent::LoseNode(node, until - now));
        }
        _ => {}
    }
    for process in (0..4).filter(|_| random.chance(500)) {
        agent(now, AgentEvent::CrashProcess(process));
    }
    agent(until, AgentEvent::Start);
}

/// Picks links to cut around `host`.
fn cut(random: &mut Random, leads: usize, host: HostId) -> BTreeSet<(HostId, HostId)> {
    let clients = leads;
    let others: Vec<HostId> = (0..leads).filter(|other| *other != host).collect();
    let to: Vec<_> = others.iter().map(|other| (host, *other)).collect();
    let from: Vec<_> = others.iter().map(|other| (*other, host)).collect();
    let mut cut: BTreeSet<_> = match random.within(0, 5) {
        // From all other leads, both ways or one.
        0 => to.into_iter().chain(from).collect(),
        1 => to.into_iter().collect(),
        2 => from.into_iter().collect(),
        // From one other lead.
        3 => {
            let other = *random.pick(&others);
            BTreeSet::from([(host, other), (other, host)])
        }
        // Answers to one other lead.
        _ => BTreeSet::from([(host, *random.pick(&others))]),
    };
    if random.chance(200) {
        cut.insert((host, clients));
        cut.insert((clients, host));
    }
    cut
}
