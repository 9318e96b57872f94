//! The supervisor: a thread that supervises one instance by running the actions of its [`Lifecycle`].
//!
//! From its first probe on, the thread stays in the pod's network namespace, where it sees the listening sockets. It
//! exits when the instance is gone or the driver is dropped. In the latter case the instance keeps running for the next
//! driver to adopt.

mod hooks;
mod image;
mod local_ports;
pub(crate) mod mailbox;
mod probe;
mod probes;
mod termination;

use std::{
    io,
    net::IpAddr,
    process::Child,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::TryRecvError,
    },
    time::{Duration, Instant},
};

use control_model::{assignment::Run, mover::Role};
use weft_agent_driver::{
    State, Status,
    health::Check,
    lifecycle::{Event, Lifecycle, LifecycleAction},
};

use self::{
    hooks::Hooks, image::PullState, local_ports::LocalPorts, mailbox::Mailbox, probe::RunningProbe,
};
use super::{error::SpawnError, shared::Shared};
use crate::{
    backup::Schedule,
    container::{image_volumes, writes::DataWatch},
    instance::pod::{Pod, PodRecord},
    launcher::spawn,
    linux::{
        orphans::{SignalledSet, kill_exec_sessions},
        process::{self, describe_status, exit_code, is_alive},
    },
    storage::mounts::Folders,
};

/// Polling interval for probes, and for the processes of an instance that does not serve.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the age of a serving instance's warnings.
const SERVING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Supervisor {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pod: Pod,
    pub(crate) record: PodRecord,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) mailbox: Mailbox,
    /// Set as soon as a stop was ordered, before it is read.
    pub(crate) stopping: Arc<AtomicBool>,
    /// An updated `Run` that is not applied yet.
    pub(crate) pending_run: Arc<Mutex<Option<Run>>>,
    /// Its process, when this agent started it.
    pub(crate) child: Option<Child>,
    /// True once the thread is in the pod's network namespace.
    pub(crate) is_in_netns: bool,
    /// The probes of its goal file that are under way.
    pub(crate) probes: Vec<(Check, RunningProbe)>,
    pub(crate) hooks: Hooks,
    /// The processes that have received the stop signal.
    pub(crate) signalled: SignalledSet,
    pub(crate) pulls: PullState,
    /// The uploads of its next start.
    pub(crate) folders: Folders,
    pub(crate) local_ports: LocalPorts,
    pub(crate) backups: Schedule,
    /// True while probes run that a backup has frozen.
    pub(crate) has_frozen_probes: bool,
    /// True once a process without probes has listened on one of its ports.
    pub(crate) is_listening: bool,
    /// The reason why it runs without the limit on processes that it got after its start.
    pub(crate) limit_failure: Option<String>,
    pub(crate) data: DataWatch,
}

impl Supervisor {
    /// Supervises the instance until it is gone or the driver is dropped.
    pub(crate) fn run(mut self) {
        loop {
            while self.shared.frozen().contains(&self.record.id) {
                self.has_frozen_probes = self.record.is_serving;
                std::thread::sleep(POLL_INTERVAL);
            }
            self.poll_processes();
            self.apply_pending_run();
            self.reconcile_image();
            self.collect_probes();
            self.run_post_start();
            self.publish();
            self.offer_local_ports();
            self.keep_volumes();
            let now = Instant::now();
            let action = self.lifecycle.next_action(now);
            let has_waited = matches!(action, LifecycleAction::Wait(_));
            let event = match action {
                LifecycleAction::End => return,
                LifecycleAction::Attach => Some(self.attach()),
                LifecycleAction::Start => Some(self.start()),
                LifecycleAction::Probe(check) => self.probe(check),
                LifecycleAction::Terminate => {
                    self.terminate();
                    None
                }
                LifecycleAction::Kill => {
                    self.kill();
                    None
                }
                LifecycleAction::Detach { by_force } => Some(self.detach(by_force)),
                LifecycleAction::Wait(until) => {
                    self.wait(until - now);
                    None
                }
            };
            if let Some(event) = event {
                self.lifecycle.on(event, Instant::now());
            }
            loop {
                match self.mailbox.next_event() {
                    Ok(event) => self.lifecycle.on(event, Instant::now()),
                    Err(TryRecvError::Disconnected) if has_waited => return,
                    Err(_) => break,
                }
            }
            self.save_kill_deadline();
        }
    }

    /// Starts a backup that is due, or locks a sender's volumes.
    fn keep_volumes(&mut self) {
        match self.lifecycle.state() {
            State::Serving => self.backups.poll(&self.shared, &self.record),
            State::Starting | State::Silent | State::Restarting => {}
            _ => self.backups.cancel(),
        }
        if let Some(mover) = self
            .record
            .run
            .mover
            .as_ref()
            .filter(|it| it.role == Role::Send { is_final: true })
            && let Err(error) = self.shared.volumes.lock_for(mover)
        {
            tracing::error!(pod = self.pod.name(), %error, "failed to lock the volumes of a move");
        }
    }

    fn wait(&self, limit: Duration) {
        if !self.lifecycle.has_process() {
            return self.mailbox.wait(None, limit);
        }
        let is_steady = self.lifecycle.state() == State::Serving && self.probes.is_empty();
        let interval = if is_steady {
            SERVING_INTERVAL
        } else {
            POLL_INTERVAL
        };
        self.mailbox.wait(self.record.process, limit.min(interval));
    }

    /// Checks whether its processes still exist.
    fn poll_processes(&mut self) {
        if !self.lifecycle.has_process() {
            return;
        }
        if let Some(process) = self.record.process {
            let (reason, code) = match &mut self.child {
                Some(child) => match child.try_wait() {
                    Ok(None) => return,
                    Ok(Some(status)) => (describe_status(status), Some(exit_code(status))),
                    Err(error) => (format!("its process is lost: {error}"), None),
                },
                None if is_alive(process) => return,
                None => ("its process ended".to_owned(), None),
            };
            let exit = self.job_exit(code);
            let reason = exit.as_ref().map_or(reason, |exit| exit.reason.clone());
            let reason = self
                .shared
                .describe_exit(&self.pod, &self.record.run, reason);
            tracing::info!(
                pod = self.pod.name(),
                reason,
                "the process of an instance ended"
            );
            self.child = None;
            self.record.process = None;
            self.record.is_serving = false;
            self.save_record();
            self.probes.clear();
            self.hooks = Hooks::default();
            self.is_listening = false;
            let (runtime, life) = (&self.record.run.runtime, self.record.starts);
            let (restart, most) = (runtime.restart_policy(), runtime.options().max_restarts);
            match exit.filter(|exit| exit.completes(restart, life, most)) {
                Some(exit) => self.complete(exit.code, reason),
                None => self.lifecycle.on(Event::Ended(reason), Instant::now()),
            }
        }
        // A failed listing is repeated before anything is started or removed.
        let remaining = self.pod.processes().unwrap_or_default();
        if remaining.is_empty() {
            self.signalled = SignalledSet::default();
            self.record.kill_deadline = None;
            self.lifecycle.on(Event::Cleared, Instant::now());
        } else {
            kill_exec_sessions(&remaining);
            self.signalled
                .signal_orphans(&remaining, process::stop_signal(&self.record.run));
        }
    }

    /// Applies new callee addresses: to the hosts file now, and to the environment at the next start.
    fn apply_pending_run(&mut self) {
        let pending_run = self
            .pending_run
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // Its folder is gone, and a new record would keep its secrets there.
        let has_ended = matches!(
            self.lifecycle.state(),
            State::Completed(_) | State::Gone | State::Refused
        );
        let Some(run) = pending_run.filter(|_| !has_ended) else {
            return;
        };
        self.apply_image_order(&run);
        let before = self.record.run.clone();
        let ours = &mut self.record.run;
        (ours.env, ours.hosts, ours.own_names) = (run.env, run.hosts, run.own_names);
        (ours.instance_hosts, ours.any_port) = (run.instance_hosts, run.any_port);
        (ours.existing_volumes, ours.new_folders) = (run.existing_volumes, run.new_folders);
        (ours.group, ours.publishes_unready) = (run.group, run.publishes_unready);
        (ours.transfer, ours.mover, ours.backup) = (run.transfer, run.mover, run.backup);
        ours.keeps_image_volumes |= run.keeps_image_volumes;
        (ours.copies, ours.must_listen) = (run.copies, run.must_listen);
        ours.max_processes = run.max_processes;
        ours.keeps_layer = run.keeps_layer;
        if ours.runtime.external.is_some() && run.runtime.external.is_some() {
            (ours.command, ours.runtime.external) = (run.command, run.runtime.external);
            ours.sharing = run.sharing;
        }
        if *ours == before {
            return;
        }
        if ours.copies != before.copies && ours.mover.is_none() {
            self.shared.volumes.restamp(&self.record.id, ours);
        }
        if ours.keeps_image_volumes
            && !before.keeps_image_volumes
            && self.lifecycle.has_process()
            && let Err(error) = spawn::keep_image_volumes(&self.shared, &self.pod, &self.record)
        {
            tracing::error!(
                pod = self.pod.name(),
                ?error,
                "failed to keep the volumes of a running container's image"
            );
            // Its status goes on to warn of the loss.
            self.record.run.keeps_image_volumes = false;
        }
        if self.record.run.max_processes != before.max_processes && self.lifecycle.has_process() {
            self.limit_failure = self.limit_processes().err();
        }
        if self.record.run.targets() != before.targets() && self.lifecycle.has_process() {
            self.retarget(&before);
        }
        self.save_record();
        // Without a process, the next start writes the file.
        if self.lifecycle.has_process()
            && let Err(error) = self.pod.write_hosts(&self.record)
        {
            tracing::error!(pod = self.pod.name(), %error, "failed to update an instance's hosts file");
        }
    }

    /// Gives a forwarder its new targets. One that an agent of 0.5.0 has started reads no file, and must start again.
    fn retarget(&mut self, before: &Run) {
        let is_updated = match self.pod.has_targets() {
            true => self.pod.write_targets(&self.record.run).is_ok(),
            false => self.record.run.runtime.external == before.runtime.external,
        };
        if !is_updated {
            let reason = "its target has changed".to_owned();
            self.lifecycle.on(Event::Outdated(reason), Instant::now());
        }
    }

    fn limit_processes(&self) -> Result<(), String> {
        let (name, limit) = (self.pod.name(), self.record.run.max_processes);
        let limited = self.shared.cgroups.limit_processes(name, limit);
        limited.map_err(|error| {
            tracing::warn!(pod = name, %error, "failed to limit an instance's processes");
            format!("failed to set its namespace's limit on processes: {error}; enable or delegate the pids cgroup controller")
        })
    }

    fn publish(&mut self) {
        let state = match self.lifecycle.state() {
            State::Gone => State::Gone,
            State::Refused => State::Refused,
            // A stop is queued.
            _ if self.stopping.load(Ordering::Relaxed) => State::Stopping,
            state => state,
        };
        let is_serving = state == State::Serving;
        if is_serving != self.record.is_serving && self.lifecycle.has_process() {
            self.record.is_serving = is_serving;
            self.save_record();
        }
        if let Some(image) = self.record.image().filter(|_| self.lifecycle.has_process()) {
            let private = || self.pod.private(&self.shared.data);
            (self.data).poll(&image.config.volumes, &self.record.run, private);
        }
        let mut status = Status {
            node: self.record.node.clone(),
            state,
            life: self.record.starts,
            reason: self.lifecycle.reason().to_owned(),
            families: self.record.families,
            image: self.image_status(),
            is_listening: self.is_listening,
            node_wait: None,
        };
        if is_serving
            && status.reason.is_empty()
            && let Some(network) = self.shared.networks.get(&self.record.node)
        {
            status.reason = network.warning(self.pod.name()).unwrap_or_default();
        }
        let image = self.record.image();
        let of_image =
            image.and_then(|it| image_volumes::warning(&it.config.volumes, &self.record.run));
        let warnings = of_image
            .into_iter()
            .chain(self.shared.volumes.warning(&self.record.id))
            .chain(self.limit_failure.clone());
        for warning in warnings.filter(|_| is_serving) {
            status.reason = match status.reason.as_str() {
                "" => warning,
                other => format!("{warning}; {other}"),
            };
        }
        self.shared.publish(&self.record.id, status);
    }

    fn save_record(&self) {
        if let Err(error) = self.pod.save_record(&self.record) {
            tracing::error!(
                pod = self.pod.name(),
                %error,
                help = "free space in the run directory, or make it writable",
                "failed to save an instance's state file"
            );
        }
    }

    fn attach(&mut self) -> Event {
        match self.try_attach() {
            Ok(addresses) => {
                self.record.addresses = addresses;
                self.save_record();
                if let Some(network) = self.shared.networks.get(&self.record.node) {
                    let egress = self.record.run.runtime.egress;
                    network.attach(
                        self.pod.name(),
                        self.pod.network_files(&self.record),
                        egress,
                    );
                }
                Event::Attached
            }
            Err(reason) => {
                tracing::warn!(
                    pod = self.pod.name(),
                    reason,
                    help = "check that weft-netmanager runs on this node; weft-netmanager ready says what it waits for",
                    "failed to attach an instance to the network"
                );
                Event::AttachFailed(reason)
            }
        }
    }

    fn try_attach(&self) -> Result<Vec<IpAddr>, String> {
        let plugin = self.shared.plugin(&self.record.node);
        let plugin = plugin.ok_or_else(|| format!("there is no node {:?}", self.record.node))?;
        let io = |what: &'static str| move |error: io::Error| format!("failed to {what}: {error}");
        // Persist first, so that the next driver finds everything created below.
        self.pod
            .save_record(&self.record)
            .map_err(io("save its record"))?;
        self.pod
            .make_netns()
            .map_err(io("make its network namespace"))?;
        let egress = self.record.run.runtime.limits.egress_bandwidth;
        plugin
            .add(&self.pod, &self.record.id, egress, &self.stopping)
            .map_err(|error| {
                // CNI spec 1.1, section 4: a DEL follows a failed ADD.
                match plugin.del(&self.pod) {
                    Ok(()) => error.to_string(),
                    Err(second) => format!("{error}; CNI DEL also failed: {second}"),
                }
            })
    }

    fn start(&mut self) -> Event {
        if let Err(reason) = self.limit_processes() {
            return Event::StartRefused(reason);
        }
        self.limit_failure = None;
        if let Some(event) = self.prepare_container() {
            return event;
        }
        if self.record.run.is_check() {
            let checked = spawn::check(&self.shared, &self.pod, &self.record, &self.folders);
            let reason = "it can run here".to_owned();
            return checked.map_or_else(Event::from, |()| Event::Completed { code: 0, reason });
        }
        self.take_image_healthcheck();
        // Leftovers of an earlier process would hold its ports.
        if let Err(reason) = self.kill_remaining() {
            return Event::StartFailed(reason);
        }
        if !spawn::keeps_layer(&self.shared, &self.pod, &self.record)
            && let Some(container) = &mut self.record.container
        {
            container.hooks_done = 0;
        }
        match spawn::start(&self.shared, &self.pod, &self.record, &self.folders) {
            Ok((child, process)) => {
                self.child = Some(child);
                self.record.process = Some(process);
                // A restart must not bring its upload back over that of a newer instance with the same claim.
                let volumes = &self.record.run.runtime.volumes;
                self.folders.retain(|digest, _| {
                    volumes
                        .iter()
                        .any(|it| it.empty_dir && it.upload.as_ref() == Some(digest))
                });
                self.record.starts += 1;
                self.record.is_serving = false;
                self.save_record();
                Event::Started
            }
            Err(error) => error.into(),
        }
    }
}

impl From<SpawnError> for Event {
    fn from(error: SpawnError) -> Self {
        match error {
            SpawnError::Permanent(reason) => Self::StartRefused(reason),
            SpawnError::Transient(reason) => Self::StartFailed(reason),
        }
    }
}
