//! The local driver: an instance is a process or a container on this machine, in a network namespace of its own that
//! `weft-cni` attaches by the CNI protocol.
//!
//! ```text
//!  run, stop, forget --> LocalDriver --> supervisor, a thread each --> launcher --> process or container
//!                             '---- statuses <-- shared <--'
//!
//!  helper processes:  launch  enters the sandbox and executes the instance's program, or starts its container
//!                     enter   executes a probe's or a user's command inside it
//!                     fence   stops a single writer at lease expiry; records a job's exit; is a container's parent
//!                     output  copies the output of all instances into their logs
//!                     mover   is the program of an instance that copies or restores volumes
//! ```
//!
//! A node is a network namespace of this machine, or the machine's own. Instances outlive the agent: all that
//! is needed to take one over is in its folder. One driver works on a run directory at a time.
#![deny(unsafe_code)]

mod access;
mod admission;
mod backup;
pub mod config;
mod container;
mod error;
mod forwarder;
mod instance;
mod launcher;
mod linux;
mod mover;
pub mod network;
mod oci;
mod pressure;
mod setup;
mod shared;
mod storage;
mod supervisor;
#[cfg(feature = "testing")]
pub mod testing;

use std::{
    collections::BTreeMap,
    fs::File,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use control_model::{
    assignment::Run,
    copy_order::Retirement,
    goal::publish::Locality,
    name::InstanceId,
    publish::Publication,
    usage::{InstanceStats, Stats},
    volume::VolumeId,
};
use nix::fcntl::Flock;
use tokio::sync::watch;
use weft_agent_driver::{
    Driver, Families, InstanceAccess, State, Status, Statuses, Subscription,
    health::Plan,
    lifecycle::{self, Event, Lifecycle},
};

use self::{
    access::LocalAccess,
    admission::{admit, effective_order},
    instance::pod::{Pod, PodRecord},
    linux::orphans::SignalledSet,
    network::Network,
    setup::{Opened, adopt},
    shared::Shared,
    supervisor::Supervisor,
};
pub use self::{
    forwarder::{forward, forwarder_status},
    instance::output::{OutputError, record},
    launcher::{
        enter::enter,
        fence::{FenceError, fence},
        launch::{LaunchError, launch},
    },
    mover::{move_volumes, relay_mover_status},
    setup::{AgentPaths, LocalError},
};
use crate::config::LocalConfig;

/// Supervisors have shallow call stacks.
const SUPERVISOR_STACK_BYTES: usize = 256 << 10;

/// Runs instances as processes and containers.
#[derive(Debug)]
pub struct LocalDriver {
    shared: Arc<Shared>,
    supervisors: Mutex<BTreeMap<InstanceId, SupervisorHandle>>,
    /// The run directory's and the data directory's; held as long as the driver lives.
    _locks: [Flock<File>; 2],
}

/// The driver's end of a supervisor.
#[derive(Debug)]
struct SupervisorHandle {
    mailbox: supervisor::mailbox::Sender,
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
        let Opened {
            shared,
            locks,
            pods,
        } = setup::open(config, paths)?;
        let driver = Self {
            shared,
            supervisors: Mutex::default(),
            _locks: locks,
        };
        for pod in pods {
            if let Some((record, lifecycle)) = adopt::adopt(&driver.shared, &pod) {
                driver.spawn(pod, record, lifecycle);
            }
        }
        Ok(driver)
    }

    fn spawn(&self, pod: Pod, record: PodRecord, lifecycle: Lifecycle) {
        let id = record.id.clone();
        let status = Status {
            life: record.starts,
            families: record.families,
            image: record.image_status(),
            ..Status::new(&record.node, lifecycle.state(), lifecycle.reason())
        };
        let failed = |error| {
            let reason = format!("failed to start the instance's supervisor: {error}");
            self.refuse(&id, "", &reason);
        };
        let (sender, mailbox) = match supervisor::mailbox::pair() {
            Ok(pair) => pair,
            Err(error) => return failed(error),
        };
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
            mailbox,
            stopping: stopping.clone(),
            pending_run: pending_run.clone(),
            child: None,
            is_in_netns: false,
            probes: Vec::new(),
            hooks: Default::default(),
            pulls: Default::default(),
            folders: Default::default(),
            local_ports: Default::default(),
            backups: Default::default(),
            has_frozen_probes: false,
            is_listening: false,
            limit_failure: None,
            data: Default::default(),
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
                    mailbox: sender,
                    stopping,
                    pending_run,
                    thread,
                };
                self.supervisors().insert(id, handle);
            }
            Err(error) => failed(error),
        }
    }

    fn refuse(&self, id: &InstanceId, node: &str, reason: &str) {
        let status = Status {
            life: self.shared.starts(id),
            ..Status::new(node, State::Refused, reason)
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
        let run = &effective_order(run);
        let is_live = |status: Status| !matches!(status.state, State::Gone | State::Refused);
        if self.shared.status(id).is_some_and(is_live) {
            if let Some(handle) = self.supervisors().get(id) {
                let pending_run = handle.pending_run.lock();
                *pending_run.unwrap_or_else(PoisonError::into_inner) = Some(run.clone());
                handle.mailbox.wake();
            }
            return;
        }
        let pod = match Pod::of(&self.shared.pods, id) {
            Ok(pod) => pod,
            Err(reason) => return self.refuse(id, node, &reason),
        };
        match self.shared.job(&pod).completed() {
            Ok(None) => {}
            Ok(Some((_, status))) => {
                self.supervisors().remove(id);
                return self.shared.publish(id, status);
            }
            Err(error) => return self.refuse(id, node, &error.to_string()),
        }
        // Only now: a job that has run is completed, even if it could not start today.
        let container = match admit(&self.shared, id, node, run) {
            Ok(container) => container,
            Err(reason) => return self.refuse(id, node, &reason),
        };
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
            container,
        };
        self.spawn(pod, record, Lifecycle::new(Instant::now()));
    }

    fn stop(&self, id: &InstanceId, grace: Duration) {
        let Some(mut status) = self.shared.status(id) else {
            let gone = Status::new("", State::Gone, "");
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
                    if handle.mailbox.send(Event::Stop { grace }).is_err() {
                        return;
                    }
                }
            }
        }
        self.shared.publish_unless_gone(id, status);
    }

    fn probe_early(&self, id: &InstanceId) {
        if let Some(handle) = self.supervisors().get(id) {
            // A supervisor that has exited has nothing to probe.
            let _ = handle.mailbox.send(Event::Suspected);
        }
    }

    fn forget(&self, id: &InstanceId) {
        let is_over = self
            .shared
            .status(id)
            .is_some_and(|status| matches!(status.state, State::Gone | State::Refused));
        if is_over {
            self.supervisors().remove(id);
            self.shared.exits().remove(id);
            if let Ok(pod) = Pod::of(&self.shared.pods, id)
                && let Err(error) = self.shared.job(&pod).remove()
            {
                tracing::warn!(pod = pod.name(), %error, "failed to remove a job's state files");
            }
            self.shared
                .statuses
                .send_if_modified(|statuses| statuses.remove(id).is_some());
        }
    }

    fn stats(&self) -> Stats {
        let statuses = self.shared.statuses.borrow().clone();
        let stats = statuses
            .iter()
            .filter(|(_, it)| !it.is_over())
            .map(|(id, status)| {
                let pod = Pod::of(&self.shared.pods, id).ok();
                InstanceStats {
                    epoch: id.epoch,
                    memory_bytes: pod.and_then(|it| self.shared.cgroups.working_set(it.name())),
                    restarts: status
                        .life
                        .saturating_sub((status.state != State::Restarting).into()),
                    last_exit: self.shared.exits().get(id).cloned(),
                }
            });
        Stats(stats.collect())
    }

    fn used(&self) -> BTreeMap<InstanceId, Duration> {
        let statuses = self.shared.statuses.borrow().clone();
        let running = statuses
            .into_iter()
            .filter(|(_, status)| matches!(status.state, State::Serving | State::Silent));
        running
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

    fn subscribe(&self) -> Subscription {
        Subscription {
            volumes: self.shared.volumes.subscribe(),
            hosts: self.shared.hosts.subscribe(),
            ..Subscription::new(self.statuses())
        }
    }

    fn publish(&self, ports: &[Publication]) {
        let ports: Vec<_> = ports.iter().map(Publication::with_one_vip).collect();
        for network in self.shared.networks.values() {
            network.publish(&ports);
        }
        // They offer their instances' ports.
        if ports.iter().any(|it| it.reach.local != Locality::Any) {
            self.supervisors().values().for_each(|it| it.mailbox.wake());
        }
    }

    fn delete_volumes(&self, volumes: &[VolumeId], copies: &[Retirement]) {
        self.shared.volumes.set_unwanted(volumes);
        self.shared.volumes.set_retirements(copies);
    }
}

impl Drop for LocalDriver {
    /// Ends the supervisors and leaves the instances running.
    fn drop(&mut self) {
        self.shared.recorder.close();
        self.shared.volumes.set_unwanted(&[]);
        self.shared.volumes.set_retirements(&[]);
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
                tracing::error!(
                    help = "this is a bug: restart the daemon, and report it (diagnose.md)",
                    "an instance's supervisor thread panicked"
                );
            }
        }
        self.shared.networks.values().for_each(Network::close);
    }
}
