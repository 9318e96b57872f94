//! One run: three leads, clients and agents under the seed's faults, then recovery and the final checks.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
};

use control_state::meta::Mesh;
use weft_history::History;
use weft_lead::{Compaction, Join, Settings, Timers};

use crate::{
    agent::{AgentHost, AgentPosition},
    clients::{Admin, Caller, Client, Owner, REGISTERS},
    entropy,
    faults::{self, AgentEvent, CALM, Event, Plan, Span, WorkerEvent},
    host::{CLUSTERS, ClientHost, LEADS, LeadHost, MESH, agent_host, name, peers},
    judge::{ClusterChecker, LeadStability},
    network::{HOP, Network},
    random::Random,
    takeover,
    trace::Trace,
    watch::Watch,
    worker::WORKERS,
};

/// Delay from the last fault until everything is healed, milliseconds.
const CALM_AFTER: u64 = 500;
/// Recovery deadline of the leads, milliseconds. With agents, entries are so large that a lost one gets a slow link's
/// timeout, and a joining lead retries after 8 s.
const RECOVERY: u64 = 8_000;
const SLOW_RECOVERY: u64 = 25_000;
/// Deadline for converging to the goal files, milliseconds: a drain, a lease, a start, an update's first replica on
/// trial, and a service's replicas in turn, each using its full 30 s to stop.
const CONVERGENCE: u64 = 70_000 + 3 * 30_000;
/// Interval between convergence checks, milliseconds.
const LOOK: u64 = 200;
/// Restart delay of a lead that exited, milliseconds.
const RESTART: u64 = 700;

/// The scenario of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Leads only, with frequent faults.
    Leads,
    /// As `Leads`, plus a bit flip on one disk. A lead that detects it is replaced.
    Rot,
    /// Leads and agents, with faults of both.
    Mesh,
    /// Clusters are lost and come back, all the time.
    Returns,
    /// Now and then a cluster has a second agent, with the same identity and machines of its own.
    Twins,
    /// Two clusters with workers: hosts die, are cut off from their agent, and restart, and so do the agents.
    Workers,
    /// The clusters of `Workers`, whose workers take over from an agent that is dead or cut off.
    Takeover,
    /// A [generated user](crate::users).
    Users,
    /// One limited cluster whose agent [lies](crate::users::liar).
    Liar,
    /// A user who [changes a fleet](crate::users::rollouts).
    Fleets,
}

impl Profile {
    /// A seed's default profile.
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 10 {
            0 => Self::Mesh,
            3 if seed % 20 == 3 => Self::Workers,
            3 => Self::Takeover,
            5 => Self::Returns,
            6 => Self::Users,
            7 => Self::Rot,
            _ => Self::Leads,
        }
    }

    /// The period of faults, milliseconds.
    fn span(self) -> Span {
        match self {
            Self::Leads | Self::Rot => 1_500..7_500,
            Self::Mesh | Self::Twins => 8_000..40_000,
            Self::Returns
            | Self::Workers
            | Self::Takeover
            | Self::Users
            | Self::Liar
            | Self::Fleets => 8_000..55_000,
        }
    }

    fn clusters(self) -> usize {
        match self {
            Self::Leads | Self::Rot => 0,
            Self::Mesh | Self::Returns | Self::Twins => CLUSTERS,
            Self::Workers | Self::Takeover | Self::Users | Self::Liar | Self::Fleets => 2,
        }
    }

    /// Number of workers per cluster.
    fn workers(self) -> usize {
        if matches!(self, Self::Workers | Self::Takeover) {
            WORKERS
        } else {
            0
        }
    }

    /// Number of agents, including duplicates.
    fn agents(self) -> usize {
        match self {
            Self::Twins => 2 * CLUSTERS,
            _ => self.clusters(),
        }
    }

    fn plan(self, random: &mut Random) -> Plan {
        let span = self.span();
        let hosts = (LEADS, self.clusters());
        match self {
            Self::Leads => faults::among_leads(random, LEADS, &span, 2_000),
            Self::Rot => {
                let mut plan = faults::among_leads(random, LEADS, &span, 2_000);
                faults::join(&mut plan, faults::rot(random, LEADS, &span));
                plan
            }
            Self::Mesh => {
                let mut plan = faults::among_leads(random, LEADS, &span, 10_000);
                faults::join(&mut plan, faults::at_agents(random, hosts, &span));
                plan
            }
            Self::Users | Self::Liar | Self::Fleets => Plan::new(),
            Self::Workers => faults::at_workers(random, hosts, &span),
            Self::Takeover => takeover::faults(random, LEADS, &span),
            Self::Twins => faults::twins(random, CLUSTERS, &span),
            Self::Returns => {
                // Now and then a lead falls meanwhile.
                let leads = random.chance(300);
                let mut plan = faults::returns(random, hosts, &span);
                if leads {
                    let among = faults::among_leads(random, LEADS, &span, 20_000);
                    faults::join(&mut plan, among);
                }
                plan
            }
        }
    }
}

impl std::str::FromStr for Profile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "leads" => Ok(Self::Leads),
            "rot" => Ok(Self::Rot),
            "mesh" => Ok(Self::Mesh),
            "returns" => Ok(Self::Returns),
            "twins" => Ok(Self::Twins),
            "workers" => Ok(Self::Workers),
            "takeover" => Ok(Self::Takeover),
            "users" => Ok(Self::Users),
            "liar" => Ok(Self::Liar),
            "fleets" => Ok(Self::Fleets),
            other => Err(format!(
                "{other:?} is no profile: leads, rot, mesh, returns, twins, workers, takeover, users, liar or fleets"
            )),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// Hash of the trace.
    pub(crate) hash: u64,
    /// The violation, if any.
    pub(crate) broken: Option<String>,
    /// Operations with a response.
    pub(crate) answered: u64,
    /// Operations without one.
    pub(crate) unanswered: u64,
    /// Number of times that a lost cluster returned.
    pub(crate) returns: u64,
    /// Leads replaced because of corrupt data.
    pub(crate) replaced: u64,
    /// Instances of dead hosts that served elsewhere in time, and those of them without leads.
    pub(crate) failovers: (u64, u64),
    pub(crate) takeovers: u64,
    pub(crate) transfers: u64,
    /// Orders that named a secret which their cluster may not have.
    pub(crate) withheld: u64,
    /// Answers to deployers of restricted namespaces.
    pub(crate) confined: u64,
    /// Waves that passed on their calls.
    pub(crate) passes: u64,
}

/// Prefix of a report line.
const REPORT: &str = "report ";

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            hash,
            answered,
            unanswered,
            returns,
            replaced,
            failovers: (moved, offline),
            takeovers,
            transfers,
            withheld,
            confined,
            passes,
            ..
        } = self;
        let broken = self.broken.as_deref().unwrap_or_default();
        write!(
            f,
            "{REPORT}{hash:016x} {answered} {unanswered} {returns} {replaced} {moved} {offline} {takeovers} {transfers} {withheld} {confined} {passes} {broken}"
        )
    }
}

impl Report {
    /// Parses the `Display` form.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut parts = line.strip_prefix(REPORT)?.splitn(13, ' ');
        Some(Self {
            hash: u64::from_str_radix(parts.next()?, 16).ok()?,
            answered: parts.next()?.parse().ok()?,
            unanswered: parts.next()?.parse().ok()?,
            returns: parts.next()?.parse().ok()?,
            replaced: parts.next()?.parse().ok()?,
            failovers: (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?),
            takeovers: parts.next()?.parse().ok()?,
            transfers: parts.next()?.parse().ok()?,
            withheld: parts.next()?.parse().ok()?,
            confined: parts.next()?.parse().ok()?,
            passes: parts.next()?.parse().ok()?,
            broken: Some(parts.next()?.to_owned()).filter(|it| !it.is_empty()),
        })
    }
}

struct Simulation {
    profile: Profile,
    now: u64,
    network: Network,
    leads: Vec<LeadHost>,
    agents: Vec<AgentHost>,
    judge: ClusterChecker,
    calm: LeadStability,
    clients: ClientHost,
    plan: Plan,
    history: History,
    watch: Watch,
    trace: Trace,
    random: Random,
    /// Leads on whose disks a bit flipped, and that were not replaced.
    rotten: BTreeSet<usize>,
    replaced: u64,
}

/// Runs a seed; the calling thread must have run nothing random yet.
pub(crate) fn run(seed: u64, profile: Profile, trace: Trace) -> Report {
    let mut simulation = Simulation::new(seed, profile, trace.clone());
    let broken = simulation.live().err();
    if let Some(broken) = &broken {
        trace.note(simulation.now, format_args!("broken: {broken}"));
    }
    let operations: Vec<_> = (0..REGISTERS)
        .flat_map(|it| simulation.history.of(it))
        .collect();
    let count = |answered: bool| {
        let alike = operations
            .iter()
            .filter(|it| it.ended.is_some() == answered);
        alike.count() as u64
    };
    Report {
        hash: trace.hash(),
        broken,
        answered: count(true),
        unanswered: count(false),
        returns: simulation.judge.returns,
        replaced: simulation.replaced,
        failovers: simulation.judge.failovers.counts,
        takeovers: simulation.judge.terms.len() as u64,
        ..Report::default()
    }
}

pub(crate) fn settings(host: usize, leads: usize, random: &mut Random) -> Settings {
    Settings {
        name: name(host),
        peers: peers(leads),
        join: Join::default(),
        timers: Timers::default(),
        compaction: Compaction {
            every: *random.pick(&[10, 40, 5_000]),
            keep: *random.pick(&[0, 5]),
            bytes: *random.pick(&[20_000, 1 << 30]),
        },
        reserve: None,
        mesh: Some(Mesh {
            name: MESH.to_owned(),
            prefix6: "fd00:1:2::/48".parse().expect("it is a prefix"),
            prefix4: Some("10.16.0.0/12".parse().expect("it is a prefix")),
            seed: 1,
            incarnation: 0,
            lease_ms: 10_000,
        }),
    }
}

impl Simulation {
    fn new(seed: u64, profile: Profile, trace: Trace) -> Self {
        let mut random = Random::new(seed);
        let network = Network::new(HOP, random.fork(), trace.clone());
        let plan = profile.plan(&mut random);
        let leads = (0..LEADS)
            .map(|host| {
                let settings = settings(host, LEADS, &mut random);
                LeadHost::new(host, settings, network.clone(), random.fork())
            })
            .collect();
        let agents = (0..profile.agents())
            .map(|agent| {
                let seat = AgentPosition {
                    host: agent_host(LEADS, agent),
                    cluster: agent % CLUSTERS,
                    leads: LEADS,
                    workers: profile.workers(),
                    has_standbys: profile == Profile::Takeover,
                    is_of_users: false,
                };
                AgentHost::new(seat, network.clone(), random.fork(), trace.clone())
            })
            .collect();
        Self {
            profile,
            now: 0,
            agents,
            judge: ClusterChecker::default(),
            calm: LeadStability { leads: None },
            clients: ClientHost::new(LEADS, network.clone()),
            network,
            leads,
            plan,
            history: History::default(),
            watch: Watch::default(),
            trace,
            random,
            rotten: BTreeSet::new(),
            replaced: 0,
        }
    }

    fn client(&mut self, number: u64) -> Client {
        Client {
            number,
            leads: LEADS as u64,
            wire: self.clients.wire(),
            history: self.history.clone(),
            random: self.random.fork(),
            trace: self.trace.clone(),
        }
    }

    fn caller(&mut self) -> Caller {
        Caller {
            leads: LEADS as u64,
            wire: self.clients.wire(),
            random: self.random.fork(),
            trace: self.trace.clone(),
        }
    }

    fn live(&mut self) -> Result<(), String> {
        for host in 0..LEADS {
            self.happen(Event::Start(host));
        }
        for agent in 0..self.profile.clusters() {
            self.start_cluster(agent);
        }
        let end = self.profile.span().end;
        let (operations, pause) = match self.profile {
            Profile::Leads | Profile::Rot => (36, 320),
            Profile::Mesh | Profile::Twins => (15, end / 10),
            Profile::Returns
            | Profile::Workers
            | Profile::Takeover
            | Profile::Users
            | Profile::Liar
            | Profile::Fleets => (5, end / 5),
        };
        for number in 0..4 {
            let client = self.client(number);
            self.clients.spawn(client.run(operations, pause));
        }
        if !self.agents.is_empty() {
            let owner = Owner {
                caller: self.caller(),
                clusters: self.profile.clusters(),
            };
            self.clients.spawn(owner.run(end));
        }
        self.go_on(end + CALM_AFTER)?;
        self.calm();
        self.recover()?;
        self.converge()?;
        self.watch.review()?;
        for register in 0..REGISTERS {
            let operations = self.history.of(register);
            if !weft_history::is_linearizable(&operations) {
                return Err(format!(
                    "register {register} is not linearizable: {operations:?}"
                ));
            }
        }
        Ok(())
    }

    fn start_cluster(&mut self, agent: usize) {
        self.happen(Event::Agent(agent, AgentEvent::Start));
        for worker in 0..self.profile.workers() {
            let start = AgentEvent::Worker(worker, WorkerEvent::Start);
            self.happen(Event::Agent(agent, start));
        }
    }

    /// Heals all faults.
    fn calm(&mut self) {
        self.plan.clear();
        self.network.mend(None);
        self.happen(Event::Weather(CALM));
        for host in 0..LEADS {
            self.leads[host].sleep(self.now);
            self.leads[host].disk.mend();
            self.happen(Event::Start(host));
        }
        for agent in 0..self.profile.clusters() {
            self.happen(Event::Agent(agent, AgentEvent::Sleep(0)));
            self.start_cluster(agent);
            for node in 0..2 {
                self.happen(Event::Agent(agent, AgentEvent::LoseNode(node, 0)));
            }
        }
    }

    /// Runs until the clusters match the goal files.
    fn converge(&mut self) -> Result<(), String> {
        if self.agents.is_empty() {
            return Ok(());
        }
        let end = self.now + CONVERGENCE;
        loop {
            self.go_on(self.now + LOOK)?;
            let base = self.watch.newest();
            let differs = base.map(|base| ClusterChecker::differs(&self.agents, base));
            match differs {
                Some(None) => return Ok(()),
                Some(Some(why)) if self.now >= end => {
                    return Err(format!("after {CONVERGENCE} ms of calm: {why}"));
                }
                _ => {}
            }
        }
    }

    /// Everything that was acknowledged must be there, and new changes be possible.
    fn recover(&mut self) -> Result<(), String> {
        let last = self.client(9);
        let done = Arc::new(Mutex::new(false));
        let done_flag = done.clone();
        self.clients.spawn(async move {
            for register in 0..REGISTERS {
                for lead in 0..LEADS as u64 {
                    last.read(register, lead).await;
                }
                let mut lead = register;
                while !last.write(register, lead).await {
                    lead = (lead + 1) % LEADS as u64;
                }
                last.read(register, (register + 1) % LEADS as u64).await;
            }
            *done_flag.lock().unwrap_or_else(PoisonError::into_inner) = true;
        });
        let recovery = match self.profile {
            Profile::Leads => RECOVERY,
            _ => SLOW_RECOVERY,
        };
        let end = self.now + recovery;
        while self.now < end {
            self.go_on(self.now + 100)?;
            let is_done = *done.lock().unwrap_or_else(PoisonError::into_inner);
            let indexes: BTreeSet<_> = (0..LEADS).map(|host| self.watch.index_of(host)).collect();
            // Agents report all the time: a follower may be an entry behind.
            let same = indexes.len() == 1 || !self.agents.is_empty();
            if is_done && same {
                return Ok(());
            }
        }
        let indexes: Vec<_> = (0..LEADS).map(|host| self.watch.index_of(host)).collect();
        Err(format!(
            "the leads did not recover within {recovery} ms: they are at {indexes:?}"
        ))
    }

    /// Runs everything until `until`.
    fn go_on(&mut self, until: u64) -> Result<(), String> {
        while self.now < until {
            self.network.set_turn(self.now);
            entropy::set_time(self.now);
            while let Some(due) = self.plan.first_entry().filter(|it| *it.key() <= self.now) {
                for event in due.remove() {
                    if matches!(event, Event::ExpectSuccessor) && self.judge.terms.is_empty() {
                        return Err(
                            "no worker has taken over from the dead agent in time".to_owned()
                        );
                    }
                    self.happen(event);
                }
            }
            for host in 0..LEADS {
                self.leads[host].step(self.now);
                self.look_after(host)?;
            }
            self.clients.step(self.now);
            self.step_agents()?;
            self.now += HOP;
        }
        Ok(())
    }

    fn step_agents(&mut self) -> Result<(), String> {
        if self.agents.is_empty() {
            return Ok(());
        }
        for agent in &mut self.agents {
            agent.step(self.now, self.judge.serving());
        }
        let leads_up = self.leads.iter().all(LeadHost::is_well);
        let is_calm = leads_up && self.network.is_calm_among(|host| host <= LEADS);
        self.calm.leads = is_calm.then(|| self.calm.leads.unwrap_or(self.now));
        let base = self.watch.newest();
        let firsts = self.agents.iter().take(self.profile.clusters());
        for (cluster, agent) in firsts.enumerate() {
            // If only responses are lost, the leads still hear the agent.
            let is_cut = (0..LEADS).all(|lead| self.network.is_cut(agent.machine.id, lead));
            let is_whole = (0..LEADS).all(|lead| {
                !self.network.is_cut(agent.machine.id, lead)
                    && !self.network.is_cut(lead, agent.machine.id)
            });
            match agent.is_on() && is_whole {
                true => self.judge.came(cluster),
                false => self
                    .judge
                    .is_away(self.now, cluster, !agent.is_on() || is_cut, base),
            }
        }
        self.judge.look(self.now, &self.agents, base, self.calm)
    }

    fn happen_at(&mut self, agent: usize, event: &AgentEvent) {
        let now = self.now;
        let agent = &mut self.agents[agent];
        let dying = match *event {
            AgentEvent::Worker(worker, WorkerEvent::CutPower) => Some(worker),
            _ => None,
        };
        self.judge.failovers.event(now, agent, dying);
        match *event {
            AgentEvent::Start => agent.start(now),
            AgentEvent::Crash => agent.crash(now),
            AgentEvent::CutPower => agent.cut_power(now),
            AgentEvent::Sleep(time) => agent.machine.sleep(now + time),
            AgentEvent::LoseNode(node, time) => agent.lose_node(node, now, time),
            AgentEvent::CrashProcess(process) => agent.machine.plant.crash_process(process),
            AgentEvent::CrashLoop(time) => agent.crash_loop(now, time),
            AgentEvent::LoseState => agent.lose_state(now),
            AgentEvent::Worker(worker, event) => agent.at_worker(worker, event, now),
        }
    }

    /// Restarts a lead that ended by itself, and checks what it holds.
    fn look_after(&mut self, host: usize) -> Result<(), String> {
        let lead = &mut self.leads[host];
        if !lead.is_on() {
            return Ok(());
        }
        if lead.disk.is_dead() {
            let (writes, syncs) = lead.disk.operations();
            self.trace.note(
                self.now,
                format_args!("power of {host} gone after {writes} writes, {syncs} syncs"),
            );
            lead.crash();
        } else if let Some(why) = lead.ended() {
            self.trace
                .note(self.now, format_args!("lead {host} ended: {why}"));
            let is_over = why.starts_with("did not start") && !lead.disk.has_failed();
            if is_over && !self.rotten.remove(&host) {
                return Err(format!("lead {host} {why}, and no disk was damaged"));
            }
            if is_over {
                lead.replace();
                self.replaced += 1;
                let admin = Admin(self.caller());
                self.clients.spawn(admin.replace(host));
            } else {
                lead.crash();
            }
        } else {
            return self.watch.look(lead);
        }
        let restart = self.plan.entry(self.now + RESTART).or_default();
        restart.push(Event::Start(host));
        Ok(())
    }

    fn happen(&mut self, event: Event) {
        self.trace.note(self.now, format_args!("event {event:?}"));
        match event {
            Event::ExpectSuccessor => {}
            Event::Cut(ways) => self.network.cut(ways),
            Event::Mend(ways) => self.network.mend(Some(&ways)),
            Event::Agent(agent, event) => self.happen_at(agent, &event),
            Event::Weather(weather) => self.network.set_weather(weather),
            Event::Crash(host) => self.leads[host].crash(),
            Event::Fuse(host, operations) => self.leads[host].disk.light_fuse(operations),
            Event::BreakSync(host) => self.leads[host].disk.break_sync(),
            Event::Rot(host, place, bit) => {
                if let Some(byte) = self.leads[host].disk.rot(place, bit) {
                    self.rotten.insert(host);
                    self.trace
                        .note(self.now, format_args!("byte {byte} of {host} is wrong"));
                }
            }
            Event::Start(host) => self.leads[host].start(self.now),
            Event::Sleep(host, time) => self.leads[host].sleep(self.now + time),
            Event::Jump(host, by) => self.leads[host].skew.store(by, Ordering::Relaxed),
        }
    }
}
