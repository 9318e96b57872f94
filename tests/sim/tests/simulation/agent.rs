//! A simulated agent host: the real stream, engine and store over a simulated network, driver and state directory. Its
//! clock drifts.

use std::{sync::Arc, time::Duration};

use control_core::{
    goal::{Bytes, Cpu, Requests},
    report::{ClusterFacts, Tier},
};
use futures::future::BoxFuture;
use netmanager_api::{conditions::Conditions, dial::HostPort, identity::RevokedList};
use tokio::{
    runtime::Runtime,
    sync::{mpsc, watch},
    time::{Instant, advance, sleep_until},
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    cluster::Cluster,
    engine::Engine,
    event::Event,
    lead::{LeadClient, LeadConnection, Outbox},
    store::{StateStorage, Store},
};

use crate::{
    host::{cluster_name, runtime},
    line::Lines,
    network::{HOP, HostId, Network, SimMessage, address, host_at},
    plant::{Plant, Serving},
    random::Random,
    state_dir::SimStateDir,
    time::HostClock,
    trace::Trace,
};

/// Capacity of the engine's event queue.
const EVENTS: usize = 256;
const NODES: usize = 2;
/// Clock drift rates, thousandths.
const DRIFTS: [i64; 5] = [0, -20, 20, -45, 45];
/// Delay until the machine notices an expired lease, milliseconds of its clock.
const FENCE: u64 = 100;

/// The host of an agent.
pub(crate) struct AgentHost {
    pub(crate) id: HostId,
    pub(crate) cluster: usize,
    network: Network,
    leads: usize,
    runtime: Option<Runtime>,
    /// The simulation's time, as the network counts it.
    clock: HostClock,
    /// The machine's drifting clock.
    own: HostClock,
    drift: i64,
    /// The time up to which it has run.
    ran: u64,
    shelf: SimStateDir,
    pub(crate) plant: Plant,
    lines: Lines,
    events: Option<mpsc::Sender<Event>>,
    trace: Trace,
    asleep: Option<u64>,
    has_power: bool,
}

#[derive(Clone, Debug)]
struct ToLeads(Lines);

impl weft_agent::lead::LeadConnector for ToLeads {
    fn dial(&self, lead: HostPort) -> BoxFuture<'static, std::io::Result<Box<dyn LeadConnection>>> {
        let lead = lead.socket_addr().expect("simulated leads have no names");
        let dialling = self.0.clone().dial(host_at(lead));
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
}

impl AgentHost {
    pub(crate) fn new(
        seat: AgentPosition,
        network: Network,
        mut random: Random,
        trace: Trace,
    ) -> Self {
        let AgentPosition {
            host,
            cluster,
            leads,
        } = seat;
        let own = HostClock::default();
        Self {
            id: host,
            cluster,
            leads,
            runtime: None,
            clock: HostClock::default(),
            drift: *random.pick(&DRIFTS),
            ran: 0,
            shelf: SimStateDir::new(random.fork(), own.clone()),
            own,
            plant: Plant::new(node_names(host), random.fork()),
            lines: Lines::new(host, HostClock::default(), network.clone()),
            events: None,
            network,
            trace,
            asleep: None,
            has_power: true,
        }
    }

    /// The machine's own time.
    fn own_time(&self, now: u64) -> u64 {
        now * (1_000_u64.saturating_add_signed(self.drift)) / 1_000
    }

    pub(crate) fn is_on(&self) -> bool {
        self.runtime.is_some()
    }

    /// Starts the agent from its state directory.
    pub(crate) fn start(&mut self, now: u64) {
        if self.runtime.is_some() {
            return;
        }
        self.clock = HostClock::default();
        self.lines = Lines::new(self.id, self.clock.clone(), self.network.clone());
        self.asleep = None;
        self.has_power = true;
        self.ran = now;
        self.plant.take_over();
        let runtime = runtime();
        let (events, heard) = mpsc::channel(EVENTS);
        let within = runtime.enter();
        let instant = Instant::now();
        self.clock.set(now, instant);
        self.own.set(self.own_time(now), instant);
        runtime.spawn(self.live(events.clone(), heard));
        drop(within);
        self.events = Some(events);
        self.runtime = Some(runtime);
    }

    /// The agent's main task; mirrors `Agent::serve`.
    fn live(
        &self,
        events: mpsc::Sender<Event>,
        heard: mpsc::Receiver<Event>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let now = Instant::now().into_std();
        let shelf: Arc<dyn StateStorage> = Arc::new(self.shelf.clone());
        let name = cluster_name(self.cluster);
        let opened = Store::open(Some(shelf), &name, now);
        let (store, writer, kept) = opened.expect("nothing damages what is replaced whole");
        let (outbox, outgoing) = watch::channel(Outbox::default());
        let (conditions, telling) = watch::channel(Conditions::default());
        let (said, tapped) = mpsc::channel(EVENTS);
        let leads = LeadClient {
            declared: None,
            leads: (0..self.leads).map(|it| address(it).into()).collect(),
            lines: Arc::new(ToLeads(self.lines.clone())),
            cluster: name,
            facts: watch::channel(facts()).1,
            outbox: outgoing,
            conditions: telling,
            events: said,
            calls: None,
        };
        let engine = Engine {
            cluster: Cluster::new(capacity(self.id).collect(), kept, now),
            driver: self.plant.clone(),
            store,
            events: heard,
            outbox,
            conditions,
            revoked: RevokedList::default(),
            gauges: watch::Sender::default(),
        };
        let tap = Tap {
            host: self.id,
            clock: self.clock.clone(),
            plant: self.plant.clone(),
            trace: self.trace.clone(),
        };
        async move {
            let end = CancellationToken::new();
            tokio::join!(
                leads.run(end.clone()),
                engine.run(end),
                writer.run(),
                tap.run(tapped, events),
            );
        }
    }

    /// Kills the agent; its instances keep running.
    pub(crate) fn crash(&mut self, now: u64) {
        // The machine stays up and closes the agent's connections.
        self.stop_clocks(now);
        self.runtime = None;
        self.events = None;
        self.plant.leave();
    }

    /// Cuts the power of the whole machine.
    pub(crate) fn cut_power(&mut self, now: u64) {
        self.lines.silence();
        self.stop_clocks(now);
        self.has_power = false;
        self.runtime = None;
        self.events = None;
        self.plant.cut_power();
        self.shelf.cut_power(self.own_time(now));
    }

    /// Disconnects a node from the agent for a while.
    pub(crate) fn lose_node(&self, node: usize, now: u64, time: u64) {
        self.plant.lose_node(node, self.own_time(now + time));
    }

    /// Makes the processes with volumes crash for a while.
    pub(crate) fn crash_loop(&self, now: u64, time: u64) {
        self.plant.crash_loop(self.own_time(now + time));
    }

    fn stop_clocks(&self, now: u64) {
        self.clock.stop(now);
        self.own.stop(self.own_time(now));
    }

    /// Lets the agent do nothing until `until`.
    pub(crate) fn sleep(&mut self, until: u64) {
        self.asleep = Some(until);
    }

    /// Whether the lease that the agent has kept is over for a node.
    fn is_fenced(&self, node: &str, now: u64) -> bool {
        let ends = self.shelf.fence_at(node);
        ends.is_none_or(|ends| self.own_time(now) >= ends + FENCE)
    }

    /// Runs the machine from `now` for a [`HOP`].
    pub(crate) fn step(&mut self, now: u64, serving: &Serving) {
        for node in node_names(self.id) {
            if self.is_fenced(&node, now) {
                self.plant.fence(&node);
            }
        }
        self.plant
            .step(self.own_time(now), self.events.as_ref(), serving);
        if self.asleep.is_some_and(|until| until > now) {
            return;
        }
        self.asleep = None;
        let arrivals = self.network.arrivals(self.id, now + HOP);
        let Some(runtime) = &self.runtime else {
            if self.has_power {
                self.clock.stop(now);
                for (_, parcel) in arrivals {
                    if let SimMessage::Line { from, line, piece } = parcel {
                        self.lines.take(from, line, piece, false);
                    }
                }
            }
            return;
        };
        let (missed, own) = (self.own_time(self.ran), self.own_time(now));
        let hop = Duration::from_millis(self.own_time(now + HOP) - own);
        self.ran = now + HOP;
        runtime.block_on(async {
            if missed < own {
                advance(Duration::from_millis(own - missed)).await;
            }
            let start = Instant::now();
            self.clock.set(now, start);
            self.own.set(own, start);
            for (at, parcel) in arrivals {
                let due = start + Duration::from_millis(at.saturating_sub(now)).min(hop);
                let SimMessage::Line { from, line, piece } = parcel else {
                    continue;
                };
                let lines = self.lines.clone();
                tokio::spawn(async move {
                    sleep_until(due).await;
                    lines.take(from, line, piece, false);
                });
            }
            sleep_until(start + hop).await;
        });
    }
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
