//! The last resort of slots that fit nowhere: a pending pod on Kubernetes, to which a node autoscaler reacts.
//!
//! Nothing that runs is stopped for one. It is given up like any instance that does not start, so it leaves for room elsewhere.

use std::collections::BTreeMap;

use control_model::{
    goal::Restart,
    name::{Name, Slot},
    placement::{Load, Reservation},
};
use control_state::{
    base::KnowledgeBase,
    bindings::Binding,
    command::Command,
    eligibility::{Unfit, View},
    pace::{Pace, Way},
    query::slots,
};

use super::{claim, wants::PlacementNeeds};
use crate::placement::Task;

/// True if the slot has no instance that could still come to serve.
fn lacks_instance(kb: &KnowledgeBase, slot: &Slot) -> bool {
    let live = kb.bindings().live(slot);
    live.is_none_or(|(_, it)| {
        it.has_ended() || kb.clusters().is_lost(&it.cluster) || is_outdated(kb, slot, it)
    })
}

/// True for a pending pod of a version that the goal has since replaced.
pub(super) fn is_outdated(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let app = || kb.applications().get(&slot.service.app());
    binding.node_wait.is_some()
        && !kb.applications().is_current(&slot.service, binding)
        && app().is_some_and(|it| binding.generation < it.generation)
}

/// True if a binding waits for a node, and no instance has stopped for it. It says no more of its version than a pending slot does.
pub(super) fn is_extra(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    binding.node_wait.is_some() && slots::successor(kb, slot).is_none()
}

/// Takes back the pending pods that would get the room of a claim, or of an instance that is replaced in place. They return
/// afterwards.
pub(super) fn withdraw(kb: &KnowledgeBase) -> Vec<Command> {
    let claims = kb
        .bindings()
        .moves()
        .iter()
        .filter(|(slot, _)| claim(kb, slot).is_some());
    let claims = claims.map(|(_, it)| (&it.to, it.since_ms));
    let mut withdrawn = BTreeMap::new();
    for (cluster, since_ms) in slots::in_place(kb)
        .map(|it| (&it.to, it.since_ms))
        .chain(claims)
    {
        for (slot, epoch, binding) in slots::unschedulable(kb, cluster) {
            let is_idle = || kb.bindings().migrating(slot).is_none() && claim(kb, slot).is_none();
            if binding.since_ms <= since_ms && !binding.runs_once() && is_idle() {
                withdrawn.insert(slot.clone(), epoch);
            }
        }
    }
    withdrawn
        .into_iter()
        .map(|(slot, epoch)| Command::Unbind { slot, epoch })
        .collect()
}

/// A job that would get the room of `running` if that stopped. Its pod cannot be taken back: it may have begun by then.
pub(super) fn rival_job(view: &View<'_>, running: &Binding) -> Option<Slot> {
    let site = view.grounds().clusters.get(&running.cluster)?;
    let room = site.freest.plus(Load::of(&running.template.requests));
    let rival = site
        .pending_jobs
        .iter()
        .find(|(_, needs)| room.covers(*needs));
    rival.map(|(slot, _)| slot.clone())
}

/// True if a slot may wait as a pod. A job that runs at most once can never leave its cluster, so it waits in no cluster while it
/// has a choice.
fn may_wait(view: &View<'_>, slot: &Slot) -> bool {
    let goal = view.kb.applications().goal(&slot.service);
    let is_candidate = |name: &&Name| {
        view.refusals(slot, name, Reservation::New)
            .iter()
            .all(Unfit::is_lack_of_room)
    };
    lacks_instance(view.kb, slot)
        && (goal.is_none_or(|it| it.runtime.restart != Restart::Never)
            || view
                .grounds()
                .clusters
                .keys()
                .filter(is_candidate)
                .nth(1)
                .is_none())
}

/// True if a second instance of a running slot may wait for a node, and none has lately done so in vain.
pub(super) fn may_surge(view: &View<'_>, slot: &Slot, way: Way) -> bool {
    let service = view.kb.applications().service(&slot.service);
    let mut refusals = service.into_iter().flat_map(|it| it.refused_by.values());
    way == Way::Surge
        && !slots::must_stop_first(view.kb, slot)
        && !refusals.any(|it| it.is_full && it.counts(view.now_ms))
}

/// True if a pending slot is about to get a pending pod.
pub(super) fn is_due(view: &View<'_>, slot: &Slot) -> bool {
    view.has_scheduler() && may_wait(view, slot) && {
        let view = view.clone().with_pending_pods();
        let mut clusters = view.grounds().clusters.iter();
        clusters.any(|(name, site)| {
            site.has_scheduler && view.refusals(slot, name, Reservation::New).is_empty()
        })
    }
}

/// The part of an application's needs that pending pods may meet: the slots without an instance, and those that must leave.
pub(super) fn needs(view: &View<'_>, all: &PlacementNeeds) -> PlacementNeeds {
    let (kb, task) = (view.kb, &all.task);
    let may_move = |slot: &&Slot| {
        let way = || Pace::of(kb, &slot.service, view.now_ms).way(slot);
        all.moving.is_empty()
            && task.must_leave(view, slot)
            && way().is_ok_and(|way| may_surge(view, slot, way))
    };
    let running = task
        .movable
        .iter()
        .chain(&task.resting)
        .chain(&task.settled);
    let pending = task.pending.iter().filter(|it| may_wait(view, it));
    PlacementNeeds {
        task: Task {
            pending: pending.cloned().collect(),
            settled: running.filter(may_move).cloned().collect(),
            avoid: task.avoid.clone(),
            ..Task::default()
        },
        moving: all.moving.clone(),
        ..PlacementNeeds::default()
    }
}
