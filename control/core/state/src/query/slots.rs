//! The [`Activity`] of a slot, which says who may change its bindings, and the conditions of a move.

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    goal::{Grantee, Writers},
    name::{Name, ServiceName, Slot},
    placement::{Load, Reservation},
    report::Phase,
};

use super::data;
use crate::{
    base::{KnowledgeBase, NO_NODE},
    bindings::{
        Binding,
        migration::{Migration, State},
    },
    outcome::Refusal,
    volumes::Transfer,
};

/// The time in which a new binding's pod is made and scheduled, with a wide margin.
const SCHEDULING_MS: u64 = 30_000;

/// A slot has one at a time. Callers match all variants, so that a new one cannot be overlooked.
#[derive(Clone, Copy, Debug)]
pub enum Activity<'a> {
    /// The planner and users may bind or move it.
    Idle,
    /// It is being replaced or moved without data, by the events of [`crate::bindings::migration`].
    Migrating(&'a Migration),
    /// A [transfer](Transfer) moves or restores its volumes, and alone stops and starts it. That may take hours.
    Transferring(&'a Migration),
    /// It belongs to this transfer, which starts it, ends it and reports its failures.
    Mover(&'a Transfer),
}

impl Activity<'_> {
    #[must_use]
    pub fn is_transfer(self) -> bool {
        match self {
            Self::Transferring(_) => true,
            Self::Idle | Self::Migrating(_) | Self::Mover(_) => false,
        }
    }

    #[must_use]
    pub fn is_mover(self) -> bool {
        match self {
            Self::Mover(_) => true,
            Self::Idle | Self::Migrating(_) | Self::Transferring(_) => false,
        }
    }
}

#[must_use]
pub fn activity<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Activity<'a> {
    match kb.bindings.migrating(slot) {
        Some(it) if it.state == State::Copying => Activity::Transferring(it),
        Some(it) => Activity::Migrating(it),
        None if kb.volumes.transfers().is_empty() => Activity::Idle,
        None => match kb.volumes.transfer_by(&slot.service.app()) {
            Some((_, transfer)) => Activity::Mover(transfer),
            None => Activity::Idle,
        },
    }
}

/// Checks that another activity may begin.
///
/// # Errors
/// If the slot has one.
pub fn check_idle(kb: &KnowledgeBase, slot: &Slot) -> Result<(), Refusal> {
    match activity(kb, slot) {
        _ if kb.recovery.is_relearning() => Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: match kb.recovery.awaits_restore() {
                true => "waits for the leads, which have started empty: run weft restore first",
                false => {
                    "waits until the clusters have told the leads what they run: try again, or drain a cluster that is gone for good"
                }
            }
            .to_owned(),
        }),
        Activity::Migrating(_) | Activity::Transferring(_) => {
            Err(Refusal::Migrating(slot.clone()))
        }
        Activity::Mover(transfer) if kb.meta.supports(Feature::Generations) => {
            Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!(
                    "is a mover of {}: weft migrate --cancel ends that move",
                    transfer.request.slot
                ),
            })
        }
        Activity::Idle | Activity::Mover(_) => Ok(()),
    }
}

/// True if a service that runs in `cluster` is called from there, directly or through its callers. `callers` gives those
/// that run there, and `is_local` is true for one that is there for its own sake.
pub fn has_callers_in(
    kb: &KnowledgeBase,
    (service, cluster): (&ServiceName, &Name),
    callers: impl Fn(&ServiceName) -> Vec<ServiceName>,
    is_local: impl Fn(&ServiceName) -> bool,
) -> bool {
    let (mut seen, mut open) = (BTreeSet::from([service.clone()]), vec![service.clone()]);
    while let Some(next) = open.pop() {
        if has_entrance(kb, &next, cluster) || next != *service && is_local(&next) {
            return true;
        }
        open.extend(
            callers(&next)
                .into_iter()
                .filter(|it| seen.insert(it.clone())),
        );
    }
    false
}

/// True if the goal lets users in `cluster` call a service that runs there.
fn has_entrance(kb: &KnowledgeBase, service: &ServiceName, cluster: &Name) -> bool {
    let Some((state, goal)) = kb
        .applications
        .get(&service.app())
        .zip(kb.applications.goal(service))
    else {
        return false;
    };
    let grants = state.spec.grants.iter();
    let mut grants =
        grants.filter(|it| it.services.is_empty() || it.services.contains(&service.service));
    let mut ports = goal.published.iter();
    goal.ingress.iter().any(|it| it.cluster == *cluster)
        || ports.any(|it| it.clusters.is_empty() || it.clusters.contains(cluster))
        || grants.any(|grant| match &grant.to {
            Grantee::HostsOf(it) => it == cluster,
            Grantee::Namespace(it) => kb
                .declared
                .clients
                .get(it)
                .is_some_and(|it| it.contains_key(cluster)),
        })
}

/// True if a moving slot's two copies must not overlap: one of them has one writer, a volume of its own or a part of its host, or is a job.
pub fn must_stop_first(kb: &KnowledgeBase, slot: &Slot) -> bool {
    let live = kb.bindings.live(slot).map(|(_, binding)| &binding.template);
    let next = kb
        .applications
        .service(&slot.service)
        .map(|it| &it.template);
    let next = next.filter(|_| kb.meta.supports(Feature::JointMoves));
    let shares_volume = kb.meta.supports(Feature::Volumes)
        && live.is_some_and(|it| !it.runtime.volumes.is_empty())
        && next.is_some_and(|it| it.runtime.has_exclusive_volume());
    let mut templates = live.into_iter().chain(next);
    shares_volume
        || data::has_image_volumes(kb, slot)
        || templates.any(|it| {
            it.writers == Writers::One
                || !it.runtime.restart.is_always()
                || it.runtime.options().are_exclusive()
        })
}

/// True if the next instance in `cluster` can use the capacity of the slot's live one.
pub fn frees_room(kb: &KnowledgeBase, slot: &Slot, cluster: &Name) -> bool {
    let live = kb.bindings.live(slot);
    live.is_some_and(|(_, it)| it.cluster == *cluster && !kb.clusters.is_on_drained_node(it))
}

/// The slot's live binding, if its last migration has made it.
pub fn successor<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a Binding> {
    let (epoch, binding) = kb.bindings.live(slot)?;
    (kb.bindings.migration(slot)?.target == epoch).then_some(binding)
}

/// The migrations that stop an instance first, and whose successor has yet to take its room. A scheduler would give that room to
/// any pending pod.
pub fn in_place(kb: &KnowledgeBase) -> impl Iterator<Item = &Migration> {
    let is_open = |(slot, it): &(&Slot, &Migration)| match it.state {
        State::Checking => true,
        State::Stopping => kb.bindings.live(slot).is_none(),
        State::Done if kb.meta.log_time_ms() < it.state_since_ms + SCHEDULING_MS => {
            successor(kb, slot).is_some_and(|it| it.node.is_empty() && it.node_wait.is_none())
        }
        _ => false,
    };
    let all = kb.bindings.migrations().iter();
    all.filter(is_open)
        .map(|(_, it)| it)
        .filter(|it| it.from == it.to)
}

/// True while a new binding of the cluster has had no answer from its scheduler.
pub(crate) fn is_scheduling(kb: &KnowledgeBase, cluster: &Name, now_ms: u64) -> bool {
    let index = kb.index();
    let mut bindings = index
        .on(cluster, "")
        .flat_map(|it| kb.bindings.of_service(it));
    bindings.any(|it| {
        let is_new =
            it.phase == Phase::Starting && !it.is_withheld && now_ms < it.since_ms + SCHEDULING_MS;
        is_new && it.cluster == *cluster && it.node.is_empty() && it.node_wait.is_none()
    })
}

/// The live bindings of a cluster whose pods are unschedulable.
pub fn unschedulable<'a>(
    kb: &'a KnowledgeBase,
    cluster: &'a Name,
) -> Vec<(&'a Slot, u64, &'a Binding)> {
    let index = kb.index();
    let slots = index
        .on(cluster, NO_NODE)
        .flat_map(|it| kb.bindings.range(it.slots()));
    let live =
        slots.filter_map(|(slot, _)| kb.bindings.live(slot).map(|(epoch, it)| (slot, epoch, it)));
    live.filter(|(.., it)| it.cluster == *cluster && it.node_wait.is_some())
        .collect()
}

/// Whether a move needs new capacity in `to`. An instance that stops there before it restarts reuses its own.
pub fn held_by_move(kb: &KnowledgeBase, slot: &Slot, to: &Name) -> Reservation {
    let next = kb.applications.service(&slot.service);
    let (Some((_, live)), Some(next)) = (kb.bindings.live(slot), next) else {
        return Reservation::New;
    };
    let stops_first = kb.meta.supports(Feature::JointMoves) && must_stop_first(kb, slot);
    let [has, needs] =
        [&live.template, &next.template].map(|template| Load::of(&template.requests));
    match stops_first && frees_room(kb, slot, to) && has.covers(needs) {
        true => Reservation::Already,
        false => Reservation::New,
    }
}
