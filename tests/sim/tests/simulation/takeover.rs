//! Clusters whose hosts replace their agent: the product's failover, and faults that leave the old agent alive.

use std::{fmt, sync::Arc, time::Duration};

use control_api::{join::LocateRequest, worker::StandbySettings};
use futures::{FutureExt, future::BoxFuture};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_agent::{
    policy::Policy,
    worker::{
        AgentRecord, Appointment, Failover, Locator, StandbyAgent, step_down,
        successor::NoInstances,
    },
};
use weft_agent_driver::Driver;
use weft_identity::KeyRequest;

use crate::{
    agent::{AgentPosition, Seat, capacity, facts},
    faults::{AgentEvent, DirectedLinks, Event, Plan, Span, WorkerEvent},
    host::agent_host,
    machine::Machine,
    network::{AGENT_PORT, HostId},
    random::Random,
    state_dir::SimStateDir,
    worker::{self, WORKERS, first_host as first_host_of, host_of, node_name, worker_host},
};

/// Deadline for a take-over from a dead host while all else is well, milliseconds.
const TAKEOVER: u64 = 10_000;

pub(crate) fn settings(position: AgentPosition) -> StandbySettings {
    StandbySettings {
        port: AGENT_PORT,
        facts: facts(position),
        rules: serde_json::Value::Null,
    }
}

pub(crate) fn failover(seat: &Seat) -> Failover {
    Failover {
        leads: seat.leads(),
        connector: seat.connector(true),
        agent: Arc::new(Standby(seat.clone())),
        redirect: None,
        roamed: None,
    }
}

struct Standby(Seat);

impl fmt::Debug for Standby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Standby").field(&self.0.host).finish()
    }
}

impl StandbyAgent for Standby {
    fn prepare(&self, _: &StandbySettings) -> Result<KeyRequest, String> {
        Ok(KeyRequest {
            key: String::new(),
            request: String::new(),
        })
    }

    fn serve(
        &self,
        term: u64,
        appointment: Appointment,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, Result<(), String>> {
        let storage = self.0.storage.folder(&format!("agent/{term:x}"), false);
        let agent = self.0.agent(
            storage,
            NoInstances::default(),
            Some((term, appointment.replaces)),
        );
        shutdown
            .run_until_cancelled_owned(agent)
            .map(|_| Ok(()))
            .boxed()
    }

    fn forget(&self) {
        self.0.storage.remove(|it| it.starts_with("agent/"));
    }
}

/// The state of a host's worker.
fn worker_storage(host: HostId, storage: &SimStateDir) -> SimStateDir {
    match first_host_of(host) == host {
        true => storage.folder("worker", true),
        false => storage.clone(),
    }
}

fn record(storage: &SimStateDir) -> AgentRecord {
    AgentRecord::load(storage).expect("nothing damages what is replaced whole")
}

/// The host that a machine takes for its agent.
pub(crate) fn agent_of(machine: &Machine) -> HostId {
    let known = record(&worker_storage(machine.id, &machine.storage));
    known
        .node
        .filter(|_| known.term != 0)
        .map_or(first_host_of(machine.id), |it| host_of(&it))
}

/// The first host's main task; mirrors `FirstHost::run`.
pub(crate) async fn first_host(seat: Seat) {
    let storage = worker_storage(seat.host, &seat.storage);
    loop {
        if record(&storage).term != 0 {
            seat.storage
                .remove(|it| !it.starts_with("worker/") && !it.starts_with("agent/"));
            worker::serve(seat.clone(), storage.clone(), capacity()).await;
            continue;
        }
        let mut locator = Locator::new(seat.leads(), seat.connector(true));
        let successor = async {
            loop {
                if !seat.storage.holds_lease(&node_name(seat.host))
                    && let Some(location) = locator
                        .locate(LocateRequest::default())
                        .await
                        .filter(|it| it.term != 0)
                {
                    return location;
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        let location = tokio::select! {
            () = seat.first_agent() => return,
            location = successor => location,
        };
        let statuses = seat.plant.statuses().borrow().clone();
        step_down(
            (&seat.storage, &storage),
            (&statuses, &Policy::default(), Some(settings(seat.position))),
            &location,
        )
        .expect("the simulated disk has room");
    }
}

/// Generates faults of the first cluster's hosts, any of which may be the agent by then.
pub(crate) fn faults(random: &mut Random, leads: usize, span: &Span) -> Plan {
    let mut plan = Plan::new();
    let first = agent_host(leads, 0);
    let hosts: Vec<HostId> = std::iter::once(first)
        .chain((0..WORKERS).map(|it| worker_host(first, it)))
        .collect();
    let mut at = |when, event| plan.entry(when).or_default().push(event);
    let mut now = span.start + 4_000;
    if random.chance(300) {
        at(now, Event::Agent(0, AgentEvent::CutPower));
        now += TAKEOVER;
        at(now, Event::ExpectSuccessor);
        at(
            now + random.within(0, 10_000),
            Event::Agent(0, AgentEvent::Start),
        );
    }
    // The first host is the likeliest agent at the start.
    let mut place = 0;
    while now < span.end {
        let length = *random.pick(&[2_000, 6_000, 12_000, 25_000]);
        let until = (now + random.within(length, length + 2_000)).min(span.end);
        let host = hosts[place];
        let of_host = |of_agent, of_worker| {
            Event::Agent(
                0,
                place
                    .checked_sub(1)
                    .map_or(of_agent, |it| AgentEvent::Worker(it, of_worker)),
            )
        };
        match random.within(0, 7) {
            kind @ 0..=1 => {
                at(
                    now,
                    if kind == 0 {
                        of_host(AgentEvent::CutPower, WorkerEvent::CutPower)
                    } else {
                        of_host(AgentEvent::Crash, WorkerEvent::Crash)
                    },
                );
                at(until, of_host(AgentEvent::Start, WorkerEvent::Start));
            }
            2 => {
                let lead = *random.pick(&Vec::from_iter(0..leads));
                at(now, Event::Crash(lead));
                at(now, of_host(AgentEvent::CutPower, WorkerEvent::CutPower));
                at(until, Event::Start(lead));
                at(until, of_host(AgentEvent::Start, WorkerEvent::Start));
            }
            _ => {
                // Cut off from the leads, from some siblings or from both, perhaps in one direction only.
                let from_leads = random.chance(800);
                let mut others: Vec<_> = hosts
                    .iter()
                    .copied()
                    .filter(|it| *it != host && random.chance(700))
                    .collect();
                others.extend((0..leads).filter(|_| from_leads));
                let (out, back) =
                    *random.pick(&[(true, true), (true, true), (true, false), (false, true)]);
                let ways = others
                    .iter()
                    .flat_map(|it| [out.then_some((host, *it)), back.then_some((*it, host))]);
                let ways: DirectedLinks = ways.flatten().collect();
                at(now, Event::Cut(ways.clone()));
                at(until, Event::Mend(ways));
            }
        }
        place = *random.pick(&Vec::from_iter(0..hosts.len()));
        now = match random.chance(400) {
            true => now + random.within(100, length),
            false => until + random.within(1_000, 8_000),
        };
    }
    plan
}
