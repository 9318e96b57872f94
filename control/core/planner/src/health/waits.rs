//! The slots that are not available, up to date and where they belong, as the Knowledge Base records them.

use std::collections::BTreeMap;

use control_model::{
    name::{Name, Slot},
    report::Phase,
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    bindings::{Binding, migration::State},
    pace::Pace,
    query::{data, offline},
};

use super::{Code, Severity};
use crate::plan;

/// The reason why a slot holds up its application's rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub code: Code,
    /// The cluster of its next instance.
    pub cluster: Option<Name>,
    pub reason: String,
    /// Above [`Severity::Progressing`], it cannot progress without an operator.
    pub severity: Severity,
}

pub(super) type Waits = BTreeMap<Slot, Wait>;

impl Wait {
    pub(super) fn new(code: Code, binding: Option<&Binding>) -> Self {
        Self {
            code,
            cluster: binding.map(|it| it.cluster.clone()),
            reason: binding.map_or_else(String::new, |it| it.reason.to_string()),
            severity: Severity::Progressing,
        }
    }

    pub(super) fn because(self, reason: String) -> Self {
        Self { reason, ..self }
    }

    fn towards(self, cluster: &Name) -> Self {
        let cluster = Some(cluster.clone());
        Self { cluster, ..self }
    }

    pub(super) fn stuck_if(mut self, is_stuck: bool) -> Self {
        if is_stuck {
            self.severity = Severity::Warning;
        }
        self
    }

    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.severity > Severity::Progressing
    }

    /// Stuck slots first; slots that only wait for their turn last.
    #[must_use]
    pub fn rank(&self) -> (bool, bool) {
        (!self.is_stuck(), self.code == Code::Outdated)
    }
}

pub(super) fn of_application(kb: &KnowledgeBase, app: &AppState, now_ms: u64) -> Waits {
    let mut waits = Waits::new();
    for (service, goal) in &app.spec.services {
        let service = app.spec.name.service(service);
        let pace = Pace::of(kb, &service, now_ms);
        for slot in (0..goal.replicas).map(|it| service.slot(it)) {
            waits.extend(of_slot((kb, app, now_ms), &pace, &slot).map(|it| (slot, it)));
        }
    }
    waits
}

fn of_slot(
    (kb, app, now_ms): (&KnowledgeBase, &AppState, u64),
    pace: &Pace<'_>,
    slot: &Slot,
) -> Option<Wait> {
    let service = kb.applications().service(&slot.service)?;
    let live = kb.bindings().live(slot).map(|(_, binding)| binding);
    let wait = |code| Wait::new(code, live);
    let stuck = |code, reason| wait(code).because(reason).stuck_if(true);
    let failed = app.failed.as_ref();
    if let Some(reason) = failed.and_then(|it| it.reasons.get(&slot.service.service)) {
        return Some(stuck(Code::RolledBack, reason.clone()));
    }
    if let Some(completion) = kb.applications().completion(slot) {
        let has_failed = completion.exit_code != Some(0);
        return has_failed.then(|| stuck(Code::FailedJob, completion.to_string()));
    }
    if offline::service_since_ms(kb, &slot.service).is_some() {
        let reason = format!("its site is offline; {}", offline::last_state(kb, slot));
        return Some(wait(Code::Offline).because(reason));
    }
    if let Some(live) = live.filter(|it| kb.clusters().is_lost(&it.cluster)) {
        let until_ms = plan::tolerated_until_ms(kb, &slot.service, &live.cluster, now_ms);
        let toleration = until_ms.map_or("", |_| ", and its tolerationSeconds have not passed");
        return Some(match data::data_wait(kb, slot) {
            Some(reason) => stuck(Code::ClusterLost, reason),
            None => wait(Code::ClusterLost)
                .because(format!("cluster {} is lost{toleration}", live.cluster))
                .stuck_if(live.runs_once()),
        });
    }
    if live.is_some_and(|it| it.phase != Phase::Ready && !kb.clusters().is_in_touch(it))
        && let Some(reason) = data::node_data_wait(kb, slot)
    {
        return Some(stuck(Code::NotReady, reason));
    }
    // Once every node has repointed, the source only finishes its connections.
    let moving = kb.bindings().migrating(slot).filter(|it| match it.state {
        State::Checking | State::Starting | State::Repointing { .. } => true,
        _ => live.is_none(),
    });
    if let Some(migration) = moving {
        let target = kb.bindings().binding(slot, migration.target);
        return Some(Wait::new(Code::Moving, target.map(|it| &**it)).towards(&migration.to));
    }
    if let Some(planned) = kb.bindings().moves().get(slot).filter(|_| live.is_some()) {
        return Some(Wait::new(Code::Moving, None).towards(&planned.to));
    }
    if let Some(live) = live.filter(|live| live.template == service.template) {
        return Some(match live.phase {
            Phase::Ready if live.is_job() => {
                wait(Code::Starting).because("it has not completed yet".to_owned())
            }
            Phase::Ready if pace.is_available(&slot.service, live, now_ms) => return None,
            Phase::Ready => wait(Code::OnTrial).because(format!(
                "it must stay ready for {} s",
                pace.soak_ms() / 1_000
            )),
            Phase::Starting => wait(Code::Starting).stuck_if(
                (live.lacks_image() || live.node_wait.is_some())
                    && plan::is_start_overdue(kb, live, now_ms),
            ),
            Phase::NotReady => wait(Code::NotReady),
            Phase::Refused => wait(Code::Refused),
            Phase::Stopped | Phase::Completed => wait(Code::Stopped),
        });
    }
    Some(match kb.bindings().migration(slot) {
        Some(it) if it.holds_back() && it.state_since_ms >= app.changed_ms => {
            let refused = service.refused_by.get(&it.to);
            let reason = refused.map_or(&it.failure, |refused| &refused.reason);
            stuck(Code::RolledBack, reason.clone()).towards(&it.to)
        }
        _ if live.is_some() => wait(Code::Outdated),
        _ => wait(Code::Pending),
    })
}
