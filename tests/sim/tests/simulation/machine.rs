//! The machine of an agent or a worker: one process on a runtime of its own, a drifting clock, a state directory and
//! the instances.

use std::time::Duration;

use tokio::{
    runtime::Runtime,
    sync::{mpsc, watch},
    time::{Instant, advance, sleep_until},
};
use weft_agent::event::Event;

use crate::{
    agent::AgentSetup,
    host::runtime,
    line::{End, Lines},
    network::{HostId, Network, SimMessage},
    plant::{Plant, Serving},
    random::Random,
    state_dir::SimStateDir,
    time::HostClock,
};

/// Clock drift rates, thousandths.
const DRIFTS: [i64; 5] = [0, -20, 20, -45, 45];
/// Delay until the machine notices an expired lease, milliseconds of its clock.
const FENCE: u64 = 100;

type Listener = mpsc::UnboundedSender<(HostId, End)>;

/// The ways into the agent that runs on a machine: for connections, and for its nodes' events.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgentPort(watch::Sender<Option<(Listener, mpsc::Sender<Event>)>>);

impl AgentPort {
    pub(crate) fn open(&self, listener: Listener, events: mpsc::Sender<Event>) {
        self.0.send_replace(Some((listener, events)));
    }

    fn listener(&self) -> Option<Listener> {
        Some(self.0.borrow().as_ref()?.0.clone()).filter(|it| !it.is_closed())
    }

    pub(crate) fn events(&self) -> Option<mpsc::Sender<Event>> {
        Some(self.0.borrow().as_ref()?.1.clone()).filter(|it| !it.is_closed())
    }
}

pub(crate) struct Machine {
    pub(crate) id: HostId,
    network: Network,
    runtime: Option<Runtime>,
    /// The simulation's time, as the network counts it.
    pub(crate) clock: HostClock,
    /// The machine's drifting clock.
    own: HostClock,
    drift: i64,
    /// The time up to which it has run.
    ran: u64,
    nodes: Vec<String>,
    /// The time for which a single writer outlasts its lease, milliseconds.
    pub(crate) fence_grace: u64,
    pub(crate) storage: SimStateDir,
    pub(crate) plant: Plant,
    pub(crate) lines: Lines,
    pub(crate) port: AgentPort,
    pub(crate) setup: AgentSetup,
    /// The host whose agent its nodes follow.
    pub(crate) agent: HostId,
    /// The changes of the state directory when `agent` was read from it.
    pub(crate) agent_read: Option<u64>,
    asleep: Option<u64>,
    pub(crate) has_power: bool,
}

impl Machine {
    pub(crate) fn new(
        id: HostId,
        nodes: Vec<String>,
        network: Network,
        random: &mut Random,
    ) -> Self {
        let own = HostClock::default();
        Self {
            id,
            runtime: None,
            clock: HostClock::default(),
            drift: *random.pick(&DRIFTS),
            ran: 0,
            storage: SimStateDir::new(random.fork(), own.clone()),
            own,
            plant: Plant::new(id, nodes.iter().cloned(), random.fork()),
            nodes,
            fence_grace: 0,
            lines: Lines::new(id, HostClock::default(), network.clone()),
            port: AgentPort::default(),
            setup: AgentSetup::default(),
            agent: id,
            agent_read: None,
            network,
            asleep: None,
            has_power: true,
        }
    }

    /// The machine's own time.
    pub(crate) fn own_time(&self, now: u64) -> u64 {
        now * (1_000_u64.saturating_add_signed(self.drift)) / 1_000
    }

    /// True while its process runs.
    pub(crate) fn is_on(&self) -> bool {
        self.runtime.is_some()
    }

    /// Starts the process that `main` makes, unless one runs.
    pub(crate) fn start<F>(&mut self, now: u64, main: impl FnOnce(&mut Self) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.is_on() {
            return;
        }
        self.clock = HostClock::default();
        self.lines = Lines::new(self.id, self.clock.clone(), self.network.clone());
        self.asleep = None;
        self.has_power = true;
        self.ran = now;
        self.plant.take_over();
        let runtime = runtime();
        let within = runtime.enter();
        let instant = Instant::now();
        self.clock.set(now, instant);
        self.own.set(self.own_time(now), instant);
        runtime.spawn(main(self));
        drop(within);
        self.runtime = Some(runtime);
    }

    /// Kills the process; its instances keep running.
    pub(crate) fn crash(&mut self, now: u64) {
        // The machine stays up and closes the process's connections.
        self.clock.stop(now);
        self.own.stop(self.own_time(now));
        self.runtime = None;
        self.port = AgentPort::default();
        self.plant.leave();
    }

    /// Cuts the power of the whole machine.
    pub(crate) fn cut_power(&mut self, now: u64) {
        self.lines.silence();
        self.crash(now);
        self.has_power = false;
        self.plant.cut_power();
        self.storage.cut_power(self.own_time(now));
    }

    /// Lets the process do nothing until `until`.
    pub(crate) fn sleep(&mut self, until: u64) {
        self.asleep = Some(until);
    }

    /// Runs the machine from `now` for a hop. `events` leads to the agent while the nodes reach it.
    pub(crate) fn step(
        &mut self,
        now: u64,
        events: Option<&mpsc::Sender<Event>>,
        serving: &Serving,
    ) {
        let own = self.own_time(now);
        for node in &self.nodes {
            let ends = self.storage.fence_at(node);
            if ends.is_none_or(|ends| own >= ends + self.fence_grace + FENCE) {
                self.plant.fence(node);
            }
        }
        self.plant.step(own, events, serving);
        if self.asleep.is_some_and(|until| until > now) {
            return;
        }
        self.asleep = None;
        let arrivals = self.network.arrivals(self.id, now + self.network.hop());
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
        let missed = self.own_time(self.ran);
        let hop = Duration::from_millis(self.own_time(now + self.network.hop()) - own);
        self.ran = now + self.network.hop();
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
                let (lines, listener) = (self.lines.clone(), self.port.listener());
                tokio::spawn(async move {
                    sleep_until(due).await;
                    let accepted = lines.take(from, line, piece, listener.is_some());
                    if let Some((listener, end)) = listener.zip(accepted) {
                        // The process may be ending.
                        let _ = listener.send((from, end));
                    }
                });
            }
            sleep_until(start + hop).await;
        });
    }
}
