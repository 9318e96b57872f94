//! A container's `postStart` and `preStop` hooks. They run one after another, each as a probe's command does.
//!
//! `postStart` runs once for each writable layer. After the agent's restart, a hook that had not ended runs again, perhaps beside
//! its first run.

use std::time::Instant;

use control_model::goal::{
    options::Hook,
    runtime::{Probe, ProbeCheck},
};
use weft_agent_driver::{State, lifecycle::Event};

use super::{Supervisor, probe::RunningProbe};
use crate::{
    container::exec::ExecCommand,
    launcher::{enter, spawn},
};

/// The hooks of one process.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    post_start: Option<RunningProbe>,
    pre_stop: Option<RunningProbe>,
    /// The number of `preStop` hooks that have begun.
    begun: usize,
}

impl Supervisor {
    pub(super) fn next_post_start(&self) -> Option<&Hook> {
        let done = self.record.container.as_ref()?.hooks_done;
        self.record.run.runtime.options().post_start.get(done)
    }

    /// Advances `postStart`. A failure restarts the process.
    pub(super) fn run_post_start(&mut self) {
        let runs = self.record.process.is_some() && self.lifecycle.state() == State::Starting;
        let Some(hook) = self.next_post_start().filter(|_| runs) else {
            self.hooks.post_start = None;
            return;
        };
        let result = match &self.hooks.post_start {
            None => self.begin(hook).map(|it| self.hooks.post_start = Some(it)),
            Some(_) => match self.hooks.post_start.take_if(|it| it.is_finished()) {
                Some(ended) => ended
                    .result()
                    .map(|()| self.note_post_start())
                    .map_err(String::from),
                None => Ok(()),
            },
        };
        if let Err(reason) = result {
            let event = Event::Outdated(format!("its postStart hook failed: {reason}"));
            self.lifecycle.on(event, Instant::now());
        }
    }

    fn note_post_start(&mut self) {
        if let Some(container) = &mut self.record.container {
            container.hooks_done += 1;
        }
        self.save_record();
    }

    /// Advances `preStop`. Returns true once the stop signal is due: all hooks have ended, or the grace period has.
    pub(super) fn run_pre_stop(&mut self) -> bool {
        let is_late = self
            .lifecycle
            .grace_end()
            .is_none_or(|it| Instant::now() >= it);
        if is_late || self.record.process.is_none() {
            self.hooks.pre_stop = None;
            return true;
        }
        let mut result = Ok(());
        if let Some(ended) = self.hooks.pre_stop.take_if(|it| it.is_finished()) {
            result = ended.result().map_err(String::from);
        }
        if result.is_ok() && self.hooks.pre_stop.is_none() {
            let Some(hook) = self
                .record
                .run
                .runtime
                .options()
                .pre_stop
                .get(self.hooks.begun)
            else {
                return true;
            };
            result = self.begin(hook).map(|it| self.hooks.pre_stop = Some(it));
            self.hooks.begun += 1;
        }
        result
            .inspect_err(|reason| {
                tracing::warn!(pod = self.pod.name(), reason, "a preStop hook failed")
            })
            .is_err()
    }

    fn begin(&self, hook: &Hook) -> Result<RunningProbe, String> {
        let find = |user| spawn::find_account(&self.shared, &self.pod, &self.record, user);
        let command = ExecCommand {
            words: hook.command.clone(),
            account: hook.user.as_deref().map(find).transpose()?,
            working_dir: hook.working_dir.clone(),
            env: hook.env.clone(),
        };
        // The leads limit the start, and the grace period the stop.
        let probe = Probe {
            check: ProbeCheck::Exec {
                command: hook.command.clone(),
            },
            initial_delay_s: 0,
            period_s: 0,
            timeout_s: u32::MAX,
            failure_threshold: 1,
            success_threshold: 1,
        };
        let (shared, record) = (self.shared.clone(), self.record.clone());
        let start = move |_: &[String], streams| {
            enter::spawn_in_container(&shared, &record, &command, streams)
        };
        RunningProbe::begin(&probe, &[], Box::new(start)).map_err(|error| error.to_string())
    }
}
