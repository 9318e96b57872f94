//! The keeper: a thread that supervises one instance by running the actions of its [`Lifecycle`].
//!
//! From its first probe on, the thread stays in the pod's network namespace, where it sees the listening sockets. It
//! exits when the instance is gone or the driver is dropped. In the latter case the instance keeps running for the next
//! driver to adopt.

mod checks;
mod end;

use std::{
    io,
    net::IpAddr,
    process::Child,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use control_core::assignment::Run;

use super::{
    Shared,
    leftover::{SignalledSet, end_visits},
    pod::{Pod, PodRecord},
    probe::RunningProbe,
    process::{self, SpawnError, ending, exit_code, is_alive},
};
use crate::driver::{
    State, Status,
    health::Check,
    life::{Event, Lifecycle, LifecycleAction},
};

/// Polling interval for the process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Keeper {
    pub(super) shared: Arc<Shared>,
    pub(super) pod: Pod,
    pub(super) kept: PodRecord,
    pub(super) life: Lifecycle,
    /// Stops, each with its grace.
    pub(super) stops: Receiver<Duration>,
    /// Set as soon as a stop was ordered, before it is read.
    pub(super) stopping: Arc<AtomicBool>,
    /// An updated `Run` that is not applied yet.
    pub(super) renewed: Arc<Mutex<Option<Run>>>,
    /// Its process, when this agent started it.
    pub(super) child: Option<Child>,
    /// Whether the thread is in the pod's network namespace.
    pub(super) inside: bool,
    /// The probes of its goal file that are under way.
    pub(super) probing: Vec<(Check, RunningProbe)>,
    /// The processes that have received the stop signal.
    pub(super) told: SignalledSet,
}

impl Keeper {
    /// Supervises the instance until it is gone or the driver is dropped.
    pub(super) fn run(mut self) {
        loop {
            self.look();
            self.renew();
            self.hear();
            self.publish();
            let now = Instant::now();
            let event = match self.life.todo(now) {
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
                    let until = if self.life.has_process() {
                        until.min(now + POLL_INTERVAL)
                    } else {
                        until
                    };
                    match self.stops.recv_timeout(until - now) {
                        Ok(grace) => Some(Event::Stop { grace }),
                        Err(RecvTimeoutError::Timeout) => None,
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                }
            };
            if let Some(event) = event {
                self.life.on(event, Instant::now());
            }
            while let Ok(grace) = self.stops.try_recv() {
                self.life.on(Event::Stop { grace }, Instant::now());
            }
            self.keep_end();
        }
    }

    /// Checks whether its processes still exist.
    fn look(&mut self) {
        if !self.life.has_process() {
            return;
        }
        if let Some(process) = self.kept.process {
            let (how, code) = match &mut self.child {
                Some(child) => match child.try_wait() {
                    Ok(None) => return,
                    Ok(Some(status)) => (ending(status), Some(exit_code(status))),
                    Err(error) => (format!("its process is lost: {error}"), None),
                },
                None if is_alive(process) => return,
                None => ("its process ended".to_owned(), None),
            };
            let exit = self.job_exit(code);
            let how = exit.as_ref().map_or(how, |exit| exit.reason.clone());
            let how = self.shared.why_ended(&self.pod, &self.kept.run, how);
            tracing::info!(
                pod = self.pod.name(),
                how,
                "the process of an instance ended"
            );
            self.child = None;
            self.kept.process = None;
            self.kept.serves = false;
            self.keep();
            self.probing.clear();
            match exit.filter(|exit| exit.completes(self.kept.run.runtime.restart)) {
                Some(exit) => self.complete(exit.code, how),
                None => self.life.on(Event::Ended(how), Instant::now()),
            }
        }
        // A failed listing is repeated before anything is started or removed.
        let left = self.pod.processes().unwrap_or_default();
        if left.is_empty() {
            self.told = SignalledSet::default();
            self.kept.ends = None;
            self.life.on(Event::Cleared, Instant::now());
        } else {
            end_visits(&left);
            self.told.tell(&left, process::stop_signal(&self.kept.run));
        }
    }

    /// Applies new callee addresses: to the hosts file now, and to the environment at the next start.
    fn renew(&mut self) {
        let renewed = self
            .renewed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // A completed job has no folder left to write to.
        let Some(run) = renewed.filter(|_| !matches!(self.life.state(), State::Completed(_)))
        else {
            return;
        };
        self.kept.run.existing_volumes = run.existing_volumes;
        if (&run.env, &run.hosts) == (&self.kept.run.env, &self.kept.run.hosts) {
            return;
        }
        (self.kept.run.env, self.kept.run.hosts) = (run.env, run.hosts);
        self.keep();
        // Without a process, the next start writes the file.
        if self.life.has_process()
            && let Err(error) = self.pod.write_hosts(&self.kept)
        {
            tracing::error!(pod = self.pod.name(), %error, "failed to renew an instance's hosts file");
        }
    }

    fn publish(&mut self) {
        let state = match self.life.state() {
            State::Gone => State::Gone,
            State::Refused => State::Refused,
            // A stop is queued.
            _ if self.stopping.load(Ordering::Relaxed) => State::Stopping,
            state => state,
        };
        let serves = state == State::Serving;
        if serves != self.kept.serves && self.life.has_process() {
            self.kept.serves = serves;
            self.keep();
        }
        let status = Status {
            node: self.kept.node.clone(),
            state,
            life: self.kept.life,
            reason: self.life.reason().to_owned(),
            families: self.kept.families,
            image: Default::default(),
        };
        self.shared.publish(&self.kept.id, status);
    }

    fn keep(&self) {
        if let Err(error) = self.pod.keep(&self.kept) {
            tracing::error!(pod = self.pod.name(), %error, "failed to keep the state of an instance");
        }
    }

    fn attach(&mut self) -> Event {
        match self.try_attach() {
            Ok(addresses) => {
                self.kept.addresses = addresses;
                self.keep();
                Event::Attached
            }
            Err(reason) => {
                tracing::warn!(
                    pod = self.pod.name(),
                    reason,
                    "failed to attach an instance"
                );
                Event::AttachFailed(reason)
            }
        }
    }

    fn try_attach(&self) -> Result<Vec<IpAddr>, String> {
        let plugin = self.shared.plugin(&self.kept.node);
        let plugin = plugin.ok_or_else(|| format!("there is no node {:?}", self.kept.node))?;
        let io = |what: &'static str| move |error: io::Error| format!("failed to {what}: {error}");
        // Persist first, so that the next driver finds everything created below.
        self.pod.keep(&self.kept).map_err(io("keep its state"))?;
        self.pod
            .make_netns()
            .map_err(io("make its network namespace"))?;
        plugin
            .add(&self.pod, &self.kept.id, &self.stopping)
            .map_err(|error| {
                // CNI spec 1.1, section 4: a DEL follows a failed ADD.
                match plugin.del(&self.pod) {
                    Ok(()) => error.to_string(),
                    Err(second) => format!("{error}; and its DEL: {second}"),
                }
            })
    }

    fn start(&mut self) -> Event {
        // Leftovers of an earlier process would hold its ports.
        if let Err(reason) = self.kill_rest() {
            return Event::StartFailed(reason);
        }
        match process::start(&self.shared, &self.pod, &self.kept) {
            Ok((child, process)) => {
                self.child = Some(child);
                self.kept.process = Some(process);
                self.kept.life += 1;
                self.kept.serves = false;
                self.keep();
                Event::Started
            }
            Err(SpawnError::Never(reason)) => Event::StartRefused(reason),
            Err(SpawnError::NotNow(reason)) => Event::StartFailed(reason),
        }
    }
}
