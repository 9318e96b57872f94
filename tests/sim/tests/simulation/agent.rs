//! A simulated agent host: the real stream, engine and store over a simulated network, driver and state directory. It
//! has two nodes of its own, and perhaps workers.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    assignment::Assignment,
    facts::{ClusterFacts, stated::StatedFacts},
    goal::{Bytes, Cpu, Requests, Tier},
    name::Name,
};
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use netmanager_api::{
    conditions::Conditions,
    dial::{AddressBook, HostPort},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    cluster::Cluster,
    connector::{LeadConnection, LeadConnector},
    engine::Engine,
    event::Event,
    lead::{LeadClient, Outbox},
    node_server::{Connection, NodeServer},
    store::{StateStorage, Store},
};
use weft_agent_driver::Driver;
use weft_identity::{Identity, RevokedList, Role};

use crate::{
    faults::WorkerEvent,
    host::{MESH, cluster_name},
    lies::{self, Script},
    line::{End, Lines},
    machine::{AgentPort, Machine},
    network::{AGENT_PORT, HostId, Network, address, host_from},
    plant::{Plant, Serving},
    random::Random,
    state_dir::SimStateDir,
    takeover,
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
    pub(crate) position: AgentPosition,
    trace: Trace,
}

/// The settings with which an agent starts on a machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgentSetup {
    /// The facts that it reports in place of the true ones, and its `accepts.namespaces`.
    pub(crate) claims: StatedFacts,
    /// Gets a copy of all its orders.
    pub(crate) witness: Option<std::sync::mpsc::Sender<Delivery>>,
    /// Set if it lies to the leads.
    pub(crate) lies: Option<watch::Receiver<Script>>,
}

/// The orders that have reached an agent.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) cluster: usize,
    /// The agent's `accepts.namespaces`.
    pub(crate) accepts: Option<BTreeSet<Name>>,
    pub(crate) orders: Vec<Assignment>,
}

#[derive(Clone, Debug)]
struct SimConnector {
    host: HostId,
    lines: Lines,
    as_node: bool,
}

impl LeadConnector for SimConnector {
    fn dial(&self, to: HostPort) -> BoxFuture<'static, std::io::Result<Box<dyn LeadConnection>>> {
        let to = to.socket_addr().expect("simulated hosts have no names");
        let dialling = self
            .lines
            .clone()
            .dial(host_from(self.host, to), self.as_node);
        Box::pin(async { Ok(Box::new(dialling.await?) as Box<dyn LeadConnection>) })
    }
}

pub(crate) fn facts(position: AgentPosition) -> ClusterFacts {
    let (tier, region, price) = match position.cluster {
        1 if position.is_of_users => (Tier::Cloud, "fr", 10_000),
        2 if position.is_of_users => (Tier::Fog, "de", 30_000),
        _ => (Tier::Edge, "de", 20_000),
    };
    ClusterFacts {
        cpu_price_ueur_h: price,
        memory_price_ueur_h: 2_000,
        egress_price_ueur_gib: 10_000,
        cpu_power_mw: 5_000,
        carbon_g_kwh: 300,
        ..ClusterFacts::new(tier, region)
    }
}

fn node_names(position: AgentPosition) -> impl Iterator<Item = String> {
    let has_one = position.has_standbys || position.is_of_users;
    // A second agent by the same name has machines of its own, which call themselves alike.
    (0..if has_one { 1 } else { NODES }).map(move |node| format!("n{node}-{}", position.host))
}

/// The capacity of each node of a first host.
pub(crate) fn capacity() -> Requests {
    Requests {
        cpu: Cpu::milli(4_000),
        memory: Bytes::new(8 << 30),
        ..Requests::default()
    }
}

/// An agent's host and cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentPosition {
    pub(crate) host: HostId,
    pub(crate) cluster: usize,
    pub(crate) leads: usize,
    pub(crate) workers: usize,
    /// True if workers may take over. The first host then has one node.
    pub(crate) has_standbys: bool,
    /// True in the profile `users`, whose clusters differ and have one node per host.
    pub(crate) is_of_users: bool,
}

impl AgentHost {
    pub(crate) fn new(
        seat: AgentPosition,
        network: Network,
        mut random: Random,
        trace: Trace,
    ) -> Self {
        let nodes = node_names(seat).collect();
        let machine = Machine::new(seat.host, nodes, network.clone(), &mut random);

        if seat.workers > 0 {
            machine.plant.list_volumes();
        }
        let worker = |number| WorkerHost::new(seat.host, number, network.clone(), &mut random);
        Self {
            machine,
            cluster: seat.cluster,
            workers: (0..seat.workers).map(worker).collect(),
            position: seat,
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
        self.are_linked(self.machine.id, host)
    }

    fn are_linked(&self, a: HostId, b: HostId) -> bool {
        !self.network.is_cut(a, b) && !self.network.is_cut(b, a)
    }

    /// True if the agent and all its workers run and reach each other.
    pub(crate) fn is_whole(&self) -> bool {
        self.machines().all(|it| it.is_on() && self.reaches(it.id))
    }

    /// Starts the agent from its state directory.
    pub(crate) fn start(&mut self, now: u64) {
        self.machine.start(now, |machine| {
            let seat = Seat::of(machine, self.position, &self.trace);
            match self.position.has_standbys {
                true => takeover::first_host(seat).boxed(),
                false => seat.first_agent().boxed(),
            }
        });
    }

    /// Kills the agent; its instances keep running.
    pub(crate) fn crash(&mut self, now: u64) {
        self.machine.crash(now);
    }

    /// Kills the agent, and deletes its state directory.
    pub(crate) fn lose_state(&mut self, now: u64) {
        self.crash(now);
        self.machine.storage.clear();
        self.machine.plant.forget_leads();
    }

    /// Cuts the power of the whole machine.
    pub(crate) fn cut_power(&mut self, now: u64) {
        self.machine.cut_power(now);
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
            WorkerEvent::Start => worker.start(now, self.position, &self.trace),
            WorkerEvent::Crash => worker.machine.crash(now),
            WorkerEvent::CutPower => worker.machine.cut_power(now),
            WorkerEvent::CutUplink => self.network.cut([up].into()),
            WorkerEvent::CutDownlink => self.network.cut([down].into()),
            WorkerEvent::Mend => self.network.mend(Some(&[up, down].into())),
        }
    }

    /// Runs the cluster's machines from `now` for a hop.
    pub(crate) fn step(&mut self, now: u64, serving: &Serving) {
        for place in 0..=self.workers.len() {
            let machine = self.machines().nth(place).expect("it has been counted");
            let changes = Some(machine.storage.changes());
            let agent = match self.position.has_standbys && changes != machine.agent_read {
                true => takeover::agent_of(machine),
                false => machine.agent,
            };
            // A step without an agent ends the streams to the last one.
            let is_heard =
                machine.has_power && agent == machine.agent && self.are_linked(machine.id, agent);
            let events = self
                .machines()
                .find(|it| is_heard && it.id == agent)
                .and_then(|it| it.port.events());
            let machine = place
                .checked_sub(1)
                .map_or(&mut self.machine, |it| &mut self.workers[it].machine);
            (machine.agent, machine.agent_read) = (agent, changes);
            machine.step(now, events.as_ref(), serving);
        }
    }
}

/// The parts of a machine that its process uses.
#[derive(Clone)]
pub(crate) struct Seat {
    pub(crate) host: HostId,
    pub(crate) position: AgentPosition,
    pub(crate) storage: SimStateDir,
    pub(crate) plant: Plant,
    lines: Lines,
    clock: HostClock,
    port: AgentPort,
    setup: AgentSetup,
    trace: Trace,
}

impl Seat {
    pub(crate) fn of(machine: &Machine, position: AgentPosition, trace: &Trace) -> Self {
        Self {
            host: machine.id,
            position,
            storage: machine.storage.clone(),
            plant: machine.plant.clone(),
            lines: machine.lines.clone(),
            clock: machine.clock.clone(),
            port: machine.port.clone(),
            setup: machine.setup.clone(),
            trace: trace.clone(),
        }
    }

    pub(crate) fn connector(&self, as_node: bool) -> Arc<dyn LeadConnector> {
        Arc::new(SimConnector {
            host: self.host,
            lines: self.lines.clone(),
            as_node,
        })
    }

    pub(crate) fn leads(&self) -> AddressBook {
        (0..self.position.leads)
            .map(|it| address(it).into())
            .collect()
    }

    /// The agent that has joined.
    pub(crate) fn first_agent(&self) -> impl Future<Output = ()> + Send + use<> {
        self.agent(self.storage.clone(), self.plant.clone(), None)
    }

    /// The agent's main task; mirrors `Agent::take_over`. A successor has its term, and the node that it replaces.
    pub(crate) fn agent<D: Driver>(
        &self,
        storage: SimStateDir,
        driver: D,
        succession: Option<(u64, Option<String>)>,
    ) -> impl Future<Output = ()> + Send + use<D> {
        let now = Instant::now().into_std();
        let storage: Arc<dyn StateStorage> = Arc::new(storage);
        let name = cluster_name(self.position.cluster);
        let opened = Store::open(Some(storage), &name, now);
        let (store, writer, kept) = opened.expect("nothing damages what is replaced whole");
        let (events, heard) = mpsc::channel(EVENTS);
        let (outbox, outgoing) = watch::channel(Outbox::default());
        let (conditions, conditions_receiver) = watch::channel(Conditions::default());
        let (tap_sender, tapped) = mpsc::channel(EVENTS);
        let (listener, accepted) = mpsc::unbounded_channel();
        self.port.open(listener, events.clone());
        let serving = serve_workers(name.clone(), accepted, events.clone());
        let (claims, mut reported) = (&self.setup.claims, facts(self.position));
        claims.override_in(&mut reported);
        let mut leads = LeadClient {
            last_lease: kept.lead_session.lease,
            namespaces: claims.namespaces.clone(),
            total: control_model::placement::Total::default(),
            declared: None,
            leads: self.leads(),
            term: succession.as_ref().map(|(term, _)| *term),
            lines: self.connector(false),
            cluster: name,
            facts: watch::channel(reported).1,
            outbox: outgoing,
            conditions: conditions_receiver,
            events: tap_sender,
            calls: None,
        };
        let lying = (self.setup.lies.clone()).map(|it| lies::intercept(&mut leads, it));
        let nodes = node_names(self.position).filter(|_| succession.is_none());
        let mut cluster = Cluster::new(nodes.map(|it| (it, capacity())).collect(), kept, now);
        cluster.is_successor = succession.is_some();
        cluster.policy.namespaces = claims
            .namespaces
            .as_ref()
            .map(|it| it.iter().map(Name::to_string).collect());
        cluster.await_leads();
        cluster.silent_node = succession.and_then(|(_, node)| node);
        if self.position.has_standbys {
            cluster.own_host.standby = Some(takeover::settings(self.position));
            cluster.own_host.agent_port = Some(AGENT_PORT);
        }
        let engine = Engine {
            cluster,
            driver: Arc::new(driver),
            store,
            events: heard,
            outbox,
            conditions,
            revoked: RevokedList::default(),
            gauges: watch::Sender::default(),
            members: watch::Sender::default(),
            pods: watch::Sender::default(),
            routes: watch::Sender::default(),
        };
        let tap = Tap {
            cluster: self.position.cluster,
            setup: self.setup.clone(),
            host: self.host,
            clock: self.clock.clone(),
            plant: Some(self.plant.clone()).filter(|_| !self.position.has_standbys),
            trace: self.trace.clone(),
        };
        async move {
            let end = CancellationToken::new();
            tokio::join!(
                leads.run(end.clone()),
                engine.run(end),
                writer.run(),
                tap.run(tapped, events),
                serving,
                OptionFuture::from(lying)
            );
        }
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
    cluster: usize,
    setup: AgentSetup,
    host: HostId,
    clock: HostClock,
    /// `None` where the agent may change.
    plant: Option<Plant>,
    trace: Trace,
}

impl Tap {
    async fn run(self, mut tapped: mpsc::Receiver<Event>, events: mpsc::Sender<Event>) {
        while let Some(event) = tapped.recv().await {
            let (now, host) = (self.clock.now(), self.host);
            match &event {
                Event::Welcomed { welcome, .. } => {
                    let session = welcome.session;
                    self.trace
                        .note(now, format_args!("agent {host} is welcome in {session:x}"));
                    self.plant.iter().for_each(|it| it.welcomed(welcome));
                }
                Event::Ordered(orders) => {
                    let (revision, count) = (orders.revision.1, orders.list.len());
                    self.trace.note(
                        now,
                        format_args!("agent {host} has {count} orders of {revision}"),
                    );
                    self.plant.iter().for_each(|it| it.ordered(orders));
                    if let Some(witness) = &self.setup.witness {
                        // The run may have ended.
                        let _ = witness.send(Delivery {
                            cluster: self.cluster,
                            accepts: self.setup.claims.namespaces.clone(),
                            orders: orders.list.clone(),
                        });
                    }
                }
                Event::Parted => {
                    self.trace.note(now, format_args!("agent {host} parted"));
                    self.plant.iter().for_each(Plant::parted);
                }
                _ => {}
            }
            if events.send(event).await.is_err() {
                return;
            }
        }
    }
}
