//! The trial of instances that no update judges. Without a probe, a process that is about to exit is ready for a moment.
//!
//! There is no version to go back to, so a failed trial changes nothing in the mesh.

use control_model::{
    name::{ServiceName, Slot},
    report::Phase,
};
use control_state::{
    applications::{AppState, CRASH_LOOP_MS},
    base::KnowledgeBase,
    bindings::Binding,
};

use super::Judge;

/// A slot's instance has yet to stay up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trial {
    pub min_ready_ms: u64,
    /// The time for which it may keep failing.
    pub crash_loop_ms: u64,
    /// The reason why it is down again.
    pub failure: Option<String>,
    /// True once it has kept failing for that long.
    pub has_failed: bool,
    pub reason: String,
}

/// An application's image pulls. An instance may exit only because it lacks the service whose image is being pulled.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pulls {
    pub(super) is_running: bool,
    /// The end of the last one, if it began with its binding.
    ended_ms: u64,
}

impl Pulls {
    pub(super) fn of(kb: &KnowledgeBase, app: &AppState, now_ms: u64) -> Self {
        let images = app.spec.services.iter().filter(|it| it.1.image.is_some());
        let slots =
            images.flat_map(|(it, _)| kb.bindings().range(app.spec.name.service(it).slots()));
        let bindings = slots.flat_map(|(_, bindings)| bindings.values());
        bindings
            .filter(|it| it.pull.is_some())
            .fold(Self::default(), |all, it| Self {
                is_running: all.is_running || it.is_pulling() && kb.clusters().is_in_touch(it),
                ended_ms: (all.ended_ms).max(
                    it.since_ms
                        .saturating_add(kb.clusters().pulled_ms(it, now_ms)),
                ),
            })
    }
}

/// The terms of one service's trials.
pub(super) struct TrialRules {
    min_ready_ms: u64,
    crash_loop_ms: u64,
    /// True if every instance has a trial, and not only one that has crashed.
    is_unproven: bool,
    /// Earlier failures do not count; `None` while an image is being pulled.
    counts_from_ms: Option<u64>,
}

impl Judge<'_> {
    /// `None` for a job, during an update, and with `minReadySeconds: 0`.
    pub(super) fn trial_rules(
        &self,
        app: &AppState,
        name: &ServiceName,
        pulls: Pulls,
    ) -> Option<TrialRules> {
        let (goal, service) = (
            self.kb.applications().goal(name)?,
            self.kb.applications().service(name)?,
        );
        let min_ready_ms = self.kb.applications().trial_ms(name);
        if !goal.runtime.restart.is_always()
            || min_ready_ms == 0
            || self.kb.applications().is_on_trial(name)
        {
            return None;
        }
        // The instances that follow the first one of an update need no trial.
        let is_proven = !service.versions.earlier.is_empty()
            && (0..goal.replicas).any(|it| self.has_lasted(&name.slot(it), min_ready_ms));
        let startup_ms = goal.runtime.startup_s.map(|it| u64::from(it) * 1_000);
        Some(TrialRules {
            min_ready_ms,
            crash_loop_ms: startup_ms.unwrap_or(CRASH_LOOP_MS),
            is_unproven: goal.runtime.readiness.is_none() && !is_proven,
            // A change of the goal may bring what it has lacked.
            counts_from_ms: (!pulls.is_running).then_some(app.changed_ms.max(pulls.ended_ms)),
        })
    }

    /// An instance with a probe is on trial only after a crash loop, and cannot fail it.
    pub(super) fn trial(
        &self,
        slot: &Slot,
        rules: &TrialRules,
        has_crashed: bool,
    ) -> Option<Trial> {
        let current = self.current(slot);
        let is_unproven = rules.is_unproven && !current.is_some_and(|it| self.has_pod_probe(it));
        if !(is_unproven || has_crashed)
            || self.has_lasted(slot, rules.min_ready_ms)
            || self.kb.applications().completion(slot).is_some()
        {
            return None;
        }
        let judged = current.filter(|it| is_unproven && self.kb.clusters().is_in_touch(it));
        let failed = judged.and_then(|it| {
            let streak = it.failures.as_ref()?;
            let until_ms = match it.phase {
                Phase::NotReady => self.now_ms,
                _ => it.phase_since_ms,
            };
            let lasted_ms = until_ms.checked_sub(streak.since_ms.max(rules.counts_from_ms?))?;
            (lasted_ms >= rules.crash_loop_ms).then_some(&streak.reason)
        });
        let seconds = rules.min_ready_ms / 1_000;
        Some(Trial {
            min_ready_ms: rules.min_ready_ms,
            crash_loop_ms: rules.crash_loop_ms,
            failure: judged
                .filter(|it| it.phase == Phase::NotReady)
                .map(|it| it.reason.to_string()),
            has_failed: failed.is_some(),
            reason: match failed {
                Some(why) => format!(
                    "kept failing for {}s ({why}): correct it and apply again, or raise startupSeconds if it waits for another service",
                    rules.crash_loop_ms / 1_000
                ),
                None if is_unproven => {
                    format!("it has no readiness probe, so it must stay up for {seconds} s")
                }
                None => format!("it has kept crashing, so it must stay up for {seconds} s"),
            },
        })
    }

    /// True for a pod whose kubelet probes a TCP port, unless it has failed since.
    fn has_pod_probe(&self, binding: &Binding) -> bool {
        let (kb, template) = (self.kb, &binding.template);
        binding.failures.is_none()
            && template.has_probed_port()
            && kb.clusters().is_kubernetes(kb.meta(), &binding.cluster)
    }

    fn current(&self, slot: &Slot) -> Option<&Binding> {
        let live = self.kb.bindings().live(slot).map(|(_, it)| it);
        live.filter(|it| self.kb.applications().is_current(&slot.service, it))
    }

    fn has_lasted(&self, slot: &Slot, min_ready_ms: u64) -> bool {
        self.current(slot).is_some_and(|it| {
            self.kb.clusters().is_ready(it) && it.phase_age_ms(self.now_ms) >= min_ready_ms
        })
    }
}
