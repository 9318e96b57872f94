//! The machine of a cluster beneath its agent: what the driver runs, and the nodes.
//!
//! ```text
//!  agent --run, stop, forget--> instances (the product's Lifecycle) --> statuses
//!    '--tables--> nodes (attach, apply, measure) --events--> agent
//! ```
//!
//! The volumes are directories below the working directory, which the host driver's own code keeps.
//! Processes and nodes go on while the agent is away. The node fences a single writer when the stored lease expires.

mod driver;
mod movers;
mod node;
pub(crate) mod programs;
mod start;
mod supervisor;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use control_api::stream::{Assignments, Welcome};
use control_model::{
    assignment::{Run, Want},
    goal::{Writers, runtime::Restart},
    host::HostFacts,
    image::ImageStatus,
    mover::MoverStatus,
    name::InstanceId,
    publish::Publication,
    volume::VolumeId,
};
use netmanager_api::stream::NodeTraffic;
use tokio::sync::{mpsc, watch};
use weft_agent::event;
use weft_agent_driver::{
    Hosts, State, Statuses, VolumeList,
    health::Plan,
    lifecycle::{Event, GRACE, Lifecycle},
    update,
};
use weft_agent_host::testing::{BackupSchedule, HostVolumes};

pub(crate) use self::view::{Attached, ProcessView};
use self::{
    node::{Node, NodeContext},
    programs::Site,
};
use crate::{network::HostId, random::Random};

/// The interval at which the driver lists its volumes and looks for due backups, milliseconds.
const TIDY_INTERVAL: u64 = 2_000;
/// The exit code of a process that was killed.
const KILLED: i32 = 137;

#[derive(Clone, Copy, Debug)]
struct Process {
    /// When it takes connections.
    answers_at: u64,
    /// When it is gone, if it was told to end.
    ends_at: Option<u64>,
    /// The time and the code of its own exit.
    exit: Option<(u64, i32)>,
}

/// The supervisor's operation in progress.
#[derive(Clone, Copy, Debug)]
enum PendingOperation {
    Attach,
    Start,
    Detach,
}

#[derive(Debug)]
struct Instance {
    node: String,
    run: Run,
    life: Lifecycle,
    /// How often its process was started.
    lives: u64,
    process: Option<Process>,
    doing: Option<(u64, PendingOperation)>,
    /// Orders to stop that the keeper has not read.
    stops: Vec<Duration>,
    stopping: bool,
    is_listening: bool,
    /// The exit code of its last process, as a job's record has it.
    exit_code: Option<i32>,
    image: ImageStatus,
    /// The end of the pull that runs.
    pulled_at: Option<u64>,
    volumes: Vec<(VolumeId, PathBuf)>,
    backups: BackupSchedule,
    mover: MoverStatus,
}

impl Instance {
    fn supervise(&mut self, life: Lifecycle) {
        let runtime = &self.run.runtime;
        let grace = runtime
            .grace_s
            .map_or(GRACE, |it| Duration::from_secs(it.into()));
        self.life = life.with_probes(Plan::of(runtime), grace);
    }

    /// The event of a job that has ended for good.
    fn completion(&self) -> Option<Event> {
        let code = self
            .exit_code
            .filter(|code| match self.run.runtime.restart_policy() {
                Restart::Always => false,
                Restart::OnFailure => *code == 0,
                Restart::Never => true,
            })?;
        let reason = format!("exited with code {code}");
        Some(Event::Completed { code, reason })
    }

    fn has_volume(&self) -> bool {
        !self.run.runtime.volumes.is_empty()
    }
}

/// Milliseconds within which a returning cluster must complete its pending stops.
const CUT_OFF: u64 = 2_000;

/// Milliseconds after which the agent's orders are on its disk.
const STORED: u64 = 1_000;

/// An event for the invariant checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlantEvent {
    /// The agent wants it to run, although it has just come back and has not stopped what it owes.
    TooSoon(InstanceId, String),
    /// The cluster was lost, is back, and this still runs too long afterwards.
    TooLate(InstanceId),
    /// The cluster had been lost, and is back.
    Returned,
    /// A process of an instance with a volume has started, on a machine without movers.
    StartedOnVolume(InstanceId),
}

/// The agent's session with the leads.
#[derive(Debug, Default)]
struct Contact {
    /// The session that the agent was given last.
    session: Option<u64>,
    /// Since when the leads are there, if they are.
    since: Option<u64>,
    /// The first orders since then came, or those from before stand, and want these stopped.
    stops: Option<Vec<InstanceId>>,
    /// The stops in the last assignments.
    last: Vec<InstanceId>,
    /// Whether the cluster was lost before.
    was_lost: bool,
    /// True from the loss of the agent's state to its next orders.
    is_blank: bool,
}

#[derive(Debug)]
struct Inner {
    /// Of the simulation's own start.
    base: Instant,
    now: u64,
    random: Random,
    statuses: watch::Sender<Statuses>,
    /// `None` unless the machine lists its volumes.
    volumes: watch::Sender<VolumeList>,
    /// The data directory.
    data: PathBuf,
    store: HostVolumes,
    stored: watch::Receiver<VolumeList>,
    tidied_at: u64,
    /// `None` if it runs only the program `x`.
    site: Option<Site>,
    /// The digests of the images that it has pulled.
    images: BTreeSet<String>,
    published: Vec<Publication>,
    hosts: Option<watch::Sender<Hosts>>,
    instances: BTreeMap<InstanceId, Instance>,
    nodes: BTreeMap<String, Node>,
    streams: u64,
    deeds: Vec<PlantEvent>,
    contact: Contact,
    /// The instances that the orders call live, and since when.
    live: BTreeMap<InstanceId, u64>,
    /// Until this time, the processes with volumes end before they serve.
    crashes_until: u64,
    has_changed: bool,
    /// Whether an agent is there, which keeps the instances.
    is_kept: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Plant(Arc<Mutex<Inner>>);

/// The instances that answer, wherever they are.
pub(crate) type Serving = BTreeSet<InstanceId>;

impl Plant {
    pub(crate) fn new(host: HostId, nodes: impl Iterator<Item = String>, random: Random) -> Self {
        let data = PathBuf::from(format!("host{host}"));
        fs::create_dir_all(&data).expect("the working directory is the run's own");
        let store = HostVolumes::open(&data);
        let inner = Inner {
            base: Instant::now(),
            now: 0,
            random,
            statuses: watch::Sender::default(),
            volumes: watch::Sender::default(),
            data,
            stored: store.subscribe(),
            store,
            tidied_at: 0,
            site: None,
            images: BTreeSet::new(),
            published: Vec::new(),
            hosts: None,
            instances: BTreeMap::new(),
            nodes: nodes.map(|name| (name, Node::default())).collect(),
            streams: 0,
            deeds: Vec::new(),
            contact: Contact::default(),
            live: BTreeMap::new(),
            crashes_until: 0,
            has_changed: true,
            is_kept: false,
        };
        Self(Arc::new(Mutex::new(inner)))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An agent takes over what there is.
    pub(crate) fn take_over(&self) {
        let inner = &mut *self.inner();
        let at = inner.at();
        inner.is_kept = true;
        inner.store = HostVolumes::open(&inner.data);
        inner.stored = inner.store.subscribe();
        inner.instances.retain(|id, instance| {
            if matches!(instance.life.state(), State::Gone | State::Refused) {
                return false;
            }
            inner.store.adopt(id, &instance.run);
            let served = instance.life.state() == State::Serving;
            let completion = instance.completion();
            instance.supervise(match instance.process.is_some() || completion.is_some() {
                true => Lifecycle::adopted(served, at),
                false => Lifecycle::dead(at),
            });
            if let Some(event) = completion.filter(|_| instance.process.is_none()) {
                instance.life.on(event, at);
            }
            (instance.backups, instance.pulled_at) = Default::default();
            (instance.doing, instance.stopping) = (None, false);
            instance.stops.clear();
            true
        });
        inner.tidy();
        inner.publish();
    }

    /// Makes it a plain host that pulls images, moves and backs up volumes, and opens ports.
    pub(crate) fn equip(&self, site: Site) {
        let inner = &mut *self.inner();
        let facts = HostFacts {
            arch: "amd64".to_owned(),
            runtime: "runc".to_owned(),
            knows_options: true,
            limits_egress: true,
            ..HostFacts::default()
        };
        let hosts = inner.nodes.keys().map(|it| (it.clone(), facts.clone()));
        inner.hosts = Some(watch::Sender::new(hosts.collect()));
        inner.volumes.send_replace(Some([].into()));
        inner.site = Some(site);
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.inner().data.clone()
    }

    pub(crate) fn list_volumes(&self) {
        self.inner().volumes.send_replace(Some([].into()));
    }

    /// Sets the calls that its first node reports from now on.
    pub(crate) fn report_traffic(&self, traffic: NodeTraffic) {
        if let Some(node) = self.inner().nodes.values_mut().next() {
            node.traffic = Some(traffic);
        }
    }

    /// The agent has lost its session and its orders.
    pub(crate) fn forget_leads(&self) {
        let mut inner = self.inner();
        inner.live.clear();
        inner.contact = Contact {
            is_blank: true,
            ..Contact::default()
        };
    }

    /// A lead welcomed the agent.
    pub(crate) fn welcomed(&self, welcome: &Welcome) {
        let inner = &mut *self.inner();
        let session = welcome.session;
        let before = inner.contact.session.replace(session);
        inner.contact.was_lost |= before.is_some_and(|before| before != session);
        inner.contact.since = Some(inner.now);
        let last = &inner.contact.last;
        inner.contact.stops = welcome.orders_stand.then(|| last.clone());
        if inner.contact.was_lost {
            inner.deeds.push(PlantEvent::Returned);
        }
    }

    /// A lead sent orders.
    pub(crate) fn ordered(&self, orders: &Assignments) {
        let inner = &mut *self.inner();
        let live = orders.list.iter().filter(|it| it.is_live);
        let since = |id: &InstanceId| inner.live.get(id).copied().unwrap_or(inner.now);
        inner.live = live.map(|it| (it.id.clone(), since(&it.id))).collect();
        let contact = &mut inner.contact;
        contact.is_blank = false;
        let stops = orders.list.iter().filter(|it| it.want == Want::Stop);
        contact.last = stops.map(|it| it.id.clone()).collect();
        contact.stops.get_or_insert_with(|| contact.last.clone());
    }

    /// The leads are out of reach.
    pub(crate) fn parted(&self) {
        let contact = &mut self.inner().contact;
        (contact.since, contact.stops) = (None, None);
    }

    /// The agent ends: its keepers with it, and the streams of the nodes.
    pub(crate) fn leave(&self) {
        self.parted();
        let inner = &mut *self.inner();
        inner.live.retain(|_, since| *since + STORED <= inner.now);
        inner.is_kept = false;
        for node in inner.nodes.values_mut() {
            node.part();
        }
    }

    /// The power goes: no process is left.
    pub(crate) fn cut_power(&self) {
        self.leave();
        let mut inner = self.inner();
        inner.has_changed = true;
        inner.published.clear();
        for instance in inner.instances.values_mut() {
            instance.process = None;
        }
        for node in inner.nodes.values_mut() {
            node.cut_power();
        }
    }

    /// Keeps a node from its agent until `until`.
    pub(crate) fn lose_node(&self, number: usize, until: u64) {
        let mut inner = self.inner();
        let count = inner.nodes.len();
        if let Some(node) = inner.nodes.values_mut().nth(number % count) {
            node.away_until = until;
        }
    }

    /// Ends a process as a bug of its own would.
    pub(crate) fn crash_process(&self, number: usize) {
        let inner = &mut *self.inner();
        let count = inner.instances.len().max(1);
        let now = inner.now;
        let instance = inner.instances.values_mut().nth(number % count);
        if let Some(process) = instance.and_then(|it| it.process.as_mut()) {
            process.ends_at = Some(now);
        }
    }

    /// Makes the processes with volumes crash, now and at every start before `until`.
    pub(crate) fn crash_loop(&self, until: u64) {
        let inner = &mut *self.inner();
        inner.crashes_until = until;
        let instances = inner.instances.values_mut().filter(|it| it.has_volume());
        for process in instances.filter_map(|it| it.process.as_mut()) {
            process.ends_at = Some(inner.now);
        }
    }

    /// Whether other processes run, or answer, than when this was asked last.
    pub(crate) fn has_changed(&self) -> bool {
        std::mem::take(&mut self.inner().has_changed)
    }

    /// Takes the events since the last call.
    pub(crate) fn deeds(&self) -> Vec<PlantEvent> {
        std::mem::take(&mut self.inner().deeds)
    }

    /// Kills a node's single writers: its lease has expired.
    pub(crate) fn fence(&self, node: &str) {
        let inner = &mut *self.inner();
        for instance in inner.instances.values_mut() {
            let has_one_writer = instance.run.writers == Writers::One;
            if has_one_writer && instance.node == node && instance.process.is_some() {
                instance.process = None;
                inner.has_changed = true;
            }
        }
    }

    /// Goes on to `now`, by the machine's own clock; `events` is where the agent listens, if there is one.
    pub(crate) fn step(
        &self,
        now: u64,
        events: Option<&mpsc::Sender<event::Event>>,
        serving: &Serving,
    ) {
        let inner = &mut *self.inner();
        let before = std::mem::replace(&mut inner.now, now);
        for instance in inner.instances.values_mut() {
            let Some(process) = instance.process else {
                continue;
            };
            let exit = process.exit.filter(|(at, _)| *at <= now);
            if exit.is_some() || process.ends_at.is_some_and(|ends| ends <= now) {
                instance.process = None;
                instance.exit_code = exit.map(|it| it.1).or(instance.exit_code);
                inner.has_changed = true;
            }
            inner.has_changed |= (before + 1..=now).contains(&process.answers_at);
        }
        if inner.is_kept {
            let at = inner.at();
            let mut instances = std::mem::take(&mut inner.instances);
            let mut is_moved = false;
            for (id, instance) in &mut instances {
                is_moved |= inner.supervise(id, instance, at);
            }
            inner.instances = instances;
            if inner.store.take_wake_up() || now >= inner.tidied_at + TIDY_INTERVAL {
                inner.tidy();
            }
            inner.list_volumes();
            if is_moved {
                inner.publish();
            }
        }
        inner.step_nodes(events, serving);
        inner.look_after_stops();
    }
}

impl Inner {
    fn at(&self) -> Instant {
        self.base + Duration::from_millis(self.now)
    }

    /// Does the work of the store's thread, and makes the backups that are due.
    fn tidy(&mut self) {
        let at = self.at();
        self.tidied_at = self.now;
        for instance in self
            .instances
            .values_mut()
            .filter(|it| it.life.state() == State::Serving)
        {
            if let Some((order, site)) = instance.run.backup.as_ref().zip(self.site.as_ref()) {
                let recorded = self
                    .store
                    .back_up(&mut instance.backups, order, &*site.restic, at);
                recorded.expect("the disk has room");
            }
        }
        self.store.tidy();
        self.list_volumes();
    }

    fn list_volumes(&mut self) {
        if self.stored.has_changed().unwrap_or(false) && self.volumes.borrow().is_some() {
            update(&self.volumes, self.stored.borrow_and_update().clone());
        }
    }

    fn runs(&self, id: &InstanceId) -> bool {
        self.instances
            .get(id)
            .is_some_and(|it| it.process.is_some())
    }

    /// Checks that a returning cluster completes its pending stops in time.
    fn look_after_stops(&mut self) {
        let (true, Some(since)) = (self.contact.was_lost, self.contact.since) else {
            return;
        };
        let Some(stops) = &self.contact.stops else {
            return;
        };
        let left: Vec<_> = stops.iter().filter(|id| self.runs(id)).cloned().collect();
        if left.is_empty() {
            self.contact.was_lost = false;
        } else if self.now > since + CUT_OFF {
            self.contact.was_lost = false;
            self.deeds.extend(left.into_iter().map(PlantEvent::TooLate));
        }
    }

    /// The reason why the agent may not start instances yet, if any.
    fn is_too_soon(&self) -> Option<String> {
        self.contact.since?;
        let Some(stops) = &self.contact.stops else {
            return Some("it does not know its orders yet".to_owned());
        };
        let left = stops
            .iter()
            .find(|id| self.contact.was_lost && self.runs(id))?;
        Some(format!("{left:?} still runs"))
    }

    fn step_nodes(&mut self, events: Option<&mpsc::Sender<event::Event>>, serving: &Serving) {
        let mut around = NodeContext {
            now: self.now,
            streams: &mut self.streams,
            random: &mut self.random,
            events,
            serving,
        };
        for (name, node) in &mut self.nodes {
            self.has_changed |= node.step(name, &mut around);
        }
    }
}
