//! Decides where a slot gets its new version, and whether an update has worked or failed.

use control_model::{
    host::NodeNeeds,
    name::{Name, ServiceName, Slot},
    placement::{Load, Reservation, Verdict},
    report::Phase,
};
use control_state::{
    applications::{CRASH_LOOP_MS, Update},
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{Event, Migration, Reason},
    },
    command::Command,
    eligibility::{Unfit, View},
    pace::{Hold, Pace, Way},
    query::{data, relearning, versions},
};

use super::{
    Deadlines, Inputs, pending_pods,
    reservations::is_leaving,
    wants::{not_ready_limit_ms, start_limit_ms},
};
use crate::placement;

/// An update waits for a stopping instance for its grace period and this long: its longest drain, and time for the reports.
const STOP_MARGIN_MS: u64 = 120_000;

/// The reason why an outdated slot is not being updated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Delay {
    #[error(transparent)]
    Held(#[from] Hold),
    /// No cluster takes the new version; holds the reasons of the slot's own.
    #[error("the new version cannot run there: {}", .0.join(", "))]
    Unfit(Vec<String>),
    #[error(
        "it runs a version that the leads have lost: apply that goal file again, or weft restart {0} starts their older one on its volumes"
    )]
    Downgrade(ServiceName),
    #[error("it needs the room of an instance of {0} that is stopping")]
    Stopping(Slot),
    #[error(
        "only {0} has room for a second copy, and it is drained or away: bring it back, or set maxUnavailable: 1 to stop this instance first"
    )]
    RoomAway(String),
    #[error("the pending pod of job {0} would take its room: add a node, or delete that job")]
    RivalJob(Slot),
}

/// The reason why an outdated slot cannot be updated at `now_ms`, if there is one.
#[must_use]
pub fn update_delay(
    kb: &KnowledgeBase,
    view: &View<'_>,
    slot: &Slot,
    now_ms: u64,
) -> Option<Delay> {
    target(view, kb, &Pace::of(kb, &slot.service, now_ms), slot).err()
}

/// The place of a slot's new version.
pub(super) struct Target {
    pub(super) cluster: Name,
    pub(super) way: Way,
    /// Whether it stops first only because a second copy fits nowhere.
    pub(super) is_last_resort: bool,
    /// Whether its pod has to wait for a node.
    pub(super) is_pending: bool,
}

pub(super) fn target(
    view: &View<'_>,
    kb: &KnowledgeBase,
    pace: &Pace<'_>,
    slot: &Slot,
) -> Result<Target, Delay> {
    let target = choose(view, kb, pace, slot)?;
    let stopping = kb.bindings().live(slot).filter(|(_, it)| {
        target.way == Way::StopFirst && it.cluster == target.cluster && kb.clusters().is_ready(it)
    });
    match stopping.and_then(|(_, it)| pending_pods::rival_job(view, it)) {
        Some(job) => Err(Delay::RivalJob(job)),
        None => Ok(target),
    }
}

/// Chooses the slot's own cluster if both copies fit, else the cheapest other with room, else a pending pod. It stops the
/// old one first only after that.
fn choose(
    view: &View<'_>,
    kb: &KnowledgeBase,
    pace: &Pace<'_>,
    slot: &Slot,
) -> Result<Target, Delay> {
    if kb
        .bindings()
        .live(slot)
        .is_some_and(|(_, it)| relearning::would_downgrade(kb, slot, it))
    {
        return Err(Delay::Downgrade(slot.service.clone()));
    }
    let way = pace.way(slot)?;
    let (_, binding) = kb.bindings().live(slot).ok_or(Delay::Unfit(Vec::new()))?;
    // The new version mounts a volume that the running one does without.
    if kb.clusters().is_ready(binding)
        && kb.clusters().is_in_touch(binding)
        && data::is_data_away(kb, slot)
    {
        return Err(Delay::Unfit(Vec::from_iter(data::node_data_wait(kb, slot))));
    }
    let here = &binding.cluster;
    let to = |cluster: &Name, way| Target {
        cluster: cluster.clone(),
        way,
        is_last_resort: false,
        is_pending: false,
    };
    let held = Reservation::New;
    let reasons = view.refusals(slot, here, held);
    let lacks_only_room = reasons.iter().all(Unfit::is_lack_of_room);
    let fits_alone = lacks_only_room && fits_in_its_place(view, kb, slot, binding);
    if reasons.is_empty() || fits_alone && way == Way::StopFirst {
        return Ok(to(here, way));
    }
    if fits_alone && pace.prefers_stopping() {
        return Ok(to(here, pace.without_room(slot)?));
    }
    let may_leave = control_state::eligibility::stay_in_update(kb, slot).is_none()
        || data::volume_objection(kb, slot, here).is_some();
    let verdicts = may_leave
        .then(|| placement::verdicts(view, slot))
        .into_iter()
        .flatten();
    let others = verdicts.filter_map(|(name, verdict)| match verdict {
        Verdict::Eligible(parts) if name != *here => Some((parts.total(), name)),
        _ => None,
    });
    let is_usable = |cluster: &Name| {
        cluster == here
            || may_leave
                && view
                    .refusals(slot, cluster, held)
                    .iter()
                    .all(Unfit::is_lack_of_room)
    };
    if let Some((_, other)) = others.min() {
        return Ok(to(&other, way));
    }
    // An instance that serves nobody may as well make room itself.
    let should_wait = lacks_only_room && (kb.clusters().is_ready(binding) || !fits_alone);
    if should_wait && let Some(other) = stopping(kb, &slot.service, view.now_ms, is_usable) {
        return Err(Delay::Stopping(other.clone()));
    }
    let is_only_full = || {
        let view = view.clone().with_pending_pods();
        view.refusals(slot, here, held).is_empty()
    };
    if view.has_scheduler() && pending_pods::may_surge(view, slot, way) && is_only_full() {
        return Ok(Target {
            is_pending: true,
            ..to(here, way)
        });
    }
    if !fits_alone {
        let reasons = reasons.iter().map(ToString::to_string);
        return Err(Delay::Unfit(reasons.collect()));
    }
    let way = pace.without_room(slot)?;
    if is_last_serving(kb, slot, binding)
        && let Some(node) = absent_room(view, kb, slot, |it| it == here || may_leave)
    {
        return Err(Delay::RoomAway(node));
    }
    Ok(Target {
        is_last_resort: true,
        ..to(here, way)
    })
}

fn is_last_serving(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let others = kb
        .bindings()
        .range(slot.service.slots())
        .filter(|it| it.0 != slot);
    let mut live = others.filter_map(|(other, _)| kb.bindings().live(other));
    kb.clusters().is_ready(binding) && !live.any(|(_, it)| kb.clusters().is_ready(it))
}

/// A node that could take the slot's new version if it were not drained, or had not just gone away.
fn absent_room(
    view: &View<'_>,
    kb: &KnowledgeBase,
    slot: &Slot,
    is_usable: impl Fn(&Name) -> bool,
) -> Option<String> {
    let (goal, needs) = (
        kb.applications().goal(&slot.service)?,
        view.node_needs(&slot.service)?,
    );
    let mut absent = view.is.nodes.absent.iter();
    let found = absent.find(|(node, capacity, host)| {
        let mut reasons = Vec::new();
        view.constraints(&slot.service, goal, &node.cluster, &mut reasons);
        reasons.is_empty()
            && is_usable(&node.cluster)
            && needs.admits(host)
            && capacity.covers(Load::of(&goal.requests))
    });
    found.map(|it| it.0.to_string())
}

/// A slot whose superseded or removed instance is about to free room in a usable cluster. Migrations are waited for anyway.
fn stopping<'a>(
    kb: &'a KnowledgeBase,
    service: &ServiceName,
    now_ms: u64,
    is_usable: impl Fn(&Name) -> bool,
) -> Option<&'a Slot> {
    let waited_ms = now_ms.saturating_sub(kb.applications().service(service)?.versions.since_ms);
    let frees_room = |it: &Binding| {
        waited_ms < it.template.runtime.stop_grace_ms() + STOP_MARGIN_MS
            && it.takes_room(kb.meta())
            && kb.clusters().is_in_touch(it)
            && !kb.clusters().is_on_drained_node(it)
            && is_usable(&it.cluster)
    };
    let slots = kb.bindings().range(service.slots());
    let mut idle = slots.filter(|(slot, _)| kb.bindings().migrating(slot).is_none());
    let found = idle.find(|(slot, bindings)| {
        let mut bindings = bindings.iter();
        bindings.any(|(epoch, it)| is_leaving(kb, (slot, *epoch, it)) && frees_room(it))
    });
    found.map(|(slot, _)| slot)
}

/// Returns whether the slot's new version has room on its instance's node once that has stopped.
fn fits_in_its_place(view: &View<'_>, kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let Some(goal) = kb
        .applications()
        .goal(&slot.service)
        .filter(|_| !kb.clusters().is_on_drained_node(binding))
    else {
        return false;
    };
    let (has, needs) = (
        Load::of(&binding.template.requests),
        Load::of(&goal.requests),
    );
    if !kb.clusters().is_ready(binding) && has.covers(needs) {
        return true;
    }
    let cluster = &binding.cluster;
    // Bookings exceed the capacity while a node is away, and the instance's room then goes to them.
    let fits = |capacity: Load, booked: Load| capacity.plus(has).minus(booked).covers(needs);
    let node = kb
        .clusters()
        .get(cluster)
        .and_then(|it| it.nodes.get(&binding.node));
    let booked = view
        .is
        .nodes
        .booked
        .get(&(cluster.clone(), binding.node.clone()));
    let fits_node = node.is_some_and(|it| {
        let admits = |needs: NodeNeeds<'_>| needs.admits(&it.report.host);
        view.node_needs(&slot.service).is_none_or(admits)
            && fits(it.report.capacity(), booked.copied().unwrap_or_default())
    });
    let site = view.grounds().clusters.get(cluster);
    fits_node && site.is_some_and(|it| fits(it.bookable(), it.booked))
}

/// The event for a migration whose source has drained. The source stands by until the target is available.
pub(super) fn release_source(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> Option<Event> {
    let soak_ms = versions::soak_ms(kb, &slot.service, now_ms);
    let target = kb.bindings().get(slot)?.get(&migration.target)?;
    match target.phase {
        _ if soak_ms == 0 || !kb.applications().is_current(&slot.service, target) => {
            Some(Event::Drained)
        }
        Phase::Ready => (target.phase_age_ms(now_ms) >= soak_ms).then_some(Event::Drained),
        _ => Some(Event::TargetFailed),
    }
}

/// Ends the updates that have worked, or have run out of time.
pub(super) fn verdicts(kb: &KnowledgeBase, inputs: &Inputs, now_ms: u64) -> Vec<Command> {
    let verdict = |(name, update): (&ServiceName, &Update)| {
        let replicas = kb.applications().goal(name)?.replicas;
        let pace = Pace::of(kb, name, now_ms);
        let (mut is_done, mut is_proven) = (true, replicas == 0);
        for slot in (0..replicas).map(|instance| name.slot(instance)) {
            if kb.applications().completion(&slot).is_some() {
                is_proven = true;
                continue;
            }
            let live = kb.bindings().live(&slot);
            let Some((epoch, binding)) =
                live.filter(|(_, it)| !pending_pods::is_extra(kb, &slot, it))
            else {
                is_done &= kb.bindings().migrating(&slot).is_none();
                continue;
            };
            if !kb.applications().is_current(name, binding) {
                is_done = false;
            } else if binding.is_withheld {
                if has_lost_all(kb, name, binding) {
                    return end(
                        kb,
                        name,
                        Some(format!("its last instance was lost; {}", binding.reason)),
                    );
                }
                is_done = false;
            } else if pace.is_available(name, binding, now_ms) {
                is_proven = true;
            } else if binding.node.is_empty() && data::node_data_wait(kb, &slot).is_some() {
                // No version could start there.
                is_done = false;
            } else if kb.clusters().is_in_touch(binding) && binding.phase != Phase::Refused {
                let was_ready = update.was_ready.contains(&epoch);
                let waited_ms = if was_ready {
                    overdue_after_ready((kb, inputs, now_ms), binding)
                } else {
                    overdue_at_start((kb, inputs, now_ms), binding)
                };
                if let Some(waited_ms) = waited_ms.filter(|_| inputs.deadlines == Deadlines::Run) {
                    let (cluster, reason, seconds) =
                        (&binding.cluster, &binding.reason, waited_ms / 1_000);
                    let failure =
                        format!("{slot} was not ready in {cluster} for {seconds} s: {reason}");
                    return end(kb, name, Some(failure.trim_end_matches(": ").to_owned()));
                }
                is_done = false;
            }
        }
        (is_done && is_proven).then(|| end(kb, name, None))?
    };
    kb.applications()
        .updates()
        .iter()
        .filter_map(verdict)
        .collect()
}

/// True if a withheld binding replaces an instance, and no other serves. One that a change of the goal adds is bound at once.
fn has_lost_all(kb: &KnowledgeBase, name: &ServiceName, withheld: &Binding) -> bool {
    const AT_ONCE_MS: u64 = 5_000;
    let changed_ms = kb
        .applications()
        .get(&name.app())
        .map_or(0, |it| it.changed_ms);
    let mut live = kb
        .bindings()
        .range(name.slots())
        .filter_map(|(slot, _)| kb.bindings().live(slot));
    withheld.since_ms > changed_ms + AT_ONCE_MS && !live.any(|(_, it)| kb.clusters().is_ready(it))
}

/// The age of an instance that has never been ready, without its pulls, if that is too long.
fn overdue_at_start(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    binding: &Binding,
) -> Option<u64> {
    let age_ms = now_ms.saturating_sub(binding.since_ms);
    let age_ms = age_ms.saturating_sub(kb.clusters().pulled_ms(binding, now_ms));
    let limit_ms = match (binding.phase, binding.template.runtime.startup_s) {
        (Phase::NotReady, None) => CRASH_LOOP_MS,
        _ => start_limit_ms(inputs, binding),
    };
    (binding.phase != Phase::Ready && age_ms >= limit_ms).then_some(age_ms)
}

/// The time since a once-ready instance turned unready, if that is too long.
fn overdue_after_ready(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    binding: &Binding,
) -> Option<u64> {
    let limit_ms = match binding.phase {
        Phase::NotReady => not_ready_limit_ms((kb, inputs), binding).min(inputs.start_ms),
        Phase::Starting => start_limit_ms(inputs, binding),
        _ => return None,
    };
    let age_ms = now_ms.saturating_sub(kb.clusters().phase_clock_ms(binding, now_ms));
    (age_ms >= limit_ms).then_some(age_ms)
}

/// Fails an update whose version leaves `slot` without an instance, where the one before may have a place.
pub(super) fn give_way(kb: &KnowledgeBase, slot: &Slot, now_ms: u64) -> Option<Command> {
    let name = &slot.service;
    let (update, service) = (
        kb.applications().updates().get(name)?,
        kb.applications().service(name)?,
    );
    let (old, new) = (
        &service.versions.get(update.fallback)?.template,
        &service.template,
    );
    let was_updated = kb
        .bindings()
        .migration(slot)
        .is_some_and(|it| it.reason == Reason::Update);
    let had_instance = was_updated
        || kb
            .bindings()
            .live(slot)
            .is_some_and(|(_, it)| it.template != *new);
    let mut live = kb
        .bindings()
        .range(name.slots())
        .filter_map(|(it, _)| kb.bindings().live(it));
    let blocks_scaling = update.has_added(slot)
        && !live
            .any(|(_, it)| kb.applications().is_current(name, it) && kb.clusters().is_ready(it));
    let needs_more = !Load::of(&old.requests).covers(Load::of(&new.requests))
        || (&old.runtime.arch, &old.runtime.node_selector)
            != (&new.runtime.arch, &new.runtime.node_selector)
        || new
            .runtime
            .secret_names()
            .any(|it| !kb.has_secret(name, it));
    let refusal = service
        .refused_by
        .values()
        .find(|it| it.counts(now_ms) && !it.is_full);
    let why = match refusal {
        Some(refusal) if update.was_ready.is_empty() => &refusal.reason,
        _ if (had_instance || blocks_scaling) && needs_more => {
            "no cluster has the resources or secrets that it needs"
        }
        _ => return None,
    };
    end(kb, name, Some(format!("{slot} cannot be placed: {why}")))
}

fn end(kb: &KnowledgeBase, name: &ServiceName, failure: Option<String>) -> Option<Command> {
    Some(Command::EndUpdate {
        service: name.clone(),
        version: kb.applications().service(name)?.versions.current(),
        failure,
    })
}
