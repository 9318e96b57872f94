//! The progress of an application's rollout, for the control API and for goals that clusters declare.

use std::{cell::LazyCell, collections::BTreeMap};

use control_api::rollout::{BlockedLink, CompletedSlot, NAMED, Rollout, SlotState, WaitingSlot};
use control_model::{
    name::{AppName, ServiceName, Slot},
    placement::Verdict,
    report::Phase,
    text::grouped_refusals,
};
use control_planner::{
    placement,
    plan::{self, Delay, Unsettled},
};
use control_state::{
    base::{AppState, Binding, KnowledgeBase},
    eligibility::View,
    migration::State as Step,
    paths::{LinkPath, link_paths, unknown_links},
    update::{Hold, Pace},
};

pub use self::callers::warnings;

mod callers;
mod ports;
#[cfg(test)]
mod tests;
mod trial;

/// The progress as the Knowledge Base records it, without the [`warnings`].
pub fn rollout(base: &KnowledgeBase, name: &AppName, now_ms: u64) -> Option<Rollout> {
    let app = base.applications.get(name)?;
    let (mut waiting, mut completed) = (Vec::new(), Vec::new());
    let mut wanted = 0;
    for (service, goal) in &app.spec.services {
        let service = name.service(service);
        let pace = Pace::of(base, &service, now_ms);
        wanted += goal.replicas;
        for slot in (0..goal.replicas).map(|instance| service.slot(instance)) {
            completed.extend(base.completion(&slot).map(|it| CompletedSlot {
                slot: slot.to_string(),
                exit_code: it.exit_code,
            }));
            waiting.extend(wait((base, app, now_ms), &pace, &slot).map(|wait| (wait, slot)));
        }
    }
    let links = LinkReport::of(base, (name, app), now_ms, &waiting);
    waiting.extend(links.callers.into_iter().map(|(slot, wait)| (wait, slot)));
    let updated = wanted - u32::try_from(waiting.len()).unwrap_or(wanted);
    // Stuck slots first; slots that only wait for their turn last.
    let order = |wait: &WaitingSlot| (!wait.is_stuck, wait.state == SlotState::Outdated);
    waiting.sort_by_key(|(wait, _)| order(wait));
    waiting.truncate(NAMED);
    let view = LazyCell::new(|| View::new(base, now_ms));
    for (wait, slot) in waiting.iter_mut().filter(|(wait, _)| !wait.is_stuck) {
        let is_lost = base
            .live(slot)
            .is_some_and(|(_, it)| base.is_lost(&it.cluster));
        match wait.state {
            SlotState::Outdated => {
                delayed(wait, base, plan::update_delay(base, &view, slot, now_ms))
            }
            SlotState::Pending | SlotState::Refused => {
                look_around(wait, placement::verdicts(&view, slot))
            }
            SlotState::NotReady if is_lost => look_around(wait, placement::verdicts(&view, slot)),
            _ => {}
        }
        if let Some(preemption) = base.preemption(slot) {
            wait.reason = match wait.reason.is_empty() {
                true => preemption.to_string(),
                false => format!("{preemption}; {}", wait.reason),
            };
        }
    }
    waiting.sort_by_key(|(wait, _)| order(wait));
    completed.sort_by_key(|it| it.exit_code == Some(0));
    completed.truncate(NAMED);
    Some(Rollout {
        name: name.to_string(),
        generation: app.generation,
        wanted,
        updated,
        waiting: waiting.into_iter().map(|(wait, _)| wait).collect(),
        completed,
        on_trial: trial::slots(base, &app.spec, now_ms),
        blocked_links: links.blocked,
        is_pulling: is_pulling(base, (name, app)),
        notes: links.relayed,
        warnings: Vec::new(),
        index: base.index,
    })
}

fn is_pulling(base: &KnowledgeBase, (name, app): (&AppName, &AppState)) -> bool {
    let images = app
        .spec
        .services
        .iter()
        .filter(|(_, it)| it.image.is_some());
    let slots = images.flat_map(|(service, _)| base.slots.range(name.service(service).slots()));
    let mut bindings = slots.flat_map(|(_, bindings)| bindings.values());
    bindings.any(|it| it.is_pulling() && base.is_in_touch(it))
}

/// The links of an application that are not known to be direct, and the faults of its `ingress`.
#[derive(Default)]
struct LinkReport {
    /// The slots that wait only for a path.
    callers: BTreeMap<Slot, WaitingSlot>,
    blocked: Vec<BlockedLink>,
    relayed: Vec<String>,
}

impl LinkReport {
    fn of(
        base: &KnowledgeBase,
        (name, app): (&AppName, &AppState),
        now_ms: u64,
        waiting: &[(WaitingSlot, Slot)],
    ) -> Self {
        let mut report = Self::default();
        let services = || app.spec.services.keys().map(|it| name.service(it));
        for path in services().flat_map(|it| link_paths(base, &it)) {
            let reason = path.to_string();
            if !path.pair.is_unreachable() {
                report.relayed.push(reason);
                continue;
            }
            let is_stuck = is_final(base, name, &path);
            for slot in path.callers {
                report.hold(base, slot, (SlotState::NotReady, &reason), is_stuck);
            }
            report.block([&name.service(&path.link.from), &path.link.to], reason);
        }
        for service in services() {
            report.add_ingress(base, &service, waiting);
            report.add_ports(base, &service);
        }
        // This reads every pair of hosts, so it comes last.
        if waiting.is_empty() && report.blocked.is_empty() {
            for (slot, reason) in services().flat_map(|it| unknown_links(base, &it, now_ms)) {
                let caller = slot.service.clone();
                let links = app.spec.links.iter().filter(|it| it.from == caller.service);
                report.hold(base, slot, (SlotState::Starting, &reason), false);
                report.block([&caller].into_iter().chain(links.map(|it| &it.to)), reason);
            }
        }
        for (_, slot) in waiting {
            report.callers.remove(slot);
        }
        // A slot that was scaled away is not counted.
        let replicas = |slot: &Slot| base.goal(&slot.service).map_or(0, |it| it.replicas);
        report
            .callers
            .retain(|slot, _| slot.instance < replicas(slot));
        report.relayed.truncate(NAMED);
        report
    }

    fn add_ingress(
        &mut self,
        base: &KnowledgeBase,
        service: &ServiceName,
        waiting: &[(WaitingSlot, Slot)],
    ) {
        for fault in callers::ingress_faults(base, service) {
            // A slot that still waits may come up within reach.
            let is_stuck = fault.is_lasting
                && !is_moving(base, &service.app())
                && waiting.iter().all(|(_, slot)| slot.service != *service);
            let is_ready = |slot: &&Slot| base.live(slot).is_some_and(|(_, it)| base.is_ready(it));
            for slot in callers::slots(base, service).filter(is_ready) {
                self.hold(
                    base,
                    slot.clone(),
                    (SlotState::NotReady, &fault.reason),
                    is_stuck,
                );
            }
            self.block([service], fault.reason);
        }
    }

    fn block<'a>(&mut self, ends: impl IntoIterator<Item = &'a ServiceName>, reason: String) {
        let services = ends.into_iter().map(ToString::to_string).collect();
        self.blocked.push(BlockedLink { services, reason });
    }

    fn hold(
        &mut self,
        base: &KnowledgeBase,
        slot: Slot,
        (state, reason): (SlotState, &str),
        is_stuck: bool,
    ) {
        let wait = WaitingSlot {
            reason: reason.to_owned(),
            is_stuck,
            ..say(&slot, state, base.live(&slot).map(|(_, it)| it))
        };
        self.callers.entry(slot).or_insert(wait);
    }
}

/// True if a link's break has lasted, and placement moves neither end.
fn is_final(base: &KnowledgeBase, name: &AppName, path: &LinkPath<'_>) -> bool {
    let (a, b) = (path.pair.reporter.cluster, path.pair.peer.cluster);
    base.paths.has_lasting_break(a, b)
        && !is_moving(base, name)
        && !is_moving(base, &path.link.to.app())
}

/// Adds to a rollout that looks complete the slots that are about to move, or that break their constraints.
pub fn add_unsettled(rollout: &mut Rollout, unsettled: BTreeMap<Slot, Unsettled>) {
    let count = u32::try_from(unsettled.len()).unwrap_or(u32::MAX);
    rollout.updated = rollout.updated.saturating_sub(count);
    let waiting = unsettled
        .into_iter()
        .take(NAMED)
        .map(|(slot, why)| match why {
            Unsettled::Moves(to) => WaitingSlot {
                cluster: Some(to.to_string()),
                ..say(&slot, SlotState::Moving, None)
            },
            Unsettled::Misplaced {
                cluster,
                reasons,
                may_change,
            } => WaitingSlot {
                cluster: Some(cluster.to_string()),
                reason: format!(
                    "its placement violates its constraints: {}",
                    reasons.join(", ")
                ),
                is_stuck: !may_change,
                ..say(&slot, SlotState::Outdated, None)
            },
        });
    rollout.waiting.extend(waiting);
}

/// Whether a slot of the application migrates.
fn is_moving(base: &KnowledgeBase, name: &AppName) -> bool {
    let mut migrations = base.migrations.iter();
    migrations.any(|(slot, it)| it.state.is_running() && slot.service.app() == *name)
}

fn say(slot: &Slot, state: SlotState, binding: Option<&Binding>) -> WaitingSlot {
    WaitingSlot {
        slot: slot.to_string(),
        state,
        cluster: binding.map(|binding| binding.cluster.to_string()),
        reason: binding.map_or_else(String::new, |binding| binding.reason.to_string()),
        is_stuck: false,
    }
}

/// The reason that a slot is not done; `None` if it is available, up to date and where it belongs.
fn wait(
    (base, app, now_ms): (&KnowledgeBase, &AppState, u64),
    pace: &Pace<'_>,
    slot: &Slot,
) -> Option<WaitingSlot> {
    let service = base.services.get(&slot.service)?;
    let live = base.live(slot).map(|(_, binding)| binding);
    let stuck = |state, reason: String| WaitingSlot {
        reason,
        is_stuck: true,
        ..say(slot, state, live)
    };
    let failed = app.failed.as_ref();
    if let Some(reason) = failed.and_then(|it| it.reasons.get(&slot.service.service)) {
        return Some(stuck(SlotState::RolledBack, reason.clone()));
    }
    if let Some(completion) = base.completion(slot) {
        let has_failed = completion.exit_code != Some(0);
        return has_failed.then(|| stuck(SlotState::Stopped, completion.to_string()));
    }
    if let Some(live) = live.filter(|it| base.is_lost(&it.cluster)) {
        let until_ms = plan::tolerated_until_ms(base, &slot.service, &live.cluster, now_ms);
        let toleration = until_ms.map_or("", |_| ", and its tolerationSeconds have not passed");
        return Some(match base.data_wait(slot) {
            Some(reason) => stuck(SlotState::NotReady, reason),
            None => WaitingSlot {
                is_stuck: live.runs_once(),
                ..stuck(
                    SlotState::NotReady,
                    format!("cluster {} is lost{toleration}", live.cluster),
                )
            },
        });
    }
    if live.is_some_and(|it| it.phase != Phase::Ready && !base.is_in_touch(it))
        && let Some(reason) = base.node_data_wait(slot)
    {
        return Some(stuck(SlotState::NotReady, reason));
    }
    let migration = base.migrations.get(slot);
    // Once every node has repointed, the source only finishes its connections.
    let moving = base.migrating(slot).filter(|it| match it.state {
        Step::Starting | Step::Repointing { .. } => true,
        _ => live.is_none(),
    });
    if let Some(migration) = moving {
        let target = base
            .slots
            .get(slot)
            .and_then(|it| it.get(&migration.target));
        return Some(WaitingSlot {
            cluster: Some(migration.to.to_string()),
            ..say(slot, SlotState::Moving, target.map(|it| &**it))
        });
    }
    if let Some(planned) = base.moves.get(slot).filter(|_| live.is_some()) {
        return Some(WaitingSlot {
            cluster: Some(planned.to.to_string()),
            ..say(slot, SlotState::Moving, None)
        });
    }
    if let Some(live) = live.filter(|live| live.template == service.template) {
        let starting = |reason| WaitingSlot {
            reason,
            ..say(slot, SlotState::Starting, Some(live))
        };
        return Some(match live.phase {
            Phase::Ready if live.is_job() => starting("it has not completed yet".to_owned()),
            Phase::Ready if pace.is_available(&slot.service, live, now_ms) => return None,
            Phase::Ready => starting(format!(
                "it must stay ready for {} s",
                pace.soak_ms() / 1_000
            )),
            Phase::Starting => WaitingSlot {
                is_stuck: live.lacks_image() && plan::is_start_overdue(base, live, now_ms),
                ..say(slot, SlotState::Starting, Some(live))
            },
            Phase::NotReady => say(slot, SlotState::NotReady, Some(live)),
            Phase::Refused => say(slot, SlotState::Refused, Some(live)),
            Phase::Stopped | Phase::Completed => say(slot, SlotState::Stopped, Some(live)),
        });
    }
    Some(match migration {
        Some(it) if it.holds_back() && it.state_since_ms >= app.changed_ms => {
            let refused = service.refused_by.get(&it.to);
            let reason = refused.map_or(&it.failure, |refused| &refused.reason);
            WaitingSlot {
                cluster: Some(it.to.to_string()),
                ..stuck(SlotState::RolledBack, reason.clone())
            }
        }
        _ if live.is_some() => say(slot, SlotState::Outdated, live),
        _ => say(slot, SlotState::Pending, None),
    })
}

/// Gives an outdated slot the reason for its delay. It is stuck unless another slot's progress ends that.
fn delayed(wait: &mut WaitingSlot, base: &KnowledgeBase, delay: Option<Delay>) {
    let Some(delay) = delay else {
        return;
    };
    wait.reason = delay.to_string();
    let is_at_rest = || {
        wait.slot
            .parse()
            .is_ok_and(|slot: Slot| !is_moving(base, &slot.service.app()))
    };
    wait.is_stuck = matches!(delay, Delay::Unfit(_) | Delay::Held(Hold::NoRoom)) && is_at_rest();
}

/// Marks a slot as stuck, with the reasons, if no cluster can take it.
fn look_around(wait: &mut WaitingSlot, verdicts: BTreeMap<control_model::name::Name, Verdict>) {
    let mut refused = Vec::new();
    for (cluster, verdict) in &verdicts {
        match verdict {
            Verdict::Refused(why) => refused.push((cluster.as_str(), why.as_slice())),
            Verdict::Eligible(_) => return,
        }
    }
    wait.is_stuck = true;
    let reasons = grouped_refusals(refused.into_iter());
    wait.reason = match reasons.is_empty() {
        true => "there is no cluster: see weft get clusters".to_owned(),
        false => reasons.join("; "),
    };
}
