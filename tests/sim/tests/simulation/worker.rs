//! A simulated further host: the real worker over a simulated network, driver and state directory.

use std::sync::Arc;

use control_model::goal::{Bytes, Cpu, Requests, runtime::STOP_GRACE_MS};
use netmanager_api::identity::RevokedList;
use tokio_util::sync::CancellationToken;
use weft_agent::worker::{Worker, WorkerNode};

use crate::{
    agent::SimConnector,
    machine::Machine,
    network::{HostId, Network, address},
    random::Random,
};

/// Workers of a cluster that has any.
pub(crate) const WORKERS: usize = 2;

pub(crate) struct WorkerHost {
    pub(crate) machine: Machine,
    agent: HostId,
}

/// The host of an agent's worker.
pub(crate) fn worker_host(agent: HostId, worker: usize) -> HostId {
    100 + agent * WORKERS + worker
}

pub(crate) fn node_name(host: HostId) -> String {
    format!("w{host}")
}

impl WorkerHost {
    pub(crate) fn new(agent: HostId, worker: usize, network: Network, random: &mut Random) -> Self {
        let id = worker_host(agent, worker);
        let mut machine = Machine::new(id, vec![node_name(id)], network, random);
        // Its writers use all of their grace, so an agent that waits too little is caught.
        machine.fence_grace = STOP_GRACE_MS;
        machine.plant.list_volumes();
        Self { machine, agent }
    }

    pub(crate) fn start(&mut self, now: u64) {
        let agent = self.agent;
        self.machine.start(now, |machine| {
            let name = node_name(machine.id);
            let worker = Worker {
                owner: name.clone(),
                node: WorkerNode {
                    name,
                    // More than the agent's own nodes, so that most instances run here.
                    capacity: Requests {
                        cpu: Cpu::milli(8_000),
                        memory: Bytes::new(8 << 30),
                        gpus: 0,
                    },
                    ..WorkerNode::default()
                },
                agents: vec![address(agent).into()],
                failover: None,
                connector: Arc::new(SimConnector(machine.lines.clone())),
                storage: Arc::new(machine.shelf.clone()),
                revoked: RevokedList::default(),
                driver: machine.plant.clone(),
            };
            async {
                let served = worker.serve(CancellationToken::new()).await;
                served.expect("nothing damages what is replaced whole");
            }
        });
    }
}
