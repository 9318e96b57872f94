//! The local driver: an instance is a process on this machine, in a network namespace of its own that the real
//! `weft-cni` attaches by the CNI protocol.
//!
//! ```text
//!  run, stop, forget --> LocalDriver --> supervisor.rs, a thread each --> lifecycle.rs, health.rs   decide, without I/O
//!                             |                      |                    cni.rs        attaches, inside the node
//!                             |                      |                    spawn.rs      starts the process
//!                             '---- statuses <-- shared.rs                probe.rs, listening.rs   probe it
//!                                                                         orphans.rs    stops what outlives it
//!  logs, exec --> access.rs     at start: adopt.rs     on disk: pod.rs, volumes.rs, job.rs     limits: cgroup.rs
//!
//!  helper processes:  launch.rs  enters sandbox.rs and executes the instance's program
//!                     enter.rs   executes a probe's or a user's command inside it
//!                     fence.rs   stops a single writer at lease expiry; records a job's exit
//!                     output.rs  copies the output of all instances into their logs
//! ```
//!
//! No module imports one that imports it, and none imports from this file (`tests/tests/module_cycles.rs`).
//!
//! A node is a network namespace of this machine, or the machine's own. Instances outlive the agent: all that
//! is needed to take one over is in its folder. One driver works on a run directory at a time. It runs no
//! images.

mod access;
mod account;
mod adopt;
mod cgroup;
mod cni;
mod durable;
pub(crate) mod enter;
mod environment;
mod error;
pub(crate) mod fence;
mod job;
pub(crate) mod launch;
mod listening;
mod logs;
mod mounts;
mod netns;
mod orphans;
pub(crate) mod output;
mod pod;
mod port_forward;
mod private_dirs;
mod probe;
mod process;
mod sandbox;
mod secrets;
mod shared;
mod signals;
mod spawn;
mod supervisor;
mod volumes;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{Sender, channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use control_core::{assignment::Run, report::InstanceId, volume::VolumeId};
use nix::fcntl::{Flock, FlockArg};
use tokio::sync::watch;

use self::{
    access::LocalAccess,
    cgroup::Cgroups,
    cni::Plugin,
    orphans::SignalledSet,
    output::Recorder,
    pod::{Pod, PodRecord, sweep},
    shared::Shared,
    supervisor::Supervisor,
    volumes::VolumeStore,
};
use crate::{
    config::LocalConfig,
    driver::{
        Driver, Families, InstanceAccess, State, Status, Statuses, VolumeList,
        health::Plan,
        lifecycle::{self, Lifecycle},
    },
    lease,
};

/// Supervisors have shallow call stacks.
const SUPERVISOR_STACK_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error("failed to use the run directory {path}")]
    RunDir {
        /// `driver.local.run_dir`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to use the data directory {path}: driver.local.data_dir names another one")]
    DataDir {
        /// `driver.local.data_dir`, or the one below `--state`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The log recorder failed to start.
    #[error("failed to start the recorder of the instances' output")]
    Recorder(#[source] io::Error),
    /// Another agent works on the run directory.
    #[error("another agent works on the directory {path}: give each cluster its own")]
    Busy {
        /// `driver.local.run_dir` or `data_dir`.
        path: PathBuf,
    },
    /// The plugin is not there.
    #[error("driver.local.cni_plugin = {path} is not the weft-cni binary")]
    Plugin {
        /// `driver.local.cni_plugin`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The agent's own network namespace cannot be named.
    #[error("failed to open the agent's network namespace")]
    Netns(#[source] io::Error),
}

/// Runs instances as processes.
#[derive(Debug)]
pub struct LocalDriver {
    shared: Arc<Shared>,
    supervisors: Mutex<BTreeMap<InstanceId, SupervisorHandle>>,
    /// The run directory's and the data directory's; held as long as the driver lives.
    _locks: [Flock<File>; 2],
}

/// The agent's paths that the driver needs.
#[derive(Clone, Debug)]
pub struct AgentPaths {
    /// The `weft` binary, which the driver runs for its helper processes.
    pub weft: PathBuf,
    /// The agent's state directory: private directories are there, unless `driver.local.data_dir` says otherwise.
    pub state: Option<PathBuf>,
}

/// The driver's end of a supervisor.
#[derive(Debug)]
struct SupervisorHandle {
    stops: Sender<Duration>,
    stopping: Arc<AtomicBool>,
    pending_run: Arc<Mutex<Option<Run>>>,
    thread: JoinHandle<()>,
}

impl LocalDriver {
    /// Takes over the run directory with everything that runs in it.
    ///
    /// # Errors
    /// If a directory cannot be used or another agent works on it, or the plugin is not there.
    pub fn open(config: &LocalConfig, paths: AgentPaths) -> Result<Self, LocalError> {
        let run_dir = |source| LocalError::RunDir {
            path: config.run_dir.clone(),
            source,
        };
        // Instances have another working directory.
        let dir = std::path::absolute(&config.run_dir).map_err(run_dir)?;
        let pods = dir.join("pods");
        let lock = create_private_dir(&pods)
            .and_then(|()| lock(&dir))
            .map_err(run_dir)?;
        let lock = lock.ok_or_else(|| LocalError::Busy {
            path: config.run_dir.clone(),
        })?;
        let (data, data_lock) = data_dir(config, paths.state)?;
        check_plugin(&config.cni_plugin)?;
        if let Err(error) = signals::catch_ignored() {
            tracing::warn!(%error, "instances inherit the signals that this agent ignores");
        }
        sweep(&pods, &data).map_err(run_dir)?;
        let cgroups = Cgroups::find(Path::new("/sys/fs/cgroup"), &config.run_dir);
        let cgroups = Arc::new(cgroups);
        let recorder = Recorder::start(&paths.weft, &dir, cgroups.clone());
        let recorder = recorder.map_err(LocalError::Recorder)?;
        let data_dir = |source| LocalError::DataDir {
            path: data.clone(),
            source,
        };
        let shared = Arc::new(Shared {
            volumes: VolumeStore::open(&data).map_err(data_dir)?,
            nodes: nodes(config)?,
            cgroups,
            recorder,
            statuses: watch::Sender::new(Statuses::new()),
            lease: dir.join(lease::FILE),
            weft: paths.weft,
            data: data.clone(),
            pods,
        });
        let driver = Self {
            shared,
            supervisors: Mutex::default(),
            _locks: [lock, data_lock],
        };
        adopt::adopt_jobs(&driver.shared).map_err(data_dir)?;
        for pod in Pod::list(&driver.shared.pods).map_err(run_dir)? {
            if let Some((record, lifecycle)) = adopt::adopt(&driver.shared, &pod) {
                driver.spawn(pod, record, lifecycle);
            }
        }
        Ok(driver)
    }

    fn spawn(&self, pod: Pod, record: PodRecord, lifecycle: Lifecycle) {
        let id = record.id.clone();
        let status = Status {
            node: record.node.clone(),
            state: lifecycle.state(),
            life: record.starts,
            reason: lifecycle.reason().to_owned(),
            families: record.families,
            image: Default::default(),
        };
        let (stops, stop_orders) = channel();
        let stopping = Arc::new(AtomicBool::new(false));
        let pending_run = Arc::<Mutex<_>>::default();
        let grace = record.run.runtime.grace_s;
        let grace = grace.map_or(lifecycle::GRACE, |s| Duration::from_secs(s.into()));
        let signalled = record.kill_deadline.and(record.process);
        let signalled = SignalledSet::of(signalled.map(|process| process.pid));
        let supervisor = Supervisor {
            lifecycle: lifecycle.with_probes(Plan::of(&record.run.runtime), grace),
            shared: self.shared.clone(),
            pod,
            record,
            stops: stop_orders,
            stopping: stopping.clone(),
            pending_run: pending_run.clone(),
            child: None,
            is_in_netns: false,
            probes: Vec::new(),
            signalled,
        };
        self.shared.publish(&id, status);
        let spawned = std::thread::Builder::new()
            .name("supervisor".to_owned())
            .stack_size(SUPERVISOR_STACK_BYTES)
            .spawn(move || supervisor.run());
        match spawned {
            Ok(thread) => {
                let handle = SupervisorHandle {
                    stops,
                    stopping,
                    pending_run,
                    thread,
                };
                self.supervisors().insert(id, handle);
            }
            Err(error) => {
                self.refuse(&id, "", format!("failed to start its supervisor: {error}"));
            }
        }
    }

    fn refuse(&self, id: &InstanceId, node: &str, reason: String) {
        let status = Status {
            node: node.to_owned(),
            state: State::Refused,
            life: self.shared.starts(id),
            reason,
            families: Families::BOTH,
            image: Default::default(),
        };
        self.shared.publish(id, status);
    }

    fn supervisors(&self) -> MutexGuard<'_, BTreeMap<InstanceId, SupervisorHandle>> {
        self.supervisors
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Driver for LocalDriver {
    fn run(&self, id: &InstanceId, node: &str, run: &Run) {
        let is_live = |status: Status| !matches!(status.state, State::Gone | State::Refused);
        if self.shared.status(id).is_some_and(is_live) {
            if let Some(handle) = self.supervisors().get(id) {
                let pending_run = handle.pending_run.lock();
                *pending_run.unwrap_or_else(PoisonError::into_inner) = Some(run.clone());
            }
            return;
        }
        let pod = match Pod::of(&self.shared.pods, id) {
            Ok(pod) => pod,
            Err(reason) => return self.refuse(id, node, reason),
        };
        match self.shared.job(&pod).completed() {
            Ok(None) => {}
            Ok(Some((_, status))) => {
                self.supervisors().remove(id);
                return self.shared.publish(id, status);
            }
            Err(error) => return self.refuse(id, node, error.to_string()),
        }
        // Only now: a job that has run is completed, even if it could not start today.
        if let Err(reason) = admit(&self.shared, node, run) {
            return self.refuse(id, node, reason);
        }
        let record = PodRecord {
            id: id.clone(),
            node: node.to_owned(),
            run: run.clone(),
            starts: self.shared.starts(id),
            is_serving: false,
            process: None,
            addresses: Vec::new(),
            families: Families::BOTH,
            kill_deadline: None,
        };
        self.spawn(pod, record, Lifecycle::new(Instant::now()));
    }

    fn stop(&self, id: &InstanceId, grace: Duration) {
        let Some(mut status) = self.shared.status(id) else {
            let gone = Status {
                node: String::new(),
                state: State::Gone,
                life: 0,
                reason: String::new(),
                families: Families::BOTH,
                image: Default::default(),
            };
            return self.shared.publish(id, gone);
        };
        match status.state {
            State::Gone => return,
            State::Refused => status.state = State::Gone,
            State::Completed(_) if !self.supervisors().contains_key(id) => {
                status.state = State::Gone
            }
            _ => {
                status.state = State::Stopping;
                if let Some(handle) = self.supervisors().get(id) {
                    handle.stopping.store(true, Ordering::Relaxed);
                    // A supervisor that has exited has published its final status.
                    if handle.stops.send(grace).is_err() {
                        return;
                    }
                }
            }
        }
        self.shared.publish_unless_gone(id, status);
    }

    fn forget(&self, id: &InstanceId) {
        let is_over = self
            .shared
            .status(id)
            .is_some_and(|status| matches!(status.state, State::Gone | State::Refused));
        if is_over {
            self.supervisors().remove(id);
            if let Ok(pod) = Pod::of(&self.shared.pods, id)
                && let Err(error) = self.shared.job(&pod).remove()
            {
                tracing::warn!(pod = pod.name(), %error, "failed to remove the record of a job");
            }
            self.shared
                .statuses
                .send_if_modified(|statuses| statuses.remove(id).is_some());
        }
    }

    fn used(&self) -> BTreeMap<InstanceId, Duration> {
        let statuses = self.shared.statuses.borrow().clone();
        let serving = statuses
            .into_iter()
            .filter(|(_, status)| status.state == State::Serving);
        serving
            .filter_map(|(id, _)| {
                let pod = Pod::of(&self.shared.pods, &id).ok()?;
                let used = self.shared.cgroups.used(pod.name())?;
                Some((id, used))
            })
            .collect()
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.shared.statuses.subscribe()
    }

    fn inside(&self) -> Option<Arc<dyn InstanceAccess>> {
        Some(Arc::new(LocalAccess(self.shared.clone())))
    }

    fn volumes(&self) -> Option<watch::Receiver<VolumeList>> {
        Some(self.shared.volumes.subscribe())
    }

    fn delete_volumes(&self, volumes: &[VolumeId]) {
        self.shared.volumes.set_unwanted(volumes);
    }
}

impl Drop for LocalDriver {
    /// Ends the supervisors and leaves the instances running.
    fn drop(&mut self) {
        self.shared.recorder.close();
        self.shared.volumes.set_unwanted(&[]);
        let handles = std::mem::take(&mut *self.supervisors());
        let threads: Vec<_> = handles
            .into_values()
            .map(|handle| {
                // Do not wait for a running plugin; the next driver finds its leftovers.
                handle.stopping.store(true, Ordering::Relaxed);
                handle.thread
            })
            .collect();
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a supervisor panicked");
            }
        }
    }
}

/// Checks that an instance can run here at all.
fn admit(shared: &Shared, node: &str, run: &Run) -> Result<(), String> {
    if shared.plugin(node).is_none() {
        let known: Vec<_> = shared.nodes.keys().map(String::as_str).collect();
        return Err(format!(
            "there is no node {node:?}, only {}",
            known.join(", ")
        ));
    }
    spawn::program(run).map(drop)
}

/// Creates a directory that only the agent can read, because it stores environments.
fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
}

/// Returns `None` if another process holds the lock.
fn lock(dir: &Path) -> io::Result<Option<Flock<File>>> {
    let file = File::create(dir.join("lock"))?;
    Ok(Flock::lock(file, FlockArg::LockExclusiveNonblock).ok())
}

/// The directory for private directories and volumes; on disk if the agent has a directory there.
fn data_dir(
    config: &LocalConfig,
    state: Option<PathBuf>,
) -> Result<(PathBuf, Flock<File>), LocalError> {
    let dir = config.data_dir.clone();
    let dir = dir.unwrap_or_else(|| state.unwrap_or(config.run_dir.clone()).join("instances"));
    let error = |source| LocalError::DataDir {
        path: dir.clone(),
        source,
    };
    let path = std::path::absolute(&dir).map_err(error)?;
    let lock = create_private_dir(&path)
        .and_then(|()| lock(&path))
        .map_err(error)?;
    let lock = lock.ok_or_else(|| LocalError::Busy { path: dir.clone() })?;
    Ok((path, lock))
}

fn nodes(config: &LocalConfig) -> Result<BTreeMap<String, Plugin>, LocalError> {
    let mut nodes = BTreeMap::new();
    for node in &config.nodes {
        let plugin = Plugin {
            binary: config.cni_plugin.clone(),
            socket: node.cni_socket.clone(),
            netns: node.netns.clone(),
            own_netns: File::open("/proc/self/ns/net").map_err(LocalError::Netns)?,
        };
        nodes.insert(node.name.clone(), plugin);
    }
    Ok(nodes)
}

fn check_plugin(path: &Path) -> Result<(), LocalError> {
    let plugin = |source| LocalError::Plugin {
        path: path.to_owned(),
        source,
    };
    let metadata = fs::metadata(path).map_err(plugin)?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o111 == 0 {
        return Err(plugin(io::Error::other("it is not an executable file")));
    }
    Ok(())
}
