//! Jobs: instances that run to an end.
//!
//! A completion is recorded in the service, so it outlives the binding and its cluster. The binding stays for its logs
//! until the cluster is drained. A new template, as after `weft restart`, runs the job again.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    goal::Restart,
    name::{Name, ServiceName, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use super::{Binding, KnowledgeBase};
use crate::{
    command::Refusal,
    index::{ObjectKey, Touch},
    migration::{FailureCode, Migration},
};

/// The end of one instance of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completion {
    /// `None` if it was given up before its cluster told how it ended.
    pub exit_code: Option<i32>,
    pub cluster: Name,
    /// Log time.
    pub at_ms: u64,
}

impl std::fmt::Display for Completion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.exit_code {
            Some(code) => write!(f, "exited with code {code}"),
            None => f.write_str("was given up before its exit code was known"),
        }
    }
}

impl Binding {
    #[must_use]
    pub fn is_job(&self) -> bool {
        !self.template.runtime.restart.is_always()
    }

    /// Whether it must not be started a second time, even if its outcome is unknown.
    #[must_use]
    pub fn runs_once(&self) -> bool {
        self.template.runtime.restart == Restart::Never
    }
}

impl KnowledgeBase {
    /// The end of a slot's job, if the current version has had it.
    #[must_use]
    pub fn completion(&self, slot: &Slot) -> Option<&Completion> {
        let service = self.services.get(&slot.service)?;
        service.completed.get(&slot.instance)
    }

    pub(super) fn check_incomplete(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.completion(slot) {
            Some(_) => Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: "has completed: weft restart runs it again".to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Refuses a move that would stop a job that runs once, and start it from its beginning.
    pub(super) fn check_repeatable(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.live(slot) {
            Some((_, it)) if it.runs_once() && !it.has_ended() => Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: "has restart: never, and a move would run it again: wait for its end, or use weft restart".to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// True if an instance's exit counts against its version. A new version of a server with ports must serve, whatever its code.
    pub(super) fn is_failed_exit(
        &self,
        name: &ServiceName,
        binding: &Binding,
        report: &InstanceReport,
    ) -> bool {
        report.exit_code.is_some_and(|it| it != 0)
            || self.supports(Feature::Projects)
                && self.updates.contains_key(name)
                && !binding.template.ports.is_empty()
    }

    /// Records a completion if a new phase is one. `binding` is as it was before the report.
    pub(super) fn note_job_end(&mut self, slot: &Slot, binding: &Binding, report: &InstanceReport) {
        let has_ended = match report.phase {
            Phase::Completed => !binding.template.runtime.restart_policy().is_always(),
            Phase::Stopped => binding.runs_once() && binding.phase != Phase::Refused,
            _ => false,
        };
        if binding.phase == Phase::Completed || report.phase == Phase::Completed {
            // Its assignment says whether it has completed.
            self.touch_service(&slot.service, Touch::Bindings);
        }
        let is_target = |it: &Migration| it.target == report.id.epoch;
        if has_ended
            && !binding.is_job()
            && self.migrating(slot).is_some_and(is_target)
            && self.is_current(&slot.service, binding)
        {
            if self.is_failed_exit(&slot.service, binding, report) {
                // The verdict on an update cancels its migrations itself.
                if !self.updates.contains_key(&slot.service) {
                    self.cancel_migration(slot, FailureCode::Other, &report.reason);
                }
                return;
            }
            // It will never serve, and its work is done, so the instance that it replaces has no more use.
            self.forget_migration(slot);
            for (_, epoch) in self.bindings_at(slot.clone()..=slot.clone()) {
                match epoch == report.id.epoch {
                    true => self.set_state(slot, epoch, BindingState::Active),
                    false => self.stop_binding(slot, epoch),
                }
            }
            return self.complete(slot, binding, report.exit_code);
        }
        if !has_ended || binding.state != BindingState::Active {
            return;
        }
        self.complete(slot, binding, report.exit_code);
        let cluster = self.clusters.get(&binding.cluster);
        if report.phase == Phase::Stopped || cluster.is_some_and(|it| it.drained_since_ms.is_some())
        {
            self.stop_binding(slot, report.id.epoch);
        }
    }

    pub(super) fn complete(&mut self, slot: &Slot, binding: &Binding, exit_code: Option<i32>) {
        let at_ms = self.log_time_ms;
        let service = self.services.get_mut(&slot.service);
        if let Some(service) = service.filter(|it| it.template == binding.template) {
            let completion = Completion {
                exit_code,
                cluster: binding.cluster.clone(),
                at_ms,
            };
            let completed = &mut Arc::make_mut(service).completed;
            completed.entry(slot.instance).or_insert(completion);
            self.revise(&slot.service.app());
            self.forget_moves(&slot.service.app());
            self.mark(ObjectKey::Application(slot.service.app()));
        }
    }

    /// Clears a drained cluster of completed jobs. If it is lost, gives up the jobs that must not run twice instead.
    /// Returns true if there were any.
    pub(super) fn end_jobs_in(&mut self, cluster: &Name) -> bool {
        if !self.supports(Feature::Jobs) {
            return false;
        }
        self.settle();
        let is_lost = self.is_lost(cluster);
        let is_over = |_: &Slot, _, it: &Binding| {
            let is_over = match is_lost {
                true => it.runs_once() && !it.has_ended(),
                false => it.phase == Phase::Completed,
            };
            is_over && it.state == BindingState::Active
        };
        let over = self.bindings_in(cluster, is_over);
        for (slot, epoch) in &over {
            if let Some(binding) = self.live(slot).map(|(_, it)| it.clone()) {
                self.complete(slot, &binding, None);
            }
            self.stop_binding(slot, *epoch);
        }
        !over.is_empty()
    }
}
