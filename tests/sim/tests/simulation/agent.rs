//! A simulated agent host: the real stream, engine and store over a simulated network, driver and state directory. It
//! has two nodes of its own, and perhaps workers.

use std::sync::Arc;

use control_model::{
    facts::ClusterFacts,
    goal::{Bytes, Cpu, Requests, Tier},
};
use futures::future::BoxFuture;
use netmanager_api::{
    conditions::Conditions,
    dial::HostPort,
    identity::{Identity, RevokedList, Role},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    cluster::Cluster,
    connector::LeadConnection,
    engine::Engine,
    event::Event,
    lead::{LeadClient, Outbox},
    node_server::{Connection, NodeServer},
    store::{StateStorage, Store},
};

use crate::{
    faults::WorkerEvent,
    host::{MESH, cluster_name},
    line::{End, Lines},
    machine::Machine,
    network::{HostId, Network, address, host_at},
    plant::{Plant, Serving},
    random::Random,
    time::HostClock,
    trace::Trace,
    worker::{WorkerHost, node_name},
};

/// Capacity of the engine's event queue.
const EVENTS: usize = 256;
const NODES: usize = 2;

/// The host of an agent.
pub(crate) struct AgentHost {
    pub(crate) machine: Machine,
    pub(crate) cluster: usize,
    pub(crate) workers: Vec<WorkerHost>,
    network: Network,
    leads: usize,
    events: Option<mpsc::Sender<Event>>,
    trace: Trace,
}

#[derive(Clone, Debug)]
pub(crate) struct SimConnector(pub(crate) Lines);

impl weft_agent::connector::LeadConnector for SimConnector {
    fn dial(&self, to: HostPort) -> BoxFuture<'static, std::io::Result<Box<dyn LeadConnection>>> {
        let to = to.socket_addr().expect("simulated hosts have no names");
        let dialling = self.0.clone().dial(host_at(to));
        Box::pin(async { Ok(Box::new(dialling.await?) as Box<dyn LeadConnection>) })
    }
}

fn facts() -> ClusterFacts {
    ClusterFacts {
        cpu_price_ueur_h: 20_000,
        memory_price_ueur_h: 2_000,
        egress_price_ueur_gib: 10_000,
        cpu_power_mw: 5_000,
        carbon_g_kwh: 300,
        ..ClusterFacts::new(Tier::Edge, "de")
    }
}

fn node_names(host: HostId) -> impl Iterator<Item = String> {
    // A second agent by the same name has machines of its own, which call themselves alike.
    (0..NODES).map(move |node| format!("n{node}-{host}"))
}

fn capacity(host: HostId) -> impl Iterator<Item = (String, Requests)> {
    let requests = Requests {
        cpu: Cpu::milli(4_000),
        memory: Bytes::new(8 << 30),
        gpus: 0,
    };
    node_names(host).map(move |name| (name, requests))
}

/// An agent's host and cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentPosition {
    pub(crate) host: HostId,
    pub(crate) cluster: usize,
    pub(crate) leads: usize,
    pub(crate) workers: usize,
}

impl AgentHost {
    pub(crate) fn new(
        seat: AgentPosition,
        network: Network,
        mut random: Random,
        trace: Trace,
    ) -> Self {
        let nodes = node_names(seat.host).collect();
        let machine = Machine::new(seat.host, nodes, network.clone(), &mut random);
        if seat.workers > 0 {
            machine.plant.list_volumes();
        }
        let worker = |number| WorkerHost::new(seat.host, number, network.clone(), &mut random);
        Self {
            machine,
            cluster: seat.cluster,
            workers: (0..seat.workers).map(worker).collect(),
            leads: seat.leads,
            events: None,
            network,
            trace,
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.machine.is_on()
    }

    /// Its own machine, then those of its workers.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &Machine> {
        let workers = self.workers.iter().map(|it| &it.machine);
        std::iter::once(&self.machine).chain(workers)
    }

    pub(crate) fn plants(&self) -> impl Iterator<Item = &Plant> {
        self.machines().map(|it| &it.plant)
    }

    fn reaches(&self, host: HostId) -> bool {
        let own = self.machine.id;
        !self.network.is_cut(own, host) && !self.network.is_cut(host, own)
    }

    /// True if the agent and all its workers run and reach each other.
    pub(crate) fn is_whole(&self) -> bool {
        self.machines().all(|it| it.is_on() && self.reaches(it.id))
    }

    /// Starts the agent from its state directory.
    pub(crate) fn start(&mut self, now: u64) {
        if self.is_on() {
            return;
        }
        let (events, heard) = mpsc::channel(EVENTS);
        self.events = Some(events.clone());
        let (seat, trace) = ((self.cluster, self.leads), self.trace.clone());
        let main = |machine: &mut Machine| live(machine, seat, (events, heard), trace);
        self.machine.start(now, main);
    }

    /// Kills the agent; its instances keep running.
    pub(crate) fn crash(&mut self, now: u64) {
        self.machine.crash(now);
        self.events = None;
    }

    /// Kills the agent, and deletes its state directory.
    pub(crate) fn lose_state(&mut self, now: u64) {
        self.crash(now);
        self.machine.shelf.clear();
        self.machine.plant.forget_leads();
    }

    /// Cuts the power of the whole machine.
    pub(crate) fn cut_power(&mut self, now: u64) {
        self.machine.cut_power(now);
        self.events = None;
    }

    /// Disconnects a node from the agent for a while.
    pub(crate) fn lose_node(&self, node: usize, now: u64, time: u64) {
        let until = self.machine.own_time(now + time);
        self.machine.plant.lose_node(node, until);
    }

    /// Makes the processes with volumes crash for a while.
    pub(crate) fn crash_loop(&self, now: u64, time: u64) {
        let until = self.machine.own_time(now + time);
        self.machine.plant.crash_loop(until);
    }

    pub(crate) fn at_worker(&mut self, worker: usize, event: WorkerEvent, now: u64) {
        let (own, worker) = (self.machine.id, &mut self.workers[worker]);
        let (up, down) = ((worker.machine.id, own), (own, worker.machine.id));
        match event {
            WorkerEvent::Start => worker.start(now),
            WorkerEvent::Crash => worker.machine.crash(now),
            WorkerEvent::CutPower => worker.machine.cut_power(now),
            WorkerEvent::CutUplink => self.network.cut([up].into()),
            WorkerEvent::CutDownlink => self.network.cut([down].into()),
            WorkerEvent::Mend => self.network.mend(Some(&[up, down].into())),
        }
    }

    /// Runs the cluster's machines from `now` for a hop.
    pub(crate) fn step(&mut self, now: u64, serving: &Serving) {
        self.machine.step(now, self.events.as_ref(), serving);
        for worker in 0..self.workers.len() {
            let machine = &self.workers[worker].machine;
            let is_heard = machine.has_power && self.reaches(machine.id);
            let events = self.events.as_ref().filter(|_| is_heard);
            self.workers[worker].machine.step(now, events, serving);
        }
    }
}

/// The agent's main task; mirrors `Agent::serve`.
fn live(
    machine: &mut Machine,
    (cluster, leads): (usize, usize),
    (events, heard): (mpsc::Sender<Event>, mpsc::Receiver<Event>),
    trace: Trace,
) -> impl Future<Output = ()> + Send + use<> {
    let now = Instant::now().into_std();
    let shelf: Arc<dyn StateStorage> = Arc::new(machine.shelf.clone());
    let name = cluster_name(cluster);
    let opened = Store::open(Some(shelf), &name, now);
    let (store, writer, kept) = opened.expect("nothing damages what is replaced whole");
    let (outbox, outgoing) = watch::channel(Outbox::default());
    let (conditions, telling) = watch::channel(Conditions::default());
    let (said, tapped) = mpsc::channel(EVENTS);
    let (listener, accepted) = mpsc::unbounded_channel();
    machine.listener = Some(listener);
    let serving = serve_workers(name.clone(), accepted, events.clone());
    let leads = LeadClient {
        declared: None,
        leads: (0..leads).map(|it| address(it).into()).collect(),
        lines: Arc::new(SimConnector(machine.lines.clone())),
        cluster: name,
        facts: watch::channel(facts()).1,
        outbox: outgoing,
        conditions: telling,
        events: said,
        calls: None,term: None,};
    let engine = Engine {
        cluster: Cluster::new(capacity(machine.id).collect(), kept, now),
        driver: machine.plant.clone(),
        store,
        events: heard,
        outbox,
        conditions,
        revoked: RevokedList::default(),
        gauges: watch::Sender::default(),
        members: watch::Sender::default(),
        routes: watch::Sender::default(),
    };
    let tap = Tap {
        host: machine.id,
        clock: machine.clock.clone(),
        plant: machine.plant.clone(),
        trace,
    };
    async move {
        let end = CancellationToken::new();
        tokio::join!(
            leads.run(end.clone()),
            engine.run(end),
            writer.run(),
            tap.run(tapped, events),
            serving,
        );
    }
}

/// Runs the real node server for the workers. A host's number stands in for its certificate.
async fn serve_workers(
    cluster: String,
    mut accepted: mpsc::UnboundedReceiver<(HostId, End)>,
    events: mpsc::Sender<Event>,
) {
    let identity = |role| Identity {
        mesh: MESH.to_owned(),
        role,
    };
    let own = identity(Role::Agent {
        cluster: cluster.clone(),
    });
    let members = watch::channel(Default::default()).1;
    let server = NodeServer::new(own, members, events, RevokedList::default());
    let (sender, connections) = mpsc::channel(8);
    let accepting = async {
        while let Some((host, end)) = accepted.recv().await {
            let (cluster, node) = (cluster.clone(), node_name(host));
            let connection = Connection::new(Box::new(end), identity(Role::Node { cluster, node }));
            if sender.send(connection).await.is_err() {
                return;
            }
        }
    };
    let (served, ()) = tokio::join!(server.serve_connections(connections), accepting);
    served.expect("a server without sockets does not fail");
}

/// Forwards the leads' messages and records them for the checker.
struct Tap {
    host: HostId,
    clock: HostClock,
    plant: Plant,
    trace: Trace,
}

impl Tap {
    async fn run(self, mut said: mpsc::Receiver<Event>, events: mpsc::Sender<Event>) {
        while let Some(event) = said.recv().await {
            let (now, host) = (self.clock.now(), self.host);
            match &event {
                Event::Welcomed { welcome, .. } => {
                    let session = welcome.session;
                    self.trace
                        .note(now, format_args!("agent {host} is welcome in {session:x}"));
                    self.plant.welcomed(welcome);
                }
                Event::Ordered(orders) => {
                    let (revision, count) = (orders.revision.1, orders.list.len());
                    self.trace.note(
                        now,
                        format_args!("agent {host} has {count} orders of {revision}"),
                    );
                    self.plant.ordered(orders);
                }
                Event::Parted => {
                    self.trace.note(now, format_args!("agent {host} parted"));
                    self.plant.parted();
                }
                _ => {}
            }
            if events.send(event).await.is_err() {
                return;
            }
        }
    }
}
