//! The local driver: an instance is a process on this machine, in a network namespace of its own that the real
//! `weft-cni` attaches by the CNI protocol.
//!
//! ```text
//!  run, stop, forget --> LocalDriver --one keeper (thread) each--> life.rs    what next, without I/O
//!                             |                                    health.rs  ready, hung: what probes mean, without I/O
//!                             |                                    listening.rs, probe.rs   the probes
//!                             |                                    leftover.rs  what outlives its first process
//!                             |                                    pod.rs     folder, namespaces, hosts file
//!                             '-- statuses <-- publish             cni.rs     the plugin, inside the node
//!                                                                  process.rs start, look, signal
//!                                                                  cgroup.rs  share, limit and use
//!  inside --> logs.rs   what instances write, inside.rs   commands inside them
//!  on disk:   volumes.rs   the slots' volumes, job.rs   how jobs ended
//!
//!  processes of their own:  launch.rs  becomes the instance, within surroundings.rs (private.rs, mounts.rs, account.rs)
//!                           enter.rs   becomes a probe's or a user's command inside it
//!                           fence.rs   ends with the lease what has one writer; records a job's exit
//!                           output.rs  carries what all instances print into their logs
//! ```
//!
//! A node is a network namespace of this machine, or the machine's own. Instances outlive the agent: all that
//! is needed to take one over is in its folder. One driver works on a run directory at a time. It runs no
//! images.

mod account;
mod adopt;
mod cgroup;
mod cni;
mod durable;
pub(crate) mod enter;
pub(crate) mod fence;
mod inside;
mod job;
mod keeper;
pub(crate) mod launch;
mod leftover;
mod listening;
mod logs;
mod mounts;
pub(crate) mod output;
mod pod;
mod private;
mod probe;
mod process;
mod secrets;
mod signals;
mod surroundings;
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
    cgroup::Cgroups,
    cni::Plugin,
    inside::LocalAccess,
    job::Job,
    keeper::Keeper,
    leftover::SignalledSet,
    output::Recorder,
    pod::{Pod, PodRecord, sweep},
    process::kill_all,
    volumes::VolumeStore,
};
use crate::{
    config::LocalConfig,
    driver::{
        Driver, Families, InstanceAccess, State, Status, Statuses, VolumeList,
        health::Plan,
        life::{self, Lifecycle},
    },
    lease,
};

/// Keepers have shallow call stacks.
const KEEPER_STACK: usize = 256 << 10;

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
    keepers: Mutex<BTreeMap<InstanceId, Handle>>,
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

#[derive(Debug)]
struct Shared {
    pods: PathBuf,
    /// The lease file, with the deadline for single-writer instances.
    lease: PathBuf,
    /// Private directories and volumes of instances.
    data: PathBuf,
    volumes: Arc<VolumeStore>,
    weft: PathBuf,
    nodes: BTreeMap<String, Plugin>,
    cgroups: Arc<Cgroups>,
    recorder: Arc<Recorder>,
    statuses: watch::Sender<Statuses>,
}

/// The driver's end of a keeper.
#[derive(Debug)]
struct Handle {
    stops: Sender<Duration>,
    stopping: Arc<AtomicBool>,
    renewed: Arc<Mutex<Option<Run>>>,
    thread: JoinHandle<()>,
}

impl LocalDriver {
    /// Takes over the run directory with everything that runs in it.
    ///
    /// # Errors
    /// If a directory cannot be used or another agent works on it, or the plugin is not there.
    pub fn open(config: &LocalConfig, own: AgentPaths) -> Result<Self, LocalError> {
        let run_dir = |source| LocalError::RunDir {
            path: config.run_dir.clone(),
            source,
        };
        // Instances have another working directory.
        let dir = std::path::absolute(&config.run_dir).map_err(run_dir)?;
        let pods = dir.join("pods");
        let lock = make(&pods).and_then(|()| lock(&dir)).map_err(run_dir)?;
        let lock = lock.ok_or_else(|| LocalError::Busy {
            path: config.run_dir.clone(),
        })?;
        let (data, data_lock) = data_dir(config, own.state)?;
        check_plugin(&config.cni_plugin)?;
        if let Err(error) = signals::catch_ignored() {
            tracing::warn!(%error, "instances inherit the signals that this agent ignores");
        }
        sweep(&pods, &data).map_err(run_dir)?;
        let cgroups = Cgroups::find(Path::new("/sys/fs/cgroup"), &config.run_dir);
        let cgroups = Arc::new(cgroups);
        let recorder = Recorder::start(&own.weft, &dir, cgroups.clone());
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
            weft: own.weft,
            data: data.clone(),
            pods,
        });
        let driver = Self {
            shared,
            keepers: Mutex::default(),
            _locks: [lock, data_lock],
        };
        driver.take_over_jobs().map_err(data_dir)?;
        for pod in Pod::list(&driver.shared.pods).map_err(run_dir)? {
            driver.take_over(pod);
        }
        Ok(driver)
    }

    fn spawn(&self, pod: Pod, kept: PodRecord, life: Lifecycle) {
        let id = kept.id.clone();
        let status = Status {
            node: kept.node.clone(),
            state: life.state(),
            life: kept.life,
            reason: life.reason().to_owned(),
            families: kept.families,
            image: Default::default(),
        };
        let (stops, orders) = channel();
        let stopping = Arc::new(AtomicBool::new(false));
        let renewed = Arc::<Mutex<_>>::default();
        let grace = kept.run.runtime.grace_s;
        let grace = grace.map_or(life::GRACE, |s| Duration::from_secs(s.into()));
        let told = kept.ends.and(kept.process);
        let told = SignalledSet::of(told.map(|process| process.pid));
        let keeper = Keeper {
            life: life.with(Plan::of(&kept.run.runtime), grace),
            shared: self.shared.clone(),
            pod,
            kept,
            stops: orders,
            stopping: stopping.clone(),
            renewed: renewed.clone(),
            child: None,
            inside: false,
            probing: Vec::new(),
            told,
        };
        self.shared.publish(&id, status);
        let spawned = std::thread::Builder::new()
            .name("keeper".to_owned())
            .stack_size(KEEPER_STACK)
            .spawn(move || keeper.run());
        match spawned {
            Ok(thread) => {
                let handle = Handle {
                    stops,
                    stopping,
                    renewed,
                    thread,
                };
                self.keepers().insert(id, handle);
            }
            Err(error) => {
                self.refuse(&id, "", format!("failed to start its keeper: {error}"));
            }
        }
    }

    fn refuse(&self, id: &InstanceId, node: &str, reason: String) {
        let status = Status {
            node: node.to_owned(),
            state: State::Refused,
            life: self.shared.life(id),
            reason,
            families: Families::BOTH,
            image: Default::default(),
        };
        self.shared.publish(id, status);
    }

    fn keepers(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Handle>> {
        self.keepers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Driver for LocalDriver {
    fn run(&self, id: &InstanceId, node: &str, run: &Run) {
        let live = |status: Status| !matches!(status.state, State::Gone | State::Refused);
        if self.shared.status(id).is_some_and(live) {
            if let Some(handle) = self.keepers().get(id) {
                let renewed = handle.renewed.lock();
                *renewed.unwrap_or_else(PoisonError::into_inner) = Some(run.clone());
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
                self.keepers().remove(id);
                return self.shared.publish(id, status);
            }
            Err(error) => return self.refuse(id, node, error.to_string()),
        }
        // Only now: a job that has run is completed, even if it could not start today.
        if let Err(reason) = admit(&self.shared, node, run) {
            return self.refuse(id, node, reason);
        }
        let kept = PodRecord {
            id: id.clone(),
            node: node.to_owned(),
            run: run.clone(),
            life: self.shared.life(id),
            serves: false,
            process: None,
            addresses: Vec::new(),
            families: Families::BOTH,
            ends: None,
        };
        self.spawn(pod, kept, Lifecycle::new(Instant::now()));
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
            State::Completed(_) if !self.keepers().contains_key(id) => status.state = State::Gone,
            _ => {
                status.state = State::Stopping;
                if let Some(handle) = self.keepers().get(id) {
                    handle.stopping.store(true, Ordering::Relaxed);
                    // A keeper that has exited has published its final status.
                    if handle.stops.send(grace).is_err() {
                        return;
                    }
                }
            }
        }
        self.shared.publish_unless_over(id, status);
    }

    fn forget(&self, id: &InstanceId) {
        let over = self
            .shared
            .status(id)
            .is_some_and(|status| matches!(status.state, State::Gone | State::Refused));
        if over {
            self.keepers().remove(id);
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
    /// Ends the keepers and leaves the instances running.
    fn drop(&mut self) {
        self.shared.recorder.close();
        self.shared.volumes.set_unwanted(&[]);
        let handles = std::mem::take(&mut *self.keepers());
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
                tracing::error!("a keeper panicked");
            }
        }
    }
}

impl Shared {
    fn plugin(&self, node: &str) -> Option<&Plugin> {
        self.nodes.get(node)
    }

    fn job(&self, pod: &Pod) -> Job {
        Job::of(&self.data, pod)
    }

    fn status(&self, id: &InstanceId) -> Option<Status> {
        self.statuses.borrow().get(id).cloned()
    }

    fn life(&self, id: &InstanceId) -> u64 {
        self.status(id).map_or(0, |status| status.life)
    }

    fn publish(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            statuses.insert(id.clone(), status.clone()).as_ref() != Some(&status)
        });
    }

    /// Publishes what was ordered, unless the keeper was faster.
    fn publish_unless_over(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            let have = statuses.get(id);
            if have.is_some_and(|have| have.state == State::Gone) || have == Some(&status) {
                return false;
            }
            statuses.insert(id.clone(), status);
            true
        });
    }

    /// Describes an instance's exit, mentioning any OOM kill.
    fn why_ended(&self, pod: &Pod, run: &Run, how: String) -> String {
        if self.cgroups.ended_for_memory(pod.name()) == 0 {
            return how;
        }
        let limit = run.runtime.limits.memory;
        let (memory, field) = if limit.get() > 0 {
            (limit, "limits.memory")
        } else {
            (run.requests.memory, "requests.memory")
        };
        format!("out of memory: it may have {memory} ({field}); {how}")
    }

    /// Removes a pod that has no readable state.
    fn clean(&self, pod: &Pod) {
        kill_all(&pod.processes().unwrap_or_default());
        for plugin in self.nodes.values() {
            if let Err(error) = plugin.del(pod) {
                tracing::warn!(pod = pod.name(), %error, "failed to detach what an earlier life left");
            }
        }
        let removed = self.cgroups.remove(pod.name()).and_then(|()| pod.remove());
        if let Err(error) = removed {
            tracing::warn!(pod = pod.name(), %error, "failed to remove what an earlier life left");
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
    process::program(run).map(drop)
}

/// Creates a directory that only the agent can read, because it stores environments.
fn make(dir: &Path) -> io::Result<()> {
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
    let lock = make(&path).and_then(|()| lock(&path)).map_err(error)?;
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
            own: File::open("/proc/self/ns/net").map_err(LocalError::Netns)?,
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
