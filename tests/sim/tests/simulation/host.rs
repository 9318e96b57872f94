//! A simulated lead host: its own runtime with a paused clock, a disk and a wall clock.
//!
//! Hosts run one after the other, each for a hop; what one sends arrives at another in a later turn. A crash
//! drops the runtime with all its tasks at whatever await they are.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use axum::{Router, body::Body};
use bytes::Bytes;
use control_state::base::KnowledgeBase;
use futures::{StreamExt, TryStreamExt};
use http::Request;
use netmanager_api::causes::chain;
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, advance, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use weft_identity::{Access, Identity, Role};
use weft_lead::{Clock, Join, Running, Settings, WorkerPool, World};

use crate::{
    disk::Disk,
    line::{Lines, NODE_LINE, SimSegment},
    network::{Answer, HostId, HostWire, Network, ReplySlot, SimMessage, address},
    random::Random,
    time::HostClock,
    worker::{first_host, node_name},
};

/// The time of day when a simulation begins, milliseconds.
pub(crate) const MORNING: u64 = 1_800_000_000_000;
/// The largest answer that is read, bytes.
const LIMIT: usize = 64 << 20;
/// The time for which a deployer reads an answer that does not end, such as a watch.
const STREAM_TIMEOUT: Duration = Duration::from_millis(100);

/// The host numbers that are reserved for leads. The clients have the next one.
pub(crate) const LEADS: usize = 3;

/// Maximum number of clusters; one lost cluster is less than a third.
pub(crate) const CLUSTERS: usize = 4;

pub(crate) const MESH: &str = "sim";

/// The lead's name on a host.
pub(crate) fn name(host: HostId) -> String {
    format!("lead{host}")
}

/// A lead that is up.
#[derive(Clone)]
struct LiveLead {
    running: Arc<Running>,
    routes: Router,
}

/// A lead's lifecycle state.
#[derive(Clone, Default)]
enum Stage {
    #[default]
    Starting,
    Up(LiveLead),
    /// It exited with this error.
    Ended(String),
}

type SharedStage = Arc<Mutex<Stage>>;

fn lock(stage: &SharedStage) -> std::sync::MutexGuard<'_, Stage> {
    stage.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A runtime whose clock advances only when all tasks are idle.
pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without input and output needs nothing")
}

/// A host of a lead.
pub(crate) struct LeadHost {
    pub(crate) id: HostId,
    network: Network,
    random: Random,
    slowness: u64,
    settings: Settings,
    leads: usize,
    runtime: Option<Runtime>,
    pub(crate) disk: Disk,
    clock: HostClock,
    lines: Lines,
    /// Wall clock offset, milliseconds.
    pub(crate) skew: Arc<AtomicI64>,
    stage: SharedStage,
    /// Paused until this time.
    asleep: Option<u64>,
}

impl LeadHost {
    pub(crate) fn new(
        id: HostId,
        settings: Settings,
        network: Network,
        mut random: Random,
    ) -> Self {
        let slowness = *random.pick(&[0, 2, 8]);
        Self {
            id,
            lines: Lines::new(id, HostClock::default(), network.clone()),
            network,
            slowness,
            leads: settings.peers.len(),
            settings,
            runtime: None,
            disk: Disk::new(Vec::new(), 0, random.fork()),
            clock: HostClock::default(),
            skew: Arc::default(),
            stage: Arc::default(),
            asleep: None,
            random,
        }
    }

    /// Switches the machine on, with what its disk holds.
    pub(crate) fn start(&mut self, now: u64) {
        if self.runtime.is_some() {
            return;
        }
        let image = self.disk.cut();
        self.disk = Disk::new(image, self.slowness, self.random.fork());
        self.stage = Arc::default();
        self.clock = HostClock::default();
        self.lines = Lines::new(self.id, self.clock.clone(), self.network.clone());
        self.asleep = None;
        let (clock, skew) = (self.clock.clone(), self.skew.clone());
        let time_of_day = move || {
            let skewed = MORNING + clock.now();
            skewed.saturating_add_signed(skew.load(Ordering::Relaxed))
        };
        let wire = HostWire {
            host: self.id,
            clock: self.clock.clone(),
            network: self.network.clone(),
            disk: Some(self.disk.clone()),
        };
        let world = World {
            storage: Arc::new(self.disk.clone()),
            wire: Arc::new(wire),
            clock: Clock::new(time_of_day),
            aside: WorkerPool::in_turn(),
        };
        let runtime = runtime();
        runtime.block_on(async { self.clock.set(now, Instant::now()) });
        runtime.spawn(live(self.settings.clone(), world, self.stage.clone()));
        self.runtime = Some(runtime);
    }

    /// Cuts the power.
    pub(crate) fn crash(&mut self) {
        self.disk.cut();
        self.lines.silence();
        self.runtime = None;
        *lock(&self.stage) = Stage::Starting;
    }

    /// Puts a machine with an empty disk in its place, whose lead waits until the others take it for a member.
    pub(crate) fn replace(&mut self) {
        self.crash();
        self.disk = Disk::new(Vec::new(), 0, self.random.fork());
        let mut leads = peers(self.leads);
        let advertised = leads.remove(&self.settings.name);
        self.settings.peers.clear();
        self.settings.join = Join { leads, advertised };
    }

    /// Cuts the power, and puts an earlier image on its disk.
    pub(crate) fn revert(&mut self, image: Vec<u8>) {
        self.crash();
        self.disk = Disk::new(image, 0, self.random.fork());
    }

    /// Lets nothing on the machine run until `until`.
    pub(crate) fn sleep(&mut self, until: u64) {
        self.asleep = Some(until);
    }

    pub(crate) fn is_on(&self) -> bool {
        self.runtime.is_some()
    }

    /// Whether its lead is up and awake.
    pub(crate) fn is_well(&self) -> bool {
        self.runtime.is_some()
            && self.asleep.is_none()
            && matches!(&*lock(&self.stage), Stage::Up(_))
    }

    /// The error with which the lead exited, if any.
    pub(crate) fn ended(&self) -> Option<String> {
        match &*lock(&self.stage) {
            Stage::Ended(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Reads the lead's Knowledge Base, if it is up.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> Option<R> {
        self.runtime.as_ref()?;
        match &*lock(&self.stage) {
            Stage::Up(up) => Some(up.running.read(read)),
            _ => None,
        }
    }

    pub(crate) fn propose(&self, command: control_state::command::Command) {
        if let (Some(runtime), Stage::Up(up)) = (&self.runtime, lock(&self.stage).clone()) {
            runtime.spawn(async move { up.running.propose(command).await });
        }
    }

    /// Runs the machine from `now` for a hop.
    pub(crate) fn step(&mut self, now: u64) {
        if self.asleep.is_some_and(|until| until > now) {
            return;
        }
        let arrivals = self.network.arrivals(self.id, now + self.network.hop());
        let Some(runtime) = &self.runtime else {
            for (at, parcel) in arrivals {
                match parcel {
                    SimMessage::Request { from, waiting, .. } => {
                        let refused = Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
                        self.network.answer(at, (self.id, from), refused, waiting);
                    }
                    SimMessage::Line { from, line, piece } => {
                        if matches!(piece, SimSegment::Open) {
                            let way = (self.id, from);
                            self.network.send_piece(at, way, line, SimSegment::Reset);
                        }
                    }
                    SimMessage::Answer { .. } => {}
                }
            }
            return;
        };
        let slept = self.asleep.take().is_some();
        runtime.block_on(async {
            if slept {
                advance(Duration::from_millis(now - self.clock.now())).await;
            }
            let start = Instant::now();
            self.clock.set(now, start);
            for (at, parcel) in arrivals {
                let due = start + Duration::from_millis(at.saturating_sub(now));
                let receive = InboundHandler {
                    host: self.id,
                    stage: self.stage.clone(),
                    clock: self.clock.clone(),
                    network: self.network.clone(),
                    disk: self.disk.clone(),
                    lines: self.lines.clone(),
                };
                tokio::spawn(async move {
                    sleep_until(due).await;
                    receive.parcel(parcel).await;
                });
            }
            sleep_until(start + Duration::from_millis(self.network.hop())).await;
        });
    }
}

/// A lead's main task.
async fn live(settings: Settings, world: World, stage: SharedStage) {
    let ended = match Running::start(settings, world, CancellationToken::new()).await {
        Ok(running) => {
            let running = Arc::new(running);
            let routes = running.routes();
            *lock(&stage) = Stage::Up(LiveLead {
                running: running.clone(),
                routes,
            });
            let ended = running.run().await;
            ended.map_err(|error| error.to_string())
        }
        Err(error) => Err(format!("did not start: {}", chain(&error))),
    };
    *lock(&stage) = Stage::Ended(ended.err().unwrap_or_default());
}

/// A host's handler of incoming messages.
struct InboundHandler {
    host: HostId,
    stage: SharedStage,
    clock: HostClock,
    network: Network,
    disk: Disk,
    lines: Lines,
}

impl InboundHandler {
    async fn parcel(self, parcel: SimMessage) {
        match parcel {
            SimMessage::Line { from, line, piece } => {
                let up = match &*lock(&self.stage) {
                    Stage::Up(up) => Some(up.clone()),
                    _ => None,
                };
                let end = self.lines.take(from, line, piece, up.is_some());
                if let Some((up, end)) = up.zip(end) {
                    up.running
                        .serve(end, self.identity(from, line & NODE_LINE != 0))
                        .await;
                }
            }
            SimMessage::Answer { answer, waiting } => give(waiting, answer),
            SimMessage::Request {
                from,
                request,
                waiting,
            } => {
                let mut connection = Connection {
                    network: self.network.clone(),
                    way: (self.host, from),
                    waiting: Some(waiting),
                };
                let answer = self.serve(from, *request).await;
                if let Some(waiting) = connection.waiting.take().filter(|_| !self.disk.is_dead()) {
                    let now = self.clock.now();
                    self.network.answer(now, connection.way, answer, waiting);
                }
            }
        }
    }

    /// The identity in a host's certificate.
    fn identity(&self, from: HostId, is_node: bool) -> Identity {
        let role = if from < LEADS {
            Role::Lead { name: name(from) }
        } else if from == LEADS {
            Role::User {
                name: "user".to_owned(),
                access: Access::Admin,
            }
        } else {
            let cluster = cluster_name((first_host(from) - agent_host(LEADS, 0)) % CLUSTERS);
            match is_node {
                true => Role::Node {
                    cluster,
                    node: node_name(from),
                },
                false => Role::Agent { cluster },
            }
        };
        Identity {
            mesh: MESH.to_owned(),
            role,
        }
    }

    async fn serve(&self, from: HostId, request: Request<Bytes>) -> Answer {
        let up = match &*lock(&self.stage) {
            Stage::Up(up) => up.clone(),
            _ => return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into()),
        };
        let mut request = request.map(Body::from);
        let mut identity = self.identity(from, false);
        // The request's `Access` stands in for another user's certificate.
        let other = request.extensions_mut().remove::<Access>();
        if let (Role::User { access, .. }, Some(other)) = (&mut identity.role, &other) {
            access.clone_from(other);
        }
        request.extensions_mut().insert(identity);
        let answer = up.routes.oneshot(request).await?;
        let status = answer.status();
        if other.is_some() {
            let parts = answer.into_body().into_data_stream();
            let parts: Vec<_> = parts
                .take_until(sleep(STREAM_TIMEOUT))
                .try_collect()
                .await?;
            return Ok((status, parts.concat().into()));
        }
        let body = axum::body::to_bytes(answer.into_body(), LIMIT).await?;
        Ok((status, body))
    }
}

pub(crate) fn cluster_name(cluster: usize) -> String {
    format!("cluster{cluster}")
}

/// The host of a cluster's agent, behind the leads and the clients; that of a second agent by the same name follows
/// all of them.
pub(crate) fn agent_host(leads: usize, cluster: usize) -> HostId {
    leads + 1 + cluster
}

/// A request's connection; reset when the host dies.
struct Connection {
    network: Network,
    way: (HostId, HostId),
    waiting: Option<ReplySlot>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.take() {
            self.network.reset(self.way, waiting);
        }
    }
}

/// Delivers a response unless one was delivered already.
fn give(waiting: ReplySlot, answer: Answer) {
    let waiting = waiting
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    if let Some(waiting) = waiting {
        // The receiver may have given up.
        let _ = waiting.send(answer);
    }
}

/// The machine of the clients; nothing happens to it.
pub(crate) struct ClientHost {
    id: HostId,
    network: Network,
    runtime: Runtime,
    clock: HostClock,
}

impl ClientHost {
    pub(crate) fn new(id: HostId, network: Network) -> Self {
        let (runtime, clock) = (runtime(), HostClock::default());
        runtime.block_on(async { clock.set(0, Instant::now()) });
        Self {
            id,
            network,
            runtime,
            clock,
        }
    }

    /// Its transport to the leads.
    pub(crate) fn wire(&self) -> Arc<HostWire> {
        Arc::new(HostWire {
            host: self.id,
            clock: self.clock.clone(),
            network: self.network.clone(),
            disk: None,
        })
    }

    /// Starts a client.
    pub(crate) fn spawn(&self, client: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(client);
    }

    /// Runs the machine from `now` for a hop.
    pub(crate) fn step(&self, now: u64) {
        let arrivals = self.network.arrivals(self.id, now + self.network.hop());
        self.runtime.block_on(async {
            let start = Instant::now();
            self.clock.set(now, start);
            for (at, parcel) in arrivals {
                let due = start + Duration::from_millis(at.saturating_sub(now));
                if let SimMessage::Answer { answer, waiting } = parcel {
                    tokio::spawn(async move {
                        sleep_until(due).await;
                        give(waiting, answer);
                    });
                }
            }
            sleep_until(start + Duration::from_millis(self.network.hop())).await;
        });
    }
}

/// Every lead by name, as it is told to each of them.
pub(crate) fn peers(leads: usize) -> BTreeMap<String, std::net::SocketAddr> {
    (0..leads).map(|host| (name(host), address(host))).collect()
}
