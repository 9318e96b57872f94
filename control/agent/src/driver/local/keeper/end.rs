//! Termination and cleanup of a keeper's instance.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::{Keeper, POLL_INTERVAL};
use crate::{
    driver::{
        State,
        life::Event,
        local::{
            durable,
            job::Exit,
            process::{self, is_fence, kill_all},
        },
    },
    lease::since_boot,
};

/// Timeout for killed processes to disappear.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);
const DYING_LOOK: Duration = Duration::from_millis(5);

impl Keeper {
    /// Sends the stop signal to the main process group. Leftovers get it after the main process exits.
    pub(super) fn terminate(&mut self) {
        self.probing.clear();
        if let Some(process) = self.kept.process {
            // A fence sends the configured stop signal itself.
            let signal = match is_fence(process) {
                true => Signal::SIGTERM,
                false => process::stop_signal(&self.kept.run),
            };
            process::signal(process, signal);
            self.told.group = Some(process.pid);
        }
        self.life.terminated();
    }

    pub(super) fn kill(&mut self) {
        if let Some(process) = self.kept.process {
            process::signal(process, Signal::SIGKILL);
        }
        kill_all(&self.pod.processes().unwrap_or_default());
        self.life.killed(Instant::now());
    }

    /// Persists the SIGKILL deadline, so that an agent restart does not extend it.
    pub(super) fn keep_end(&mut self) {
        let left = self.life.killed_at();
        let left = left.map(|at| at.saturating_duration_since(Instant::now()));
        let is_news = match (left, self.kept.ends) {
            (Some(left), Some(ends)) => since_boot() + left + POLL_INTERVAL < ends,
            (left, ends) => left.is_some() != ends.is_some(),
        };
        if is_news {
            self.kept.ends = left.map(|left| since_boot() + left);
            self.keep();
        }
    }

    /// The exit of a job's process; `None` for any other instance. `seen` is the exit code of the keeper's child.
    pub(super) fn job_exit(&self, seen: Option<i32>) -> Option<Exit> {
        let is_job = !self.kept.run.runtime.restart.is_always();
        is_job.then(|| self.shared.job(&self.pod).exit(seen))
    }

    /// Ends a job for good, and records what only the keeper knows: a failed probe, or a fence that was killed.
    pub(super) fn complete(&mut self, code: i32, reason: String) {
        let event = Event::Completed { code, reason };
        self.life.on(event, Instant::now());
        if self.life.state() != State::Completed(code) {
            return;
        }
        let reason = self.life.reason().to_owned();
        let path = self.shared.job(&self.pod).exit_path();
        if let Err(error) = durable::write(&path, &Exit { code, reason }) {
            tracing::error!(pod = self.pod.name(), %error, "failed to record the exit code of a job");
        }
    }

    pub(super) fn detach(&mut self, by_force: bool) -> Event {
        match self.try_detach(by_force) {
            Ok(()) => Event::Detached,
            Err(reason) => {
                tracing::warn!(
                    pod = self.pod.name(),
                    reason,
                    "failed to remove an instance"
                );
                Event::DetachFailed(reason)
            }
        }
    }

    fn try_detach(&self, by_force: bool) -> Result<(), String> {
        self.kill_rest()?;
        self.shared.volumes.release(&self.kept.id);
        let name = self.pod.name();
        if matches!(self.life.state(), State::Completed(_))
            && let Err(error) = self.shared.job(&self.pod).keep_logs(&self.pod)
        {
            tracing::warn!(pod = name, %error, "failed to keep the logs of a job");
        }
        let detached = match self.shared.plugin(&self.kept.node) {
            Some(plugin) => plugin.del(&self.pod).map_err(|error| error.to_string()),
            None => Ok(()),
        };
        let unlimited = self.shared.cgroups.remove(name);
        let unlimited = unlimited.map_err(|error| format!("failed to remove its cgroup: {error}"));
        if let Err(reason) = detached.and(unlimited) {
            if !by_force {
                return Err(reason);
            }
            tracing::error!(pod = name, reason, "removing an instance in spite of it");
        }
        self.pod
            .remove()
            .map_err(|error| format!("failed to remove its folder: {error}"))
    }

    /// Ends whatever still runs in the pod.
    pub(super) fn kill_rest(&self) -> Result<(), String> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            let left = self
                .pod
                .processes()
                .map_err(|error| format!("failed to list its processes: {error}"))?;
            if !kill_all(&left) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(format!("its processes {left:?} do not end"));
            }
            std::thread::sleep(DYING_LOOK);
        }
    }
}
