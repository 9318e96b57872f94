//! The condition of one slot.

use control_model::{
    name::Slot,
    report::{Phase, WRITE_DENIED},
};
use control_state::{
    applications::{AppState, CANARY_MS},
    bindings::Binding,
    query::{copies, data, nodes, offline},
};

use super::{
    Code, Condition, GRACE_MS, Judge, Readiness, Restarts, Severity, Trial, Wait, condition::worst,
    trials::TrialRules,
};
use crate::plan::is_start_overdue;

/// A longer start is a warning, and a fault once it is overdue.
pub(super) const START_MS: u64 = 60_000;
const CRASH_LOOP_RESTARTS: u64 = 3;
/// Restarts count for this long, which is twice the kubelet's longest back-off.
const RECENT_MS: u64 = 600_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotHealth {
    pub slot: Slot,
    pub condition: Condition,
    /// A rollout is complete once no slot has a wait or a trial.
    pub wait: Option<Wait>,
    pub trial: Option<Trial>,
}

/// The facts that all slots of a service share.
pub(super) struct SlotContext<'a> {
    pub(super) app: &'a AppState,
    pub(super) counts: Readiness,
    pub(super) trial_rules: Option<TrialRules>,
}

impl SlotContext<'_> {
    /// The severity of a missing instance.
    pub(super) const fn shortage(&self) -> Severity {
        match self.counts.ready + self.counts.completed {
            0 => Severity::Fault,
            _ => Severity::Warning,
        }
    }
}

impl Judge<'_> {
    pub(super) fn slot(
        &self,
        slot: Slot,
        wait: Option<Wait>,
        context: &SlotContext<'_>,
    ) -> SlotHealth {
        let kb = self.kb;
        let (live, end) = (
            kb.bindings().live(&slot).map(|(_, it)| it),
            kb.applications().completion(&slot),
        );
        if let Some(since_ms) =
            offline::service_since_ms(kb, &slot.service).filter(|_| end.is_none())
        {
            let cause = offline::last_state(kb, &slot);
            let condition =
                Condition::new(Code::Offline, Severity::Progressing, Some(since_ms), &cause);
            return SlotHealth {
                slot,
                condition,
                wait,
                trial: None,
            };
        }
        let running = live.filter(|_| end.is_none());
        let crashes = running.and_then(|it| self.crashes(&slot, it));
        let has_crashed = crashes
            .as_ref()
            .is_some_and(|it| it.code == Code::CrashLoop);
        let rules = context.trial_rules.as_ref();
        let trial = rules.and_then(|it| self.trial(&slot, it, has_crashed));
        let data = copies::data_problem(kb, &slot);
        let absence = match (end, live) {
            (Some(_), _) => None,
            (None, Some(live)) => self.unready(&slot, live, wait.as_ref(), context),
            (None, None) => self.pending(&slot, wait.as_ref(), context),
        };
        let since_ms = live.map(|it| it.phase_since_ms);
        let at_rest = match end {
            Some(end) => Condition::new(Code::Completed, Severity::Ok, Some(end.at_ms), ""),
            None => Condition::new(Code::Healthy, Severity::Ok, since_ms, ""),
        };
        let all = [
            data.map(|it| Condition::new(Code::Volume, Severity::Fault, None, &it)),
            crashes,
            absence,
            running
                .filter(|it| it.reason.starts_with(WRITE_DENIED))
                .map(|it| Condition::new(Code::WriteDenied, Severity::Warning, None, &it.reason)),
            wait.as_ref().map(|it| self.of_wait(&slot, it, context.app)),
            trial.as_ref().map(|it| {
                let severity = match it.has_failed {
                    true => Severity::Warning,
                    false => Severity::Progressing,
                };
                Condition::new(Code::OnTrial, severity, since_ms, &it.reason)
            }),
        ];
        let condition = worst(all.into_iter().flatten(), |it| it.severity).unwrap_or(at_rest);
        SlotHealth {
            slot,
            condition,
            wait,
            trial,
        }
    }

    fn of_wait(&self, slot: &Slot, wait: &Wait, app: &AppState) -> Condition {
        let since_ms = match wait.code {
            Code::FailedJob => self.kb.applications().completion(slot).map(|it| it.at_ms),
            Code::Moving => self.kb.bindings().migrating(slot).map(|it| it.since_ms),
            Code::Outdated | Code::RolledBack => {
                let service = self.kb.applications().service(&slot.service);
                service.map(|it| it.versions.since_ms).filter(|it| *it > 0)
            }
            Code::Pending | Code::Misplaced | Code::Unreachable | Code::PortClosed => None,
            _ => self
                .kb
                .bindings()
                .live(slot)
                .map(|(_, it)| it.phase_since_ms),
        };
        // Capacity frees up, and slots move together, within seconds.
        let severity = match wait.code {
            Code::Pending | Code::Outdated | Code::Misplaced
                if self.age_ms(app.changed_ms) < GRACE_MS =>
            {
                Severity::Progressing
            }
            _ => wait.severity,
        };
        let cause = match self.kb.bindings().live(slot) {
            Some((_, it)) if wait.code == Code::FailedJob && !it.reason.is_empty() => {
                format!("{} ({})", wait.reason, it.reason)
            }
            _ => wait.reason.clone(),
        };
        Condition::new(wait.code, severity, since_ms, &cause)
    }

    fn crashes(&self, slot: &Slot, live: &Binding) -> Option<Condition> {
        let all = self.evidence.history.restarts.get(slot)?.iter();
        // An update or a move ends the matter.
        let updated_ms = self
            .kb
            .applications()
            .service(&slot.service)?
            .versions
            .since_ms;
        let from_ms = updated_ms
            .max(live.since_ms)
            .max(self.now_ms.saturating_sub(RECENT_MS));
        let mut recent = all.filter(|(it, _)| it.last_ms >= from_ms);
        let count = recent
            .clone()
            .map(|(it, _)| it.count)
            .fold(0, u64::saturating_add);
        let (last, reason) = recent
            .next_back()
            .filter(|_| count >= CRASH_LOOP_RESTARTS && self.kb.clusters().is_in_touch(live))?;
        let has_lasted =
            live.phase == Phase::Ready && self.age_ms(live.phase_since_ms) >= CANARY_MS;
        let (code, severity, since_ms) = match has_lasted {
            true => (Code::Restarts, Severity::Warning, Some(live.phase_since_ms)),
            false => {
                let since_ms = live.failures.as_ref().map(|it| it.since_ms);
                (Code::CrashLoop, Severity::Fault, since_ms)
            }
        };
        let last_ms = last.last_ms;
        Some(Condition {
            restarts: Some(Restarts { count, last_ms }),
            ..Condition::new(code, severity, since_ms, reason)
        })
    }

    /// An instance that has not been ready for longer than a restart or a start takes.
    fn unready(
        &self,
        slot: &Slot,
        live: &Binding,
        wait: Option<&Wait>,
        context: &SlotContext<'_>,
    ) -> Option<Condition> {
        let mut severity = context.shortage();
        if self.kb.clusters().is_lost(&live.cluster) {
            let cause = data::data_wait(self.kb, slot);
            let cause = cause.unwrap_or_else(|| format!("cluster {} is lost", live.cluster));
            return Some(Condition::new(Code::ClusterLost, severity, None, &cause));
        }
        let grace_ms = match live.phase {
            Phase::Ready | Phase::Completed => return None,
            Phase::Starting if !live.lacks_image() => {
                if live.is_withheld
                    || live.is_pulling()
                    || !is_start_overdue(self.kb, live, self.now_ms)
                {
                    severity = Severity::Warning;
                }
                START_MS
            }
            _ => GRACE_MS,
        };
        let since_ms = live.phase_since_ms;
        // The leads know of backups and of other clusters, which its agent does not.
        let must_leave = nodes::must_leave_node(self.kb, slot, live);
        let stuck = wait.filter(|it| (it.code == Code::NotReady || must_leave) && it.is_stuck());
        let cause = match stuck {
            Some(it) => &it.reason,
            None if must_leave && !self.kb.clusters().is_in_touch(live) => {
                "its node is drained and not ready"
            }
            None => &*live.reason,
        };
        (self.age_ms(since_ms) >= grace_ms)
            .then(|| Condition::new(Code::NotReady, severity, Some(since_ms), cause))
    }

    /// A slot that has no instance, and is not between two.
    fn pending(
        &self,
        slot: &Slot,
        wait: Option<&Wait>,
        context: &SlotContext<'_>,
    ) -> Option<Condition> {
        let migration = self.kb.bindings().migrating(slot);
        let is_between = migration.is_some_and(|it| self.age_ms(it.state_since_ms) < START_MS);
        let cause = wait.map_or("", |it| &it.reason);
        (!is_between && self.age_ms(context.app.changed_ms) >= GRACE_MS)
            .then(|| Condition::new(Code::Pending, context.shortage(), None, cause))
    }
}
