//! The result of an instance that runs as a Job. It outlasts the pod and the Job, so that nothing runs twice.

use k8s_openapi::api::batch::v1::Job;
use weft_agent_driver::State;

use super::slots::{self, CachedSet};
use crate::{cluster::observed::KILLED, pod_plan::PodInstanceStatus};

/// A Job that is not suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StartedJob {
    runs_once: bool,
    /// By its conditions; only its pod has the true code of a failure.
    exit_code: Option<i32>,
}

/// A Job by `NAMESPACE/NAME`; `None` if it is not Weft's.
pub(crate) fn cached(job: &Job) -> (String, Option<CachedSet>) {
    let conditions = job
        .status
        .iter()
        .flat_map(|it| it.conditions.iter().flatten());
    let exit_code =
        conditions
            .filter(|it| it.status == "True")
            .find_map(|it| match it.type_.as_str() {
                "Complete" => Some(0),
                "Failed" => Some(KILLED),
                _ => None,
            });
    let started = job.spec.as_ref().filter(|it| it.suspend != Some(true));
    slots::of_workload(
        &job.metadata,
        started.map(|it| StartedJob {
            runs_once: it.backoff_limit == Some(0),
            exit_code,
        }),
    )
}

#[derive(Debug, Default)]
pub(crate) struct JobRecord {
    /// True if a Job with `restart: never` has been there, by this agent's or the leads' knowledge.
    pub(crate) has_begun_once: bool,
    node: String,
    result: Option<PodInstanceStatus>,
}

impl JobRecord {
    /// Takes the instance's Job and its status by its pod; returns its final status once it has one.
    pub(crate) fn observe(
        &mut self,
        job: Option<StartedJob>,
        status: &PodInstanceStatus,
    ) -> Option<PodInstanceStatus> {
        self.has_begun_once |= job.is_some_and(|it| it.runs_once);
        if !status.node.is_empty() {
            self.node.clone_from(&status.node);
        }
        let code = job.map_or(self.has_begun_once.then_some(KILLED), |it| it.exit_code);
        self.result = self.result.take().or_else(|| match status.state {
            State::Completed(_) => Some(status.clone()),
            // The pod's watch may lag behind the Job's.
            _ if status.pod.is_some() => None,
            _ => code.map(|code| PodInstanceStatus {
                state: State::Completed(code),
                node: self.node.clone(),
                reason: "its pod is gone".to_owned(),
                pod: None,
            }),
        });
        self.result.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_job_that_may_repeat_runs_again_after_its_deletion() {
        for (runs_once, state, wanted) in [
            (true, State::Completed(3), Some(3)),
            (false, State::Completed(0), Some(0)),
            (true, State::Serving, Some(KILLED)),
            (false, State::Restarting, None),
        ] {
            let status = |state, pod| PodInstanceStatus {
                state,
                node: String::new(),
                reason: String::new(),
                pod,
            };
            let mut record = JobRecord::default();
            record.observe(
                Some(StartedJob {
                    runs_once,
                    exit_code: None,
                }),
                &status(state, Some("uid".to_owned())),
            );
            let result = record.observe(None, &status(State::Starting, None));
            assert_eq!(result.map(|it| it.state), wanted.map(State::Completed));
        }
    }
}
