//! A simulated further host: the real worker over a simulated network, driver and state directory.

use std::sync::Arc;

use control_model::goal::{Bytes, Cpu, Requests, runtime::STOP_GRACE_MS};
use tokio_util::sync::CancellationToken;
use weft_agent::worker::{Worker, WorkerNode};
use weft_identity::RevokedList;

use crate::{
    agent::{AgentPosition, Seat},
    machine::Machine,
    network::{HostId, Network, address},
    random::Random,
    state_dir::SimStateDir,
    takeover,
    trace::Trace,
};

/// Workers of a cluster that has any.
pub(crate) const WORKERS: usize = 2;
const FIRST_WORKER: HostId = 100;

pub(crate) struct WorkerHost {
    pub(crate) machine: Machine,
}

/// The host of an agent's worker.
pub(crate) fn worker_host(agent: HostId, worker: usize) -> HostId {
    FIRST_WORKER + agent * WORKERS + worker
}

/// The host of the agent that has joined, in the cluster of `host`.
pub(crate) fn first_host(host: HostId) -> HostId {
    host.checked_sub(FIRST_WORKER)
        .map_or(host, |it| it / WORKERS)
}

/// The name of a host's first node.
pub(crate) fn node_name(host: HostId) -> String {
    match host < FIRST_WORKER {
        true => format!("n0-{host}"),
        false => format!("w{host}"),
    }
}

pub(crate) fn host_of(node: &str) -> HostId {
    let number = node
        .rsplit(['w', '-'])
        .next()
        .and_then(|it| it.parse().ok());
    number.expect("a node's name ends with its host")
}

impl WorkerHost {
    pub(crate) fn new(agent: HostId, worker: usize, network: Network, random: &mut Random) -> Self {
        let id = worker_host(agent, worker);
        let mut machine = Machine::new(id, vec![node_name(id)], network, random);
        // Its writers use all of their grace, so an agent that waits too little is caught.
        machine.fence_grace = STOP_GRACE_MS;
        machine.agent = agent;
        machine.plant.list_volumes();
        Self { machine }
    }

    pub(crate) fn start(&mut self, now: u64, position: AgentPosition, trace: &Trace) {
        self.machine.start(now, |machine| {
            let seat = Seat::of(machine, position, trace);
            // More than the agent's own nodes, so that most instances run here.
            let capacity = Requests {
                cpu: Cpu::milli(8_000),
                memory: Bytes::new(8 << 30),
                ..Requests::default()
            };
            serve(seat, machine.storage.clone(), capacity)
        });
    }
}

/// Runs a worker. On the first host it ends when that is the agent again.
pub(crate) async fn serve(seat: Seat, storage: SimStateDir, capacity: Requests) {
    let name = node_name(seat.host);
    let first = Some(seat.position.host).filter(|it| *it != seat.host);
    let worker = Worker {
        owner: name.clone(),
        node: WorkerNode {
            name,
            capacity,
            ..WorkerNode::default()
        },
        agents: first.map(|it| address(it).into()).into_iter().collect(),
        failover: seat
            .position
            .has_standbys
            .then(|| takeover::failover(&seat)),
        connector: seat.connector(true),
        storage: Arc::new(storage),
        revoked: RevokedList::default(),
        driver: Arc::new(seat.plant.clone()),
    };
    let served = worker.serve(CancellationToken::new()).await;
    served.expect("nothing damages what is replaced whole");
}
