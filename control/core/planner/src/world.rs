//! A small mesh for tests: agents that do what their assignments say, nodes that apply their tables.
//!
//! A step is a second by default: agents act and report, the leader plans, and all of it goes through the log. After
//! every entry the world checks that two replicas are equal (one is now and then stored and reloaded), that no slot has
//! two live bindings and that no address names two services.
#![expect(clippy::new_without_default, reason = "`new` makes three clusters")]
#![expect(clippy::unwrap_used, reason = "only tests call it")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use control_model::{
    assignment::Want,
    facts::ClusterFacts,
    fake_cluster::{Cluster, Node, Schedule},
    feature::LEVEL,
    goal::{self, Tier},
    name::{InstanceId, Name, ServiceName, Slot},
    placement::{Load, Measurements, Reservation},
    report::{NodeWait, Phase, Report},
    table::BindingState,
    volume::VolumeReport,
};
use control_state::{
    assignment,
    base::KnowledgeBase,
    bindings::Binding,
    command::{Batch, Command},
    eligibility::{Unfit, View},
    fixture::{apply, facts, mesh, name, service},
    outcome::{Applied, Outcome, Refusal},
    query::reports,
    table,
};

use self::checks::Streams;
pub use self::{
    checks::{check_one_live_binding, check_trail},
    hosts::{Pull, Registry},
};
use crate::plan::{Draft, Inputs, PlanCache, follow_up, plan};

mod checks;
mod hosts;
mod network;
mod programs;

pub struct Agent {
    pub facts: ClusterFacts,
    pub session: u64,
    pub connected: bool,
    pub cluster: Cluster,
    /// Services that the cluster cannot run.
    pub refuses: BTreeSet<String>,
    /// Services whose instances start and never answer.
    pub mute: BTreeSet<String>,
    /// Services whose instances do not end when they are stopped.
    pub lingers: BTreeSet<String>,
    /// Services whose instances run and do not answer yet.
    pub loads: BTreeSet<String>,
    /// Services whose instances listen on IPv4, too.
    pub by4: BTreeSet<String>,
    /// Instances of these that do: service and epoch.
    pub loaded: BTreeSet<(String, u64)>,
    /// The epochs of instances that have exited with 1 for good.
    pub exits: BTreeSet<u64>,
    /// If set, an instance waits for a node with room, and reports this meanwhile.
    pub node_wait: Option<NodeWait>,
}

pub struct World {
    pub kb: KnowledgeBase,
    pub replica: KnowledgeBase,
    index: u64,
    pub now_ms: u64,
    pub step_ms: u64,
    pub agents: BTreeMap<Name, Agent>,
    pub inputs: Inputs,
    /// The figures that the leader plans with.
    pub measured: Measurements,
    /// Flows that every node sees to draining backends.
    pub flows: u64,
    /// Whether nodes acknowledge their tables.
    pub acknowledge: bool,
    pub registry: Registry,
    faults: network::Faults,
    vips: BTreeMap<IpAddr, (ServiceName, u64)>,
    streams: Streams,
    /// Each cluster's last report, its session, and the instances to report again.
    last_reports: BTreeMap<Name, (u64, Report, BTreeSet<InstanceId>)>,
    /// Never expires here, so only a change can place a pending instance.
    tried: PlanCache,
}

impl World {
    /// A mesh of cloud (cheap, far), fog and edge (dear, near), two nodes of four vCPU each.
    pub fn new() -> Self {
        let mut world = Self::empty();
        for (cluster, tier, price) in [
            ("cloud", Tier::Cloud, 20_000),
            ("fog", Tier::Fog, 40_000),
            ("edge", Tier::Edge, 80_000),
        ] {
            world.join(cluster, facts(tier, price));
        }
        world.run(2);
        world
    }

    /// The mesh of [`World::new`] at a feature level.
    pub fn at_level(level: u32) -> Self {
        let mut world = Self::new();
        world.one(Command::RaiseLevel { level }).unwrap();
        world
    }

    pub fn newest() -> Self {
        Self::at_level(LEVEL)
    }

    pub fn empty() -> Self {
        let mut world = Self {
            kb: KnowledgeBase::default(),
            replica: KnowledgeBase::default(),
            index: 0,
            now_ms: 1_000_000,
            step_ms: 1000,
            agents: BTreeMap::new(),
            inputs: Inputs::default(),
            measured: Measurements::default(),
            flows: 0,
            acknowledge: true,
            registry: Registry::default(),
            faults: network::Faults::default(),
            vips: BTreeMap::new(),
            streams: Streams::default(),
            last_reports: BTreeMap::new(),
            tried: PlanCache::for_ms(u64::MAX),
        };
        assert_eq!(world.one(Command::InitMesh(mesh())), Ok(Applied::Changed));
        world
    }

    pub fn join(&mut self, cluster: &str, facts: ClusterFacts) {
        self.join_with(cluster, facts, 2);
    }

    pub fn join_with(&mut self, cluster: &str, facts: ClusterFacts, nodes: usize) {
        let nodes = (1..=nodes).map(|number| format!("n{number}"));
        let agent = Agent {
            facts,
            session: 0,
            connected: true,
            cluster: Cluster::new(cluster, nodes, &Node::default()),
            refuses: BTreeSet::new(),
            mute: BTreeSet::new(),
            lingers: BTreeSet::new(),
            loads: BTreeSet::new(),
            by4: BTreeSet::new(),
            loaded: BTreeSet::new(),
            exits: BTreeSet::new(),
            node_wait: None,
        };
        self.agents.insert(name(cluster), agent);
        self.register(cluster);
    }

    /// The agent says hello with a new session.
    pub fn register(&mut self, cluster: &str) {
        let session = self.index + 100;
        let agent = self.agents.get_mut(&name(cluster)).unwrap();
        agent.session = session;
        agent.connected = true;
        let command = Command::RegisterCluster {
            cluster: name(cluster),
            session,
            facts: Box::new(agent.facts.clone()),
            term: 0,
        };
        self.one(command).unwrap();
    }

    pub fn agent(&mut self, cluster: &str) -> &mut Agent {
        self.agents.get_mut(&name(cluster)).unwrap()
    }

    /// The cluster is cut off, and the leader finds out.
    pub fn lose(&mut self, cluster: &str) {
        let agent = self.agent(cluster);
        agent.connected = false;
        let session = agent.session;
        let command = Command::Lost {
            cluster: name(cluster),
            session,
        };
        self.one(command).unwrap();
    }

    pub fn apply(&mut self, yaml: &str) -> Outcome {
        let application = goal::parse(yaml).unwrap().remove(0);
        self.one(Command::Apply(application.into()))
    }

    /// Applies a goal, and waits until nothing is planned.
    #[track_caller]
    pub fn deploy(&mut self, yaml: &str) {
        self.apply(yaml).unwrap();
        self.settle();
    }

    pub fn restart(&mut self, name: &str) {
        let service = service(name);
        self.one(Command::Restart { service }).unwrap();
    }

    pub fn scale(&mut self, name: &str, replicas: u32) {
        let service = service(name);
        self.one(Command::Scale { service, replicas }).unwrap();
    }

    pub fn drain(&mut self, cluster: &str) {
        let cluster = name(cluster);
        self.one(Command::DrainCluster { cluster }).unwrap();
    }

    /// Logs a report in the session of the cluster's agent.
    pub fn report_as(&mut self, cluster: &str, report: Report) {
        let command = Command::Report {
            cluster: name(cluster),
            session: self.agent(cluster).session,
            report: Box::new(report),
        };
        self.one(command).unwrap();
    }

    pub fn report_volumes(&mut self, cluster: &str, volumes: Vec<VolumeReport>) {
        let command = Command::ReportVolumes {
            cluster: name(cluster),
            session: self.agent(cluster).session,
            volumes,
        };
        self.one(command).unwrap();
    }

    /// Registers a cluster, and accepts its agent's facts as an admin would.
    pub fn accept_facts(&mut self, cluster: &str) {
        self.register(cluster);
        let statement = control_state::clusters::Statement {
            cluster: cluster.parse().unwrap(),
            set: Default::default(),
            unset: control_model::facts::stated::Fact::RECORDED.into(),
            labels: [].into(),
        };
        self.one(Command::StateFacts(Box::new(statement))).unwrap();
    }

    /// Lets the clusters declare host programs in a namespace.
    pub fn grant_hosts(&mut self, namespace: &str) {
        let (namespace, grant) = (
            namespace.parse().unwrap(),
            control_model::grant::Grant::Hosts,
        );
        self.one(Command::SetGrant {
            namespace,
            grant,
            is_given: true,
        })
        .unwrap();
    }

    pub fn one(&mut self, command: Command) -> Outcome {
        self.entry(vec![command]).remove(0)
    }

    /// One log entry, with every invariant checked after it.
    pub fn entry(&mut self, commands: Vec<Command>) -> Vec<Outcome> {
        self.index += 1;
        let batch = Batch {
            log_time_ms: self.now_ms,
            commands,
        };
        for command in &batch.commands {
            self.check_view(command);
        }
        let before = self.kb.sketch();
        let outcomes = self.kb.apply(self.index, &batch);
        check_trail(&before, &self.kb);
        let text = serde_json::to_string(&batch).unwrap();
        let logged: Batch = serde_json::from_str(&text).unwrap();
        assert_eq!(self.replica.apply(self.index, &logged), outcomes);
        if self.index.is_multiple_of(16) {
            let snapshot = serde_json::to_string(&self.replica).unwrap();
            self.replica = serde_json::from_str(&snapshot).unwrap();
        }
        assert_eq!(self.kb, self.replica, "the replicas differ");
        check_one_live_binding(&self.kb);
        self.check_vips();
        if self.cross_checks() {
            self.streams.check(&self.kb);
        }
        outcomes
    }

    /// True if deltas and dirty projections are now compared with a full computation. That tests the state and takes half
    /// of the time, so the planner's own tests sample it, except in `cargo xtask unit --long`.
    fn cross_checks(&self) -> bool {
        !cfg!(test) || self.index.is_multiple_of(13) || std::env::var_os("WEFT_TEST_LONG").is_some()
    }

    /// Asserts that the view of one slot in one cluster agrees with the full view.
    fn check_view(&self, command: &Command) {
        let (slot, cluster) = match command {
            Command::Bind(bind) => (&bind.slot, &bind.cluster),
            Command::StartMigration(start) => (&start.slot, &start.to),
            _ => return,
        };
        // Only the full view counts the room that a slot has reserved by leaving a drained node.
        let mut clusters = self.kb.clusters().values();
        if self.kb.bindings().migrating(slot).is_some()
            && clusters.any(|it| !it.drained_nodes.is_empty())
        {
            return;
        }
        let refusals = |view: View<'_>| {
            let mut refusals = view.refusals(slot, cluster, Reservation::New);
            // Only the planner keeps uplinks and budgets.
            refusals.retain(|it| {
                !matches!(
                    it,
                    Unfit::Bandwidth { .. } | Unfit::Uplink { .. } | Unfit::Budget { .. }
                )
            });
            refusals
        };
        let whole = refusals(View::new(&self.kb, self.now_ms));
        let around = View::around(&self.kb, self.now_ms, slot, cluster);
        assert_eq!(refusals(around), whole, "{slot} in {cluster}");
    }

    /// An address names another service only after its quarantine.
    fn check_vips(&mut self) {
        for service in self.kb.applications().services().keys() {
            for vip in self.kb.applications().vips(self.kb.meta(), service) {
                let addresses = [Some(vip.addr6.into()), vip.addr4.map(Into::into)];
                for address in addresses.into_iter().flatten() {
                    let now = self.kb.meta().log_time_ms();
                    if let Some((owner, seen_ms)) = self.vips.get(&address) {
                        let rested = now - seen_ms >= control_state::meta::REST_MS;
                        assert!(
                            owner == service || rested,
                            "reused too soon: {address} of {owner}"
                        );
                    }
                    self.vips.insert(address, (service.clone(), now));
                }
            }
        }
    }

    /// The first half of a step: agents act and report.
    pub fn report(&mut self) {
        self.now_ms += self.step_ms;
        let clusters: Vec<Name> = self.agents.keys().cloned().collect();
        for cluster in &clusters {
            self.act(cluster);
            self.check_writers();
            if let Some(report) = self.report_of(cluster) {
                let command = self.say(cluster, &report);
                self.one(command).unwrap();
                let session = self.agents[cluster].session;
                let unsettled =
                    self.kb
                        .bindings()
                        .unsettled(self.kb.meta(), cluster, &report.instances);
                self.last_reports
                    .insert(cluster.clone(), (session, report, unsettled));
            }
        }
    }

    /// One step: agents act and report, the leader plans.
    pub fn step(&mut self) -> Vec<Command> {
        self.report();
        let commands = self.drafted();
        if self.measured.is_empty() {
            assert_eq!(commands, plan(&self.kb, &self.inputs, self.now_ms));
        }
        if !commands.is_empty() {
            let outcomes = self.entry(commands.clone());
            for (command, outcome) in commands.iter().zip(outcomes) {
                assert!(outcome.is_ok(), "{command:?} was refused: {outcome:?}");
            }
            // A plan whose commands are in flight may be made again: nothing of it changes anything then.
            for (command, outcome) in commands.iter().zip(self.entry(commands.clone())) {
                match command {
                    Command::StartTransfer(_) | Command::MeasureRoundTrips { .. } => {
                        assert_eq!(outcome, Ok(Applied::Unchanged));
                    }
                    _ => assert!(outcome.is_err(), "{outcome:?}"),
                }
            }
        }
        commands
    }

    /// Logs a report in full at first and now and then, and otherwise as a delta.
    fn say(&self, cluster: &Name, report: &Report) -> Command {
        let session = self.agents[cluster].session;
        let changes = |after, last: &Report, again: &BTreeSet<_>| Command::ReportChanges {
            cluster: cluster.clone(),
            session,
            after,
            changes: Box::new(report.since(last, again)),
        };
        // Imitates a lead that missed the last report.
        let anew = reports::reported(&self.kb, cluster, session);
        let anew = anew.map(|(after, last)| changes(after, &last, &BTreeSet::new()));
        let after = self.kb.clusters()[cluster].reported_index;
        let known = self.last_reports.get(cluster);
        let known = known.filter(|(then, ..)| *then == session && !self.index.is_multiple_of(8));
        let known = known.map(|(_, last, unsettled)| changes(after, last, unsettled));
        let whole = Command::Report {
            cluster: cluster.clone(),
            session,
            report: Box::new(report.clone()),
        };
        for changes in anew.iter().chain(&known).filter(|_| self.cross_checks()) {
            let [of_changes, of_all] = [changes, &whole].map(|command| {
                let mut kb = self.kb.clone();
                apply(&mut kb, self.now_ms, command.clone()).unwrap();
                kb
            });
            assert!(of_changes == of_all, "{changes:?} is not {whole:?}");
        }
        match self.index % 3 {
            0 => anew.or(known).unwrap_or(whole),
            _ => known.unwrap_or(whole),
        }
    }

    /// Plans from a draft, skipping cached failures.
    fn drafted(&mut self) -> Vec<Command> {
        let (kb, inputs, now_ms) = (&self.kb, &self.inputs, self.now_ms);
        let mut commands = follow_up(kb, inputs, now_ms);
        let draft = Draft::measured((kb, inputs, now_ms), &self.measured, &self.tried, None);
        let part = draft.place(|| false);
        assert_eq!(part.next, None);
        self.tried.extend(part.tried);
        commands.extend(part.commands);
        commands
    }

    pub fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.step();
        }
    }

    /// Steps until nothing is planned for a while; panics after two minutes.
    pub fn settle(&mut self) {
        self.settled();
    }

    /// Steps as [`Self::settle`] does, and returns all that was planned.
    pub fn settled(&mut self) -> Vec<Command> {
        let (mut quiet, mut all) = (0, Vec::new());
        for _ in 0..120 {
            let commands = self.step();
            quiet = if commands.is_empty() { quiet + 1 } else { 0 };
            all.extend(commands);
            if quiet == 5 {
                return all;
            }
        }
        panic!("still busy: {:?}", self.step());
    }

    /// Carries the assignments out: stops first, at once.
    fn act(&mut self, cluster: &Name) {
        let mut assignments = assignment::project(&self.kb, cluster);
        let agent = self.agents.get_mut(cluster).unwrap();
        if !agent.connected {
            return;
        }
        let runs = assignments.iter().map(|it| it.want != Want::Stop);
        assert!(runs.is_sorted(), "stops come first");
        assignments.retain(|it| it.want != Want::Stop || !agent.lingers.contains(&it.id.service));
        let (kb, orders) = (&self.kb, self.kb.clusters().node_orders(cluster));
        agent.cluster.obey(&orders);
        agent.cluster.follow(&assignments, |cluster, id, needs| {
            if agent.refuses.contains(&id.service) || programs::is_missing(kb, id) {
                return Schedule::Refuse;
            }
            let alive = cluster.nodes.iter().filter(|(name, node)| {
                let taken = cluster.running.values().filter(|it| it.0 == **name);
                let free = taken.fold(node.report.capacity(), |free, it| free.minus(it.1));
                node.alive
                    && (agent.node_wait.is_none() || free.covers(needs))
                    && hosts::may_run((&assignments, &orders), id, (name, node))
            });
            let emptiest = alive.min_by_key(|(_, node)| node.endpoints.len());
            emptiest.map_or(Schedule::Later, |(name, _)| Schedule::On(name.clone()))
        });
    }

    /// Applies the tables, and reports with the faults that the test has set.
    fn report_of(&mut self, cluster: &Name) -> Option<Report> {
        let agent = self.agents.get_mut(cluster).filter(|it| it.connected)?;
        for (name, node) in &mut agent.cluster.nodes {
            let table = table::project(&self.kb, cluster, name);
            table.iter().for_each(|table| node.apply(table));
            let is_silent = table.is_none() || !node.managed;
            let report = &mut node.report;
            if is_silent {
                report.reached.clear();
                report.draining_flows.clear();
            }
            if is_silent || !self.acknowledge {
                report.applied = (0, 0);
            }
            for (_, flows) in &mut report.draining_flows {
                *flows = self.flows;
            }
            self.faults
                .measure(&self.kb, (cluster.as_str(), name), report);
        }
        let mut report = agent.cluster.report();
        if let Some(wait) = agent.node_wait {
            hosts::add_waiting(&assignment::project(&self.kb, cluster), wait, &mut report);
        }
        for it in &mut report.instances {
            let service = &it.id.service;
            let bindings = Slot::of(&it.id)
                .ok()
                .and_then(|it| self.kb.bindings().get(&it));
            let binding = bindings.and_then(|all| all.get(&it.id.epoch));
            // A check runs no program that could take long.
            let is_loaded = agent.loaded.contains(&(service.clone(), it.id.epoch))
                || binding.is_some_and(|it| it.checks.is_some());
            match it.phase {
                Phase::Refused => it.reason = "no such program".to_owned(),
                Phase::Ready if agent.exits.contains(&it.id.epoch) => {
                    (it.phase, it.exit_code, it.endpoint) = (Phase::Completed, Some(1), None);
                }
                Phase::Ready if agent.mute.contains(service) => it.phase = Phase::NotReady,
                Phase::Ready if agent.loads.contains(service) && !is_loaded => {
                    (it.phase, it.reason) = (Phase::Starting, "it takes no connection".to_owned());
                }
                _ => {}
            }
            if let Some(endpoint) = &mut it.endpoint {
                endpoint.addr4 = agent.by4.contains(service).then_some([10, 1, 0, 1].into());
            }
            programs::behave(&self.kb, it, self.now_ms);
            self.registry.pull(&self.kb, it);
        }
        Some(report)
    }

    /// No two copies of a slot with one writer run anywhere, in clusters that are connected or not, unless
    /// its node has fenced it: a lost cluster's copies are dead after lease, a tenth and the grace.
    fn check_writers(&mut self) {
        for agent in self.agents.values_mut().filter(|agent| !agent.connected) {
            let lost_ms = self.kb.clusters().values().filter_map(|c| match c.state {
                control_state::clusters::ClusterState::Lost { since_ms }
                    if c.session == agent.session =>
                {
                    Some(since_ms)
                }
                _ => None,
            });
            if lost_ms
                .max()
                .is_some_and(|since| self.now_ms - since >= 6_000)
            {
                let ids: Vec<_> = agent.cluster.running.keys().cloned().collect();
                let writers = ids.iter().filter(|id| id.service.ends_with("/store"));
                writers.for_each(|id| agent.cluster.kill(id));
            }
        }
        let mut seen = BTreeSet::new();
        for id in self
            .agents
            .values()
            .flat_map(|it| it.cluster.running.keys())
        {
            if id.service.ends_with("/store") {
                assert!(
                    seen.insert((&id.service, id.instance)),
                    "two writers: {id:?}"
                );
            }
        }
    }

    /// The epoch and the live binding of a slot that must have one.
    #[track_caller]
    pub fn live(&self, slot: &Slot) -> (u64, &Binding) {
        self.kb.bindings().live(slot).unwrap()
    }

    /// The ready backends of a service as the client's node sees them: cluster by cluster.
    pub fn backends(&self, name: &str) -> Vec<String> {
        self.kb
            .bindings()
            .iter()
            .filter(|(slot, _)| slot.service == service(name))
            .flat_map(|(_, bindings)| bindings.values())
            .filter(|b| b.state == BindingState::Active && b.phase == Phase::Ready)
            .filter(|b| self.agents[&b.cluster].connected)
            .map(|b| b.cluster.to_string())
            .collect()
    }

    /// An agent runs what it was told once: it lost what it heard since.
    pub fn run_again(&mut self, cluster: &Name, id: InstanceId) {
        let agent = self.agents.get_mut(cluster).unwrap();
        agent.cluster.start(&id, "n1".to_owned(), Load::default());
    }

    pub fn running(&self, cluster: &str) -> usize {
        self.agents[&name(cluster)].cluster.running.len()
    }

    pub fn quiet_migrations(&self) -> bool {
        self.kb
            .bindings()
            .migrations()
            .values()
            .all(|m| !m.state.is_running())
    }

    pub fn refusal(&mut self, command: Command) -> Refusal {
        let before = self.kb.clone();
        let refusal = self.one(command).unwrap_err();
        let mut after = self.kb.clone();
        let raw = after.raw();
        (*raw.index, *raw.log_time_ms) = (before.meta().index(), before.meta().log_time_ms());
        assert_eq!(after, before, "a refusal changes nothing");
        refusal
    }
}

fn rtt_us(a: &str, b: &str) -> u32 {
    match (a.min(b), a.max(b)) {
        ("cloud", "edge") => 40_000,
        ("cloud", "fog") => 30_000,
        ("edge", "fog") => 10_000,
        (a, b) if a == b => 300,
        _ => 60_000,
    }
}
